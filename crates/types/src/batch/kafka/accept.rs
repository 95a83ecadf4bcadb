//! Checks the batch of a Produce request, and wraps it for the log.

use super::header::KAFKA_HEADER_BYTES;
use super::records::walk;
use super::stored::sealed;
use super::{Compression, KafkaHeader, Refused};
use crate::batch::{HEADER_BYTES, RecordBatch, publishers};
use crate::ids::PartitionId;
use crate::limits::{BATCH_BYTES_MAX, KAFKA_BATCH_HEADERS_MAX, KAFKA_BATCH_RECORDS_MAX, MESSAGE_BYTES_CAP};

/// The most bytes that the records of a Kafka batch may have, both compressed and uncompressed. Because of the second
/// limit, any part of a batch can be stored uncompressed.
pub(super) const RECORDS_BYTES_MAX: usize = BATCH_BYTES_MAX - HEADER_BYTES - KAFKA_HEADER_BYTES;

/// The topic's rules and the caller's identity, for [`accept`].
#[derive(Clone, Copy, Debug)]
pub struct ProduceRules<'a> {
    /// The most bytes of one record's key, value and headers together, uncompressed.
    pub message_bytes_max: u64,
    /// Whether a null key is refused.
    pub requires_keys: bool,
    /// If set, this time replaces the timestamps of all records.
    pub append_time_ms: Option<u64>,
    /// The authenticated caller.
    pub publisher: Option<&'a str>,
}

impl Default for ProduceRules<'_> {
    /// Accepts all that a topic can be configured to accept.
    fn default() -> Self {
        Self { message_bytes_max: MESSAGE_BYTES_CAP, requires_keys: false, append_time_ms: None, publisher: None }
    }
}

/// A Kafka batch that has passed all checks.
#[derive(Clone, Debug)]
pub struct Accepted {
    /// The batch of version 2 to append.
    pub batch: RecordBatch,
    /// Whether a record has the header that names a blob.
    pub names_blob: bool,
    /// The lowest and the highest timestamp of the records. The value -1 stands for no timestamp, and is ignored.
    /// `None` if no record has a timestamp.
    pub timestamps_ms: Option<(i64, i64)>,
}

/// A summary of a batch's records.
pub(super) struct Summary {
    pub(super) min_timestamp_ms: i64,
    pub(super) max_timestamp_ms: i64,
    /// Size of the uncompressed records.
    pub(super) bytes: usize,
    pub(super) names_blob: bool,
    timestamps_ms: Option<(i64, i64)>,
}

/// Checks a producer's batch and every record in it, and copies it into a batch of version 2.
pub fn accept(produced: &[u8], partition: PartitionId, rules: &ProduceRules<'_>) -> Result<Accepted, Refused> {
    let (sent, mut summary) = check(produced, rules)?;
    let mut header = sent;
    if let Some(time_ms) = rules.append_time_ms {
        let time_ms = i64::try_from(time_ms).unwrap_or(i64::MAX);
        header.has_append_time = true;
        summary.min_timestamp_ms = time_ms;
        summary.max_timestamp_ms = time_ms;
    }
    // Some producers leave the greatest timestamp to the broker.
    header.max_timestamp_ms = summary.max_timestamp_ms;
    let list = rules.publisher.map(|name| publishers::encode_runs(&[(sent.count.unsigned_abs(), name)]));
    let list = list.unwrap_or_default();
    let mut bytes = Vec::with_capacity(HEADER_BYTES + produced.len() + list.len());
    bytes.resize(HEADER_BYTES, 0);
    bytes.extend_from_slice(produced);
    if header != sent {
        header.seal(&mut bytes[HEADER_BYTES..]);
    }
    let times = summary.min_timestamp_ms..=summary.max_timestamp_ms;
    let batch = sealed(bytes, partition, &header, times, summary.bytes, &list);
    let batch = batch.map_err(|_| Refused::TooLarge { limit: RECORDS_BYTES_MAX })?;
    Ok(Accepted { batch, names_blob: summary.names_blob, timestamps_ms: summary.timestamps_ms })
}

