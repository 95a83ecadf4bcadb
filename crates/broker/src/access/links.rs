//! Decides whether a snapshot or a schema binding has lost the grant that allowed it (docs/design/access.md).
//!
//! Each is a *link* between two named resources: a snapshot reads a topic, and a topic reads a schema. The link lasts
//! while some caller who manages the first resource may still read the second, so replacing a team's key doesn't end
//! it. If a token had the two rights through different groups of its identity provider, the link also lasts while one
//! of the groups that could read still may.

use quorate_model::access::{AccessMode, Caller, Grant, Permission as P};
use quorate_model::{ClusterMap, TopicState};
use quorate_proto::catalog::{SchemaBinding, Snapshot};

/// A permission on a name.
pub(crate) type Right<'a> = (P, &'a str);

/// Whether a grant gives a right. An administrator's grant for all names doesn't count.
fn gives(grant: &Grant, right: Right<'_>) -> bool {
    let (permission, name) = right;
    grant.role.permits(permission) && grant.pattern.matches(name) && !grant.pattern.matches("")
}

/// Whether any one caller has both rights: to manage the linking resource, and to read the linked one.
fn is_granted(map: &ClusterMap, managed: Right<'_>, read: Right<'_>) -> bool {
    let (permission, name) = read;
    let mut managers = map.access.grants.iter().filter(|(_, grants)| grants.iter().any(|it| gives(it, managed)));
    managers.any(|(caller, _)| map.access.allows(caller, permission, name).is_some())
}

/// Whether one grant gives both rights, so that both names belong to one team.
fn is_one_team(map: &ClusterMap, managed: Right<'_>, read: Right<'_>) -> bool {
    map.access.grants.values().flatten().any(|it| gives(it, managed) && gives(it, read))
}

/// Decides which grants a new link depends on. `creator` has the identities of the caller who creates it. Returns
/// `None` if the link depends on no grant. Returns an empty list if it depends on any caller having both rights.
/// Otherwise returns those identities of the creator that may read.
pub(crate) fn dependency(
    map: &ClusterMap,
    creator: &[Caller],
    managed: Right<'_>,
    read: Right<'_>,
) -> Option<Vec<String>> {
    if is_one_team(map, managed, read) {
        return None;
    }
    if is_granted(map, managed, read) {
        return Some(Vec::new());
    }
    let readers = creator.iter().filter(|it| map.access.allows(it, read.0, read.1).is_some());
    Some(Vec::from_iter(readers.map(Caller::to_string))).filter(|readers| !readers.is_empty())
}

/// Whether a link has lost the grant that allowed it. `granted_in` is the id of the cluster that had the grant, and
/// `readers` is the result of [`dependency`]. A link that was copied to another cluster is never revoked, because that
/// cluster has other keys.
fn is_revoked(map: &ClusterMap, granted_in: u64, readers: &[String], managed: Right<'_>, read: Right<'_>) -> bool {
    let is_from_here = map.id.is_some_and(|id| id.get() == granted_in);
    let may_read =
        |name: &String| name.parse().is_ok_and(|it: Caller| map.access.allows(&it, read.0, read.1).is_some());
    let is_allowed = || is_granted(map, managed, read) || readers.iter().any(may_read);
    is_from_here && map.access.mode == AccessMode::Closed && !is_allowed()
}

/// Whether the owners of a snapshot may no longer read its topic. `map` must have its grants.
pub(crate) fn is_snapshot_revoked(map: &ClusterMap, name: &str, snapshot: &Snapshot, topic: &TopicState) -> bool {
    // Grants don't name a deleted topic that is kept for its subscriptions.
    let managed = (P::SubscriptionsCreate, name);
    let read = (P::TopicsRead, topic.name.as_str());
    !map.catalog.is_retired(topic.id) && is_revoked(map, snapshot.granted_in, &snapshot.readers, managed, read)
}

/// Whether the owners of a topic may no longer read the schema that it is bound to.
pub(crate) fn is_binding_revoked(map: &ClusterMap, topic: &str, binding: &SchemaBinding) -> bool {
    is_revoked(map, binding.granted_in, &binding.readers, (P::TopicsUpdate, topic), (P::TopicsGet, &binding.name))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;

    use quorate_model::ClusterId;
    use quorate_model::access::{Pattern, Role};

    use super::*;

    #[test]
    fn a_schema_binding_is_revoked_when_the_last_of_its_creators_groups_loses_the_right_to_read() {
        let mut map = ClusterMap::default();
        map.id = Some(ClusterId::new(7));
        let [team, guests, owners] = ["group:b", "group:guests", "group:a"].map(|it| it.parse::<Caller>().unwrap());
        let access = Arc::make_mut(&mut map.access);
        access.mode = AccessMode::Closed;
        for (caller, role, names) in
            [(&team, Role::Owner, "b.*"), (&guests, Role::Reader, "a.order"), (&owners, Role::Owner, "a.*")]
        {
            access.grants.insert(caller.clone(), [Grant { role, pattern: Pattern::parse(names).unwrap() }].into());
        }
        let managed = (P::TopicsUpdate, "b.orders");
        let read = (P::TopicsGet, "a.order");
        let readers = dependency(&map, &[team, guests.clone(), owners.clone()], managed, read).unwrap();
        let binding = SchemaBinding { name: "a.order".to_owned(), granted_in: 7, readers, ..SchemaBinding::default() };
        for reader in [guests, owners] {
            assert!(!is_binding_revoked(&map, "b.orders", &binding));
            Arc::make_mut(&mut map.access).grants.remove(&reader);
        }
        assert!(is_binding_revoked(&map, "b.orders", &binding));
    }
}
