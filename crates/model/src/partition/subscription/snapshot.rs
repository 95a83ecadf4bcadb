//! Subscription snapshots: saved ack state that a subscription can seek back to.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use crc_fast::{CrcAlgorithm, Digest};
use serde::{Deserialize, Serialize};

use super::{Lane, LanePosition, Position, Settled, SubscriptionState};
use crate::codec::{self, CodecError};
use crate::ids::{Offset, TopicId};
use crate::limits::{SETTLEMENT_BYTES_MAX, SNAPSHOT_BYTES_MAX};

const VERSION: u8 = 1;
const CRC_BYTES: usize = 4;

/// A subscription's snapshot over all partitions of its topic. Users store it in encoded form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionSnapshot {
    /// The subscription's topic.
    pub topic: TopicId,
    /// The snapshot of each partition, by index.
    pub partitions: BTreeMap<u32, Snapshot>,
}

impl SubscriptionSnapshot {
    /// Encodes the snapshot, followed by its CRC-32C.
    pub fn encode(&self) -> Bytes {
        let encoded = codec::encode(VERSION, self);
        let mut out = BytesMut::with_capacity(encoded.len() + CRC_BYTES);
        out.put_slice(&encoded);
        out.put_u32_le(crc(&encoded));
        out.freeze()
    }

    /// Decodes a snapshot from a client. Only the checksum can be verified, which suffices: a caller that may seek may
    /// settle any messages.
    pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        let what = "snapshot";
        let (encoded, expected) = match bytes.split_last_chunk::<CRC_BYTES>() {
            Some((encoded, crc)) => (encoded, u32::from_le_bytes(*crc)),
            None => return Err(CodecError::Truncated { what, need: CRC_BYTES + 1, have: bytes.len() }),
        };
        if crc(encoded) != expected {
            return Err(CodecError::Malformed { what, detail: "its checksum is another".to_owned() });
        }
        codec::decode(what, VERSION, SNAPSHOT_BYTES_MAX, &bytes.slice(..encoded.len()))
    }
}

fn crc(bytes: &[u8]) -> u32 {
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    digest.update(bytes);
    u32::try_from(digest.finalize()).expect("32 bits")
}

/// The settled messages of a subscription in one partition. Messages that were in flight or awaiting retry count as
/// unsettled, and their attempt counts restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    start: Offset,
    lanes: BTreeMap<Lane, Settled>,
}

impl Snapshot {
    /// Encodes the snapshot for another node.
    pub fn encode(&self) -> Bytes {
        codec::encode(VERSION, self)
    }

