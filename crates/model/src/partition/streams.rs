//! Event streams: the messages of one ordering key in a keyed topic. A stream's version is the offset of its last
//! message.
//!
//! Every replica indexes each message by its key while it applies the log. The leader checks expected versions against
//! that index. The state machine reads no rows: it uses the keys of the newest messages to verify that the streams
//! haven't changed since the leader's lookup.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::batch::{BatchError, decode_alone, encode_alone};
use crate::ids::{Offset, PartitionId};
use crate::limits::RECENT_KEYS;
use crate::message_id::MessageId;
use crate::record::Record;

pub use quorate_types::transaction::{ANY_VERSION, NO_VERSION};

/// Events up to this size are copied into the index, where those of one stream are adjacent. Loading them reads no log
/// entry.
const COPY_BYTES_MAX: usize = 512;

/// A version as clients see it: the id of the stream's last message.
pub fn version(partition: PartitionId, last: Option<Offset>) -> String {
    last.map_or_else(|| NO_VERSION.to_owned(), |offset| MessageId::new(partition, offset).to_string())
}

/// The hash under which an ordering key is indexed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StreamKey(pub u128);

impl StreamKey {
    /// Hashes an ordering key. The hash is on disk, so it never changes.
    pub fn of(ordering_key: &[u8]) -> Self {
        Self(xxh3_128(ordering_key))
    }

    /// A 32-bit fingerprint of the key. A collision only makes the leader repeat its lookup.
    fn fingerprint(self) -> u32 {
        u32::try_from(self.0 >> 96).expect("32 bits are left")
    }
}

/// The stream version that an append expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expected {
    /// No condition.
    Any,
    /// The stream's last message is at this offset; `None`: the stream is empty.
    Version(Option<Offset>),
}

/// The condition of a log entry: these streams have no message at `since` or later.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unchanged {
    /// The end of the log when the leader looked up the versions.
    pub since: Offset,
    /// The streams.
    pub keys: Vec<StreamKey>,
}

/// A row of the index: where a message of a stream is in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamRow {
    /// The message's offset.
    pub offset: Offset,
    /// Index of the log entry that holds the message.
    pub index: u64,
    /// The message's index in its record batch.
    pub position: u32,
    /// The encoded message, if it is small.
    pub copy: Option<Bytes>,
}

impl StreamRow {
    /// Decodes the row's copy of the message, if it has one.
    pub fn record(&self) -> Result<Option<Record>, BatchError> {
        self.copy.as_ref().map(decode_alone).transpose()
    }

    /// Offset of the first message in the same batch.
    pub fn base_offset(&self) -> Offset {
        Offset::new(self.offset.get().saturating_sub(self.position.into()))
    }
}

/// The stream index rows of one log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamRows {
    /// The first offset of the index period that the rows belong to. Retention deletes whole periods.
    pub period: Offset,
    /// The rows with their stream keys, in offset order.
    pub rows: Vec<(StreamKey, StreamRow)>,
}

/// The part of the stream index that a lookup covers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IndexScope {
    /// The first offset of each index period, oldest first.
    pub periods: Vec<Offset>,
    /// Rows of other offsets are ignored: retention has removed their messages, or they are newer than the lookup.
    pub offsets: Range<Offset>,
    /// The last finished rewrite. The rows of the offsets before its end are stored under its generation, and not in
    /// the periods.
    pub copies: super::rewrite::Generation,
}

/// The replicated state of a partition's streams.
///
/// Rows are grouped in *periods*, so that one range deletion removes many. When retention reaches the current period, a
/// new one starts and the previous one is deleted. So a lookup searches at most two periods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Streams {
    previous_period: Option<Offset>,
    period: Offset,
    /// Fingerprints of the keys of the last [`RECENT_KEYS`] messages, the oldest first.
    recent: VecDeque<u32>,
}

impl Streams {
    pub(super) fn scope(&self, offsets: Range<Offset>) -> IndexScope {
        let periods = self.previous_period.into_iter().chain([self.period]).collect();
        IndexScope { periods, offsets, ..IndexScope::default() }
    }

    /// Indexes the batch of the log entry `index`. Messages without a key belong to no stream.
    pub(super) fn append(&mut self, index: u64, base: Offset, records: &[Record]) -> Option<StreamRows> {
        for record in records {
            if self.recent.len() >= RECENT_KEYS {
                self.recent.pop_front();
            }
            self.recent.push_back(StreamKey::of(&record.ordering_key).fingerprint());
        }
        let rows: Vec<_> = stream_rows(index, base, records).collect();
        (!rows.is_empty()).then_some(StreamRows { period: self.period, rows })
    }

    /// Indexes the messages of an imported block, whose offsets aren't consecutive. `recent` has one key for each
    /// offset and can't hold a gap, so `recent` is cleared.
    pub(super) fn append_sparse(&mut self, rows: Vec<(StreamKey, StreamRow)>) -> StreamRows {
        self.recent.clear();
        StreamRows { period: self.period, rows }
    }

    /// Starts a period at `offset`. Only two periods are kept here, so this returns the start of the oldest period if
    /// there are now three.
    pub(super) fn begin_period(&mut self, offset: Offset) -> Option<Offset> {
        let previous = std::mem::replace(&mut self.period, offset);
        if previous < offset { self.previous_period.replace(previous) } else { None }
    }

    /// Drops the period before `offset`, at which a period starts. Returns the oldest period to keep.
    pub(super) fn drop_periods_before(&mut self, offset: Offset) -> Offset {
        self.previous_period = self.previous_period.filter(|period| *period >= offset);
        self.previous_period.unwrap_or(self.period)
    }

    /// Whether the streams in `keys` are known to have no message from `since` up to the log's `end`.
    pub(super) fn confirms(&self, Unchanged { since, keys }: &Unchanged, end: Offset) -> bool {
        let newer = usize::try_from(end.get().saturating_sub(since.get())).unwrap_or(usize::MAX);
        let keys: BTreeSet<u32> = keys.iter().map(|key| key.fingerprint()).collect();
        newer <= self.recent.len() && !self.recent.iter().rev().take(newer).any(|key| keys.contains(key))
    }

    /// Updates the periods after retention has trimmed the log to `log`. Returns the oldest period to keep, if that has
    /// changed.
    pub(super) fn trim_to(&mut self, log: Range<Offset>) -> Option<Offset> {
        if log.start <= self.period {
            return None;
        }
        self.previous_period = (!log.is_empty()).then_some(self.period);
        self.period = log.end;
        Some(self.previous_period.unwrap_or(self.period))
    }
}

/// The rows of the batch in the log entry `index`.
pub(super) fn stream_rows(
    index: u64,
    base: Offset,
    records: &[Record],
) -> impl Iterator<Item = (StreamKey, StreamRow)> {
    let numbered = (base.get()..).map(Offset::new).zip(0..).zip(records);
    numbered.filter(|(_, record)| !record.ordering_key.is_empty()).map(move |((offset, position), record)| {
        let copy = encode_alone(record, COPY_BYTES_MAX);
        (StreamKey::of(&record.ordering_key), StreamRow { offset, index, position, copy })
    })
}
