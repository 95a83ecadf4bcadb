//! Records inside a payload, one after another:
//!
//! ```text
//! offset_delta  timestamp_delta  key_len key  attribute_count (key_len key value_len value)*  [options]  data_len data
//! ```
//!
//! All numbers are varints in their shortest form. Options are there if the header's flag says so:
//! `priority deliver_at_ms expire_at_ms`.

use bytes::Bytes;

use crate::batch::error::RecordField;
use crate::batch::{BatchError, BatchFlags, BatchHeader};
use crate::limits::{MESSAGE_BYTES_CAP, TIME_MS_MAX};
use crate::record::{
    DeliveryOptions, REDRIVEN_TO, Record, RecordError, check_attribute, check_attribute_count, check_data, check_key,
    is_source_topic,
};
use crate::varint;

/// Computes the batch flags for records with these options.
pub(super) fn flags<'a>(options: impl IntoIterator<Item = &'a DeliveryOptions>) -> BatchFlags {
    options.into_iter().fold(BatchFlags::default(), |flags, options| BatchFlags {
        options: flags.options || *options != DeliveryOptions::default(),
        lanes: flags.lanes || options.needs_lane(),
    })
}

/// Appends one record.
pub(super) fn put_record(out: &mut Vec<u8>, record: &Record, index: u32, base_timestamp_ms: u64, flags: BatchFlags) {
    varint::put(out, u64::from(index));
    varint::put(out, record.timestamp_ms - base_timestamp_ms);
    put_bytes(out, &record.ordering_key);
    varint::put(out, record.attributes.len() as u64);
    for (key, value) in &record.attributes {
        put_bytes(out, key.as_bytes());
        put_bytes(out, value.as_bytes());
    }
    if flags.options {
        let DeliveryOptions { priority, deliver_at_ms, expire_at_ms } = record.options;
        varint::put(out, u64::from(priority));
        varint::put(out, deliver_at_ms);
        varint::put(out, expire_at_ms);
    }
    put_bytes(out, &record.data);
}

/// Flags for a record that is encoded outside a batch: its delivery options are always included.
const ALONE: BatchFlags = BatchFlags { options: true, lanes: false };

/// Encodes a record outside a batch, as if it were the first of a batch whose base timestamp is 0, followed by its
/// publisher's name. Returns `None` if the result may exceed `bytes_max`.
pub fn encode_alone(record: &Record, bytes_max: usize) -> Option<Bytes> {
    let publisher = record.publisher.as_deref().unwrap_or_default().as_bytes();
    let bytes = record_bytes_max(record) + publisher.len();
    let mut out = Vec::with_capacity(Some(bytes).filter(|bytes| *bytes <= bytes_max)?);
    put_record(&mut out, record, 0, 0, ALONE);
    out.extend_from_slice(publisher);
    Some(out.into())
}

/// Decodes the result of [`encode_alone`].
pub fn decode_alone(bytes: &Bytes) -> Result<Record, BatchError> {
    let mut reader = RecordReader { rest: bytes, index: 0 };
    let record = reader.record(0, MESSAGE_BYTES_CAP, ALONE)?.into_record(bytes);
    let publisher = (!reader.rest.is_empty()).then(|| String::from_utf8_lossy(reader.rest).into());
    Ok(Record { publisher, ..record })
}

/// Maximum number of bytes that [`put_record`] appends for this record, at any position in a batch.
pub(super) fn record_bytes_max(record: &Record) -> usize {
    let sized = |len: usize| varint::len(len as u64) + len;
    let attributes: usize = record.attributes.iter().map(|(key, value)| sized(key.len()) + sized(value.len())).sum();
    let deltas = varint::len(u64::from(u32::MAX)) + varint::BYTES_MAX;
    // Other records of the batch may have options even if this one has none.
    let options = 1 + 2 * varint::len(TIME_MS_MAX);
    deltas
        + options
        + sized(record.ordering_key.len())
        + varint::len(record.attributes.len() as u64)
        + attributes
        + sized(record.data.len())
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    varint::put(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// All records of a payload.
pub(super) fn read_records(
    header: &BatchHeader,
    payload: &Bytes,
    message_bytes_max: u64,
) -> Result<Vec<Record>, BatchError> {
    let mut records = Vec::with_capacity(header.count as usize);
    walk(header, payload, message_bytes_max, |parts| records.push(parts.into_record(payload)))?;
    Ok(records)
}

/// The records of a payload that have this ordering key, with their positions.
pub(super) fn read_key(header: &BatchHeader, payload: &Bytes, key: &[u8]) -> Result<Vec<(u32, Record)>, BatchError> {
    let mut records = Vec::new();
    let mut position = 0;
    walk(header, payload, MESSAGE_BYTES_CAP, |parts| {
        if parts.ordering_key == key {
            records.push((position, parts.into_record(payload)));
        }
        position += 1;
    })?;
    Ok(records)
}

/// The timestamps of all records of a payload.
pub(super) fn read_timestamps(header: &BatchHeader, payload: &[u8]) -> Result<Vec<u64>, BatchError> {
    let mut timestamps = Vec::with_capacity(header.count as usize);
    walk(header, payload, MESSAGE_BYTES_CAP, |parts| timestamps.push(parts.timestamp_ms))?;
    Ok(timestamps)
}

/// Runs the checks of [`read_records`] without keeping the records. Returns whether any record names a source topic, an
/// addressee or a blob.
pub(super) fn check_records(header: &BatchHeader, payload: &[u8], message_bytes_max: u64) -> Result<bool, BatchError> {
    let mut has_source = false;
    let is_checked = |name: &str| is_source_topic(name) || name == REDRIVEN_TO || name == crate::blob::ID_ATTRIBUTE;
    let look = |parts: Parts<'_>| has_source |= parts.attributes.iter().any(|(name, _)| is_checked(name));
    walk(header, payload, message_bytes_max, look)?;
    Ok(has_source)
}

struct Parts<'a> {
    timestamp_ms: u64,
    ordering_key: &'a [u8],
    attributes: Vec<(String, String)>,
    options: DeliveryOptions,
    data: &'a [u8],
}

impl Parts<'_> {
    fn into_record(self, payload: &Bytes) -> Record {
        Record {
            timestamp_ms: self.timestamp_ms,
            ordering_key: payload.slice_ref(self.ordering_key),
            attributes: self.attributes,
            options: self.options,
            data: payload.slice_ref(self.data),
            publisher: None,
        }
    }
}

