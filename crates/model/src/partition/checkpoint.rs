//! Partition checkpoints. Each format extends the previous one. The oldest format that can hold the state is written.

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::import::Stage;
use super::parts::Parts;
use super::producers::Producers;
use super::subscription::EndsBySubscription;
use super::{OffsetSet, PartitionMachine, Payload};
use crate::codec::{self, CodecError};
use crate::ids::PartitionId;
use crate::level::{
    ENDS_LEVEL, EXCLUSIONS_LEVEL, FIRST_LEVEL, Format, GAPS_LEVEL, IMPORT_LEVEL, JOBS_LEVEL, KAFKA_LEVEL,
    STREAMS_LEVEL, TRANSACTIONS_LEVEL,
};
use crate::limits::CHECKPOINT_BYTES_MAX;
use crate::sabotage::{Bug, is_planted};

const WHAT: &str = "partition checkpoint";

const FIRST: Format = Format { version: 4, since: FIRST_LEVEL };
const WITH_OUTBOX: Format = Format { version: 5, since: TRANSACTIONS_LEVEL };
const WITH_COMMITS: Format = Format { version: 6, since: TRANSACTIONS_LEVEL };
const WITH_STREAMS: Format = Format { version: 7, since: STREAMS_LEVEL };
const WITH_IMPORT: Format = Format { version: 8, since: IMPORT_LEVEL };
const WITH_EXCLUSIONS: Format = Format { version: 9, since: EXCLUSIONS_LEVEL };
const WITH_PARTS: Format = Format { version: 10, since: KAFKA_LEVEL };
/// As [`WITH_PARTS`], with parts that feature level 3 doesn't know.
const WITH_LEVEL_4_PARTS: Format = Format { version: 11, since: GAPS_LEVEL };
/// As [`WITH_PARTS`], with the parts of feature level 5, and followed by the subscriptions' skipped messages and
/// outcomes.
const WITH_JOBS: Format = Format { version: 12, since: JOBS_LEVEL };
/// As [`WITH_JOBS`], with the parts of feature level 6, and followed by the subscriptions' records of ends, and the
/// abandoned jobs.
const WITH_ENDS: Format = Format { version: 13, since: ENDS_LEVEL };

impl PartitionMachine {
    /// The feature level needed to read this state machine's checkpoint.
    pub(crate) fn level(&self) -> u32 {
        self.format().since
    }

    fn format(&self) -> Format {
        let subscriptions = &self.subscriptions;
        if subscriptions.has_ends() || !self.abandoned().is_empty() || self.parts.need_level_6() {
            WITH_ENDS
        } else if self.parts.need_level_5()
            || !subscriptions.skipped().is_empty()
            || !subscriptions.outcomes().is_empty()
        {
            WITH_JOBS
        } else if self.parts.need_level_4() {
            WITH_LEVEL_4_PARTS
        } else if !self.parts.is_unused() {
            WITH_PARTS
        } else if !self.subscriptions.excluded.is_empty() || self.subscriptions.redrives.count() > 0 {
            WITH_EXCLUSIONS
        } else if self.import != Stage::NotBegun {
            WITH_IMPORT
        } else if self.partition.topic.is_keyed() {
            WITH_STREAMS
        } else if !self.commits.is_unused() {
            WITH_COMMITS
        } else if !self.outgoing.is_unused() {
            WITH_OUTBOX
        } else {
            FIRST
        }
    }

    fn abandoned(&self) -> OffsetSet {
        self.parts.jobs.handled.as_ref().map(|handled| handled.abandoned.clone()).unwrap_or_default()
    }

