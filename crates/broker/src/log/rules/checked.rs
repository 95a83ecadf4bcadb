//! [`Checked`]: messages that have passed the rules of their topic. An append takes no others.
//!
//! Only `TopicRules` can wrap a message. The methods here regroup and encode checked messages, and record who has
//! published them. They change nothing that a rule looks at.

use std::ops::Deref;
use std::sync::Arc;

use quorate_model::{BatchError, Codec, CodecChoice, PartitionId, Record, RecordBatch, RecordBatchBuilder};

/// A record, a list of records or a batch that has passed the rules of its topic. It can be read, but not changed.
pub(crate) struct Checked<T>(pub(super) T);

impl<T> Deref for Checked<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl FromIterator<Checked<Record>> for Checked<Vec<Record>> {
    fn from_iter<I: IntoIterator<Item = Checked<Record>>>(records: I) -> Self {
        Self(records.into_iter().map(|record| record.0).collect())
    }
}

impl Checked<Vec<Record>> {
    pub(crate) fn empty() -> Self {
        Self(Vec::new())
    }

    pub(crate) fn extend_with(&mut self, more: Self) {
        self.0.extend(more.0);
    }

    pub(crate) fn into_records(self) -> impl Iterator<Item = Checked<Record>> {
        self.0.into_iter().map(Checked)
    }

    /// Encodes the records as one batch that has no producer id and sequence number.
    pub(crate) fn encode(&self, to: PartitionId) -> Result<Checked<RecordBatch>, BatchError> {
        RecordBatchBuilder::new(to, CodecChoice::WhenItPays, None).build_with(&self.0).map(Checked)
    }
}

impl Checked<RecordBatchBuilder> {
    /// Begins a batch that has no producer id and sequence number.
    pub(crate) fn builder(to: PartitionId) -> Self {
        Self(RecordBatchBuilder::new(to, CodecChoice::WhenItPays, None))
    }

    pub(crate) fn push(&mut self, record: Checked<Record>) -> Result<(), BatchError> {
        self.0.push(record.0)
    }

    pub(crate) fn build(self) -> Result<Checked<RecordBatch>, BatchError> {
        self.0.build().map(Checked)
    }
}

impl Checked<RecordBatch> {
    pub(crate) fn decode(&self) -> Result<Checked<Vec<Record>>, BatchError> {
        self.0.records().map(Checked)
    }

    /// Names `publisher` as the publisher of all records.
    pub(crate) fn published_by(self, publisher: &str) -> Result<Self, BatchError> {
        self.0.published_by(publisher).map(Checked)
    }

    /// Lets `correct` change the attributes that only the broker may set. The batch is rebuilt only if `correct`
    /// returns true for a record, and then names `publisher` as the publisher of all records.
    pub(crate) fn with_provenance(
        self,
        to: PartitionId,
        publisher: Option<&Arc<str>>,
        correct: impl Fn(&mut Record) -> bool,
    ) -> Result<Self, BatchError> {
        let mut records = self.0.records()?;
        let mut is_changed = false;
        for record in &mut records {
            is_changed |= correct(record);
            record.publisher = publisher.cloned();
        }
        if !is_changed {
            return Ok(self);
        }

        // Uncompressed, because a retry must get the same checksum at every node.
        RecordBatchBuilder::new(to, Codec::None, self.0.header().producer).build_with(&records).map(Checked)
    }
}
