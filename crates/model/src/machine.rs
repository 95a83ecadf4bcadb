//! The state machine that Raft replicates. It is an enum and not a trait, because there are only two kinds and they
//! have little in common.
//!
//! ```text
//! committed log entry ──► apply ──► reply    to the proposer
//!                               ├─► changes  rows for storage, the same on every replica
//!                               └─► effects  notifications; losing one loses no data
//! ```

use bytes::Bytes;

use crate::codec::CodecError;
use crate::command::{MetaCommand, PartitionCommand};
use crate::ids::{Offset, PartitionId};
use crate::meta::MetaMachine;
use crate::partition::commit::IdRows;
use crate::partition::kafka_transactions::AbortedRange;
use crate::partition::streams::StreamRows;
use crate::partition::subscription::{Lane, LanePosition};
use crate::partition::{IndexBlock, LaneRow, PartitionMachine};
use crate::reply::Reply;

/// The state of one replica of one Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a node has one machine of the metadata; all others are partitions")]
pub enum Machine {
    /// A partition.
    Partition(PartitionMachine),
    /// Nodes, topics, subscriptions and placement.
    Meta(MetaMachine),
}

/// The kind of state machine that a Raft group runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MachineKind {
    /// The machine of this partition.
    Partition(PartitionId),
    /// The metadata machine.
    Meta,
}

/// The result of applying one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The reply to the proposer.
    pub reply: Reply,
    /// The changes to write to storage.
    pub changes: Vec<Change>,
    /// Notifications for waiting tasks.
    pub effects: Vec<Effect>,
}

/// A change to storage. Replaying the same log entries produces the same changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A completed block of the offset index.
    IndexBlock(IndexBlock),
    /// Rows of the priority lane index, for messages with a priority or a delivery time.
    Lanes(Vec<LaneRow>),
    /// Delete each priority lane's index rows before the given position, because retention removed their messages.
    LanesTrimmed(Vec<(Lane, LanePosition)>),
    /// Deduplication and transaction ids to store.
    Ids(IdRows),
    /// Stream index rows for the messages of a keyed topic.
    Streams(StreamRows),
    /// Delete the stream index periods before this one, because retention removed their messages.
    StreamsTrimmed(Offset),
    /// Offsets of an aborted Kafka transaction, to hide from readers until retention removes them.
    Aborted(Vec<AbortedRange>),
    /// A block of the records that a rewrite of the log has copied. Storage adds it to the index of those copies.
    Block(crate::partition::rewrite::BlockRows),
    /// Switch readers from the original records to the copies that a rewrite has just finished making.
    Rewritten,
    /// Store a checkpoint of the state after this entry, and keep it until the log is trimmed past it.
    Checkpoint,
}

/// A notification for tasks that wait on a state change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// New records are readable below `end`.
    RecordsAvailable {
        /// The offset that the next record will get.
        end: Offset,
    },
    /// The cluster map has a new version.
    MapChanged,
}

impl Machine {
    /// A machine that hasn't applied anything.
    pub fn new(kind: MachineKind) -> Machine {
        match kind {
            MachineKind::Partition(partition) => Machine::Partition(PartitionMachine::new(partition)),
            MachineKind::Meta => Machine::Meta(MetaMachine::new()),
        }
    }

    /// The kind of this state machine.
    pub fn kind(&self) -> MachineKind {
        match self {
            Machine::Partition(machine) => MachineKind::Partition(machine.partition()),
            Machine::Meta(_) => MachineKind::Meta,
        }
    }

    /// Applies the command of the committed log entry at `index`. Never fails: an invalid command yields a rejection,
    /// the same on every replica.
    ///
    /// # Panics
    /// If `index` isn't above all indices seen so far. Applying an entry twice would assign its records two offsets, so
    /// the group must stop.
    pub fn apply(&mut self, index: u64, command: &Bytes) -> Applied {
        match self {
            Machine::Partition(machine) => match PartitionCommand::decode(command) {
                Ok(command) => machine.apply(index, command),
                Err(error) => refused(&error, machine.skip(index)),
            },
            Machine::Meta(machine) => match MetaCommand::decode(command) {
                Ok(command) => machine.apply(command),
                Err(error) => refused(&error, Vec::new()),
            },
        }
    }

    /// Skips a committed log entry that holds no command. The offset index of a partition must still count its log
    /// index.
    ///
    /// # Panics
    /// As [`Machine::apply`].
    pub fn skip(&mut self, index: u64) -> Vec<Change> {
        match self {
            Machine::Partition(machine) => machine.skip(index),
            Machine::Meta(_) => Vec::new(),
        }
    }

    /// Encodes the whole state as a checkpoint. Equal states give equal bytes on every replica.
    pub fn checkpoint(&self) -> Bytes {
        match self {
            Machine::Partition(machine) => machine.checkpoint(),
            Machine::Meta(machine) => machine.checkpoint(),
        }
    }

    /// Restores the state machine from a checkpoint.
    pub fn restore(kind: MachineKind, checkpoint: &Bytes) -> Result<Machine, CodecError> {
        match kind {
            MachineKind::Partition(partition) => {
                PartitionMachine::restore(partition, checkpoint).map(Machine::Partition)
            }
            MachineKind::Meta => MetaMachine::restore(checkpoint).map(Machine::Meta),
        }
    }

    /// The partition state machine; `None` for the metadata group.
    pub fn as_partition(&self) -> Option<&PartitionMachine> {
        match self {
            Machine::Partition(machine) => Some(machine),
            Machine::Meta(_) => None,
        }
    }

    /// The metadata state machine; `None` for a partition.
    pub fn as_meta(&self) -> Option<&MetaMachine> {
        match self {
            Machine::Meta(machine) => Some(machine),
            Machine::Partition(_) => None,
        }
    }
}

fn refused(error: &CodecError, changes: Vec<Change>) -> Applied {
    Applied { reply: Reply::Refused(error.to_string()), changes, effects: Vec::new() }
}
