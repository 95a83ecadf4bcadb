//! The replicated state of Kafka's coordinator: consumer groups, their committed offsets, and transactional ids.
//!
//! It is a part of the state machine of each partition of [`GROUPS_TOPIC`]. Those partitions hold no records. A group
//! or transactional id belongs to the partition that [`partition_of`] names, and that partition's leader is its
//! coordinator (docs/design/kafka-groups.md).
//!
//! | module | what it holds |
//! |---|---|
//! | `groups`, `offsets` | one row for each group, and the rules for committing offsets |
//! | `classic` | the generation, members and assignment of a group that uses JoinGroup |
//! | [`rebalance`] | the leader's timers and waiting requests for such a group; not replicated |
//! | [`consumer`] | groups that use the protocol of KIP-848 |
//! | [`transactions`] | transactional ids |

mod classic;
pub mod consumer;
mod expiry;
mod groups;
mod member_metadata;
mod offsets;
pub mod rebalance;
mod rejected;
#[cfg(test)]
mod tests;
pub mod transactions;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

pub use self::classic::{ClassicChange, ClassicGroup, ClassicMember, Protocol};
pub use self::expiry::{EMPTY_GROUP_KEPT_MS, OffsetExpiry};
pub use self::groups::{Group, GroupCommand, Groups, Membership};
pub use self::member_metadata::{CONSUMER_PROTOCOL_TYPE, assigned_partitions, subscribed_topics};
pub use self::offsets::{CommittedOffset, Committer, NewOffset, OFFSET_METADATA_BYTES_MAX, OffsetCommit};
pub use self::rejected::GroupRejected;
use crate::invariant::{Violation, require};
use crate::level::Tag;
pub use crate::names::GROUPS_TOPIC;

/// Number of partitions of [`GROUPS_TOPIC`].
pub const PARTITIONS: u32 = 16;

/// Maximum size of the state in one partition. Commands that would exceed it are rejected.
pub const STATE_BYTES_MAX: usize = 32 << 20;

/// Maximum size of one command.
pub const COMMAND_BYTES_MAX: usize = 12 << 20;

/// Maximum length of a group id.
pub const GROUP_ID_BYTES_MAX: usize = 1_024;

/// The bytes that a group, member or offset counts against the size limit, in addition to its strings. It is at least
/// the encoded size of its numbers.
const ROW_BYTES: usize = 64;

/// The partition of [`GROUPS_TOPIC`] that holds a consumer group or a transactional id. Stored state depends on this
/// function, so it must never change.
pub fn partition_of(id: &str) -> u32 {
    u32::try_from(xxh3_64(id.as_bytes()) % u64::from(PARTITIONS)).expect("the remainder is below a u32")
}

/// One log entry: the commands that were waiting at the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoordinatorEntry {
    /// The proposer's wall clock.
    pub time_ms: u64,
    /// Whether this entry *cuts* the log: replicas keep a checkpoint at this entry, and trim the log up to the previous
    /// entry that cut it.
    pub cut: bool,
    /// The commands, which are applied in order. Each succeeds or is rejected by itself.
    pub commands: Vec<CoordinatorCommand>,
}

impl CoordinatorEntry {
    /// The tag with the lowest feature level that can hold the commands.
    pub(crate) fn tag(&self) -> Tag {
        use transactions::TransactionCommand::InitWithLimit;
        let has_limit =
            self.commands.iter().any(|it| matches!(it, CoordinatorCommand::Transaction(InitWithLimit { .. })));
        if has_limit { Tag::CoordinateWithLimit } else { Tag::Coordinate }
    }
}

/// A change of the coordinator's state. After the release of its feature level, a new variant needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CoordinatorCommand {
    /// For offsets and classic groups.
    Group(GroupCommand),
    /// For a group that uses the protocol of KIP-848.
    Consumer(consumer::ConsumerCommand),
    /// For transactions.
    Transaction(transactions::TransactionCommand),
}