/// Calls `each` for every record, then checks the header's timestamps and flags against the records.
fn walk<'a>(
    header: &BatchHeader,
    payload: &'a [u8],
    message_bytes_max: u64,
    mut each: impl FnMut(Parts<'a>),
) -> Result<(), BatchError> {
    let base_ms = header.base_timestamp_ms;
    let max_ms = header.max_timestamp_ms;
    let mut least_ms = u64::MAX;
    let mut greatest_ms = 0;
    let mut rest = payload;
    let mut all_options = BatchFlags::default();
    for index in 0..header.count {
        let mut reader = RecordReader { rest, index };
        let parts = reader.record(base_ms, message_bytes_max, header.flags)?;
        rest = reader.rest;
        let its = flags([&parts.options]);
        all_options.options |= its.options;
        all_options.lanes |= its.lanes;
        least_ms = least_ms.min(parts.timestamp_ms);
        greatest_ms = greatest_ms.max(parts.timestamp_ms);
        each(parts);
    }
    if !rest.is_empty() {
        return Err(BatchError::TrailingPayload { extra: rest.len() as u64 });
    }
    if (least_ms, greatest_ms) != (base_ms, max_ms) {
        return Err(BatchError::TimestampSpan { base_ms, max_ms });
    }
    if all_options != header.flags {
        return Err(BatchError::FlagsMismatch { actual: header.flags.bits(), expected: all_options.bits() });
    }
    Ok(())
}

struct RecordReader<'a> {
    rest: &'a [u8],
    index: u32,
}

impl<'a> RecordReader<'a> {
    fn record(&mut self, base_ms: u64, message_bytes_max: u64, flags: BatchFlags) -> Result<Parts<'a>, BatchError> {
        let offset_delta = self.number(RecordField::OffsetDelta)?;
        if offset_delta != u64::from(self.index) {
            return Err(BatchError::OffsetDelta { index: self.index, actual: offset_delta });
        }
        let timestamp_ms = base_ms
            .checked_add(self.number(RecordField::TimestampDelta)?)
            .ok_or(self.malformed(RecordField::TimestampDelta))?;
        let ordering_key = self.bytes(RecordField::OrderingKey)?;
        check_key(ordering_key).map_err(|error| self.refused(error))?;
        let attributes = self.attributes()?;
        let options = if flags.options { self.options()? } else { DeliveryOptions::default() };
        options.check().map_err(|error| self.refused(error))?;
        let data = self.bytes(RecordField::Data)?;
        check_data(data, message_bytes_max).map_err(|error| self.refused(error))?;
        Ok(Parts { timestamp_ms, ordering_key, attributes, options, data })
    }

    fn options(&mut self) -> Result<DeliveryOptions, BatchError> {
        let priority = self.number(RecordField::Options)?;
        let too_high = |_| self.refused(RecordError::PriorityTooHigh { priority });
        Ok(DeliveryOptions {
            priority: u8::try_from(priority).map_err(too_high)?,
            deliver_at_ms: self.number(RecordField::Options)?,
            expire_at_ms: self.number(RecordField::Options)?,
        })
    }

    fn attributes(&mut self) -> Result<Vec<(String, String)>, BatchError> {
        let count = self.number(RecordField::Attributes)?;
        // Checks the count before allocating.
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        check_attribute_count(count).map_err(|error| self.refused(error))?;
        let mut attributes: Vec<(String, String)> = Vec::with_capacity(count);
        for _ in 0..count {
            let key = self.text(RecordField::Attributes)?;
            let value = self.text(RecordField::Attributes)?;
            let previous = attributes.last().map(|(key, _)| key);
            check_attribute(previous, &key, &value).map_err(|error| self.refused(error))?;
            attributes.push((key, value));
        }
        Ok(attributes)
    }

    fn number(&mut self, field: RecordField) -> Result<u64, BatchError> {
        varint::take(&mut self.rest).ok_or(self.malformed(field))
    }

    fn bytes(&mut self, field: RecordField) -> Result<&'a [u8], BatchError> {
        let len = self.number(field)?;
        let len = usize::try_from(len).map_err(|_| self.malformed(field))?;
        let (bytes, rest) = self.rest.split_at_checked(len).ok_or(self.malformed(field))?;
        self.rest = rest;
        Ok(bytes)
    }

    fn text(&mut self, field: RecordField) -> Result<String, BatchError> {
        let bytes = self.bytes(field)?;
        let text = std::str::from_utf8(bytes).map_err(|_| self.malformed(field))?;
        Ok(text.to_owned())
    }

    fn malformed(&self, field: RecordField) -> BatchError {
        BatchError::Malformed { index: self.index, field }
    }

    fn refused(&self, error: RecordError) -> BatchError {
        BatchError::Record { index: self.index, error }
    }
}
