//! [`Checkpoint`]: the size and root of a partition's tree, in the format of C2SP's tlog-checkpoint.

use std::fmt;

use quorate_model::{MessageId, Offset, TopicId};

use super::key::Key;
use super::merkle::Hash;
use super::{decode, encode, refused};
use crate::Result;

/// The identity of a tree: the first line of its checkpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) key_name: String,
    pub(super) topic: String,
    pub(super) topic_id: u64,
    pub(super) partition: u32,
    /// The offset of leaf 0.
    pub(super) first_offset: u64,
}

/// The size and the root hash of a partition's tree at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    pub(super) origin: Origin,
    pub(super) size: u64,
    pub(super) root: Hash,
}

impl Origin {
    fn parse(line: &str) -> Option<Self> {
        let [first_offset, partition, topic_id, topic, key_name] = line.rsplitn(5, '/').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Self {
            key_name: key_name.to_owned(),
            topic: topic.to_owned(),
            topic_id: topic_id.parse().ok()?,
            partition: partition.parse().ok()?,
            first_offset: first_offset.parse().ok()?,
        })
    }

    pub(super) fn message_id(&self, offset: u64) -> MessageId {
        MessageId { topic: TopicId::new(self.topic_id), partition: self.partition, offset: Offset::new(offset) }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key_name, topic, topic_id, partition, first_offset } = self;
        write!(out, "{key_name}/{topic}/{topic_id}/{partition}/{first_offset}")
    }
}

impl Checkpoint {
    /// Verifies and parses a signed checkpoint.
    ///
    /// # Errors
    /// If it has no valid signature by the key.
    pub fn open(note: &str, key: &Key) -> Result<Self> {
        let unsigned = || refused(format!("the checkpoint has no valid signature by this key of {}", key.name()));
        Self::parse(key.open(note).ok_or_else(unsigned)?).ok_or_else(|| refused("the signed note is no checkpoint"))
    }

    fn parse(text: &str) -> Option<Self> {
        let [origin, size, root] = text.lines().collect::<Vec<_>>()[..] else { return None };
        let checkpoint = Self { origin: Origin::parse(origin)?, size: size.parse().ok()?, root: decode(root)? };
        checkpoint.origin.first_offset.checked_add(checkpoint.size).map(|_| checkpoint)
    }

    /// The text that is signed.
    pub(super) fn text(&self) -> String {
        format!("{}\n{}\n{}\n", self.origin, self.size, encode(self.root))
    }

    /// The offset after the last leaf.
    #[must_use]
    pub fn end_offset(&self) -> u64 {
        self.origin.first_offset + self.size
    }

    /// Fails unless `old` can be an earlier state of this tree.
    pub(super) fn check_follows(&self, old: &Self) -> Result<()> {
        if old.origin != self.origin {
            return Err(refused(format!("the earlier checkpoint is of {}, not of {}", old.origin, self.origin)));
        }
        if old.size > self.size {
            return Err(refused(format!(
                "the earlier checkpoint of {} has {} leaves, and the later one only {}",
                self.origin, old.size, self.size
            )));
        }
        Ok(())
    }

    /// Fails unless `path` proves that this tree has only added leaves to `old`.
    pub(super) fn check_extends(&self, old: &Self, path: &[Hash]) -> Result<()> {
        self.check_follows(old)?;
        if super::merkle::is_consistent(old.size, old.root, self.size, self.root, path) {
            return Ok(());
        }
        Err(refused(format!("the tree of {} doesn't extend the earlier checkpoint: its history differs", self.origin)))
    }
}
