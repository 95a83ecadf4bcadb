//! [`Entry`]: the leaf of one offset. It is public, and reveals nothing about the message.

use std::collections::BTreeMap;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_client::ReceivedMessage;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::checkpoint::Origin;
use super::key::mac;
use super::merkle::{Hash, sha256};

pub(super) const ENTRY_BYTES: usize = 41;

/// The bytes of a leaf: one byte that says whether the message was read or missed, the offset, and the message's salted
/// hash.
pub(super) type Entry = [u8; ENTRY_BYTES];

const MISSED: u8 = 0;
const MESSAGE: u8 = 1;

/// Everything that a leaf covers, apart from the message's position.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProvenMessage {
    /// The publisher's time, in ms since 1970.
    pub publish_time_ms: u64,
    /// The earliest delivery time; 0: at once.
    pub deliver_at_ms: u64,
    /// The expiry time; 0: never.
    pub expire_at_ms: u64,
    /// The priority.
    pub priority: u8,
    /// The authenticated publisher; empty in an open cluster.
    pub publisher_id: String,
    /// The ordering key.
    pub ordering_key: String,
    /// The attributes.
    pub attributes: BTreeMap<String, String>,
    /// The payload.
    #[serde(rename = "data_base64", serialize_with = "to_base64", deserialize_with = "from_base64")]
    pub data: Bytes,
}

impl From<ReceivedMessage> for ProvenMessage {
    fn from(message: ReceivedMessage) -> Self {
        Self {
            publish_time_ms: message.publish_time_ms,
            deliver_at_ms: message.deliver_at_ms.unwrap_or(0),
            expire_at_ms: message.expire_at_ms.unwrap_or(0),
            priority: message.priority,
            publisher_id: message.publisher_id.as_deref().unwrap_or_default().to_owned(),
            ordering_key: message.ordering_key().to_owned(),
            attributes: message.attributes.into_iter().collect(),
            data: message.data,
        }
    }
}

impl ProvenMessage {
    pub(super) fn entry(&self, offset: u64, salt: &Hash) -> Entry {
        let length = |length: usize| (length as u64).to_be_bytes();
        let mut head = [self.publish_time_ms, self.deliver_at_ms, self.expire_at_ms].map(u64::to_be_bytes).concat();
        head.push(self.priority);
        head.extend(length(self.attributes.len()));
        let attributes = self.attributes.iter().flat_map(|(name, value)| [name, value]);
        for text in attributes.chain([&self.publisher_id, &self.ordering_key]) {
            head.extend(length(text.len()));
            head.extend(text.as_bytes());
        }
        entry(MESSAGE, offset, &sha256(&[salt, &head, &self.data]))
    }
}

/// The entry of an offset whose message was gone before the signer read it.
pub(super) fn missed(offset: u64) -> Entry {
    entry(MISSED, offset, &[0; 32])
}

pub(super) fn is_missed(entry: &Entry) -> bool {
    entry[0] == MISSED
}

/// Derives the salt of one offset. The salt keeps a short message from being guessed from its hash.
pub(super) fn salt(secret: &hmac::Key, origin: &Origin, offset: u64) -> Hash {
    let topic_id = origin.topic_id.to_be_bytes();
    let partition = origin.partition.to_be_bytes();
    mac(secret, &[&topic_id, &partition, &offset.to_be_bytes(), origin.topic.as_bytes()])
}

fn entry(kind: u8, offset: u64, hash: &Hash) -> Entry {
    let mut entry = [kind; ENTRY_BYTES];
    entry[1..9].copy_from_slice(&offset.to_be_bytes());
    entry[9..].copy_from_slice(hash);
    entry
}

fn to_base64<S: Serializer>(data: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&STANDARD.encode(data))
}

fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    STANDARD.decode(String::deserialize(deserializer)?).map(Bytes::from).map_err(serde::de::Error::custom)
}
