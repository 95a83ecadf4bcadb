//! Decides whether a snapshot or a schema binding has lost the grant that allowed it (ADR 0111).
//!
//! Both join two names: a snapshot reads a topic, and a topic reads a schema. The link lasts while some caller who
//! manages the first name may still read the second. So replacing a team's key ends nothing.

use quorate_model::access::{AccessMode, Grant, Permission as P};
use quorate_model::{ClusterMap, TopicState};
use quorate_proto::catalog::{SchemaBinding, Snapshot};

/// A permission on a name.
pub(crate) type Right<'a> = (P, &'a str);

/// Whether a grant gives a right. An administrator's grant for all names doesn't count.
fn gives(grant: &Grant, (permission, name): Right<'_>) -> bool {
    grant.role.permits(permission) && grant.pattern.matches(name) && !grant.pattern.matches("")
}

/// Whether some caller manages the first name, and may read the second.
pub(crate) fn is_granted(map: &ClusterMap, managed: Right<'_>, (permission, name): Right<'_>) -> bool {
    let mut managers = map.access.grants.iter().filter(|(_, grants)| grants.iter().any(|it| gives(it, managed)));
    managers.any(|(caller, _)| map.access.allows(caller, permission, name).is_some())
}

/// Whether one grant gives both rights, so that both names belong to one team.
pub(crate) fn is_one_team(map: &ClusterMap, managed: Right<'_>, read: Right<'_>) -> bool {
    map.access.grants.values().flatten().any(|it| gives(it, managed) && gives(it, read))
}

/// Whether a link that a grant allowed in the cluster `granted_in` has lost it. A copy in another cluster has other
/// keys, and depends on none.
fn is_revoked(map: &ClusterMap, granted_in: u64, managed: Right<'_>, read: Right<'_>) -> bool {
    let is_from_here = map.id.is_some_and(|id| id.get() == granted_in);
    is_from_here && map.access.mode == AccessMode::Closed && !is_granted(map, managed, read)
}

/// Whether the owners of a snapshot may no longer read its topic. `map` must have its grants.
pub(crate) fn is_snapshot_revoked(map: &ClusterMap, name: &str, snapshot: &Snapshot, topic: &TopicState) -> bool {
    // Grants don't name a deleted topic that is kept for its subscriptions.
    let (managed, read) = ((P::SubscriptionsCreate, name), (P::TopicsRead, topic.name.as_str()));
    !map.catalog.is_retired(topic.id) && is_revoked(map, snapshot.granted_in, managed, read)
}

pub(crate) fn is_binding_revoked(map: &ClusterMap, topic: &str, binding: &SchemaBinding) -> bool {
    is_revoked(map, binding.granted_in, (P::TopicsUpdate, topic), (P::TopicsGet, &binding.name))
}
