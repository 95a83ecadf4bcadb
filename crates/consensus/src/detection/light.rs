//! [`LightPublishers`]: whether a light publisher is active at any node (docs/design/limits.md).
//!
//! Heartbeats spread this, because the leaders at all nodes write to the disks that such a publisher waits for.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a light publisher counts as active after the news of its last publish.
const ACTIVE_FOR: Duration = Duration::from_secs(1);

/// The light publishers that were active last. Two are enough to tell each heavy publisher whether there is another.
#[derive(Default)]
pub struct LightPublishers {
    /// The latest one comes first.
    latest: Mutex<[Option<(u64, Instant)>; 2]>,
    /// Up to two that have published at this node since its last heartbeat.
    unannounced: Mutex<Vec<u64>>,
}

impl LightPublishers {
    /// Records a publish of a light publisher at this node.
    pub fn record(&self, id: u64) {
        self.heard(id);
        let mut unannounced = self.unannounced.lock();
        if unannounced.len() < 2 && !unannounced.contains(&id) {
            unannounced.push(id);
        }
    }

    /// Whether a light publisher other than `except` is active.
    pub fn has_active(&self, except: Option<u64>) -> bool {
        self.latest.lock().iter().flatten().any(|(id, at)| Some(*id) != except && at.elapsed() < ACTIVE_FOR)
    }

    pub(crate) fn heard(&self, id: u64) {
        let mut latest = self.latest.lock();
        if latest[0].is_some_and(|(last, _)| last != id) {
            latest[1] = latest[0];
        }
        latest[0] = Some((id, Instant::now()));
    }

    pub(crate) fn take_unannounced(&self) -> Vec<u64> {
        std::mem::take(&mut self.unannounced.lock())
    }
}
