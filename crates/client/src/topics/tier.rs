//! The option of [`Topics`] that moves older messages to object storage, and the status that belongs to it.

use std::time::Duration;

use quorate_proto::v1 as pb;

use super::Topics;
use crate::wire::wire_duration;

/// The limits beyond which a partition's oldest messages move to the tier, which is object storage. At least one limit
/// must be set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LocalRetention {
    /// The age at which messages move to the tier.
    pub age: Option<Duration>,
    /// The bytes that a partition keeps on the nodes.
    pub bytes: Option<u64>,
}

/// A partition's messages in the tier.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TierStatus {
    /// The offset of the oldest message on the nodes. Earlier messages are only in the tier.
    pub local_start_offset: u64,
    /// The bytes that each replica stores.
    pub local_bytes: u64,
    /// The size of the partition's objects, after compression.
    pub stored_bytes: u64,
    /// The number of the partition's objects.
    pub objects: u64,
    /// The kind of obstacle to moving messages, such as `store`. May be empty.
    pub blocked_by: String,
    /// A description of the obstacle in `blocked_by`, as a clause for people to read.
    pub why: String,
    /// For how long the present leader has seen that obstacle.
    pub blocked_for: Duration,
    /// A sentence for each object that is missing or changed, up to 10.
    pub damage: Vec<String>,
}

impl Topics {
    /// Makes the following creations and updates set or remove the local retention. Messages beyond it move to the
    /// nodes' `tier.store`, and stay readable at their offsets. Fails with `UNSUPPORTED` if the nodes have no store.
    #[must_use]
    pub fn with_local_retention(mut self, limits: Option<LocalRetention>) -> Self {
        self.options.local_retention = Some(limits);
        self
    }
}

impl From<LocalRetention> for pb::LocalRetention {
    fn from(LocalRetention { age, bytes }: LocalRetention) -> Self {
        Self { age: age.map(wire_duration), bytes }
    }
}

impl From<pb::LocalRetention> for LocalRetention {
    fn from(pb::LocalRetention { age, bytes }: pb::LocalRetention) -> Self {
        Self { age: age.and_then(|age| age.try_into().ok()), bytes }
    }
}

impl From<pb::TierStatus> for TierStatus {
    fn from(status: pb::TierStatus) -> Self {
        let blocked_for = status.blocked_for.and_then(|time| time.try_into().ok()).unwrap_or_default();
        let pb::TierStatus { local_start_offset, local_bytes, stored_bytes, objects, blocked_by, why, damage, .. } =
            status;
        Self { local_start_offset, local_bytes, stored_bytes, objects, blocked_by, why, blocked_for, damage }
    }
}
