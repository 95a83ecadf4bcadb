//! Keeps a producer's pipelined batches from overtaking its first one.
//!
//! A partition lets an unknown producer begin at any sequence number. If the batch with number 0 fails and the next one
//! is appended, the retry of the first is refused, and its records are lost. So a connection submits later batches only
//! after the first one has succeeded.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use futures::future::Shared;
use quorate_model::batch::kafka::KafkaProducer;
use tokio::time::Instant;

use super::Outcome;

/// Maximum number of first batches that a connection tracks.
const TRACKED_MAX: usize = 4_096;
/// If a producer's first batch has failed, its later batches are refused for at least `REFUSED_FOR`, and at least
/// `REFUSALS_MIN` times, which is how many batches an idempotent producer may have in flight. After that they are
/// admitted, because the producer may have given up the first batch.
const REFUSED_FOR: Duration = Duration::from_secs(1);
const REFUSALS_MIN: u32 = 5;
/// The longest name of a topic. A batch for a longer name isn't tracked, because no such topic exists.
const NAME_BYTES_MAX: usize = 255;

/// The batches with sequence number 0 that no other batch has followed yet, by producer id, partition and topic.
#[derive(Default)]
pub(super) struct FirstBatches {
    tracked: BTreeMap<(i64, i32, String), FirstBatch>,
}

struct FirstBatch {
    outcome: Shared<Outcome>,
    /// When the first later batch was refused.
    refused_since: Option<Instant>,
    refusals: u32,
}

impl FirstBatches {
    /// Tracks a batch with sequence number 0, and returns its outcome.
    pub(super) fn track(&mut self, topic: &str, partition: i32, producer: KafkaProducer, outcome: Outcome) -> Outcome {
        if topic.len() > NAME_BYTES_MAX {
            return outcome;
        }
        if self.tracked.len() >= TRACKED_MAX {
            self.tracked.retain(|_, first| !matches!(first.outcome.peek(), Some(Ok(_))));
            while self.tracked.len() > TRACKED_MAX / 4 * 3 {
                self.tracked.pop_first();
            }
        }
        let outcome = outcome.shared();
        let first = FirstBatch { outcome: outcome.clone(), refused_since: None, refusals: 0 };
        self.tracked.insert((producer.id, partition, topic.to_owned()), first);
        outcome.boxed()
    }

    /// Whether a batch may be submitted. Waits while its producer's first batch is in flight. `is_known` returns
    /// whether the partition knows the producer; such a partition refuses a gap in sequence numbers itself.
    pub(super) async fn admits(
        &mut self,
        topic: &str,
        partition: i32,
        producer: KafkaProducer,
        is_known: impl Fn() -> bool,
    ) -> bool {
        if producer.sequence == 0 || self.tracked.is_empty() {
            return true;
        }
        let key = (producer.id, partition, topic.to_owned());
        let Some(first) = self.tracked.get_mut(&key) else { return true };
        if !is_known() && first.outcome.clone().await.is_err() && !is_known() {
            let since = *first.refused_since.get_or_insert_with(Instant::now);
            if first.refusals < REFUSALS_MIN || since.elapsed() < REFUSED_FOR {
                first.refusals += 1;
                return false;
            }
        }
        self.tracked.remove(&key);
        true
    }
}

#[cfg(test)]
mod tests {
    use futures::channel::oneshot;
    use futures::future::ready;
    use quorate_broker::kafka_log::Produced;
    use quorate_model::Offset;

    use super::super::Failure;
    use super::*;
    use quorate_kafka_wire::ErrorCode;

    const APPENDED: Produced = Produced { base_offset: Offset::ZERO, append_time_ms: None, log_start: Offset::ZERO };

    fn at(sequence: i32) -> KafkaProducer {
        KafkaProducer { id: 7, epoch: 0, sequence }
    }

    fn refused() -> Outcome {
        ready(Err(Failure::of_lookup(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION))).boxed()
    }

    #[tokio::test]
    async fn a_later_batch_waits_for_the_outcome_of_its_producers_first_batch() {
        let mut batches = FirstBatches::default();
        let (answer, answered) = oneshot::channel::<()>();
        drop(batches.track("orders", 0, at(0), answered.map(|_| Ok(APPENDED)).boxed()));
        assert_eq!(batches.admits("orders", 1, at(1), || false).now_or_never(), Some(true), "another partition");
        assert_eq!(batches.admits("orders", 0, at(1), || false).now_or_never(), None);
        drop(answer);
        assert!(batches.admits("orders", 0, at(1), || false).await);
        assert!(batches.tracked.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn later_batches_are_refused_until_the_producer_has_given_up_the_first() {
        let mut batches = FirstBatches::default();
        drop(batches.track("orders", 0, at(0), refused()));
        for sequence in 1..=5 {
            assert!(!batches.admits("orders", 0, at(sequence), || false).await, "however late a pipelined one is");
            tokio::time::sleep(10 * REFUSED_FOR).await;
        }
        assert!(batches.admits("orders", 0, at(1), || false).await);
    }

    #[tokio::test]
    async fn a_later_batch_is_admitted_after_a_failed_first_batch_if_the_partition_knows_the_producer() {
        let mut batches = FirstBatches::default();
        drop(batches.track("orders", 0, at(0), refused()));
        assert!(batches.admits("orders", 0, at(9), || true).await);
    }

    #[test]
    fn the_number_of_tracked_batches_is_limited() {
        let mut batches = FirstBatches::default();
        (0..10_000).for_each(|partition| drop(batches.track("orders", partition, at(0), refused())));
        assert!(batches.tracked.len() <= TRACKED_MAX);
    }
}
