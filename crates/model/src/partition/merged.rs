//! Appends the small batches of several producers with one log entry.
//!
//! The offset index knows only whether a whole entry was accepted. So the entry is accepted only if every part is next
//! in its producer's sequence. Otherwise nothing changes, and the node proposes each batch by itself.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::producers::{SequenceCheck, Source};
use super::{AppendRejected, PartitionMachine};
use crate::batch::{ProducerStamp, RecordBatch};
use crate::codec::CodecError;
use crate::ids::{Offset, ProducerId};
use crate::limits::MERGED_PARTS_MAX;
use crate::machine::Applied;
use crate::reply::Reply;

/// Bytes of the tag, the time and the number of parts.
const PREFIX_BYTES: usize = 13;
/// Bytes of an encoded [`MergedPart`].
const PART_BYTES: usize = 40;

/// One batch with the records of several client batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergedAppend {
    /// The leader's wall clock when it proposed the command.
    pub time_ms: u64,
    /// The client batches that have a producer stamp.
    pub parts: Vec<MergedPart>,
    /// All records, in a batch without a producer stamp.
    pub batch: Bytes,
}

/// The fields of a client's batch by which the partition recognises a retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MergedPart {
    /// As in [`PartitionCommand::AppendScoped`](crate::PartitionCommand::AppendScoped).
    pub scope: u64,
    /// The stamp of the client's batch.
    pub stamp: ProducerStamp,
    /// The position of the client batch's first record in the merged batch.
    pub position: u32,
    /// The number of records in the client's batch.
    pub count: u32,
    /// The checksum of the client's batch.
    pub crc: u32,
}

impl MergedAppend {
    pub(crate) fn encode(&self, tag: u8, out: &mut BytesMut) {
        out.reserve(PREFIX_BYTES + self.parts.len() * PART_BYTES + self.batch.len());
        out.put_u8(tag);
        out.put_u64_le(self.time_ms);
        out.put_u32_le(u32::try_from(self.parts.len()).unwrap_or(u32::MAX));
        for MergedPart { scope, stamp, position, count, crc } in &self.parts {
            [*scope, stamp.id.get(), stamp.base_sequence].into_iter().for_each(|it| out.put_u64_le(it));
            [stamp.epoch, *position, *count, *crc].into_iter().for_each(|it| out.put_u32_le(it));
        }
        out.put_slice(&self.batch);
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        const WHAT: &str = "merged append";
        let truncated = |need| CodecError::Truncated { what: WHAT, need, have: bytes.len() };
        let mut prefix = bytes.get(1..PREFIX_BYTES).ok_or(truncated(PREFIX_BYTES))?;
        let time_ms = prefix.get_u64_le();
        let count = prefix.get_u32_le() as usize;
        if count > MERGED_PARTS_MAX {
            let detail = format!("it has {count} parts, the limit is {MERGED_PARTS_MAX}");
            return Err(CodecError::Malformed { what: WHAT, detail });
        }
        let end = PREFIX_BYTES + count * PART_BYTES;
        let (parts, _) = bytes.get(PREFIX_BYTES..end).ok_or(truncated(end))?.as_chunks::<PART_BYTES>();
        let parts = parts.iter().map(|part| {
            let mut part = part.as_slice();
            let [scope, id, base_sequence] = [(); 3].map(|()| part.get_u64_le());
            let [epoch, position, count, crc] = [(); 4].map(|()| part.get_u32_le());
            let stamp = ProducerStamp { id: ProducerId::new(id), epoch, base_sequence };
            MergedPart { scope, stamp, position, count, crc }
        });
        Ok(Self { time_ms, parts: parts.collect(), batch: bytes.slice(end..) })
    }
}

impl PartitionMachine {
    pub(super) fn apply_merged(&mut self, index: u64, merged: MergedAppend) -> Applied {
        if let Err(rejected) = self.check_parts(&merged) {
            return Applied { reply: Reply::Partition(Err(rejected)), changes: self.skip(index), effects: Vec::new() };
        }
        let base = self.append_offset();
        let applied = self.apply_append(index, merged.time_ms, merged.batch, Source::Plain);
        if self.next_offset > base {
            for MergedPart { scope, stamp, position, count, crc } in merged.parts {
                let offset = Offset::new(base.get() + u64::from(position));
                self.remember_producer(stamp, Source::Client { scope }, count, crc, offset, index);
            }
        }
        applied
    }

    /// Checks that every part lies within the merged batch, is next in its producer's sequence, and is the only part of
    /// that producer.
    fn check_parts(&self, merged: &MergedAppend) -> Result<(), AppendRejected> {
        let records = RecordBatch::trusted(merged.batch.clone()).map_err(AppendRejected::Malformed)?.header().count;
        let mut seen = BTreeSet::new();
        for &MergedPart { scope, stamp, position, count, crc } in &merged.parts {
            let is_valid = count > 0
                && position.checked_add(count).is_some_and(|end| end <= records)
                && stamp.base_sequence.checked_add(u64::from(count)).is_some()
                && seen.insert((scope, stamp.id));
            let check = self.producers.check_sequence(stamp, Source::Client { scope }, count, crc)?;
            if !is_valid || check != SequenceCheck::Expected {
                return Err(AppendRejected::SequenceConflict { producer: stamp.id, sequence: stamp.base_sequence });
            }
        }
        Ok(())
    }
}
