//! [`References`]: the blobs that the kept messages of a partition name. For a large log, the result is saved in the
//! store, so that the next leader of the metadata group needn't read that log from its start (docs/design/blobs.md).

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use futures::TryStreamExt;
use quorate_model::blob::BlobId;
use quorate_model::{ClusterId, Offset, Reason, TopicId};
use quorate_storage::StoredBatch;
use xxhash_rust::xxh3::xxh3_64;

use crate::features::blobs::engine::area::{Area, Inventory};
use crate::log::read::{Fetch, Fetched, Start};
use crate::platform::background::report;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::REQUEST_TIME_MAX;
use crate::platform::partition::Partition;
use crate::session::Session;

/// A log of up to this size is read from its start in every pass. The result for a larger log is saved whenever this
/// many new bytes have been read.
const SMALL_LOG_BYTES: u64 = 16 << 20;

/// A larger log is read from its start after this many passes, if it has had deletions. Only such a read notices that a
/// deleted message no longer names its blob.
const PASSES_UNTIL_REREAD: u64 = 96;

/// Beyond this many ids, an id is remembered only if its blob is stored. Clients can make ids up, and must not fill the
/// memory with them.
const IDS_MAX: usize = 100_000;

/// The first byte of the saved form.
const FORMAT: u8 = 1;

/// The result of reading a partition's log up to an offset.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::features::blobs) struct References {
    /// The offset of the newest message that names each blob.
    newest: BTreeMap<BlobId, Offset>,
    /// The offset at which the next pass continues to read.
    next: Offset,
    /// The base offset and the hash of the last batch. They show that a saved result is of this log.
    last_batch: (Offset, u64),
    /// The bytes read, and the passes, since the log was read from its start.
    bytes: u64,
    passes: u64,
    /// The partition's number of deleted messages when the log was last read from its start.
    deleted: u64,
    /// The value of `bytes` in the saved result.
    saved_bytes: u64,
    /// Whether an id was left out because of `IDS_MAX`. Its blob may have been stored after the store was listed, so
    /// the next pass reads the log from its start.
    is_partial: bool,
    /// Whether the store has been searched for a saved result.
    is_loaded: bool,
}

fn deadline() -> Deadline {
    Deadline::after(REQUEST_TIME_MAX)
}

async fn next_of(fetch: &mut Fetch, partition: &Partition) -> Result<Fetched, ApiError> {
    let next = deadline().limit(fetch.content.try_next()).await.map_err(|_| ApiError::expired())??;
    next.ok_or_else(|| ApiError::no_leader(&partition.label()))
}

fn fingerprint(stored: &StoredBatch) -> (Offset, u64) {
    (stored.base_offset, xxh3_64(&stored.batch))
}

impl References {
    pub(in crate::features::blobs) fn ids(&self) -> impl Iterator<Item = &BlobId> {
        self.newest.keys()
    }

    /// Reads the messages that are new since the last call, and forgets the blobs that only removed messages have
    /// named. After an erasure, it reads the whole log again.
    pub(in crate::features::blobs) async fn update(
        &mut self,
        session: &Session,
        partition: &Partition,
        area: &Area,
        inventory: &Inventory,
        follows_erasure: bool,
    ) -> Result<(), ApiError> {
        if !self.is_loaded {
            *self = Self { is_loaded: true, ..Self::load(session, partition, area).await?.unwrap_or_default() };
        }

        // A message that waits behind an open Kafka transaction needs its blob, too.
        let fetch_from = |start| session.cluster.fetch_uncommitted(partition, start, deadline());
        let mut fetch = fetch_from(Start::Earliest).await?;
        let deleted = session.offsets(partition, deadline()).await?.deleted;
        let is_erased = follows_erasure && !self.newest.is_empty();
        if is_erased || self.bytes <= SMALL_LOG_BYTES || self.is_outdated(deleted, fetch.start) || self.is_partial {
            *self = Self { deleted, is_loaded: true, ..Self::default() };
        }

        self.passes += 1;
        let log_start = fetch.start;
        self.newest.retain(|_, offset| *offset >= log_start);
        if self.next > log_start {
            match fetch_from(Start::Offset(self.next)).await {
                Err(error) if error.reason() == Reason::OffsetOutOfRange => fetch = fetch_from(Start::Earliest).await?,
                resumed => fetch = resumed?,
            }
        }

        let decoder = session.cluster.reads.decoder();
        loop {
            match next_of(&mut fetch, partition).await? {
                Fetched::Batch(stored) => {
                    let (records, _memory) = decoder.records(&stored, partition.id).await?;
                    for (offset, id) in records.iter().filter_map(|(offset, it)| Some((*offset, BlobId::of(it)?))) {
                        // An imported message names this cluster's copy by the id of the original.
                        let id = BlobId { cluster: area.cluster, ..id };
                        self.note_reference(id, offset, inventory);
                    }
                    self.bytes = self.bytes.saturating_add(stored.batch.len() as u64);
                    self.next = stored.end_offset();
                    self.last_batch = fingerprint(&stored);
                    tokio::task::consume_budget().await;
                }
                Fetched::Deleted(..) => {}
                Fetched::End(_) => break,
            }
        }

        if !self.is_partial && self.bytes - self.saved_bytes > SMALL_LOG_BYTES {
            // A failure to save is only reported. A full store refuses the write, and only a pass that succeeds frees
            // space there.
            let saved = area.save_references(partition.id, self.encode()).await;
            report(partition.label(), &saved);
            if saved.is_ok() {
                self.saved_bytes = self.bytes;
            }
        }
        Ok(())
    }

