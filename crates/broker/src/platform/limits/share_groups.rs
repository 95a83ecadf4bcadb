//! The fixed limits and timeouts of Kafka's share groups.

use std::time::Duration;

/// Members of one share group.
pub(crate) const SHARE_MEMBERS_MAX: usize = 1_000;

/// The time between the heartbeats of a share group's member.
pub const SHARE_HEARTBEAT: Duration = Duration::from_secs(5);

/// How long a share group keeps a member without a heartbeat.
pub(crate) const SHARE_MEMBER_TIMEOUT: Duration = Duration::from_secs(45);

/// Share sessions of one node.
pub(crate) const SHARE_SESSIONS_MAX: usize = 10_000;

/// Partitions of one share session.
pub(crate) const SHARE_SESSION_PARTITIONS_MAX: usize = 10_000;
