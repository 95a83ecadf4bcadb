//! The state of one transactional id: its producer, and its newest transaction.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Refusal;
use crate::ids::PartitionId;
use crate::partition::kafka_transactions::{Producer, TransactionEnd};

/// The highest epoch that a producer gets. After that epoch, it gets a new producer id with the epoch 0.
pub const EPOCH_MAX: i16 = i16::MAX - 1;

/// The state of a transactional id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionalId {
    /// The producer id and epoch that may write. All others are fenced.
    pub producer: Producer,
    /// The id and epoch that the producer had before its epoch was last raised. If the producer has missed that
    /// response, it repeats its request with these.
    previous: Option<Producer>,
    /// The timeout of the producer's transactions.
    pub timeout_ms: u32,
    /// The phase of the newest transaction.
    pub phase: Phase,
    /// The serial number of the newest transaction.
    pub serial: u64,
    /// The partitions of a transaction that is ongoing or ending. If the transaction commits offsets, they include the
    /// partition of the groups topic that holds the consumer group.
    pub partitions: BTreeSet<PartitionId>,
    /// When the newest transaction began.
    pub started_ms: u64,
    /// When the state last changed.
    pub updated_ms: u64,
}

/// How far a transaction has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// This instance of the producer has had no transaction.
    Empty,
    /// The producer may write.
    Ongoing,
    /// The transaction is decided, and some partitions may not know that yet.
    Ending(Decision),
    /// All partitions know the decision.
    Ended(Decision),
}

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The end that is sent to the partitions.
    pub end: TransactionEnd,
    /// Whether the coordinator itself has aborted the transaction, because it timed out or a new producer has started.
    is_forced: bool,
}

impl Phase {
    /// The names that Kafka's clients know, including two that no transaction has here.
    pub const NAMES: [&str; 8] = [
        "Empty",
        "Ongoing",
        "PrepareCommit",
        "PrepareAbort",
        "CompleteCommit",
        "CompleteAbort",
        "Dead",
        "PrepareEpochFence",
    ];

    /// Kafka's name of the phase.
    pub fn name(self) -> &'static str {
        Self::NAMES[match self {
            Self::Empty => 0,
            Self::Ongoing => 1,
            Self::Ending(decision) => 2 + usize::from(!decision.end.commit),
            Self::Ended(decision) => 4 + usize::from(!decision.end.commit),
        }]
    }

    /// Whether a transaction is ongoing or ending.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Ongoing | Self::Ending(_))
    }
}

impl TransactionalId {
    pub(super) fn new(producer: Producer, previous: Option<Producer>, timeout_ms: u32, time_ms: u64) -> Self {
        let phase = Phase::Empty;
        let partitions = BTreeSet::new();
        Self { producer, previous, timeout_ms, phase, serial: 0, partitions, started_ms: 0, updated_ms: time_ms }
    }

    /// Whether the transaction must be aborted. A start in the future comes from a wrong clock.
    pub fn has_timed_out(&self, now_ms: u64) -> bool {
        self.phase == Phase::Ongoing && now_ms.abs_diff(self.started_ms) >= u64::from(self.timeout_ms)
    }

    /// Whether the id has had no transaction for this long.
    pub fn is_idle_for(&self, duration_ms: u64, now_ms: u64) -> bool {
        !self.phase.is_active() && now_ms.saturating_sub(self.updated_ms) >= duration_ms
    }

    pub(super) fn check_producer(&self, producer: Producer) -> Result<(), Refusal> {
        if producer == self.producer {
            return Ok(());
        }
        let is_known = producer.id == self.producer.id || self.previous.is_some_and(|it| it.id == producer.id);
        Err(if is_known { Refusal::Fenced } else { Refusal::UnknownProducer })
    }