    /// Encodes the whole state as a checkpoint.
    pub fn checkpoint(&self) -> Bytes {
        if is_planted(Bug::DedupMissingInCheckpoint) {
            return codec::encode(FIRST.version, &Self { producers: Producers::default(), ..self.clone() });
        }

        let format = self.format();

        match format {
            WITH_PARTS | WITH_LEVEL_4_PARTS | WITH_JOBS | WITH_ENDS => {
                let earlier = (self, &self.outgoing, &self.commits, &self.streams, self.import);
                let excluded = &self.subscriptions.excluded;
                let redrives = &self.subscriptions.redrives;
                let with_parts = (earlier, excluded, redrives, self.parts.encode());
                let of_subscriptions = (self.subscriptions.skipped(), self.subscriptions.outcomes());
                match format {
                    WITH_ENDS => {
                        let of_level_6 = (self.subscriptions.ends(), self.abandoned());
                        codec::encode(format.version, &((with_parts, of_subscriptions), of_level_6))
                    }
                    WITH_JOBS => codec::encode(format.version, &(with_parts, of_subscriptions)),
                    _ => codec::encode(format.version, &with_parts),
                }
            }
            WITH_EXCLUSIONS => {
                let earlier = (self, &self.outgoing, &self.commits, &self.streams, self.import);
                codec::encode(format.version, &(earlier, &self.subscriptions.excluded, &self.subscriptions.redrives))
            }
            WITH_IMPORT => {
                codec::encode(format.version, &(self, &self.outgoing, &self.commits, &self.streams, self.import))
            }
            WITH_STREAMS => codec::encode(format.version, &(self, &self.outgoing, &self.commits, &self.streams)),
            WITH_COMMITS => codec::encode(format.version, &(self, &self.outgoing, &self.commits)),
            WITH_OUTBOX => codec::encode(format.version, &(self, &self.outgoing)),
            _ => codec::encode(format.version, self),
        }
    }

    /// Restores the state machine from a checkpoint.
    pub fn restore(partition: PartitionId, checkpoint: &Bytes) -> Result<Self, CodecError> {
        let is = |format: Format| checkpoint.first() == Some(&format.version);
        let with_parts = [WITH_PARTS, WITH_LEVEL_4_PARTS, WITH_JOBS, WITH_ENDS].into_iter().find(|format| is(*format));
        let machine = if with_parts.is_some() || is(WITH_EXCLUSIONS) {
            let mut of_level_6 = <(EndsBySubscription, OffsetSet)>::default();
            let ((earlier, parts), (skipped, outcomes)): ((_, Vec<Payload>), (_, _)) = match with_parts {
                Some(WITH_ENDS) => {
                    let with_jobs;
                    (with_jobs, of_level_6) = decode(WITH_ENDS, checkpoint)?;
                    with_jobs
                }
                Some(WITH_JOBS) => decode(WITH_JOBS, checkpoint)?,
                Some(format) => (decode(format, checkpoint)?, Default::default()),
                None => ((decode(WITH_EXCLUSIONS, checkpoint)?, Vec::new()), Default::default()),
            };
            let ((machine, outgoing, commits, streams, import), excluded, redrives) = earlier;
            let mut machine = Self { outgoing, commits, streams, import, parts: Parts::decode(&parts)?, ..machine };
            machine.subscriptions.excluded = excluded;
            machine.subscriptions.redrives = redrives;
            machine.subscriptions.set_skipped(skipped);
            machine.subscriptions.set_outcomes(outcomes);

            let (ends, abandoned) = of_level_6;
            machine.subscriptions.set_ends(ends);
            if let Some(handled) = &mut machine.parts.jobs.handled {
                handled.abandoned = abandoned;
            }
            machine
        } else if is(WITH_IMPORT) {
            let (machine, outgoing, commits, streams, import) = decode(WITH_IMPORT, checkpoint)?;
            Self { outgoing, commits, streams, import, ..machine }
        } else if is(WITH_STREAMS) {
            let (machine, outgoing, commits, streams) = decode(WITH_STREAMS, checkpoint)?;
            Self { outgoing, commits, streams, ..machine }
        } else if is(WITH_COMMITS) {
            let (machine, outgoing, commits) = decode(WITH_COMMITS, checkpoint)?;
            Self { outgoing, commits, ..machine }
        } else if is(WITH_OUTBOX) {
            let (machine, outgoing) = decode(WITH_OUTBOX, checkpoint)?;
            Self { outgoing, ..machine }
        } else {
            decode(FIRST, checkpoint)?
        };
        if machine.partition != partition {
            return Err(CodecError::Foreign {
                what: WHAT,
                actual: format!("partition {}", machine.partition),
                expected: format!("partition {partition}"),
            });
        }
        Ok(machine)
    }
}

fn decode<T: DeserializeOwned>(format: Format, checkpoint: &[u8]) -> Result<T, CodecError> {
    codec::decode(WHAT, format.version, CHECKPOINT_BYTES_MAX, checkpoint)
}
