//! Reports a gap in sequence numbers as a transient error if an earlier transient failure on this connection caused the
//! gap.
//!
//! After a transient failure, the pipelined batches of the same producer arrive out of order. librdkafka answers
//! `OUT_OF_ORDER_SEQUENCE_NUMBER` with a new epoch, and then duplicates the batches whose outcome is unknown.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_kafka_wire::ErrorCode;
use quorate_model::Reason;
use quorate_model::batch::kafka::KafkaProducer;

use super::Failure;

/// How many sequence gaps are reported as transient after one transient failure. Further gaps get the real error,
/// because a producer that has given up the failed batch must learn of the gap.
const GAPS_MAX: u32 = 5;
/// Maximum number of failures that a connection remembers.
const FAILURES_MAX: usize = 4_096;

const TRANSIENT: [ErrorCode; 4] = [
    ErrorCode::NOT_LEADER_OR_FOLLOWER,
    ErrorCode::NOT_ENOUGH_REPLICAS,
    ErrorCode::REQUEST_TIMED_OUT,
    ErrorCode::KAFKA_STORAGE_ERROR,
];

/// A producer's id and epoch, and a partition's index. The topic is left out: mistaking one topic for another only
/// costs the client a retry.
type Key = (i64, i16, i32);

/// For each recent transient failure, how many more sequence gaps are reported as transient. Clones share the state.
#[derive(Clone, Default)]
pub(super) struct Gaps(Arc<Mutex<BTreeMap<Key, u32>>>);

impl Gaps {
    /// Returns the failure to report for a batch. A transient failure is remembered, and a sequence gap that follows
    /// one gets a code on which the client retries.
    pub(super) fn explain(&self, producer: Option<KafkaProducer>, partition: i32, failure: Failure) -> Failure {
        let Some(producer) = producer else { return failure };
        let key = (producer.id, producer.epoch, partition);
        let mut explained = self.0.lock();
        if TRANSIENT.contains(&failure.code) {
            if explained.len() >= FAILURES_MAX {
                explained.pop_first();
            }
            explained.insert(key, GAPS_MAX);
        } else if failure.reason == Reason::SequenceGap
            && let Some(left) = explained.get_mut(&key).filter(|left| **left > 0)
        {
            *left -= 1;
            return Failure { code: ErrorCode::NOT_ENOUGH_REPLICAS, ..failure };
        }
        failure
    }
}

#[cfg(test)]
mod tests {
    use quorate_broker::ApiError;

    use super::*;

    #[test]
    fn only_the_gaps_that_follow_a_transient_failure_are_transient() {
        let gaps = Gaps::default();
        let producer = Some(KafkaProducer { id: 7, epoch: 0, sequence: 3 });
        let code = |partition, reason| gaps.explain(producer, partition, Failure::of(&ApiError::new(reason, ""))).code;
        let fatal = ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER;
        let transient = ErrorCode::NOT_ENOUGH_REPLICAS;
        assert_eq!(code(0, Reason::SequenceGap), fatal);
        assert_eq!(code(0, Reason::NoLeader), ErrorCode::NOT_LEADER_OR_FOLLOWER);
        assert_eq!([code(1, Reason::SequenceGap), code(0, Reason::SequenceTooOld)], [fatal; 2]);
        assert_eq!([(); 5].map(|()| code(0, Reason::SequenceGap)), [transient; 5]);
        assert_eq!(code(0, Reason::SequenceGap), fatal);
    }
}
