//! Failure detection by node, not by group (docs/design/failures.md).
//!
//! openraft's ticks are off, so an idle group costs nothing. Instead, each pair of nodes exchanges heartbeats. When a
//! node is down, the groups that it led hold elections, a limited number at a time.
//!
//! ```text
//!  link, service ── heard, gone ──▶ suspicions ── down ──▶ elections ── due ──▶ detector ── elect ──▶ Raft
//!  groups ───────── leader changed ─────────────────────▶
//! ```
//!
//! - `suspicions`: which nodes are silent, and what the other nodes report about them. No I/O.
//! - `elections`: which groups lack a leader, and when this node campaigns for each. No I/O.
//! - `disk`: whether this node's disk is too slow to lead.
//! - `detector`: the task that exchanges heartbeats and acts on all three.
//! - `space`, `throttle`, `light`: the nodes' free space and light publishers, which the heartbeats also carry.
//!
//! Safety doesn't depend on failure detection. A false suspicion only costs an election.

#[cfg(test)]
mod cluster_tests;
pub(crate) mod detector;
mod disk;
mod elections;
#[cfg(test)]
mod elections_tests;
pub(crate) mod light;
pub(crate) mod space;
mod suspicions;
#[cfg(test)]
mod suspicions_tests;
mod throttle;

use std::time::Duration;

/// Timing of failure detection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DetectionSettings {
    /// Interval of the heartbeat between two nodes, in milliseconds.
    pub heartbeat_ms: u64,
    /// Silence after which a node is suspected, in milliseconds. Should span several heartbeats.
    pub suspect_after_ms: u64,
}

impl Default for DetectionSettings {
    fn default() -> Self {
        Self { heartbeat_ms: 100, suspect_after_ms: 500 }
    }
}

impl DetectionSettings {
    pub(crate) fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms)
    }

    pub(crate) fn suspect_after(&self) -> Duration {
        Duration::from_millis(self.suspect_after_ms)
    }
}
