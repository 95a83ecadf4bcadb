//! Reads the next batches of a fetch, within the memory that slow readers may hold together (docs/design/limits.md).
//!
//! A client's stream may be read slowly, so its batches need a reservation of memory. If none is free, the stream waits
//! for other readers to release some. If those readers have stalled, it keeps only a small part of the batch, and reads
//! the batch again for the next part. A single large message can't be split, and waits until it fits.

use std::ops::Range;

use futures::stream::{self, BoxStream, StreamExt};
use quorate_model::{Offset, PartitionMachine, RecordBatch};
use quorate_storage::StoredBatch;
use tokio::time::{Instant, sleep};

use super::{Fetched, LogTail};
use crate::platform::error::ApiError;
use crate::platform::limits::{READ_MEMORY_POLL, READ_MEMORY_WAIT_MAX};
use crate::routing::batch_parts::{records, slices};
use crate::routing::read_budget::{Ahead, Reads, UNRESERVED_BYTES};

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

/// The memory that an item needs, if it is one message so large that the receiving node may have to reserve memory for
/// it. The sending node announces that size before it sends the item.
pub(crate) fn bytes_to_announce(item: &Fetched) -> Option<usize> {
    let Fetched::Batch(batch) = item else { return None };
    (batch.count == 1).then(|| memory_of(std::slice::from_ref(batch))).filter(|bytes| *bytes > UNRESERVED_BYTES.start)
}

/// A response of the node whose replica is read.
pub(super) enum Received {
    Item(Fetched),
    /// The memory that the next item needs.
    Announcement(usize),
}

type Responses = BoxStream<'static, Result<Received, ApiError>>;

/// Turns another node's responses into items. After an announcement, it receives the next item only once the announced
/// memory is reserved, and keeps that reservation until the reader asks for another item.
pub(super) fn counted(responses: Responses, reads: Reads) -> BoxStream<'static, Result<Fetched, ApiError>> {
    let next = async |(mut responses, reads, mut held): (Responses, Reads, Option<Ahead>)| {
        drop(held.take());
        let item = loop {
            match responses.next().await? {
                Ok(Received::Announcement(bytes)) => {
                    let ahead = held.insert(reads.ahead(0));
                    while !ahead.covers_received(bytes) {
                        sleep(READ_MEMORY_POLL).await;
                    }
                }
                Ok(Received::Item(item)) => break Ok(item),
                Err(error) => break Err(error),
            }
        };
        Some((item, (responses, reads, held)))
    };
    stream::unfold((responses, reads, None), next).boxed()
}

impl LogTail {
    /// Reads batches from `next` on into `ready`. If they need more memory than it could reserve, it only notes their
    /// size and leaves `ready` empty. The caller then calls it again, and that call waits for the memory.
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
            self.ready = read.into();
            self.ahead = Some((ahead, None));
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

        self.ready = read.into();
        self.ahead = Some((ahead, turn));
        self.message_bytes = None;
        Ok(())
    }

    /// Waits until the memory that the last read has needed is reserved. If that read can be split, the wait also ends
    /// after a time limit, or once the other readers have stalled.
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

    /// Returns the first messages of `batches`, as many as need no reservation for their stored and decoded forms
    /// together. It returns at least one message.
    fn first_part(&self, mut batches: Vec<StoredBatch>) -> Result<Vec<StoredBatch>, ApiError> {
        let bytes = self.options.reads.unreserved_bytes() / 2;
        let mut sum = 0;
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

    /// Splits each batch whose decoded size exceeds `bytes` into parts of about that size, from the offset `next` on.
    /// Keeps only the first `parts_max` parts of each batch.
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
            let mut ranges = Vec::<Range<Offset>>::new();
            let mut used = 0;
            for (offset, record) in records(&stored, partition)?.filter(|(offset, _)| *offset >= self.next) {
                let size = record.data.len() + record.overhead_bytes();
                let end = Offset::new(offset.get() + 1);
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_large_message_from_another_node_is_received_only_once_its_memory_is_reserved() {
        let reads = Reads::new(100, 2 << 20);
        let mut sending = reads.ahead(0);
        assert!(sending.covers_whole(4 << 20) && !reads.ahead(0).covers_whole(1 << 20), "all that senders may take");
        let reader = || {
            let responses = [Received::Announcement(1 << 20), Received::Item(Fetched::End(Offset::ZERO))];
            counted(stream::iter(responses).map(Ok).boxed(), reads.clone())
        };
        let mut readers = [(); 4].map(|()| reader());
        let mut received = Vec::new();
        for reader in &mut readers {
            received.push(timeout(Duration::from_secs(60), reader.next()).await.is_ok());
        }
        assert_eq!(received, [true, true, false, false]);
        assert!(readers[0].next().await.is_none());
        assert!(readers[2].next().await.is_some_and(|item| item.is_ok()));
    }
}
