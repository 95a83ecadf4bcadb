//! Half messages: transactions that are durable and invisible until somebody decides to publish or discard them.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::batch::BatchError;
use crate::ids::{PartitionId, TopicId};
use crate::limits::ATTRIBUTE_VALUE_BYTES_MAX;
use crate::names::TopicName;
use crate::partition::Payload;
use crate::record::Record;

/// The attribute of a check that has the half message's [`Handle`].
pub const HANDLE_ATTRIBUTE: &str = "quorate.transaction";
/// The attribute of a check that has the id which the client gave to the transaction.
const ID_ATTRIBUTE: &str = "quorate.transaction_id";

/// Longest pause between two checks: an hour.
const CHECK_PAUSE_MS_MAX: u64 = 60 * 60 * 1_000;

/// A half message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// The id of the transaction as the client gave it; may be empty.
    pub name: String,
    /// The topics of its messages, that of its home first.
    pub topics: Vec<TopicName>,
    /// When it was stored, by the leader's clock.
    pub time_ms: u64,
    /// The age at which it is discarded.
    pub expire_after_ms: u64,
    /// Where the broker asks for the decision.
    pub check: Option<CheckBack>,
    /// Its messages, by partition. The first batch is for the home.
    pub batches: Vec<(PartitionId, Payload)>,
}

impl Held {
    /// Its handle, if it is stored in `home` under `id`.
    pub fn handle(&self, home: PartitionId, id: u128) -> Handle {
        Handle { topics: self.topics.clone(), partition: home.index, id }
    }

    /// The message that asks for the decision: a copy of the first, with the handle and the id among its attributes.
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
    /// The topic that gets the checks.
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

/// How a half message ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// Its messages go to their topics.
    Publish,
    /// A client discards it.
    Discard,
    /// The broker discards it, because nobody decided in time.
    Expire,
}

impl Decision {
    /// The word for it in errors and metrics.
    pub fn outcome(self) -> &'static str {
        match self {
            Decision::Publish => "published",
            Decision::Discard => "discarded",
            Decision::Expire => "expired",
        }
    }
}

/// Names a half message for clients: `topic~topic~partition~id`. It lists the topics so that any node can check the right to decide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handle {
    /// As [`Held::topics`]; at least one.
    pub topics: Vec<TopicName>,
    /// The number of its home.
    pub partition: u32,
    /// Its id there.
    pub id: u128,
}

impl Handle {
    /// Longest handle: it has to fit into an attribute.
    pub const BYTES_MAX: usize = ATTRIBUTE_VALUE_BYTES_MAX;

    /// Reads a handle; `None` if the text is none.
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
