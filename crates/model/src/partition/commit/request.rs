//! Requests that the leader of a partition collects for a group commit. Other nodes forward them in this encoding.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ids::keyed_deduplication_key;
use super::{Decision, HalfMessage};
use crate::batch::BatchError;
use crate::codec::{self, CodecError};
use crate::ids::PartitionId;
use crate::limits::BATCH_BYTES_MAX;
use crate::names::TopicName;
use crate::partition::streams::{Expected, StreamKey};
use crate::partition::{Acknowledged, Payload};

const VERSION: u8 = 1;

/// One request of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Append messages, except those whose deduplication id is known. Built by [`Request::publish`].
    Publish {
        /// The deduplication id of each message.
        ids: Vec<Option<u128>>,
        /// The messages.
        batch: Payload,
        /// Each of `ids`, combined with its message's ordering key. The receiver derives these.
        #[serde(skip)]
        keyed_ids: Vec<Option<u128>>,
    },
    /// Commit a transaction.
    Commit {
        /// The id that deduplicates retries; `None`: no deduplication.
        id: Option<u128>,
        /// The deliveries that the transaction acknowledges.
        acknowledged: Option<Acknowledged>,
        /// The transaction's messages, by partition.
        batches: Vec<(PartitionId, Payload)>,
    },
    /// Store a half message.
    Hold {
        /// The id of the half message's transaction.
        id: u128,
        /// The half message. The leader sets its time.
        held: HalfMessage,
    },
    /// Publish or discard a half message.
    Decide {
        /// The id of the half message's transaction.
        id: u128,
        /// The topics on which the caller's permissions were checked. They must equal [`HalfMessage::topics`].
        topics: Vec<TopicName>,
        /// The decision.
        decision: Decision,
    },
    /// Append events to a stream of a keyed topic.
    Append {
        /// The id that deduplicates retries; `None`: no deduplication.
        id: Option<u128>,
        /// The stream.
        key: StreamKey,
        /// The stream version that the append expects.
        expected: Expected,
        /// The events, all with the stream's ordering key.
        batch: Payload,
    },
}

impl Request {
    /// Builds a [`Request::Publish`]. `ids` has the [hash](super::deduplication_key) of each message's id.
    pub fn publish(ids: Vec<Option<u128>>, batch: Payload) -> Result<Request, BatchError> {
        let records = batch.batch()?.records()?;
        let keyed = |(position, id): (usize, &Option<u128>)| {
            Some(keyed_deduplication_key((*id)?, &records.get(position)?.ordering_key))
        };
        let keyed_ids = ids.iter().enumerate().map(keyed).collect();
        Ok(Request::Publish { ids, batch, keyed_ids })
    }

    /// The ids that the leader has to look up.
    pub fn ids(&self) -> Vec<u128> {
        match self {
            Request::Publish { ids, keyed_ids, .. } => ids.iter().chain(keyed_ids).flatten().copied().collect(),
            Request::Commit { id, .. } | Request::Append { id, .. } => id.iter().copied().collect(),
            Request::Hold { id, .. } | Request::Decide { id, .. } => vec![*id],
        }
    }

    /// The stream whose version the leader has to look up.
    pub fn stream(&self) -> Option<StreamKey> {
        match self {
            Request::Append { key, expected: Expected::Version(_), .. } => Some(*key),
            _ => None,
        }
    }

    /// The request's message batches.
    pub fn batches(&self) -> Vec<&Payload> {
        match self {
            Request::Publish { batch, .. } | Request::Append { batch, .. } => vec![batch],
            Request::Commit { batches, .. } | Request::Hold { held: HalfMessage { batches, .. }, .. } => {
                batches.iter().map(|(_, batch)| batch).collect()
            }
            Request::Decide { .. } => Vec::new(),
        }
    }

    /// Size of the request's messages, in bytes.
    pub fn bytes(&self) -> usize {
        self.batches().iter().map(|batch| batch.0.len()).sum()
    }

    /// Encodes the request for forwarding to the leader.
    pub fn encode(&self) -> Bytes {
        codec::encode(VERSION, self)
    }

    /// Reads a request.
    pub fn decode(bytes: &[u8]) -> Result<Request, CodecError> {
        const WHAT: &str = "commit request";
        match codec::decode(WHAT, VERSION, BATCH_BYTES_MAX, bytes)? {
            Request::Publish { ids, batch, .. } => Request::publish(ids, batch)
                .map_err(|error| CodecError::Malformed { what: WHAT, detail: error.to_string() }),
            request => Ok(request),
        }
    }
}
