//! Partition checkpoints: the serialized state machine, followed by the [`Sections`] that serde skips in it.

mod legacy;

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::commit::Commits;
use super::import::Stage;
use super::parts::Parts;
use super::producers::Producers;
use super::streams::Streams;
use super::subscription::{
    EndsBySubscription, ExclusionCounters, OutcomesBySubscription, RedriveLog, SkippedBySubscription,
};
use super::{OffsetSet, PartitionMachine, Payload, TransactionOutbox};
use crate::codec::{self, CodecError};
use crate::ids::{PartitionId, SubscriptionId};
use crate::limits::CHECKPOINT_BYTES_MAX;
use crate::sabotage::{Bug, is_planted};

const WHAT: &str = "partition checkpoint";

/// The version byte. The format is closed: new state is a new [part](Parts).
const FORMAT: u8 = 13;

/// The state that follows the head, in its stored order.
#[derive(Default, Deserialize)]
struct Sections {
    outgoing: TransactionOutbox,
    commits: Commits,
    streams: Streams,
    import: Stage,
    excluded: BTreeMap<SubscriptionId, ExclusionCounters>,
    redrives: RedriveLog,
    parts: Vec<Payload>,
    skipped: SkippedBySubscription,
    outcomes: OutcomesBySubscription,
    ends: EndsBySubscription,
    abandoned: OffsetSet,
}

impl PartitionMachine {
    /// Encodes the whole state as a checkpoint.
    pub fn checkpoint(&self) -> Bytes {
        if is_planted(Bug::DedupMissingInCheckpoint) {
            return Self { producers: Producers::default(), ..self.clone() }.encode();
        }
        self.encode()
    }

    fn encode(&self) -> Bytes {
        let subscriptions = &self.subscriptions;
        let abandoned = self.parts.jobs.handled.as_ref().map(|handled| handled.abandoned.clone()).unwrap_or_default();
        let sections = (
            &self.outgoing,
            &self.commits,
            &self.streams,
            self.import,
            &subscriptions.excluded,
            &subscriptions.redrives,
            self.parts.encode(),
            subscriptions.skipped(),
            subscriptions.outcomes(),
            subscriptions.ends(),
            abandoned,
        );
        codec::encode(FORMAT, &(self, sections))
    }

    /// Restores the state machine from a checkpoint of any release.
    pub fn restore(partition: PartitionId, checkpoint: &Bytes) -> Result<Self, CodecError> {
        let (head, sections) = match checkpoint.first() {
            Some(&format) if legacy::FORMATS.contains(&format) => legacy::read(format, checkpoint)?,
            _ => decode(FORMAT, checkpoint)?,
        };
        if head.partition != partition {
            return Err(CodecError::Foreign {
                what: WHAT,
                actual: format!("partition {}", head.partition),
                expected: format!("partition {partition}"),
            });
        }
        head.with_sections(sections)
    }

    fn with_sections(self, sections: Sections) -> Result<Self, CodecError> {
        let Sections { outgoing, commits, streams, import, .. } = sections;
        let mut machine = Self { outgoing, commits, streams, import, parts: Parts::decode(&sections.parts)?, ..self };

        machine.subscriptions.excluded = sections.excluded;
        machine.subscriptions.redrives = sections.redrives;
        machine.subscriptions.set_skipped(sections.skipped);
        machine.subscriptions.set_outcomes(sections.outcomes);
        machine.subscriptions.set_ends(sections.ends);
        if let Some(handled) = &mut machine.parts.jobs.handled {
            handled.abandoned = sections.abandoned;
        }
        Ok(machine)
    }
}

fn decode<T: DeserializeOwned>(format: u8, checkpoint: &[u8]) -> Result<T, CodecError> {
    codec::decode(WHAT, format, CHECKPOINT_BYTES_MAX, checkpoint)
}
