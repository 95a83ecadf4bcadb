//! [`Budget`]: the memory for requests. Kafka has no error for an overloaded node, so a connection waits for its
//! reservation, and its bytes wait in the kernel.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_broker::grpc::{CallerLimit, Claim};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::frames::FRAME_BYTES_MAX;

/// How often a waiting request checks whether the other protocols have released memory.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The part of `limits.receive_bytes` that Kafka's requests may take.
pub(super) struct Budget {
    /// One permit for each byte that Kafka's requests may take: three quarters of the limit. The rest stays free for
    /// gRPC and HTTP clients, which are refused instead of waiting. The semaphore serves requests in the order of their
    /// arrival.
    kafka_bytes: Semaphore,
    limit: usize,
    /// The bytes that the requests of all protocols have reserved, Kafka's included.
    used: Arc<AtomicUsize>,
}

/// Bytes of a [`Budget`], which are released on drop.
pub(super) struct Reservation<'a> {
    used: &'a AtomicUsize,
    bytes: usize,
    _permit: Option<SemaphorePermit<'a>>,
    _claim: Claim,
}

impl Budget {
    pub(super) fn new(limit: usize, used: Arc<AtomicUsize>) -> Self {
        let limit = limit.max(FRAME_BYTES_MAX);
        Self { kafka_bytes: Semaphore::new((limit - limit / 4).max(FRAME_BYTES_MAX)), limit, used }
    }

    /// Waits until a frame of at most [`FRAME_BYTES_MAX`] fits. A caller that has reached its own limit waits before it
    /// enters the semaphore's queue, so that it doesn't delay other callers.
    pub(super) async fn reserve(&self, bytes: usize, caller: &CallerLimit) -> Reservation<'_> {
        let mut claim = caller.claim("the Kafka requests of limits.receive_bytes");
        while !claim.resize(bytes, self.kafka_bytes.available_permits()) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // Acquiring can't fail, because the semaphore is never closed.
        let permit = self.kafka_bytes.acquire_many(u32::try_from(bytes).unwrap_or(u32::MAX)).await.ok();
        let add = |used: usize| Some(used + bytes).filter(|total| *total <= self.limit);
        while self.used.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Reservation { used: &self.used, bytes, _permit: permit, _claim: claim }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const MIB: usize = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_while_kafka_uses_three_quarters_of_the_memory_or_all_protocols_use_all() {
        let used = Arc::new(AtomicUsize::new(0));
        let anybody = CallerLimit::default();
        let budget = Budget::new(40 * MIB, Arc::clone(&used));
        let fits = async |bytes| timeout(Duration::from_secs(60), budget.reserve(bytes, &anybody)).await.is_ok();
        let first = budget.reserve(20 * MIB, &anybody).await;
        assert!(fits(10 * MIB).await && !fits(10 * MIB + 1).await, "three quarters");

        used.fetch_add(15 * MIB, Ordering::Relaxed);
        assert!(fits(5 * MIB).await && !fits(5 * MIB + 1).await, "the whole limit");
        drop(first);
        assert!(fits(20 * MIB).await);
        assert_eq!(used.load(Ordering::Relaxed), 15 * MIB);
    }
}
