//! Half messages: prepared transactions that are durable, but invisible until they are published or discarded.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::batch::BatchError;
use crate::ids::{PartitionId, TopicId};
use crate::limits::ATTRIBUTE_VALUE_BYTES_MAX;
use crate::names::TopicName;
use crate::partition::Payload;
use crate::record::Record;
use quorate_types::transaction::HANDLE_ATTRIBUTE;
/// The attribute of a check-back message that holds the client's transaction id.
const ID_ATTRIBUTE: &str = "quorate.transaction_id";

/// Longest pause between two check-backs: an hour.
const CHECK_PAUSE_MS_MAX: u64 = 60 * 60 * 1_000;

/// A half message: a prepared transaction whose messages stay invisible until it is published or discarded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HalfMessage {
    /// The id of the transaction as the client gave it; may be empty.
    pub name: String,
    /// The topics of the transaction's messages, the primary partition's topic first.
    pub topics: Vec<TopicName>,
    /// When the half message was stored, by the leader's clock.
    pub time_ms: u64,
    /// The age at which an undecided half message is discarded.
    pub expire_after_ms: u64,
    /// The check-back settings: where and when the broker asks for an overdue decision.
    pub check: Option<CheckBack>,
    /// The transaction's messages, by partition. The first batch is for the primary partition.
    pub batches: Vec<(PartitionId, Payload)>,
}

impl HalfMessage {
    /// The half message's handle, given its primary partition and id.
    pub fn handle(&self, primary: PartitionId, id: u128) -> Handle {
        Handle { topics: self.topics.clone(), partition: primary.index, id }
    }

    /// The ids and names of the topics that get the half message's messages.
    pub fn destinations(&self) -> impl Iterator<Item = (TopicId, &TopicName)> {
        let mut seen = BTreeSet::new();
        self.batches.iter().map(|(to, _)| to.topic).filter(move |topic| seen.insert(*topic)).zip(&self.topics)
    }

    /// Whether the topic gets messages or check-back messages from this half message.
    pub fn names(&self, topic: TopicId) -> bool {
        self.check.is_some_and(|check| check.topic == topic) || self.batches.iter().any(|(to, _)| to.topic == topic)
    }

    /// Builds the check-back message that asks for a decision: a copy of the first message, with the handle and the
    /// transaction id as attributes.
    pub fn check_message(&self, handle: &Handle, now_ms: u64) -> Result<Record, BatchError> {
        let (_, first) = self.batches.first().ok_or(BatchError::Empty)?;
        let first = first.batch()?.records()?.into_iter().next().ok_or(BatchError::Empty)?;
        let mut attributes: BTreeMap<String, String> = first.attributes.into_iter().collect();
        attributes.insert(HANDLE_ATTRIBUTE.to_owned(), handle.to_string());
        attributes.insert(ID_ATTRIBUTE.to_owned(), self.name.clone());
        Ok(Record::new(now_ms, first.ordering_key, attributes, first.data))
    }
}

/// Where and when the broker asks for an overdue decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckBack {
    /// The topic that receives the check-back messages.
    pub topic: TopicId,
    /// The age of the half message at the first check.
    pub after_ms: u64,
}

impl CheckBack {
    /// The age at which the next check is due, given the age at the last one. The pause doubles, up to an hour.
    pub fn due_at_ms(self, last_ms: Option<u64>) -> u64 {
        last_ms.map_or(self.after_ms, |last_ms| last_ms.saturating_add(last_ms.min(CHECK_PAUSE_MS_MAX)))
    }
}

/// The decision on a half message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// The half message is published to its topics.
    Publish,
    /// A client discards the half message.
    Discard,
    /// The broker discards the half message, because no decision arrived in time.
    Expire,
}

impl Decision {
    /// The decision's name in errors and metrics.
    pub fn outcome(self) -> &'static str {
        match self {
            Decision::Publish => "published",
            Decision::Discard => "discarded",
            Decision::Expire => "expired",
        }
    }
}

/// Identifies a half message to clients: `topic~topic~partition~id`. It lists the topics so that any node can authorize
/// a decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handle {
    /// The topics of the transaction, as in [`HalfMessage::topics`]. There is at least one.
    pub topics: Vec<TopicName>,
    /// Index of the primary partition.
    pub partition: u32,
    /// The half message's id in that partition.
    pub id: u128,
}

impl Handle {
    /// Maximum length of a half message's handle, which must fit into an attribute value.
    pub const BYTES_MAX: usize = ATTRIBUTE_VALUE_BYTES_MAX;

    /// Parses a handle; `None` if it is invalid.
    pub fn parse(text: &str) -> Option<Handle> {
        let (rest, id) = text.rsplit_once('~').filter(|_| text.len() <= Self::BYTES_MAX)?;
        let (topics, partition) = rest.rsplit_once('~')?;
        let topics = topics.split('~').map(TopicName::parse).collect::<Result<_, _>>().ok()?;
        Some(Handle { topics, partition: partition.parse().ok()?, id: u128::from_str_radix(id, 16).ok()? })
    }
}

impl fmt::Display for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.topics.iter().try_for_each(|topic| write!(f, "{topic}~"))?;
        write!(f, "{}~{:032x}", self.partition, self.id)
    }
}
