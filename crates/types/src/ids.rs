//! Id and offset types. Each is a copyable newtype, so that a replica id can't be passed as a node id. They offer only
//! the arithmetic that is meaningful for them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::partitioner::Partitioner;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(u64);

        impl $name {
            /// Wraps a raw number.
            pub const fn new(value: u64) -> Self {
                Self(value)
            }

            /// The bare number, for encodings and for the wire.
            pub const fn get(self) -> u64 {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id! {
    /// A broker process and its data directory. Chosen by the operator, from [`NodeId::MIN`] to [`NodeId::MAX`].
    NodeId
}

id! {
    /// One replica of one Raft group. Never reused, even for the same group on the same node: a replica that lost its
    /// disk must not vote again under its old id.
    ReplicaId
}

id! {
    /// A cluster's permanent id, chosen at random at bootstrap. It distinguishes clusters with the same name. Zero
    /// means none.
    ClusterId
}

id! {
    /// A Raft group: [`GroupId::METADATA`], or one partition.
    GroupId
}

id! {
    /// A topic's permanent id. A topic recreated under the same name gets a new id. Zero means none.
    TopicId
}

id! {
    /// An idempotent producer, chosen by the client at random. Zero means none.
    ProducerId
}

id! {
    /// A subscription's permanent id. One recreated under the same name gets a new id. Zero means none.
    SubscriptionId
}

id! {
    /// Position of a record in its partition. Strictly increasing, never reused.
    Offset
}

impl NodeId {
    /// Smallest valid node id.
    pub const MIN: NodeId = NodeId(1);
    /// Largest valid node id. Allocated replica ids start above it.
    pub const MAX: NodeId = NodeId(65_535);

    /// Whether an operator may choose this id.
    pub fn is_valid(self) -> bool {
        (Self::MIN..=Self::MAX).contains(&self)
    }
}

impl ReplicaId {
    /// The first id that the metadata group allocates. That group's own initial voters use
    /// [`ReplicaId::of_metadata_voter`], whose range doesn't overlap.
    pub const FIRST_ALLOCATED: ReplicaId = ReplicaId(65_536);

    /// The replica id of an initial voter of the metadata group, which equals its node id.
    pub const fn of_metadata_voter(node: NodeId) -> ReplicaId {
        ReplicaId(node.get())
    }
}

impl GroupId {
    /// The group that holds nodes, topics, subscriptions and placement.
    pub const METADATA: GroupId = GroupId(0);
    /// The first partition group.
    pub const FIRST_PARTITION: GroupId = GroupId(1);
}

impl TopicId {
    /// The flag bit in the ids of keyed topics. Allocated ids stay below it. A flagged id is below 2^53, so a JSON
    /// number can still hold it exactly.
    const KEYED: u64 = 1 << 52;
    /// Flag bit in the ids of topics with [`Partitioner::Murmur2`].
    const MURMUR2: u64 = 1 << 51;

    /// Whether the topic indexes its messages by ordering key. Part of the id, so that every replica knows it from its
    /// first entry on.
    pub const fn is_keyed(self) -> bool {
        self.get() & Self::KEYED != 0
    }

    /// The topic's partitioner. Part of the id, so that a client which can publish to the topic knows it.
    pub const fn partitioner(self) -> Partitioner {
        if self.get() & Self::MURMUR2 == 0 { Partitioner::Xxh3 } else { Partitioner::Murmur2 }
    }

    /// The partition of an ordering key in this topic.
    ///
    /// # Panics
    /// When there are no partitions. A topic always has one.
    pub fn partition_for_key(self, key: &[u8], partitions: u32) -> u32 {
        self.partitioner().partition(key, partitions)
    }

    /// Whether each ordering key is accepted in only one partition. The number of partitions is then fixed.
    pub const fn has_fixed_placement(self) -> bool {
        self.get() & (Self::KEYED | Self::MURMUR2) != 0
    }

    /// The id with the flag of a partitioner.
    pub const fn with_partitioner(self, partitioner: Partitioner) -> Self {
        match partitioner {
            Partitioner::Xxh3 => self,
            Partitioner::Murmur2 => Self::new(self.get() | Self::MURMUR2),
        }
    }

    /// The id without its flags.
    pub const fn unmarked(self) -> u64 {
        self.get() & !(Self::KEYED | Self::MURMUR2)
    }

    /// Whether an imported topic may keep this id: without its flags, it must be above zero and below the flag bits.
    pub fn is_importable(self) -> bool {
        (1..Self::MURMUR2).contains(&self.unmarked())
    }

    /// The id with the keyed-topic flag set.
    #[must_use]
    pub const fn keyed(self) -> Self {
        Self::new(self.get() | Self::KEYED)
    }
}

impl Offset {
    /// The first offset of every partition.
    pub const ZERO: Offset = Offset(0);

    /// The offset after this one.
    ///
    /// # Panics
    /// On overflow, which takes half a million years at a million records per second.
    #[must_use]
    pub fn next(self) -> Offset {
        self.checked_add(1).expect("offsets are never exhausted")
    }

    /// Adds `records` to the offset; `None` on overflow.
    #[must_use]
    pub fn checked_add(self, records: u64) -> Option<Offset> {
        self.0.checked_add(records).map(Offset)
    }

    /// How many records lie in `earlier..self`; `None` when `earlier` is in fact later.
    pub fn checked_since(self, earlier: Offset) -> Option<u64> {
        self.0.checked_sub(earlier.0)
    }
}

/// A partition of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PartitionId {
    /// The topic.
    pub topic: TopicId,
    /// The partition's zero-based index in the topic.
    pub index: u32,
}

impl PartitionId {
    /// Creates a partition id.
    pub const fn new(topic: TopicId, index: u32) -> Self {
        Self { topic, index }
    }
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.topic, self.index)
    }
}
