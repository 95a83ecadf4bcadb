//! Limits the replication rate to joining replicas. They may need the whole log, and share disks and network with
//! publishers. Entries from after the start of a move are exempt, or a busy partition would never catch up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// One per node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Throttle {
    shared: Arc<Mutex<State>>,
}

struct State {
    bytes_per_second: u64,
    /// The index of the last throttled entry, by replica.
    joining: BTreeMap<u64, u64>,
    /// When the rate limit allows the next request.
    free_at: Instant,
}

impl Throttle {
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        let state = State { bytes_per_second, joining: BTreeMap::new(), free_at: Instant::now() };
        Self { shared: Arc::new(Mutex::new(state)) }
    }

    /// Starts throttling the entries up to `last_index` for those of these replicas that aren't throttled yet.
    pub(crate) fn add(&self, replicas: &BTreeSet<u64>, last_index: u64) {
        replicas.iter().for_each(|replica| _ = self.shared.lock().joining.entry(*replica).or_insert(last_index));
    }

    /// Stops throttling these replicas.
    pub(crate) fn remove(&self, replicas: &BTreeSet<u64>) {
        self.shared.lock().joining.retain(|replica, _| !replicas.contains(replica));
    }

    /// Waits until `bytes` of entries from `index` on may be sent to a replica.
    pub(crate) async fn wait(&self, replica: u64, index: u64, bytes: usize) {
        let free_at = {
            let mut state = self.shared.lock();
            if state.joining.get(&replica).is_none_or(|last| index > *last) {
                return;
            }
            let free_at = state.free_at.max(Instant::now());
            #[expect(clippy::cast_precision_loss, reason = "a request is far smaller than what loses precision")]
            let time = Duration::from_secs_f64(bytes as f64 / state.bytes_per_second as f64);
            state.free_at = free_at + time;
            free_at
        };
        tokio::time::sleep_until(free_at).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_entries_from_before_a_move_are_throttled_for_a_joining_replica() {
        let throttle = Throttle::new(1_000);
        let began = Instant::now();
        throttle.wait(1, 0, 1_000_000).await;
        assert_eq!(began.elapsed(), Duration::ZERO);
        throttle.add(&BTreeSet::from([1, 2]), 9);
        for replica in [1, 2, 1] {
            throttle.wait(replica, 9, 500).await;
        }
        assert_eq!(began.elapsed().as_millis(), 1_000, "they share it, and the last one isn't waited for");
        throttle.add(&BTreeSet::from([2]), 99);
        throttle.wait(2, 10, 1_000_000).await;
        throttle.remove(&BTreeSet::from([1]));
        throttle.wait(1, 0, 1_000_000).await;
        assert_eq!(began.elapsed().as_millis(), 1_000);
    }
}