/// Checks that `batch` is exactly one batch that a producer may send.
fn check(mut batch: &[u8], rules: &ProduceRules<'_>) -> Result<(KafkaHeader, Summary), Refused> {
    let (header, records) = KafkaHeader::take(&mut batch)?;
    if !batch.is_empty() {
        return Err(Refused::SeveralBatches { extra: batch.len() });
    }
    if header.has_append_time {
        return Err(Refused::Header { field: "timestamp type", value: 1, expected: "0 (CreateTime)" });
    }
    Ok((header, summarize(&header, records, rules)?))
}

/// Checks a batch's header and its stored records.
pub(super) fn summarize(header: &KafkaHeader, records: &[u8], rules: &ProduceRules<'_>) -> Result<Summary, Refused> {
    check_fields(header)?;
    if records.len() > RECORDS_BYTES_MAX {
        return Err(Refused::TooLarge { limit: RECORDS_BYTES_MAX });
    }
    let compression = Compression::of(header.codec, records)?;
    compression.inspect(records, RECORDS_BYTES_MAX, |records| check_records(header, records, rules))
}

fn check_fields(header: &KafkaHeader) -> Result<(), Refused> {
    let require = |holds: bool, field, value: i64, expected| {
        holds.then_some(()).ok_or(Refused::Header { field, value, expected })
    };
    require(!header.is_control, "control flag", 1, "0")?;
    require(header.count > 0, "record count", header.count.into(), "at least 1")?;
    let count = header.count.unsigned_abs();
    if count as usize > KAFKA_BATCH_RECORDS_MAX {
        return Err(Refused::TooManyRecords { count });
    }
    let last = header.last_offset_delta;
    require(last == header.count - 1, "last offset delta", last.into(), "one less than the number of records")?;
    match header.producer {
        Some(producer) => {
            require(producer.epoch >= 0, "producer epoch", producer.epoch.into(), "at least 0")?;
            require(producer.sequence >= 0, "base sequence", producer.sequence.into(), "at least 0")
        }
        None => require(!header.is_transactional, "producer id", -1, "at least 0 in a transaction"),
    }
}

fn check_records(header: &KafkaHeader, records: &[u8], rules: &ProduceRules<'_>) -> Result<Summary, Refused> {
    let limit = rules.message_bytes_max.min(MESSAGE_BYTES_CAP);
    let mut min_timestamp_ms = i64::MAX;
    let mut max_timestamp_ms = i64::MIN;
    let mut headers = 0;
    let mut names_blob = false;
    let mut timestamps_ms = None::<(i64, i64)>;
    walk(header, records, |index, record| {
        let bytes = record.content_bytes as u64;
        if bytes > limit {
            return Err(Refused::RecordTooLarge { index, bytes, limit });
        }
        if rules.requires_keys && record.key.is_none() {
            return Err(Refused::NoKey { index });
        }
        min_timestamp_ms = min_timestamp_ms.min(record.timestamp_ms);
        max_timestamp_ms = max_timestamp_ms.max(record.timestamp_ms);
        if let Some(ms) = Some(record.timestamp_ms).filter(|&ms| ms != -1) {
            timestamps_ms = Some(timestamps_ms.map_or((ms, ms), |(least, most)| (least.min(ms), most.max(ms))));
        }
        if record.header_count > 0 {
            headers += record.header_count;
            names_blob |= record.headers().any(|(name, _)| name == crate::blob::ID_ATTRIBUTE.as_bytes());
        }
        Ok(())
    })?;
    if headers > KAFKA_BATCH_HEADERS_MAX {
        return Err(Refused::TooManyHeaders);
    }
    Ok(Summary { min_timestamp_ms, max_timestamp_ms, bytes: records.len(), names_blob, timestamps_ms })
}