impl CoordinatorCommand {
    /// An estimate of the encoded size.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Group(command) => command.bytes(),
            Self::Consumer(command) => command.bytes(),
            Self::Transaction(command) => command.bytes(),
        }
    }
}

/// The result of the [`CoordinatorCommand`] of the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CoordinatorReply {
    /// For offsets and classic groups.
    Group(Result<(), GroupRejected>),
    /// For a group that uses the protocol of KIP-848.
    Consumer(consumer::ConsumerReply),
    /// For transactions.
    Transaction(transactions::TransactionReply),
}

/// The log entry that is being applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct At {
    /// The entry's index in the Raft log.
    pub index: u64,
    /// The proposer's wall clock.
    pub time_ms: u64,
}

/// The state in one partition of [`GROUPS_TOPIC`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coordinator {
    groups: Groups,
    transactions: transactions::TransactionalIds,
    /// Log index of the last entry that cut the log.
    cut_index: u64,
}

crate::inventory::classify!(Coordinator {
    groups: GroupOffsets | KafkaSessions,
    transactions: KafkaSessions,
    cut_index: Nodes
});

impl Coordinator {
    /// The consumer groups.
    pub fn groups(&self) -> &Groups {
        &self.groups
    }

    /// The transactional ids.
    pub fn transactions(&self) -> &transactions::TransactionalIds {
        &self.transactions
    }

    /// The size that counts against [`STATE_BYTES_MAX`].
    pub fn bytes(&self) -> usize {
        self.groups.bytes() + self.transactions.bytes()
    }

    /// Log index of the last entry that cut the log; 0 if none did.
    pub fn cut_index(&self) -> u64 {
        self.cut_index
    }

    /// Checks that the state may grow by `extra` bytes. A change that adds nothing is always allowed.
    pub fn check_space(&self, extra: usize) -> Result<(), GroupRejected> {
        let fits = extra == 0 || self.bytes().saturating_add(extra) <= STATE_BYTES_MAX;
        if fits { Ok(()) } else { Err(GroupRejected::Full) }
    }

    /// Applies the entry at `index`, and returns one reply for each command.
    pub fn apply(&mut self, index: u64, entry: CoordinatorEntry) -> Vec<CoordinatorReply> {
        let at = At { index, time_ms: entry.time_ms };
        if entry.cut {
            self.cut_index = index;
        }
        let apply = |command| match command {
            CoordinatorCommand::Group(command) => CoordinatorReply::Group(self.apply_group(at, command)),
            CoordinatorCommand::Consumer(command) => CoordinatorReply::Consumer(self.apply_consumer(at, command)),
            CoordinatorCommand::Transaction(command) => {
                CoordinatorReply::Transaction(self.apply_transaction(at, command))
            }
        };
        entry.commands.into_iter().map(apply).collect()
    }

    /// Checks the invariants of all groups and transactional ids.
    pub fn check_invariants(&self) -> Result<(), Violation> {
        self.groups.check_invariants()?;
        self.transactions.check_invariants()
    }

    /// Checks the invariants, and that no epoch has fallen since `before`, the state one command earlier.
    pub fn check_step(&self, before: &Self) -> Result<(), Violation> {
        for (new, old) in self.groups.iter().filter_map(|(id, new)| Some((new, before.groups.get(id)?))) {
            if let Some((new, old)) = new.classic().zip(old.classic()) {
                let wraps = old.generation == i32::MAX;
                require("a group's generation never falls", new.generation >= old.generation || wraps)?;
            }
            if let Some((new, old)) = new.consumer().zip(old.consumer()) {
                require("a group's epoch never falls", new.epoch() >= old.epoch())?;
            }
        }
        for (new, old) in self.transactions.iter().filter_map(|(id, new)| Some((new, before.transactions.get(id)?))) {
            let is_replaced = new.producer.id != old.producer.id;
            require("a producer's epoch never falls", is_replaced || new.producer.epoch >= old.producer.epoch)?;
            require("a transaction's serial number never falls", new.serial >= old.serial)?;
        }
        self.check_invariants()
    }
}
