//! [`References`]: the blobs that the kept messages of a partition name.

use std::collections::BTreeMap;

use futures::TryStreamExt;
use quorate_model::blob::BlobId;
use quorate_model::{ClusterId, Offset, Reason};

use crate::blobs::area::Inventory;
use crate::deadline::Deadline;
use crate::error::ApiError;
use crate::limits::REQUEST_TIME_MAX;
use crate::partition::Partition;
use crate::routing::fetch::{Fetched, Start};
use crate::session::Session;

/// A log of up to this size is read from its start in every pass.
const SMALL_LOG_BYTES: usize = 16 << 20;

/// A larger log is read from its start after this many passes. Only that finds the messages that users have deleted.
const PASSES_UNTIL_REREAD: u32 = 96;

/// Beyond this many ids, those without a stored blob aren't remembered. Clients can make ids up.
const IDS_MAX: usize = 100_000;

/// The result of reading a partition's log up to an offset.
#[derive(Default)]
pub(super) struct References {
    /// The offset of the newest message that names each blob.
    newest: BTreeMap<BlobId, Offset>,
    next: Offset,
    /// The bytes read, and the passes, since the log was read from its start.
    bytes: usize,
    passes: u32,
    /// Whether an id was left out, whose blob may have been stored after the inventory was taken.
    is_partial: bool,
}

impl References {
    pub(super) fn ids(&self) -> impl Iterator<Item = &BlobId> {
        self.newest.keys()
    }

    /// Reads the messages that are new since the last call, and forgets those that retention has removed.
    pub(super) async fn update(
        &mut self,
        session: &Session,
        partition: &Partition,
        (cluster, inventory): (ClusterId, &Inventory),
    ) -> Result<(), ApiError> {
        let deadline = || Deadline::after(REQUEST_TIME_MAX);
        // A message that waits behind an open Kafka transaction needs its blob, too.
        let fetch_from = |start| session.cluster.fetch_uncommitted(partition, start, deadline());
        let mut fetch = fetch_from(Start::Earliest).await?;
        if self.bytes <= SMALL_LOG_BYTES || self.passes >= PASSES_UNTIL_REREAD || self.is_partial {
            *self = Self::default();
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
            match deadline().limit(fetch.content.try_next()).await.map_err(|_| ApiError::expired())?? {
                Some(Fetched::Batch(stored)) => {
                    let (records, _memory) = decoder.records(&stored, partition.id).await?;
                    for (offset, id) in records.iter().filter_map(|(offset, it)| Some((*offset, BlobId::of(it)?))) {
                        // An imported message names this cluster's copy by the id of the original.
                        let id = BlobId { cluster, ..id };
                        if self.newest.len() < IDS_MAX || inventory.contains_key(&id) {
                            self.newest.insert(id, offset);
                        } else {
                            self.is_partial = true;
                        }
                    }
                    self.bytes = self.bytes.saturating_add(stored.batch.len());
                    self.next = stored.end_offset();
                    tokio::task::consume_budget().await;
                }
                Some(Fetched::Deleted(..)) => {}
                Some(Fetched::End(_)) => return Ok(()),
                None => return Err(ApiError::no_leader(&partition.label())),
            }
        }
    }
}
