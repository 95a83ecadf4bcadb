//! Kafka batches as plain values, as a client builds and reads them.

use bytes::Bytes;

use super::accept::RECORDS_BYTES_MAX;
use super::header::KAFKA_HEADER_BYTES;
use super::records::{put_record, walk};
use super::{Compression, KafkaHeader, KafkaProducer, Refused};

/// One record of a Kafka batch. A key or a value of `None` is Kafka's null.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KafkaRecord {
    /// Milliseconds since 1970; -1 for none.
    pub timestamp_ms: i64,
    /// The key.
    pub key: Option<Bytes>,
    /// The value.
    pub value: Option<Bytes>,
    /// The names and values of the headers, in order. A name may repeat.
    pub headers: Vec<(Bytes, Option<Bytes>)>,
}

impl KafkaRecord {
    /// A record with only a value.
    pub fn of(value: impl Into<Bytes>) -> Self {
        Self { value: Some(value.into()), ..Self::default() }
    }

    /// Sets the key.
    #[must_use]
    pub fn keyed(self, key: impl Into<Bytes>) -> Self {
        Self { key: Some(key.into()), ..self }
    }

    /// Sets the timestamp.
    #[must_use]
    pub fn at(self, timestamp_ms: i64) -> Self {
        Self { timestamp_ms, ..self }
    }

    /// Adds a header.
    #[must_use]
    pub fn with_header(mut self, name: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.headers.push((name.into(), Some(value.into())));
        self
    }
}

/// A Kafka batch whose records have consecutive offsets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KafkaBatch {
    /// The offset of the first record.
    pub base_offset: i64,
    /// How the records are compressed.
    pub compression: Compression,
    /// `None` unless the producer is idempotent.
    pub producer: Option<KafkaProducer>,
    /// Whether the batch is part of a transaction.
    pub is_transactional: bool,
    /// Whether the batch marks the end of a transaction.
    pub is_control: bool,
    /// Whether the broker has set the records' time.
    pub has_append_time: bool,
    /// The records.
    pub records: Vec<KafkaRecord>,
}

impl KafkaBatch {
    /// An uncompressed batch without a producer.
    pub fn of(records: impl IntoIterator<Item = KafkaRecord>) -> Self {
        Self { records: records.into_iter().collect(), ..Self::default() }
    }

    /// The records with their offsets.
    pub fn numbered(&self) -> impl Iterator<Item = (i64, &KafkaRecord)> {
        (self.base_offset..).zip(&self.records)
    }

    /// Encodes the batch, without any check of limits.
    pub fn encode(&self) -> Bytes {
        let base_timestamp_ms = self.records.first().map_or(-1, |first| first.timestamp_ms);
        let mut records = Vec::new();
        for (position, KafkaRecord { timestamp_ms, key, value, headers }) in self.records.iter().enumerate() {
            let timestamp_delta = timestamp_ms.wrapping_sub(base_timestamp_ms);
            let headers = headers.iter().map(|(name, value)| (&name[..], value.as_deref()));
            put_record(&mut records, timestamp_delta, position, key.as_deref(), value.as_deref(), headers);
        }
        let mut bytes = vec![0; KAFKA_HEADER_BYTES];
        self.compression.compress(&records, &mut bytes).expect("memory doesn't refuse a write");
        let header = KafkaHeader {
            base_offset: self.base_offset,
            producer: self.producer,
            is_transactional: self.is_transactional,
            is_control: self.is_control,
            has_append_time: self.has_append_time,
            max_timestamp_ms: self.records.iter().map(|record| record.timestamp_ms).max().unwrap_or(-1),
            base_timestamp_ms,
            codec: self.compression.codec().0,
            ..KafkaHeader::default()
        };
        header.with_count(self.records.len()).seal(&mut bytes);
        bytes.into()
    }

    /// Decodes consecutive batches, such as a partition's in a Fetch response.
    pub fn decode_all(mut bytes: &[u8]) -> Result<Vec<Self>, Refused> {
        let mut batches = Vec::new();
        while !bytes.is_empty() {
            let (header, stored) = KafkaHeader::take(&mut bytes)?;
            let compression = Compression::of(header.codec, stored)?;
            let records = compression.inspect(stored, RECORDS_BYTES_MAX, |records| decode_records(&header, records))?;
            let KafkaHeader { base_offset, producer, is_transactional, is_control, has_append_time, .. } = header;
            batches.push(Self {
                base_offset,
                compression,
                producer,
                is_transactional,
                is_control,
                has_append_time,
                records,
            });
        }
        Ok(batches)
    }
}

fn decode_records(header: &KafkaHeader, encoded: &[u8]) -> Result<Vec<KafkaRecord>, Refused> {
    let copy = Bytes::copy_from_slice;
    let mut records = Vec::new();
    walk(header, encoded, |_, record| {
        records.push(KafkaRecord {
            timestamp_ms: record.timestamp_ms,
            key: record.key.map(copy),
            value: record.value.map(copy),
            headers: record.headers().map(|(name, value)| (copy(name), value.map(copy))).collect(),
        });
        Ok(())
    })?;
    Ok(records)
}