    /// Records that the message at `offset` names the blob `id`. Once `IDS_MAX` ids are recorded, a blob that isn't in
    /// the inventory is left out, and the result is marked as partial.
    fn note_reference(&mut self, id: BlobId, offset: Offset, inventory: &Inventory) {
        if self.newest.len() < IDS_MAX || inventory.contains_key(&id) {
            self.newest.insert(id, offset);
        } else {
            self.is_partial = true;
        }
    }

    /// Whether the log should be read from its start, to notice deletions. Retention lowers the number of deleted
    /// messages, so after a trim an unchanged number can hide new deletions.
    fn is_outdated(&self, deleted: u64, log_start: Offset) -> bool {
        self.passes >= PASSES_UNTIL_REREAD && (deleted != self.deleted || (deleted > 0 && log_start > Offset::ZERO))
    }

    /// The saved result, if the log still has its last batch. A cluster that was restored from older data may have
    /// other messages at those offsets.
    async fn load(session: &Session, partition: &Partition, area: &Area) -> Result<Option<Self>, ApiError> {
        let Some(saved) = area.references(partition.id).await?.and_then(|it| Self::decode(area.cluster, &it)) else {
            return Ok(None);
        };
        let fetching = session.cluster.fetch_uncommitted(partition, Start::Offset(saved.last_batch.0), deadline());
        let first = match fetching.await {
            Err(error) if error.reason() == Reason::OffsetOutOfRange => return Ok(None),
            fetch => next_of(&mut fetch?, partition).await?,
        };
        Ok(matches!(first, Fetched::Batch(stored) if fingerprint(&stored) == saved.last_batch).then_some(saved))
    }

    /// Encodes the result for the store: [`FORMAT`], six numbers, the topic, token and offset of each blob, and a hash
    /// of all that. Numbers are big-endian.
    fn encode(&self) -> Bytes {
        let mut bytes = vec![FORMAT];
        let (base, hash) = self.last_batch;
        [self.next.get(), base.get(), hash, self.bytes, self.passes, self.deleted]
            .iter()
            .for_each(|it| bytes.put_u64(*it));
        for (id, offset) in &self.newest {
            bytes.put_u64(id.topic.get());
            bytes.put_u128(id.token);
            bytes.put_u64(offset.get());
        }
        bytes.put_u64(xxh3_64(&bytes));
        bytes.into()
    }

    /// Decodes a saved result. Returns `None` for a damaged object or another format.
    fn decode(cluster: ClusterId, bytes: &[u8]) -> Option<Self> {
        let (content, hash) = bytes.split_last_chunk()?;
        let mut rest = content.strip_prefix(&[FORMAT]).filter(|_| xxh3_64(content) == u64::from_be_bytes(*hash))?;
        let mut number = || rest.try_get_u64().ok();
        let next = Offset::new(number()?);
        let last_batch = (Offset::new(number()?), number()?);
        let bytes = number()?;
        let passes = number()?;
        let deleted = number()?;
        let mut newest = BTreeMap::new();
        while !rest.is_empty() {
            let id =
                BlobId { cluster, topic: TopicId::new(rest.try_get_u64().ok()?), token: rest.try_get_u128().ok()? };
            newest.insert(id, Offset::new(rest.try_get_u64().ok()?));
        }
        Some(Self { newest, next, last_batch, bytes, passes, deleted, saved_bytes: bytes, ..Self::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_log_is_read_again_only_if_it_may_have_new_deletions() {
        let read_with = |deleted| References { passes: PASSES_UNTIL_REREAD, deleted, ..References::default() };
        assert!(read_with(0).is_outdated(1, Offset::ZERO) && read_with(1).is_outdated(1, Offset::new(5)));
        assert!(!read_with(1).is_outdated(1, Offset::ZERO) && !read_with(0).is_outdated(0, Offset::new(5)));
    }

    #[test]
    fn saved_blob_references_keep_their_encoding_and_are_ignored_if_damaged() {
        let cluster = ClusterId::new(1);
        let newest = [(BlobId { cluster, topic: TopicId::new(7), token: 8 }, Offset::new(9))].into();
        let next = Offset::new(1);
        let last_batch = (Offset::new(2), 3);
        let saved = References {
            newest,
            next,
            last_batch,
            bytes: 4,
            passes: 5,
            deleted: 6,
            saved_bytes: 4,
            ..References::default()
        };
        let encoded = saved.encode();
        let numbers = [1_u64, 2, 3, 4, 5, 6, 7, 0, 8, 9].map(u64::to_be_bytes);
        assert_eq!(encoded[..encoded.len() - 8], [&[1], numbers.as_flattened()].concat());
        assert_eq!(References::decode(cluster, &encoded), Some(saved));
        for at in 0..encoded.len() {
            let mut damaged = encoded.to_vec();
            damaged[at] ^= 1;
            assert_eq!([&damaged[..], &encoded[..at]].map(|it| References::decode(cluster, it)), [None, None]);
        }
    }
}
