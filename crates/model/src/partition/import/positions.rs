//! [`Positions`]: the state that a backup or a mirror copies beside a partition's log, and its encoding.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::ids::{Offset, SubscriptionId, TopicId};
use crate::limits::POSITIONS_BYTES_MAX;
use crate::partition::commit::HalfMessage;
use crate::partition::jobs::Handled;
use crate::partition::schedules::{DetailsBySchedule, ProgressBySchedule};
use crate::partition::subscription::{OutcomesBySubscription, SkippedBySubscription, SubscriptionState};
use crate::partition::{OutboxEntry, PartitionMachine, Payload};

const POSITIONS_VERSION: u8 = 1;
/// As [`POSITIONS_VERSION`], followed by [`JobPositions`].
const POSITIONS_WITH_JOBS_VERSION: u8 = 2;
/// As [`POSITIONS_WITH_JOBS_VERSION`], followed by the details of the schedules' progress.
const POSITIONS_WITH_DETAILS_VERSION: u8 = 3;
const JOB_POSITIONS_VERSION: u8 = 1;

/// The state of a partition apart from its log. Backups contain it, so its encoding must stay readable forever.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Positions {
    /// The end of the log when the state was exported.
    pub end: Offset,
    /// Delayed messages had been released up to this time.
    pub released_ms: u64,
    /// Acknowledgements, attempts and unsent dead letters.
    pub subscriptions: BTreeMap<SubscriptionId, SubscriptionState>,
    /// Deleted messages.
    pub deleted: Vec<Range<Offset>>,
    /// Outbox entries, by number: committed messages that haven't reached their partitions yet.
    pub staged: BTreeMap<u64, OutboxEntry>,
    /// Half messages, by id.
    pub held: BTreeMap<u128, HalfMessage>,
    /// The handled jobs of a queue. They are encoded after the other fields, in [`JobPositions`].
    #[serde(skip)]
    pub handled: Option<Handled>,
    /// The progress of schedules. It is encoded after the other fields, in [`JobPositions`].
    #[serde(skip)]
    pub schedules: ProgressBySchedule,
    /// The details of the schedules' progress. They are encoded last, because they need feature level 6.
    #[serde(skip)]
    pub schedule_details: DetailsBySchedule,
}

/// The part of [`Positions`] that needs feature level 5. Backups contain it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobPositions {
    handled: Option<Handled>,
    skipped: SkippedBySubscription,
    pub(in crate::partition) outcomes: OutcomesBySubscription,
    schedules: ProgressBySchedule,
}

impl JobPositions {
    /// Encodes the state for backups.
    pub fn encode(&self) -> Bytes {
        codec::encode(JOB_POSITIONS_VERSION, self)
    }

    /// Decodes the result of [`JobPositions::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode("handled messages", JOB_POSITIONS_VERSION, POSITIONS_BYTES_MAX, bytes)
    }
}

impl Positions {
    /// Encodes the state for backups and for the wire.
    pub fn encode(&self) -> Bytes {
        match self.jobs() {
            jobs if !self.schedule_details.is_empty() => {
                codec::encode(POSITIONS_WITH_DETAILS_VERSION, &(self, jobs.unwrap_or_default(), &self.schedule_details))
            }
            Some(jobs) => codec::encode(POSITIONS_WITH_JOBS_VERSION, &(self, jobs)),
            None => codec::encode(POSITIONS_VERSION, self),
        }
    }

    fn jobs(&self) -> Option<JobPositions> {
        let skipped = self.subscriptions.iter().filter_map(|(id, state)| Some((*id, state.skipped.clone()?)));
        let outcomes = self.subscriptions.iter().filter_map(|(id, state)| Some((*id, state.outcomes.clone()?)));
        let handled = self.handled.clone();
        let schedules = self.schedules.clone();
        let jobs = JobPositions { handled, skipped: skipped.collect(), outcomes: outcomes.collect(), schedules };
        Some(jobs).filter(|jobs| *jobs != JobPositions::default())
    }

    /// Removes and returns the part of the positions that needs feature level 5; `None` if that part is empty.
    pub fn take_jobs(&mut self) -> Option<JobPositions> {
        let jobs = self.jobs();
        self.set_jobs(JobPositions::default());
        jobs
    }

    /// Undoes [`Positions::take_jobs`].
    pub fn set_jobs(&mut self, JobPositions { handled, mut skipped, mut outcomes, schedules }: JobPositions) {
        self.handled = handled;
        self.schedules = schedules;
        for (id, state) in &mut self.subscriptions {
            state.skipped = skipped.remove(id);
            state.outcomes = outcomes.remove(id);
        }
    }

    /// Decodes the result of [`Positions::encode`]. Rejects dead letters whose numbers later ones would reuse.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let what = "positions";
        let (mut positions, jobs): (Self, JobPositions) = match bytes.first() {
            Some(&version @ POSITIONS_WITH_DETAILS_VERSION) => {
                let (positions, jobs, schedule_details) = codec::decode(what, version, POSITIONS_BYTES_MAX, bytes)?;
                (Self { schedule_details, ..positions }, jobs)
            }
            Some(&version @ POSITIONS_WITH_JOBS_VERSION) => codec::decode(what, version, POSITIONS_BYTES_MAX, bytes)?,
            _ => (codec::decode(what, POSITIONS_VERSION, POSITIONS_BYTES_MAX, bytes)?, JobPositions::default()),
        };
        positions.set_jobs(jobs);
        for (id, state) in &positions.subscriptions {
            let next = state.outbox().next_number();
            if let Some((number, _)) = state.outbox().letters().find(|(number, _)| *number >= next) {
                let detail = format!("subscription {id} has dead letter number {number}; it must be below {next}");
                return Err(CodecError::Malformed { what, detail });
            }
        }
        Ok(positions)
    }

    /// The topics that get the check-back messages of the half messages.
    pub fn check_topics(&self) -> impl Iterator<Item = TopicId> {
        self.held.values().filter_map(|held| Some(held.check?.topic))
    }

    /// The messages of pending transactions and half messages.
    pub fn batches(&self) -> impl Iterator<Item = &Payload> {
        let held = self.held.values().flat_map(|held| &held.batches).map(|(_, batch)| batch);
        self.staged.values().map(|entry| &entry.batch).chain(held)
    }

    /// Drops the outbox entries and dead letters that have been sent since the export. Returns whether any are left.
    pub fn drop_sent(&mut self, now: &PartitionMachine) -> bool {
        self.staged.retain(|number, _| now.outgoing.get(*number).is_some());
        for (id, state) in &mut self.subscriptions {
            if let Some(now) = now.subscriptions.get(*id) {
                state.drop_sent_letters(now);
            }
        }
        !self.staged.is_empty() || self.subscriptions.values().any(|state| !state.outbox().is_empty())
    }
}