    pub(super) fn init(
        &mut self,
        timeout_ms: u32,
        expected: Option<Producer>,
        fresh: u64,
        time_ms: u64,
    ) -> Result<Producer, Refusal> {
        let is_repeat = expected.is_some() && expected == self.previous;
        if !is_repeat && expected.is_some_and(|expected| expected != self.producer) {
            return Err(Refusal::Fenced);
        }
        if self.phase == Phase::Ongoing {
            self.decide(false, true, Some(fresh), time_ms);
        } else if !is_repeat && !self.phase.is_active() {
            self.raise_epoch(fresh);
        }
        // After a new instance has started, the old one may no longer retry.
        if expected.is_none() {
            self.previous = None;
        }
        if self.phase.is_active() {
            return Err(Refusal::Concurrent);
        }
        self.phase = Phase::Empty;
        self.timeout_ms = timeout_ms;
        self.updated_ms = time_ms;
        Ok(self.producer)
    }

    /// Adds partitions to the ongoing transaction, or begins the transaction `serial` with them.
    pub(super) fn add(&mut self, partitions: &[PartitionId], serial: u64, time_ms: u64) {
        if self.phase != Phase::Ongoing {
            self.phase = Phase::Ongoing;
            self.serial = serial;
            self.started_ms = time_ms;
            self.previous = None;
        }
        self.partitions.extend(partitions);
        self.updated_ms = time_ms;
    }

    /// Commits or aborts at a producer's request. With `fresh`, the end also raises the epoch, so a request with the
    /// previous epoch can only be a retry.
    pub(super) fn end(
        &mut self,
        producer: Producer,
        commit: bool,
        fresh: Option<u64>,
        time_ms: u64,
    ) -> Result<Producer, Refusal> {
        let is_previous = fresh.is_some() && Some(producer) == self.previous;
        if !is_previous {
            self.check_producer(producer)?;
        }
        let may_repeat = is_previous || fresh.is_none();
        match self.phase {
            Phase::Ongoing => self.decide(commit, false, fresh, time_ms),
            Phase::Ending(earlier) | Phase::Ended(earlier) if may_repeat && earlier.end.commit == commit => {}
            Phase::Ending(earlier) | Phase::Ended(earlier) if is_previous && earlier.is_forced => {
                return Err(Refusal::Fenced);
            }
            Phase::Empty if is_previous => return Err(Refusal::Fenced),
            Phase::Ending(_) if !may_repeat => return Err(Refusal::Concurrent),
            // The producer can't know whether one of its writes has begun a transaction, so it may abort although none
            // has.
            Phase::Empty | Phase::Ended(_) if !may_repeat && !commit => {
                self.decide(false, false, fresh, time_ms);
                self.finish(self.serial, time_ms);
            }
            _ => return Err(Refusal::InvalidState),
        }
        Ok(self.producer)
    }

    pub(super) fn time_out(&mut self, serial: u64, fresh: u64, time_ms: u64) {
        if self.phase == Phase::Ongoing && self.serial == serial {
            self.decide(false, true, Some(fresh), time_ms);
        }
    }

    pub(super) fn finish(&mut self, serial: u64, time_ms: u64) {
        if let Phase::Ending(decision) = self.phase
            && self.serial == serial
        {
            self.phase = Phase::Ended(decision);
            self.updated_ms = time_ms;
            self.partitions.clear();
        }
    }

    pub(super) fn will_end(&self, producer: u64, serial: u64, partition: PartitionId) -> bool {
        let its_producer = match self.phase {
            Phase::Ending(decision) => decision.end.producer,
            _ => self.producer,
        };
        (its_producer.id, self.serial) == (producer, serial) && self.partitions.contains(&partition)
    }

    /// Records the outcome of the transaction. With `fresh`, it also raises the epoch, which fences the producer's late
    /// writes.
    fn decide(&mut self, commit: bool, is_forced: bool, fresh: Option<u64>, time_ms: u64) {
        let mut producer = self.producer;
        if let Some(fresh) = fresh {
            producer.epoch = producer.epoch.saturating_add(1);
            self.raise_epoch(fresh);
        }
        let end = TransactionEnd { producer, serial: self.serial, commit };
        self.phase = Phase::Ending(Decision { end, is_forced });
        self.updated_ms = time_ms;
    }

    fn raise_epoch(&mut self, fresh: u64) {
        self.previous = Some(self.producer);
        self.producer = match self.producer {
            Producer { id, epoch } if epoch < EPOCH_MAX => Producer { id, epoch: epoch + 1 },
            _ => Producer { id: fresh, epoch: 0 },
        };
    }
}
