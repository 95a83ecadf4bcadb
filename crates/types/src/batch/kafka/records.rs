//! Records inside a Kafka batch, one after another:
//!
//! ```text
//! length  attributes  timestamp_delta  offset_delta  key  value  header_count (name value)*
//! ```
//!
//! `attributes` is one unused byte. Numbers are zigzag varints. Keys, names and values have their length in front; -1
//! is null. Reading allocates nothing.

use super::{KafkaHeader, Refused};
use crate::varint;

/// One record, as slices of the decompressed records.
#[derive(Clone, Copy)]
pub(super) struct RawRecord<'a> {
    /// Negative if the producer gave none.
    pub(super) timestamp_ms: i64,
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
    pub(super) header_count: usize,
    /// The bytes of the key, the value, and the names and values of all headers.
    pub(super) content_bytes: usize,
    timestamp_delta: i64,
    /// The encoded headers, after their count.
    headers: &'a [u8],
    /// All bytes after the offset delta.
    body: &'a [u8],
}

impl<'a> RawRecord<'a> {
    /// The names and values of the headers, in order.
    pub(super) fn headers(&self) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + use<'a> {
        let mut rest = self.headers;
        std::iter::from_fn(move || take_header(&mut rest))
    }

    /// Appends the record to a batch with the same base time, at another position.
    pub(super) fn put_at(&self, out: &mut Vec<u8>, position: usize) {
        put_front(out, self.timestamp_delta, position, self.body.len());
        out.extend_from_slice(self.body);
    }
}

/// Calls `each` with the position and the content of every record. Checks that the offsets are consecutive, and that
/// the records fill `records` exactly.
#[inline]
pub(super) fn walk<'a>(
    header: &KafkaHeader,
    mut records: &'a [u8],
    mut each: impl FnMut(u32, RawRecord<'a>) -> Result<(), Refused>,
) -> Result<(), Refused> {
    for index in 0..header.count.max(0).unsigned_abs() {
        let Some((offset_delta, record)) = take_record(header, &mut records) else {
            return Err(Refused::Malformed { index });
        };
        if offset_delta != i64::from(index) {
            return Err(Refused::OffsetDelta { index, actual: offset_delta });
        }
        each(index, record)?;
    }
    if records.is_empty() { Ok(()) } else { Err(Refused::Trailing { extra: records.len() }) }
}

#[inline]
fn take_record<'a>(header: &KafkaHeader, input: &mut &'a [u8]) -> Option<(i64, RawRecord<'a>)> {
    let mut rest = take_bytes(input)??.get(1..)?;
    let timestamp_delta = take_number(&mut rest, varint::BYTES_MAX)?;
    let offset_delta = take_int(&mut rest)?;
    let body = rest;
    let key = take_bytes(&mut rest)?;
    let value = take_bytes(&mut rest)?;
    let header_count = usize::try_from(take_int(&mut rest)?).ok()?;
    let headers = rest;
    let mut content_bytes = length(key) + length(value);
    for _ in 0..header_count {
        let (name, value) = take_header(&mut rest)?;
        content_bytes += name.len() + length(value);
    }
    let timestamp_ms = if header.has_append_time {
        header.max_timestamp_ms
    } else {
        // The addition wraps on overflow, as it does in Kafka's clients.
        header.base_timestamp_ms.wrapping_add(timestamp_delta)
    };
    let record = RawRecord { timestamp_ms, key, value, header_count, content_bytes, timestamp_delta, headers, body };
    rest.is_empty().then_some((offset_delta, record))
}

#[inline]
fn take_header<'a>(input: &mut &'a [u8]) -> Option<(&'a [u8], Option<&'a [u8]>)> {
    Some((take_bytes(input)??, take_bytes(input)?))
}

/// Reads a byte string. The inner `None` is null.
#[inline]
fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    let length = take_int(input)?;
    if length == -1 {
        return Some(None);
    }
    let (bytes, rest) = input.split_at_checked(usize::try_from(length).ok()?)?;
    *input = rest;
    Some(Some(bytes))
}

/// Reads a number that Kafka's clients read as 32 bits, and so from at most five bytes.
#[inline]
fn take_int(input: &mut &[u8]) -> Option<i64> {
    take_number(input, 5)
}

/// Reads a zigzag varint of at most `bytes_max` bytes. Unlike [`varint::take`], it accepts numbers that aren't in their
/// shortest form, as Kafka does.
#[inline]
fn take_number(input: &mut &[u8], bytes_max: usize) -> Option<i64> {
    let mut value = 0u64;
    for at in 0..bytes_max {
        let (&byte, rest) = input.split_first()?;
        *input = rest;
        value |= u64::from(byte & 0x7f) << (7 * at);
        if byte < 0x80 {
            return Some((value >> 1).cast_signed() ^ -(value & 1).cast_signed());
        }
    }
    None
}

/// Appends one record.
pub(super) fn put_record<'a>(
    out: &mut Vec<u8>,
    timestamp_delta: i64,
    position: usize,
    key: Option<&[u8]>,
    value: Option<&[u8]>,
    headers: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + Clone,
) {
    let (count, header_bytes) = headers
        .clone()
        .fold((0, 0), |(count, bytes), (name, value)| (count + 1, bytes + sized(Some(name)) + sized(value)));
    let body_bytes = sized(key) + sized(value) + varint::len(zigzag_size(count)) + header_bytes;
    put_front(out, timestamp_delta, position, body_bytes);
    put_bytes(out, key);
    put_bytes(out, value);
    varint::put(out, zigzag_size(count));
    for (name, value) in headers {
        put_bytes(out, Some(name));
        put_bytes(out, value);
    }
}

/// Appends the fields of a record up to its offset delta.
fn put_front(out: &mut Vec<u8>, timestamp_delta: i64, position: usize, body_bytes: usize) {
    let time = ((timestamp_delta << 1) ^ (timestamp_delta >> 63)).cast_unsigned();
    let offset = zigzag_size(position);
    varint::put(out, zigzag_size(1 + varint::len(time) + varint::len(offset) + body_bytes));
    out.push(0);
    varint::put(out, time);
    varint::put(out, offset);
}

fn put_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    varint::put(out, zigzag_length(bytes));
    out.extend_from_slice(bytes.unwrap_or_default());
}

/// Bytes that [`put_bytes`] appends.
fn sized(bytes: Option<&[u8]>) -> usize {
    varint::len(zigzag_length(bytes)) + length(bytes)
}

fn zigzag_length(bytes: Option<&[u8]>) -> u64 {
    bytes.map_or(1, |bytes| zigzag_size(bytes.len()))
}

fn zigzag_size(size: usize) -> u64 {
    (size as u64) << 1
}

fn length(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(0, <[u8]>::len)
}
