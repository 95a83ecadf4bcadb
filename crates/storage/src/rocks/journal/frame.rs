//! The encoding of one commit in a journal file.
//!
//! ```text
//! header     salt u64 · number u64 · last synced commit u64 · body length u64 · body CRC u32 · header CRC u32
//! operation  kind u8 · table u8 · key length u32 · value length u32 · key · value
//! ```

use std::io::IoSlice;

use bytes::{Buf as _, BufMut as _};
use crc_fast::{CrcAlgorithm, Digest};
use quorate_model::sabotage::{Bug, is_planted};

use super::checksum;
use crate::engine::{RowOp, Table};
use crate::error::StorageError;

const HEADER_BYTES: usize = 40;
/// Values of at least this size are written to the file directly from their rows. Smaller ones are copied into the
/// frame's buffer.
const UNCOPIED_BYTES_MIN: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    /// A random number chosen once per data directory. Publishers don't know it, so no payload is mistaken for a
    /// header.
    pub(super) salt: u64,
    pub(super) number: u64,
    /// The last commit that was durable when this one was written.
    pub(super) synced: u64,
}

/// One encoded commit with valid checksums.
pub(super) struct Frame<'a> {
    pub(super) header: Header,
    pub(super) bytes: &'a [u8],
}

/// The type of a row operation. The numbers are persisted: never change one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Put = 0,
    Delete = 1,
    /// The operation's key is the start of the range, and its value is the end.
    DeleteRange = 2,
}

/// A [`RowOp`] inside a frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Operation<'a> {
    pub(super) kind: Kind,
    pub(super) table: Table,
    pub(super) key: &'a [u8],
    pub(super) value: &'a [u8],
    /// Offset of the value from the start of the frame.
    pub(super) value_at: usize,
}

/// A commit that is ready to be written. Its large values stay in their rows, and the rest is in a buffer.
pub(super) struct Encoded<'a> {
    /// The parts of the frame, in order.
    pub(super) parts: Vec<IoSlice<'a>>,
    pub(super) len: usize,
    pub(super) operations: Vec<Operation<'a>>,
}

impl<'a> Encoded<'a> {
    /// Encodes a commit. Replaces the content of `buffer`.
    pub(super) fn new(header: Header, ops: &'a [RowOp], buffer: &'a mut Vec<u8>) -> Result<Self, StorageError> {
        buffer.clear();
        buffer.resize(HEADER_BYTES, 0);

        // The values that aren't copied, each with the position in the buffer at which it belongs.
        let mut large = Vec::new();
        let mut large_bytes = 0;
        let mut operations = Vec::with_capacity(ops.len());
        for op in ops {
            let (kind, table, key, value) = match op {
                RowOp::Put { table, key, value } => (Kind::Put, *table, key, &value[..]),
                RowOp::Delete { table, key } => (Kind::Delete, *table, key, &[][..]),
                RowOp::DeleteRange { table, from, to } => (Kind::DeleteRange, *table, from, &to[..]),
            };
            buffer.extend([kind as u8, table as u8]);
            for len in [key.len(), value.len()] {
                buffer.put_u32_le(len.try_into().map_err(|_| StorageError::malformed(table, "larger than 4 GiB"))?);
            }
            buffer.put_slice(key);
            operations.push(Operation { kind, table, key, value, value_at: buffer.len() + large_bytes });
            if value.len() < UNCOPIED_BYTES_MIN {
                buffer.put_slice(value);
            } else {
                large.push((buffer.len(), value));
                large_bytes += value.len();
            }
        }

        // The header is filled in last, because it has the length and the checksum of the body.
        let len = buffer.len() + large_bytes;
        let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
        interleaved(buffer, HEADER_BYTES, &large).for_each(|part| digest.update(part));
        let (fields, mut crc) = buffer[..HEADER_BYTES].split_at_mut(HEADER_BYTES - 4);
        let mut rest = &mut *fields;
        for field in [header.salt, header.number, header.synced, (len - HEADER_BYTES) as u64] {
            rest.put_u64_le(field);
        }
        rest.put_uint_le(digest.finalize(), 4);
        crc.put_u32_le(checksum(fields));

        debug_assert_eq!(
            decode_header(header.salt, buffer).map(|(decoded, body, _)| (decoded, HEADER_BYTES + body)),
            Some((header, len)),
            "recovery must be able to decode every frame header"
        );
        Ok(Encoded { parts: interleaved(buffer, 0, &large).map(IoSlice::new).collect(), len, operations })
    }
}

