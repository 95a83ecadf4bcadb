//! Fair sharing of the in-flight limit, so that one heavy publisher can't starve the others.
//!
//! The last quarter of the limit is reserved for callers that use less than an equal part of it. A caller that is alone
//! may use the whole limit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_consensus::Overload;
use tokio::time::Instant;

use super::caller::FairnessKey;

/// How long a caller with nothing in flight still counts as active.
const REMEMBERED_FOR: Duration = Duration::from_secs(1);

/// Counts the published batches that each caller has in flight, and enforces the node's limits on them.
pub(crate) struct Fairness {
    bytes_max: usize,
    batches_max: usize,
    usage: Mutex<Usage>,
}

/// The batches in flight, in total and for each active caller.
#[derive(Default)]
struct Usage {
    bytes: usize,
    batches: usize,
    callers: BTreeMap<FairnessKey, CallerUsage>,
}

struct CallerUsage {
    bytes: usize,
    batches: usize,
    /// When the caller last asked to publish a batch.
    active_at: Instant,
}

/// A caller's in-flight batch. Dropping it releases the capacity.
pub(crate) struct InFlight {
    fairness: Arc<Fairness>,
    fairness_key: FairnessKey,
    bytes: usize,
}

impl Fairness {
    pub(crate) fn new(bytes_max: usize, batches_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, batches_max, usage: Mutex::default() })
    }

    /// Admits a batch, unless it would use capacity that is reserved for other callers.
    pub(crate) fn admit(self: &Arc<Self>, fairness_key: &FairnessKey, bytes: usize) -> Result<InFlight, Overload> {
        let now = Instant::now();
        let mut guard = self.lock();
        let Usage { bytes: all_bytes, batches: all_batches, callers } = &mut *guard;
        let is_tight = *all_bytes + bytes > self.bytes_max / 4 * 3 || *all_batches + 1 > self.batches_max / 4 * 3;
        if is_tight || !callers.contains_key(fairness_key) {
            callers.retain(|_, part| part.batches > 0 || now.duration_since(part.active_at) < REMEMBERED_FOR);
        }
        let count = callers.len() + usize::from(!callers.contains_key(fairness_key));
        let part = callers.entry(fairness_key.clone()).or_insert(CallerUsage { bytes: 0, batches: 0, active_at: now });
        part.active_at = now;
        // A caller's first batch is admitted regardless of its size.
        if is_tight && part.batches > 0 {
            if part.bytes + bytes > self.bytes_max / count {
                return Err(Overload::new("limits.in_flight_bytes", self.bytes_max));
            }
            if part.batches + 1 > self.batches_max / count {
                return Err(Overload::new("limits.in_flight_requests", self.batches_max));
            }
        }
        part.bytes += bytes;
        part.batches += 1;
        *all_bytes += bytes;
        *all_batches += 1;
        Ok(InFlight { fairness: Arc::clone(self), fairness_key: fairness_key.clone(), bytes })
    }

    fn lock(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock()
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut usage = self.fairness.lock();
        usage.bytes -= self.bytes;
        usage.batches -= 1;
        if let Some(part) = usage.callers.get_mut(&self.fairness_key) {
            part.bytes -= self.bytes;
            part.batches -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Admits 10-byte batches until the caller is refused.
    fn fill(fairness: &Arc<Fairness>, fairness_key: &FairnessKey) -> Vec<InFlight> {
        std::iter::from_fn(|| fairness.admit(fairness_key, 10).ok()).take(1_000).collect()
    }

    fn fairness_key(number: u8) -> FairnessKey {
        FairnessKey::Address(Some([10, 0, 0, number].into()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_publisher_gets_an_equal_part_of_the_in_flight_limit() {
        let fairness = Fairness::new(1_000, 10_000);
        let mut greedy = fill(&fairness, &fairness_key(1));
        assert_eq!(greedy.len(), 100, "alone it may have everything");
        // A second caller arrives. The first keeps its batches, but capacity that is freed goes to the second.
        assert!(fairness.admit(&fairness_key(2), 10).is_ok());
        greedy.truncate(80);
        assert!(fairness.admit(&fairness_key(1), 10).is_err());
        let modest = fill(&fairness, &fairness_key(2));
        assert_eq!(modest.len(), 50, "an equal part");
        drop((greedy, modest));
        assert_eq!(fill(&fairness, &fairness_key(1)).len(), 75);
        tokio::time::sleep(REMEMBERED_FOR).await;
        let third = fill(&fairness, &fairness_key(3));
        assert_eq!(third.len(), 100, "the others have gone");
        drop(third);
        assert_eq!(fairness.lock().bytes, 0);
    }

    #[test]
    fn one_publisher_of_small_batches_is_refused_at_the_in_flight_request_limit() {
        let fairness = Fairness::new(usize::MAX, 100);
        let greedy = fill(&fairness, &fairness_key(1));
        assert_eq!(greedy.len(), 100);
        let refused = fairness.admit(&fairness_key(1), 0).err().map(|overload| overload.setting.into_owned());
        assert_eq!(refused.as_deref(), Some("limits.in_flight_requests"));
    }
}