    /// Decodes a snapshot from another node.
    pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        codec::decode("snapshot of a partition", VERSION, SETTLEMENT_BYTES_MAX, bytes)
    }

    /// Number of settled intervals that restoring the snapshot adds to a partition.
    pub fn intervals(&self) -> usize {
        self.lanes.values().map(Settled::len).sum()
    }

    /// Marks all messages before `offset` as settled in the snapshot.
    pub fn skip_to(&mut self, offset: Offset) {
        self.start = self.start.max(offset);
    }

    /// Whether a message is settled.
    pub fn is_settled(&self, Position { lane, place }: Position) -> bool {
        place.offset < self.start || self.lanes.get(&lane).is_some_and(|settled| settled.contains(place))
    }

    /// The start offset: earlier messages are not delivered.
    pub fn start(&self) -> Offset {
        self.start
    }

    /// The first unsettled position of a lane from `place` on.
    pub fn first_unsettled(&self, lane: Lane, place: LanePosition) -> LanePosition {
        self.lanes.get(&lane).map_or(place, |settled| settled.first_unsettled(place))
    }

    /// The settled offsets of [`Lane::LOG`], including all offsets before the start.
    pub fn settled_in_log(&self) -> impl Iterator<Item = Range<Offset>> {
        let intervals = self.lanes.get(&Lane::LOG).into_iter().flat_map(Settled::intervals);
        std::iter::once(Offset::ZERO..self.start).chain(intervals.map(|it| it.start.offset..it.end.offset))
    }

    /// An offset from which on no message is settled. A delayed lane is ordered by time, so its intervals can hold any
    /// offset, and the result is then the highest offset.
    pub(super) fn end_offset(&self) -> Offset {
        let last_intervals =
            self.lanes.iter().filter_map(|(lane, settled)| Some((lane, settled.intervals().next_back()?)));
        let ends =
            last_intervals.map(|(lane, last)| if lane.delayed { Offset::new(u64::MAX) } else { last.end.offset });
        ends.fold(self.start, Offset::max)
    }

    /// Marks one message as unsettled, unless it is before the start.
    pub(super) fn unsettle(&mut self, Position { lane, place }: Position) {
        self.lanes.entry(lane).and_modify(|settled| settled.remove(place));
    }

    /// If there are more than `most` intervals, settles the gaps between those of each lane.
    pub(super) fn limit_intervals(&mut self, most: usize) {
        if self.intervals() <= most {
            return;
        }
        for settled in self.lanes.values_mut() {
            let end = settled.intervals().next_back().map_or(LanePosition::FIRST, |last| last.end);
            settled.insert(LanePosition::FIRST..end);
        }
    }

    /// The settled intervals, clipped to the priority lanes' `ends`, so that a snapshot can't settle future messages.
    pub(super) fn settled<'a>(
        &'a self,
        ends: &'a BTreeMap<Lane, LanePosition>,
    ) -> impl Iterator<Item = (Lane, Range<LanePosition>)> + 'a {
        let known = self.lanes.iter().filter_map(|(lane, settled)| Some((lane, settled, *ends.get(lane)?)));
        known.flat_map(|(lane, settled, end)| {
            settled.intervals().map(move |places| (*lane, places.start..places.end.min(end)))
        })
    }
}

/// The most runs of consecutive [skipped](SubscriptionState::skipped) messages that a snapshot stores as settled. After
/// a seek to the snapshot, the skipped messages of further runs are delivered, and so are skipped messages with a
/// priority or a delay.
const SKIPPED_RUNS_MAX: usize = 1_000;

impl SubscriptionState {
    /// Like [`SubscriptionState::snapshot`], without the skipped messages that the dispatcher hasn't read yet.
    pub(super) fn settled_positions(&self) -> Snapshot {
        Snapshot { start: self.start, lanes: self.lanes.clone() }
    }

    /// Takes a snapshot of the settled messages.
    pub fn snapshot(&self) -> Snapshot {
        let mut lanes = self.lanes.clone();
        if let Some(skipped) = &self.skipped {
            let log = lanes.entry(Lane::LOG).or_default();
            let mut from = skipped.range.start;
            let kept = skipped.kept(skipped.range.clone()).chain(std::iter::once(skipped.range.end..skipped.range.end));
            for kept in kept.take(SKIPPED_RUNS_MAX) {
                if from < kept.start {
                    log.insert(LanePosition::at(from)..LanePosition::at(kept.start));
                }
                from = kept.end;
            }
        }
        Snapshot { start: self.start, lanes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_round_trips_and_corruption_is_rejected() {
        let state = SubscriptionState::new(Offset::new(300));
        let topic = TopicId::new(7);
        let partitions = BTreeMap::from([(0, state.snapshot()), (4, Snapshot::default())]);
        let snapshot = SubscriptionSnapshot { topic, partitions };
        let encoded = snapshot.encode();
        assert_eq!(SubscriptionSnapshot::decode(&encoded), Ok(snapshot));
        for length in 0..encoded.len() {
            assert!(SubscriptionSnapshot::decode(&encoded.slice(..length)).is_err());
        }
        for position in 0..encoded.len() {
            let mut damaged = encoded.to_vec();
            damaged[position] ^= 1;
            assert!(SubscriptionSnapshot::decode(&damaged.into()).is_err());
        }
    }
}
