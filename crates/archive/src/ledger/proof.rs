//! [`Proof`]: a message, and the hashes that lead from it to a signed checkpoint.

use quorate_client::Client;
use serde::{Deserialize, Serialize};

use super::checkpoint::Checkpoint;
use super::entry::{ProvenMessage, missed, salt};
use super::key::Key;
use super::log::{Directory, Log};
use super::merkle::{Hash, inclusion_ranges, is_included, leaf_hash};
use super::{decode, encode, refused};
use crate::{Result, Store};

const VERSION: u32 = 1;

/// A proof that a message was in its topic. Trust its fields only after [`Proof::verify`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Proof {
    version: u32,
    /// The message's id.
    pub message_id: String,
    /// The topic.
    pub topic: String,
    /// The partition's index.
    pub partition: u32,
    /// The message's offset.
    pub offset: u64,
    /// The message.
    pub message: ProvenMessage,
    salt: String,
    inclusion: Vec<String>,
    /// The signed checkpoint.
    pub checkpoint: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    consistency: Option<Consistency>,
}

/// The proof that the checkpoint extends an earlier one.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Consistency {
    old_size: u64,
    hashes: Vec<String>,
}

/// Proves a message that the cluster still has. With `since`, also proves that the tree extends that checkpoint.
///
/// # Errors
/// If the message is not signed, or differs from what was signed; if the cluster or the store fails.
pub async fn prove(
    client: &Client,
    store: &Store,
    key: &Key,
    message_id: &str,
    since: Option<&Checkpoint>,
) -> Result<Proof> {
    let secret = key.salt_secret()?;
    let received = client.messages().get(message_id).await?;
    let id = received.message_id;
    let topic = received.topic.to_string();
    let partition = received.partition;
    let offset = received.offset;

    let log = Log::open(Directory::new(store, &topic, partition), key).await?;
    let mut log = log.ok_or_else(|| refused(format!("{} has no ledger of {topic}/{partition}", store.location)))?;
    log.check_topic(id.topic.get())?;

    let first = log.checkpoint.origin.first_offset;
    let end = log.checkpoint.end_offset();
    let fault = |why: &str| Err(refused(format!("message {id}, at offset {offset} of {topic}/{partition}, {why}")));
    if offset < first {
        return fault("is older than the ledger");
    }
    if offset >= end {
        return fault("isn't signed yet; try again after the next round of `quorate ledger run`");
    }

    let message = ProvenMessage::from(received);
    let salt = salt(secret, &log.checkpoint.origin, offset);
    let signed = log.leaf(offset).await?;
    if signed == leaf_hash(&missed(offset)) {
        return fault("was missed by the signer");
    }
    if signed != leaf_hash(&message.entry(offset, &salt)) {
        return fault("differs from the message that was signed");
    }

    let encoded = |hashes: Vec<Hash>| hashes.iter().map(encode).collect();
    let inclusion = encoded(log.path(inclusion_ranges(offset - first, log.tree.size)).await?);
    let consistency = match since {
        Some(old) => Some(Consistency { old_size: old.size, hashes: encoded(log.consistency(old).await?) }),
        None => None,
    };

    let message_id = id.to_string();
    let salt = encode(salt);
    let checkpoint = log.note;
    Ok(Proof {
        version: VERSION,
        message_id,
        topic,
        partition,
        offset,
        message,
        salt,
        inclusion,
        checkpoint,
        consistency,
    })
}

impl Proof {
    /// Verifies the proof without a cluster or a store, and returns its checkpoint. With `since`, that checkpoint must
    /// extend the given one.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn verify(&self, key: &Key, since: Option<&Checkpoint>) -> Result<Checkpoint> {
        if self.version != VERSION {
            return Err(refused(format!("the proof has version {}; this program reads {VERSION}", self.version)));
        }
        let checkpoint = Checkpoint::open(&self.checkpoint, key)?;
        let origin = &checkpoint.origin;
        if (&self.topic, self.partition) != (&origin.topic, origin.partition)
            || self.message_id != origin.message_id(self.offset).to_string()
        {
            return Err(refused(format!("the message's id, topic and position don't belong to the tree of {origin}")));
        }
        let leaf = leaf_hash(&self.message.entry(self.offset, &hash(&self.salt)?));
        let path = hashes(&self.inclusion)?;
        let is_in_tree = |index: u64| is_included(leaf, index, checkpoint.size, checkpoint.root, &path);
        if !self.offset.checked_sub(origin.first_offset).is_some_and(is_in_tree) {
            return Err(refused("the message is not in the signed tree: it or the proof was changed"));
        }
        let Some(old) = since else { return Ok(checkpoint) };
        checkpoint.check_follows(old)?;
        let path = match self.consistency.as_ref().filter(|it| it.old_size == old.size) {
            Some(consistency) => hashes(&consistency.hashes)?,
            None if old.size == checkpoint.size || old.size == 0 => Vec::new(),
            None => return Err(refused("the proof wasn't made for this earlier checkpoint; use `prove --since`")),
        };
        checkpoint.check_extends(old, &path)?;
        Ok(checkpoint)
    }
}

fn hash(text: &str) -> Result<Hash> {
    decode(text).ok_or_else(|| refused("the proof has a salt or hash that isn't 32 bytes in base64"))
}

fn hashes(texts: &[String]) -> Result<Vec<Hash>> {
    texts.iter().map(|text| hash(text)).collect()
}
