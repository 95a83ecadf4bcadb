//! Decides whether a snapshot or a schema binding has lost the grant that allowed it (ADR 0111).
//!
//! Both join two names: a snapshot reads a topic, and a topic reads a schema. The link lasts while some caller who
//! manages the first name may still read the second. So replacing a team's key ends nothing. If a token had the two
//! rights from different groups, the link also lasts while one of its reading groups may read.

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

/// Whether some caller manages the first name, and may read the second.
fn is_granted(map: &ClusterMap, managed: Right<'_>, read: Right<'_>) -> bool {
    let (permission, name) = read;
    let mut managers = map.access.grants.iter().filter(|(_, grants)| grants.iter().any(|it| gives(it, managed)));
    managers.any(|(caller, _)| map.access.allows(caller, permission, name).is_some())
}

/// Whether one grant gives both rights, so that both names belong to one team.
fn is_one_team(map: &ClusterMap, managed: Right<'_>, read: Right<'_>) -> bool {
    map.access.grants.values().flatten().any(|it| gives(it, managed) && gives(it, read))
}

/// Decides what a new link of a caller with these identities depends on. `None`: no grant. Otherwise the identities
/// that may read, which are none if some caller has both rights.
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

/// Whether a link that a grant allowed in the cluster `granted_in` has lost it. A copy in another cluster has other
/// keys, and depends on none.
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
    fn a_link_with_rights_from_two_groups_ends_when_the_last_reading_group_loses_its_grant() {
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
