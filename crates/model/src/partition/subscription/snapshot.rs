//! Subscription snapshots: saved ack state that a subscription can seek back to.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use crc_fast::{CrcAlgorithm, Digest};
use serde::{Deserialize, Serialize};

use super::{Lane, LanePosition, Position, Settled, SubscriptionState};
use crate::codec::{self, CodecError};
use crate::ids::{Offset, TopicId};
use crate::limits::{SETTLEMENT_BYTES_MAX, SNAPSHOT_BYTES_MAX};
use crate::partition::OffsetFilter;

const VERSION: u8 = 1;
/// The version in which the skipped messages follow the snapshot.
const VERSION_WITH_SKIPS: u8 = 2;
/// The most bytes with which a snapshot lists the skipped messages of one partition.
const SKIPS_BYTES_MAX: usize = 64 << 10;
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
        let skipped = self.partitions.iter().filter_map(|(index, it)| Some((*index, it.skipped.as_deref()?)));
        let skipped: BTreeMap<u32, &OffsetFilter> = skipped.collect();
        let encoded = if skipped.is_empty() {
            codec::encode(VERSION, self)
        } else {
            codec::encode(VERSION_WITH_SKIPS, &(self, skipped))
        };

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
        if encoded.first() != Some(&VERSION_WITH_SKIPS) {
            return codec::decode(what, VERSION, SNAPSHOT_BYTES_MAX, encoded);
        }

        let (mut snapshot, mut skipped): (Self, BTreeMap<u32, Arc<OffsetFilter>>) =
            codec::decode(what, VERSION_WITH_SKIPS, SNAPSHOT_BYTES_MAX, encoded)?;
        // Encoding a list briefly expands its runs, to several hundred times their size.
        if let Some(size) = skipped.values().map(|it| it.listed.bytes()).find(|size| *size > SKIPS_BYTES_MAX) {
            let detail = format!("a list of skipped messages has {size} bytes, the limit is {SKIPS_BYTES_MAX}");
            return Err(CodecError::Malformed { what, detail });
        }

        for (index, partition) in &mut snapshot.partitions {
            partition.skipped = skipped.remove(index);
        }
        Ok(snapshot)
    }

    /// Drops the lists of skipped messages, which leaves a snapshot that every release can restore.
    pub fn forget_skips(&mut self) {
        self.partitions.values_mut().for_each(|partition| partition.skipped = None);
    }

    /// Gives each partition with a delayed lane a list of skipped messages, if only an empty one. A seek then uses the
    /// command of feature level 6, which also restores the settled
    /// messages that aren't due yet.
    pub fn keep_unreleased(&mut self) {
        for partition in self.partitions.values_mut().filter(|it| it.lanes.keys().any(|lane| lane.delayed)) {
            partition.skipped.get_or_insert_default();
        }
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
    /// The [skipped](SubscriptionState::skipped) messages. Intervals can't hold the delayed ones that aren't due yet.
    /// Every encoding puts this field after the snapshot, under a version or tag of its own.
    #[serde(skip)]
    pub(crate) skipped: Option<Arc<OffsetFilter>>,
}

impl Snapshot {
    /// Encodes the snapshot for another node.
    pub fn encode(&self) -> Bytes {
        match &self.skipped {
            Some(skipped) => codec::encode(VERSION_WITH_SKIPS, &(self, skipped)),
            None => codec::encode(VERSION, self),
        }
    }

