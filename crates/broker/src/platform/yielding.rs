//! Keeps costly work, such as filters and decompression, from delaying the requests on the same thread.

use std::sync::Arc;

use quorate_model::BatchHeader;
use tokio::task::{consume_budget, yield_now};

/// A step of work that costs at least this much counts as costly, and takes turns with other costly steps. The unit is
/// the one in which the evaluation of a filter reports its cost. This value stands for about 0.3 ms of processor time.
pub(crate) const COSTLY: usize = 100_000;

/// The cost that one unit of tokio's budget stands for. A task yields after 128 units.
const COST_PER_UNIT: usize = 1_000;

/// The size from which decompressing a batch is costly.
const COSTLY_BATCH_BYTES: u32 = 2 << 20;

thread_local! {
    /// Counts the tasks on this thread that are yielding after a costly step: each holds a clone.
    static WAITING: Arc<()> = Arc::new(());
}

/// Lets other tasks run after a step of this cost. See [`COSTLY`] for the unit.
///
/// After a costly step, a task yields once for each task that waits for the same reason. So a thread runs about one
/// costly step per round of its other tasks, however many there are. A lock would do the same, but a stream that its
/// client doesn't read is never polled, and would keep the lock.
pub(crate) async fn pace(cost: usize) {
    if cost < COSTLY {
        for _ in 0..=cost / COST_PER_UNIT {
            consume_budget().await;
        }
        return;
    }
    let waiting = WAITING.with(Arc::clone);
    for _ in 1..Arc::strong_count(&waiting) {
        yield_now().await;
    }
}

/// Lets other tasks run before a large batch is decoded. A few bytes from a client may stand for 17 MiB.
pub(crate) async fn pace_decompression(header: &BatchHeader) {
    if header.uncompressed_len >= COSTLY_BATCH_BYTES {
        pace_costly().await;
    }
}

/// Lets other tasks run after a step that is known or suspected to be costly.
pub(crate) async fn pace_costly() {
    pace(COSTLY).await;
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn pacing_keeps_expensive_tasks_from_starving_other_tasks() {
        let steps = Arc::new(AtomicUsize::new(0));
        for _ in 0..50 {
            let steps = Arc::clone(&steps);
            tokio::spawn(async move {
                loop {
                    pace(COSTLY).await;
                    steps.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let mut counts = Vec::new();
        for _ in 0..500 {
            yield_now().await;
            counts.push(steps.swap(0, Ordering::Relaxed));
        }
        assert!(counts.iter().all(|count| *count <= 4) && counts.iter().sum::<usize>() > 250, "{counts:?}");
    }
}
