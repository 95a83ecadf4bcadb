//! Begins rewrites at random, so that every workload meets them. A rewrite without compaction changes no read.

use std::time::Duration;

use quorate_consensus::RaftGroups;
use quorate_model::PartitionCommand;
use quorate_model::level::OLDEST_LEVEL;
use quorate_model::partition::rewrite::{CleanupStep, Purpose};
use tokio::time::{sleep, timeout};

use super::env::wall_clock_ms;
use super::invariants::Running;

/// Runs beside one node. Returns only if a leader has found its own copies wrong.
pub(super) async fn run(groups: &RaftGroups, running: &Running) -> String {
    loop {
        sleep(Duration::from_millis(fastrand::u64(500..6_000))).await;
        let Some(map) = running.cluster_map().filter(|_| groups.level() >= OLDEST_LEVEL) else { continue };
        for group in groups.list() {
            let Some(topic) = map.partition(group.id()).and_then(|(id, _)| map.topic_by_id(id.topic)) else { continue };
            let rewrites = group.look(|machine| machine.rewrites().clone()).unwrap_or_default();
            if rewrites.failures > 0 {
                return format!("the copies of a rewrite of topic {} were wrong", topic.name);
            }
            // An idle partition is left alone, so that the run can come to rest.
            let has_grown = group.progress().borrow().end > rewrites.finished.end;
            if group.leadership().is_self && has_grown && !topic.name.is_of_system() && fastrand::bool() {
                let begin = CleanupStep::Begin(Purpose { time_ms: wall_clock_ms(), ..Purpose::default() });
                let _ = timeout(Duration::from_secs(1), group.propose(PartitionCommand::Cleanup(begin).encode())).await;
            }
        }
    }
}