    /// Decodes a snapshot from another node.
    pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        let what = "snapshot of a partition";
        if bytes.first() != Some(&VERSION_WITH_SKIPS) {
            return codec::decode(what, VERSION, SETTLEMENT_BYTES_MAX, bytes);
        }
        let (snapshot, skipped) = codec::decode(what, VERSION_WITH_SKIPS, SETTLEMENT_BYTES_MAX, bytes)?;
        Ok(Self::with_skipped(snapshot, skipped))
    }

    pub(crate) fn with_skipped(self, skipped: Arc<OffsetFilter>) -> Self {
        Self { skipped: Some(skipped), ..self }
    }

    /// The skipped messages among `offsets`, so that a snapshot can't skip future messages.
    pub(super) fn skipped_within(&self, offsets: Range<Offset>) -> Option<OffsetFilter> {
        let skipped = self.skipped.as_deref()?;
        let range = skipped.range.start.max(offsets.start)..skipped.range.end.min(offsets.end);
        if range.is_empty() {
            return None;
        }
        Some(OffsetFilter { listed: skipped.listed.clone().within(&range), range, skips_listed: skipped.skips_listed })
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
        let is_skipped = self.skipped.as_ref().is_some_and(|skipped| skipped.skips(place.offset));
        is_skipped || place.offset < self.start || self.lanes.get(&lane).is_some_and(|settled| settled.contains(place))
    }

    /// The start offset: earlier messages are not delivered.
    pub fn start(&self) -> Offset {
        self.start
    }

    /// The settled positions, by priority lane.
    pub fn lanes(&self) -> &BTreeMap<Lane, Settled> {
        &self.lanes
    }

    /// The [skipped](SubscriptionState::skipped) messages.
    pub fn skipped(&self) -> Option<&Arc<OffsetFilter>> {
        self.skipped.as_ref()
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

    /// The settled intervals of the delayed lanes that lie beyond the lanes' `ends`. An export writes such intervals
    /// for skipped messages that aren't due yet, and the copy of an older command has no other record of those.
    ///
    /// Only an interval with a single due time is returned, and it ends at `log_end` at the latest, so that it can't
    /// hold a future message. The result is empty without a list of skipped messages, because replicas of feature
    /// level 5 apply that command too, and drop these intervals.
    pub(super) fn settled_unreleased(
        &self,
        ends: &BTreeMap<Lane, LanePosition>,
        log_end: Offset,
    ) -> Vec<(Lane, Range<LanePosition>)> {
        let mut unreleased = Vec::new();
        if self.skipped.is_none() {
            return unreleased;
        }

        for (lane, settled) in self.lanes.iter().filter(|(lane, _)| lane.delayed) {
            let Some(&released) = ends.get(lane) else { continue };
            for places in settled.intervals() {
                let start = places.start.max(released);
                let end = LanePosition { due_ms: places.end.due_ms, offset: places.end.offset.min(log_end) };
                if start.due_ms == end.due_ms && start < end {
                    unreleased.push((*lane, start..end));
                }
            }
        }
        unreleased
    }
}

/// The most runs of consecutive [skipped](SubscriptionState::skipped) messages that a snapshot stores as settled. After
/// a seek to a snapshot that doesn't also list them, the skipped messages of further runs are delivered, and so are
/// skipped messages with a priority or a delay.
const SKIPPED_RUNS_MAX: usize = 1_000;

impl SubscriptionState {
    /// Like [`SubscriptionState::snapshot`], without the skipped messages that the dispatcher hasn't read yet.
    pub(super) fn settled_positions(&self) -> Snapshot {
        Snapshot { start: self.start, lanes: self.lanes.clone(), skipped: None }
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
        Snapshot { start: self.start, lanes, skipped: None }
    }

