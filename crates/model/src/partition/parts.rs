//! The optional parts of a partition's state. A checkpoint ends with a list of those that differ from their default,
//! each a tag followed by the encoded value.

use super::Payload;
use crate::codec::{self, CodecError};
use crate::limits::CHECKPOINT_BYTES_MAX;

const WHAT: &str = "part of a partition checkpoint";

/// Declares the parts. Tags are never reused. Only a command of a part's feature level may give it another value than
/// its default, because an older replica can't decode its tag.
macro_rules! parts {
    ($($(#[$doc:meta])* $tag:literal => $name:ident: $type:ty;)*) => {
        /// All optional parts.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub(crate) struct Parts {
            $($(#[$doc])* pub(crate) $name: $type,)*
        }

        impl Parts {
            /// Encodes the parts that are used.
            pub(super) fn encode(&self) -> Vec<Payload> {
                let parts = [$((self.$name != <$type>::default()).then(|| codec::encode($tag, &self.$name)),)*];
                parts.into_iter().flatten().map(Payload).collect()
            }

            pub(super) fn decode(encoded: &[Payload]) -> Result<Self, CodecError> {
                let mut parts = Self::default();
                for Payload(part) in encoded {
                    match part.first() {
                        $(Some($tag) => parts.$name = codec::decode(WHAT, $tag, CHECKPOINT_BYTES_MAX, part)?,)*
                        Some(&actual) => return Err(CodecError::Tag { what: WHAT, actual }),
                        None => return Err(CodecError::Empty { what: WHAT }),
                    }
                }
                Ok(parts)
            }
        }
    };
}

parts! {
    /// Consumer groups and transactional ids.
    1 => coordinator: crate::coordinator::Coordinator;
    /// The Kafka transactions that write to the partition.
    2 => kafka_transactions: super::kafka_transactions::KafkaTransactions;
    /// The offset before which a client has removed all messages. Their log segments may still be stored.
    3 => first_offset: crate::ids::Offset;
    /// The offsets that a restore or a promotion has skipped.
    4 => gaps: super::gaps::Gaps;
    /// The state of the rewrites, which carry out compaction and erasure.
    5 => rewrites: super::rewrite::Rewrites;
    /// The time and the newest append at the last expiry of idle producers. The next expiry forgets the producers that
    /// haven't appended since.
    6 => producer_mark: Option<super::producer_expiry::Mark>;
    /// The messages in object storage.
    7 => tier: super::tier::Tier;
    /// The handled messages of a queue.
    8 => jobs: super::jobs::Jobs;
    /// The kind of the running rewrite.
    9 => rewrite_kind: Option<super::rewrite::RewriteKind>;
    /// The last log index that holds outbox entries or half messages, which an erasure must rewrite too; `None` if the
    /// partition doesn't track that.
    10 => staged: Option<super::staged::Staged>;
    /// The progress of schedules.
    11 => schedules: super::schedules::ScheduleLog;
    /// The deletions before the log start; `None` if the partition doesn't track them.
    12 => trimmed_deletions: Option<super::trimmed_deletions::TrimmedDeletions>;
    /// The details of the schedules' progress.
    15 => schedule_details: super::schedules::DetailsBySchedule;
    /// The offsets that the last trims of settled messages have freed, without another removal between those trims.
    16 => unpromised: Option<std::ops::Range<crate::ids::Offset>>;
}