/// Yields the parts of a frame: the buffer from `start` on, with each large value inserted at its position.
fn interleaved<'a>(buffer: &'a [u8], start: usize, large: &[(usize, &'a [u8])]) -> impl Iterator<Item = &'a [u8]> {
    let places = || large.iter().map(|(at, _)| *at);
    let between = [start].into_iter().chain(places()).zip(places());
    let parts = between.zip(large).flat_map(move |((from, to), (_, value))| [&buffer[from..to], *value]);
    parts.chain([&buffer[places().next_back().unwrap_or(start)..]]).filter(|part| !part.is_empty())
}

impl<'a> Frame<'a> {
    /// Reads the frame at the start of `bytes`; `None` if it is torn or damaged.
    pub(super) fn decode(salt: u64, bytes: &'a [u8]) -> Option<Self> {
        let (header, len, crc) = decode_header(salt, bytes)?;
        let bytes = bytes.get(..len.checked_add(HEADER_BYTES)?)?;
        (checksum(&bytes[HEADER_BYTES..]) == crc || is_planted(Bug::TornFrameReplayed))
            .then_some(Frame { header, bytes })
    }

    /// Finds the first intact frame in `bytes`, and its offset.
    pub(super) fn find(salt: u64, bytes: &'a [u8]) -> Option<(usize, Self)> {
        let salt_bytes = salt.to_le_bytes();
        let mut offsets = memchr::memmem::find_iter(bytes, &salt_bytes);
        offsets.find_map(|at| Some((at, Frame::decode(salt, &bytes[at..])?)))
    }

    pub(super) fn operations(&self) -> Result<Vec<Operation<'a>>, StorageError> {
        let mut rest = &self.bytes[HEADER_BYTES..];
        let mut operations = Vec::new();
        while !rest.is_empty() {
            operations.push(self.take_operation(&mut rest).ok_or_else(|| StorageError::Corruption {
                detail: format!("commit {} of the journal has an unknown operation", self.header.number),
            })?);
        }
        Ok(operations)
    }

    fn take_operation(&self, rest: &mut &'a [u8]) -> Option<Operation<'a>> {
        let kind = *[Kind::Put, Kind::Delete, Kind::DeleteRange].get(usize::from(rest.try_get_u8().ok()?))?;
        let table = *Table::ALL.get(usize::from(rest.try_get_u8().ok()?))?;
        let key_len = rest.try_get_u32_le().ok()?;
        let value_len = rest.try_get_u32_le().ok()?;
        let key = rest.split_off(..key_len as usize)?;
        let value_at = self.bytes.len() - rest.len();
        Some(Operation { kind, table, key, value: rest.split_off(..value_len as usize)?, value_at })
    }
}

/// Returns the header at the start of `bytes`, and the length and CRC of its body.
fn decode_header(salt: u64, bytes: &[u8]) -> Option<(Header, usize, u32)> {
    let (mut fields, mut crc) = bytes.get(..HEADER_BYTES)?.split_at(HEADER_BYTES - 4);
    if checksum(fields) != crc.get_u32_le() || fields.get_u64_le() != salt {
        return None;
    }
    let header = Header { salt, number: fields.get_u64_le(), synced: fields.get_u64_le() };
    Some((header, fields.get_u64_le().try_into().ok()?, fields.get_u32_le()))
}

/// Returns the last commit that any intact header in `bytes` reports as synced. Recovery uses it to distinguish
/// corruption from a torn write.
pub(super) fn last_synced(salt: u64, bytes: &[u8]) -> u64 {
    let salt_bytes = salt.to_le_bytes();
    let headers = memchr::memmem::find_iter(bytes, &salt_bytes).filter_map(|at| decode_header(salt, &bytes[at..]));
    headers.map(|(header, ..)| header.synced).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const SALT: u64 = u64::from_le_bytes(*b"saltsalt");

    fn encoded(salt: u64, synced: u64) -> Vec<u8> {
        let ops = [
            RowOp::Put { table: Table::Log, key: b"k".into(), value: "vv".into() },
            RowOp::Delete { table: Table::Raft, key: b"d".into() },
            RowOp::DeleteRange { table: Table::State, from: b"a".into(), to: b"z".into() },
        ];
        joined(&Encoded::new(Header { salt, number: 9, synced }, &ops, &mut Vec::new()).unwrap())
    }

    fn joined(encoded: &Encoded<'_>) -> Vec<u8> {
        encoded.parts.iter().flat_map(|part| part.to_vec()).collect()
    }

    #[test]
    fn a_frame_with_large_values_decodes_to_the_operations_that_were_encoded() {
        let put = |len: usize| RowOp::Put {
            table: Table::Log,
            key: b"k".into(),
            value: vec![len.to_le_bytes()[0]; len].into(),
        };
        for lengths in [&[4_096][..], &[5_000, 4_097, 3], &[0, 4_095, 9_000]] {
            let ops = Vec::from_iter(lengths.iter().copied().map(put));
            let mut buffer = Vec::new();
            let encoded = Encoded::new(Header { salt: SALT, number: 9, synced: 7 }, &ops, &mut buffer).unwrap();
            let bytes = joined(&encoded);
            assert_eq!(bytes.len(), encoded.len);
            assert_eq!(Frame::decode(SALT, &bytes).unwrap().operations().unwrap(), encoded.operations);
        }
    }

    #[test]
    fn frame_matches_golden_bytes() {
        let golden = [
            &b"saltsalt\x09\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x24\0\0\0\0\0\0\0\x37\x36\x6f\x1a\x4c\x2d\xaf\xe7"[..],
            b"\0\x02\x01\0\0\0\x02\0\0\0kvv",
            b"\x01\x01\x01\0\0\0\0\0\0\0d",
            b"\x02\x04\x01\0\0\0\x01\0\0\0az",
        ]
        .concat();
        assert_eq!(encoded(SALT, 7), golden);
        let put = Operation { kind: Kind::Put, table: Table::Log, key: b"k", value: b"vv", value_at: 51 };
        assert_eq!(Frame::decode(SALT, &golden).unwrap().operations().unwrap()[0], put);
        assert_eq!(Table::ALL.map(Table::name), ["node", "raft", "log", "index", "state"]);
    }

    #[test]
    fn every_bit_flip_and_truncation_of_a_frame_is_detected() {
        let whole = encoded(SALT, 7);
        for bit in 0..whole.len() * 8 {
            let mut flipped = whole.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Frame::decode(SALT, &flipped).is_none(), "bit {bit}");
            assert!(Frame::decode(SALT, &whole[..bit / 8]).is_none(), "byte {}", bit / 8);
        }
    }

    #[test]
    fn headers_after_damage_are_found_unless_their_salt_is_wrong() {
        let bytes = [vec![1; 13], encoded(SALT, 7), encoded(SALT + 1, 99), encoded(SALT, 5)].concat();
        assert_eq!(last_synced(SALT, &bytes), 7);
    }
}