    /// Like [`SubscriptionState::snapshot`], with the list of the skipped messages unless it is too large.
    pub fn snapshot_with_skips(&self) -> Snapshot {
        let skipped = self.skipped.clone().filter(|it| it.encoded_bytes() <= SKIPS_BYTES_MAX);
        Snapshot { skipped, ..self.snapshot() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PartitionCommand;
    use crate::ids::SubscriptionId;
    use crate::partition::OffsetSet;
    use crate::partition::subscription::Subscriptions;

    const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(7);

    /// The snapshot of a subscription that skips the offsets 1 to 4.
    fn skipping() -> Snapshot {
        let range = Offset::new(1)..Offset::new(5);
        let mut state = SubscriptionState::new(Offset::ZERO);
        state.skipped = Some(Arc::new(OffsetFilter { range, listed: OffsetSet::default(), skips_listed: false }));
        state.snapshot_with_skips()
    }

    #[test]
    fn a_seek_to_a_snapshot_skips_delayed_messages_again_but_no_future_ones() {
        let mut subscriptions = Subscriptions::default();
        subscriptions.restore(SUBSCRIPTION, 1, &skipping(), Offset::ZERO..Offset::new(3), &BTreeMap::new());

        let state = subscriptions.get(SUBSCRIPTION).expect("the seek has begun it");
        let lane = Lane { priority: 0, delayed: true };
        let delayed = |offset| Position { lane, place: LanePosition { due_ms: 50, offset: Offset::new(offset) } };
        assert_eq!([0, 1, 2, 3].map(|offset| state.is_settled(delayed(offset))), [false, true, true, false]);
    }

    #[test]
    fn a_seek_to_a_snapshot_settles_messages_that_are_not_due_but_no_future_ones() {
        let lane = Lane { priority: 0, delayed: true };
        let place = |due_ms, offset| LanePosition { due_ms, offset: Offset::new(offset) };
        let mut state = SubscriptionState::new(Offset::ZERO);
        let settled = state.lanes.entry(lane).or_default();
        settled.insert(LanePosition::FIRST..place(51, 1));
        settled.insert(place(60, 2)..place(60, 9));
        settled.insert(place(70, 1)..place(80, 2));

        let restored = |whole: &SubscriptionSnapshot| {
            let ends = BTreeMap::from([(lane, place(51, 0))]);
            let mut subscriptions = Subscriptions::default();
            subscriptions.restore(SUBSCRIPTION, 1, &whole.partitions[&0], Offset::ZERO..Offset::new(4), &ends);
            let state = subscriptions.get(SUBSCRIPTION).expect("the seek has begun it");
            Vec::from_iter(state.lanes[&lane].intervals())
        };
        let partitions = BTreeMap::from([(0, state.snapshot())]);
        let mut whole = SubscriptionSnapshot { topic: TopicId::new(7), partitions };
        let released = LanePosition::FIRST..place(51, 0);
        assert_eq!(restored(&whole), [released], "the command of level 5 is unchanged");

        whole.keep_unreleased();
        assert_eq!(restored(&whole), [LanePosition::FIRST..place(51, 1), place(60, 2)..place(60, 4)]);
    }

    #[test]
    fn every_encoding_of_a_snapshot_keeps_its_skipped_messages() {
        assert_eq!(Snapshot::decode(&skipping().encode()), Ok(skipping()));

        let partitions = BTreeMap::from([(0, Snapshot::default()), (4, skipping())]);
        let mut whole = SubscriptionSnapshot { topic: TopicId::new(7), partitions };
        let encoded = whole.encode();
        assert_eq!(SubscriptionSnapshot::decode(&encoded), Ok(whole.clone()));
        whole.forget_skips();
        assert_eq!(whole.encode().first(), Some(&VERSION));

        let restore = PartitionCommand::Restore { subscription: SUBSCRIPTION, request: 1, snapshot: skipping() };
        let command = restore.encode();
        assert_eq!(PartitionCommand::decode(&command), Ok(restore));
        insta::assert_snapshot!("snapshot_with_skips", format!("{encoded:x}\n{command:x}"));
    }

    #[test]
    fn a_snapshot_with_a_longer_list_than_any_node_writes_is_rejected() {
        let range = Offset::ZERO..Offset::new(1 << 20);
        let mut listed = OffsetSet::default();
        (0..1 << 20).step_by(16).for_each(|offset| listed.insert(Offset::new(offset)));
        let snapshot = Snapshot::default().with_skipped(Arc::new(OffsetFilter { range, listed, skips_listed: true }));

        let whole = SubscriptionSnapshot { topic: TopicId::new(7), partitions: BTreeMap::from([(0, snapshot)]) };
        let refused = SubscriptionSnapshot::decode(&whole.encode()).expect_err("the list has 128 KiB");
        assert!(refused.to_string().contains("the limit is 65536"), "{refused}");
    }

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
