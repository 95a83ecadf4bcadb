//! Reads the next batches of a fetch, within the memory that slow readers may hold together (ADR 0110).
//!
//! A stream whose batch gets no memory waits while other readers release some. If they have stalled, it keeps only a
//! small part of the batch, and reads it again for the next part. A single large message waits until it fits.

use std::ops::Range;

use futures::stream::{self, BoxStream, StreamExt};
use quorate_model::{Offset, PartitionMachine, RecordBatch};
use quorate_storage::StoredBatch;
use tokio::time::{Instant, sleep};

use super::{Fetched, LogTail, records};
use crate::error::ApiError;
use crate::limits::{READ_MEMORY_POLL, READ_MEMORY_WAIT_MAX};
use crate::routing::batch_parts::slices;
use crate::routing::read_budget::{Ahead, Reads};

/// The memory of a decoded message besides its content.
const MESSAGE_OVERHEAD_BYTES: usize = 256;

fn decoded_bytes(stored: &StoredBatch) -> usize {
    let content = RecordBatch::trusted(stored.batch.clone()).map_or(0, |it| it.header().uncompressed_len as usize);
    content + stored.count as usize * MESSAGE_OVERHEAD_BYTES
}

/// The memory that a stream needs for batches. It decodes one of them at a time.
fn memory_of(batches: &[StoredBatch]) -> usize {
    batches.iter().map(|it| it.batch.len()).sum::<usize>() + batches.iter().map(decoded_bytes).max().unwrap_or(0)
}

type Content = BoxStream<'static, Result<Fetched, ApiError>>;

/// Counts the large messages that another node sends, until their reader asks for the next item. The size of that item
/// is unknown, so it is received once another such message would fit.
pub(super) fn counted(content: Content, reads: Reads) -> Content {
    let next = async |(mut content, reads, held): (Content, Reads, Option<(Ahead, usize)>)| {
        if let Some((ahead, bytes)) = held {
            drop(ahead);
            while !reads.ahead(0).covers_whole(bytes) {
                sleep(READ_MEMORY_POLL).await;
            }
        }
        let item = content.next().await?;
        let bytes = match &item {
            Ok(Fetched::Batch(batch)) if batch.count == 1 => memory_of(std::slice::from_ref(batch)),
            _ => 0,
        };
        let held = (bytes > reads.unreserved_bytes()).then(|| {
            let mut ahead = reads.ahead(0);
            ahead.covers_whole(bytes);
            (ahead, bytes)
        });
        Some((item, (content, reads, held)))
    };
    stream::unfold((content, reads, None), next).boxed()
}

impl LogTail {
    /// Reads batches from `next` on into `ready`. May return without any, and is then called again.
    pub(super) async fn read_ahead(&mut self) -> Result<(), ApiError> {
        let is_large = self.needed_bytes > self.options.reads.unreserved_bytes();
        let turn = if is_large { self.options.reads.turn().await } else { None };
        let mut ahead = self.options.reads.ahead(self.options.bytes_max);
        let has_waited = is_large && !ahead.covers(self.needed_bytes.max(ahead.reserved_bytes()));
        if has_waited {
            self.await_memory(&mut ahead).await?;
        }
        let mut read = self.read(ahead.bytes).await?;
        let reads = &self.options.reads;
        if !reads.is_stream() {
            ahead.reserve(read.iter().map(|it| it.batch.len()).sum());
            (self.ready, self.ahead) = (read.into(), Some((ahead, None)));
            return Ok(());
        }
        self.needed_bytes = memory_of(&read);
        let is_small = self.needed_bytes <= reads.unreserved_bytes();
        let turn = if is_small { None } else { turn.or_else(|| reads.try_turn()) };
        if (is_small || turn.is_some()) && ahead.covers(self.needed_bytes) {
            if let Some(bytes) = reads.part_bytes() {
                read = self.in_parts(read, bytes, usize::MAX)?;
            }
        } else if has_waited {
            read = self.first_part(read)?;
            let bytes = memory_of(&read);
            if !ahead.covers_whole(bytes) && read.iter().all(|it| it.count == 1) {
                self.message_bytes = Some(bytes);
                return Ok(());
            }
        } else {
            return Ok(());
        }
        (self.ready, self.ahead, self.message_bytes) = (read.into(), Some((ahead, turn)), None);
        Ok(())
    }

    /// Waits until the memory of the last read is reserved, or a part of a batch should be read instead.
    async fn await_memory(&mut self, ahead: &mut Ahead) -> Result<(), ApiError> {
        ahead.reserve(0);
        let until = Instant::now() + READ_MEMORY_WAIT_MAX;
        loop {
            sleep(READ_MEMORY_POLL).await;
            if self.options.draining.is_cancelled() {
                return Err(ApiError::draining());
            }
            let is_over = match self.message_bytes {
                Some(bytes) => ahead.covers_whole(bytes),
                None => ahead.covers(self.needed_bytes) || self.options.reads.is_stalled() || Instant::now() >= until,
            };
            if is_over {
                return Ok(());
            }
        }
    }

    /// The first messages of `batches` that need no reservation, stored and decoded together; at least one.
    fn first_part(&self, mut batches: Vec<StoredBatch>) -> Result<Vec<StoredBatch>, ApiError> {
        let (bytes, mut sum) = (self.options.reads.unreserved_bytes() / 2, 0);
        let fitting = batches.iter().take_while(|it| {
            sum += decoded_bytes(it);
            sum <= bytes
        });
        batches.truncate(fitting.count().max(1));
        self.in_parts(batches, bytes, 1)
    }

    async fn read(&mut self, bytes: u64) -> Result<Vec<StoredBatch>, ApiError> {
        let read = if self.options.uncommitted {
            self.group.read_uncommitted(self.next, bytes).await
        } else {
            self.group.read(self.next, bytes).await
        };
        read.or_else(|error| {
            // Check for a deleted topic first: its rows are missing without any corruption.
            self.check_not_deleted()?;
            self.check_retained()?;
            Err(ApiError::from_read(error, &self.what))
        })
    }

    /// Splits each larger batch, from `next` on, into at most `parts_max` parts of about `bytes` when decoded.
    fn in_parts(
        &self,
        batches: Vec<StoredBatch>,
        bytes: usize,
        parts_max: usize,
    ) -> Result<Vec<StoredBatch>, ApiError> {
        let mut parts = Vec::new();
        for stored in batches {
            if stored.count <= 1 || decoded_bytes(&stored) <= bytes {
                parts.push(stored);
                continue;
            }
            let partition = self.group.look(PartitionMachine::partition).ok_or_else(ApiError::unexpected_reply)?;
            let (mut ranges, mut used) = (Vec::<Range<Offset>>::new(), 0);
            for (offset, record) in records(&stored, partition)?.filter(|(offset, _)| *offset >= self.next) {
                let (size, end) = (record.data.len() + record.overhead_bytes(), Offset::new(offset.get() + 1));
                used += size.max(MESSAGE_OVERHEAD_BYTES);
                match ranges.last_mut() {
                    Some(range) if used <= bytes => range.end = end,
                    _ => {
                        used = size;
                        ranges.push(offset..end);
                    }
                }
            }
            ranges.truncate(parts_max);
            parts.extend(slices(&stored, partition, &ranges)?);
        }
        Ok(parts)
    }
}
