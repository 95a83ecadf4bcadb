//! Finds the settled offset: the oldest message that a subscription, a route or a Pub/Sub snapshot still needs.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use prost::Message;
use quorate_model::meta::catalog::{Kind, Owner};
use quorate_model::partition::subscription::{
    Lane, LanePosition, Position, Snapshot, SubscriptionSnapshot, SubscriptionState,
};
use quorate_model::partition::{OffsetFilter, OffsetSet};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Offset, PartitionMachine, SubscriptionId};
use quorate_proto::catalog::Snapshot as StoredSnapshot;
use tokio::time::Instant;

use super::filtered::FilterSearch;
use super::{CleanupState, LedPartition};
use crate::access::links::is_snapshot_revoked;
use crate::features::cleanup::engine::Blocker;
use crate::platform::error::ApiError;
use crate::platform::limits::DEPTH_ROWS_AT_ONCE;

/// The pause after a search of delayed lanes, as a multiple of the time that it took.
const PAUSE_FACTOR: u32 = 20;
/// The most index rows that one call of the search of delayed lanes reads. The next call continues.
const ROWS_AT_ONCE: usize = 100_000;

/// The fields of `quorate.catalog.v1.SubscriptionSettings` that matter here.
#[derive(Message)]
struct StoredSettings {
    #[prost(bool, tag = "2")]
    retain_acked: bool,
    #[prost(uint64, tag = "3")]
    retention_ms: u64,
}

/// A subscription or a Pub/Sub snapshot, with its position. It keeps the messages that it hasn't settled from being
/// freed.
pub(super) struct Holder {
    /// The holder's kind and name, as the status shows them.
    pub(super) name: Blocker,
    /// The id and the filter of a subscription.
    pub(super) subscription: Option<(SubscriptionId, String)>,
    pub(super) settled: Snapshot,
    /// The messages that are needed whatever the filter says: retries and unsent dead letters, with their attempts.
    pub(super) failed: BTreeMap<Offset, u32>,
    /// Whether the subscription has begun, and has a filter.
    is_filtered: bool,
    /// The unsettled messages that were handled before the subscription's creation, or that its filter doesn't match.
    pub(super) unwanted: Vec<Arc<OffsetFilter>>,
    /// Messages that are known to have a priority or a delay. Only their own lanes show whether they are needed.
    pub(super) in_lanes: Arc<OffsetSet>,
}

/// A search for the oldest needed message with a delay. The lanes of such messages are ordered by delivery time, so the
/// message with the lowest offset may be anywhere in them.
#[derive(Clone)]
pub(super) struct DelayedSearch {
    /// The number of seeks and the holders for which the search is valid. While both are unchanged, a settled message
    /// can't become needed again.
    valid_for: (u64, HolderKeys),
    /// The end of the log when the search began. Later messages may be missed.
    end: Offset,
    /// The positions that remain to be searched.
    rest: Vec<Position>,
    /// The oldest unsettled message so far, and the index of its holder.
    oldest: Option<(Position, usize)>,
    /// The result of the previous search. No earlier message is needed, so it applies until this search is complete.
    earlier: (Offset, Option<usize>),
    /// The earliest time for the next search.
    not_before: Instant,
}

/// The result of [`LedPartition::settled`].
pub(super) struct Settled {
    /// Nothing before this offset is needed.
    pub(super) offset: Offset,
    /// The subscription, snapshot or transaction that needs the message there; `None` at the end of the log.
    pub(super) blocker: Option<Blocker>,
    /// The partition's number of seeks when the holders were read. Replicas refuse a trim if it has changed since.
    pub(super) seeks: u64,
    pub(super) holders: Vec<Holder>,
    /// The end of the log when the holders were read.
    pub(super) end: Offset,
    /// The messages before this offset have been checked for a priority or a delay, and against the filters.
    pub(super) searched_end: Offset,
}

impl Holder {
    /// Describes a subscription as a holder. `start` is its position if it has no state in the partition yet.
    pub(super) fn of_subscription(
        machine: &PartitionMachine,
        id: SubscriptionId,
        name: &str,
        filter: &str,
        start: Offset,
    ) -> Self {
        let state = machine.subscriptions().get(id);
        let retries = state.iter().flat_map(|it| it.retries()).map(|(at, retry)| (at.offset(), retry.attempts));
        let retries = retries.filter(|(offset, _)| !machine.deleted().contains(*offset));
        let letters = state.iter().flat_map(|it| it.outbox().letters()).map(|(_, it)| (it.offset, it.attempts));
        Self {
            name: Blocker::Subscription(name.to_owned()),
            subscription: Some((id, filter.to_owned())),
            settled: state.map_or_else(|| SubscriptionState::new(start).snapshot(), SubscriptionState::snapshot),
            failed: highest_attempts(retries.chain(letters)),
            is_filtered: !filter.is_empty() && state.is_some(),
            unwanted: Vec::from_iter(state.and_then(|it| it.skipped().cloned())),
            in_lanes: Arc::default(),
        }
    }

    pub(super) fn needs(&self, position: Position) -> bool {
        !self.settled.is_settled(position) && !self.unwanted.iter().any(|it| it.skips(position.offset()))
    }

    fn after_unwanted(&self, offset: Offset) -> Offset {
        self.unwanted.iter().fold(offset, |offset, unwanted| unwanted.first_kept(offset))
    }
}

/// The highest count of failed attempts for each offset. A message can have several counts, because an unsent dead
/// letter outlasts a seek, after which its message may fail again.
fn highest_attempts(counts: impl IntoIterator<Item = (Offset, u32)>) -> BTreeMap<Offset, u32> {
    let mut highest: BTreeMap<Offset, u32> = BTreeMap::new();
    for (offset, attempts) in counts {
        let known = highest.entry(offset).or_default();
        *known = attempts.max(*known);
    }
    highest
}

/// The names, ids and filters of a partition's holders. A search compares them to tell whether its result still
/// applies.
pub(super) type HolderKeys = Vec<(Blocker, Option<(SubscriptionId, String)>)>;

pub(super) fn keys_of(holders: &[Holder]) -> HolderKeys {
    holders.iter().map(|it| (it.name.clone(), it.subscription.clone())).collect()
}

impl LedPartition<'_> {
    /// For how long Pub/Sub subscriptions keep acknowledged messages.
    pub(super) fn acknowledged_retention_of_subscriptions_ms(&self) -> u64 {
        let documents = self.map.subscriptions_of(self.id.topic).iter();
        let documents = documents.filter_map(|it| self.map.catalog.get(Kind::Subscription, it.name.as_str()));
        let settings = documents.filter_map(|it| StoredSettings::decode(&it.bytes[..]).ok());
        settings.filter(|it| it.retain_acked).map(|it| it.retention_ms).max().unwrap_or(0)
    }

    fn holders(&self, machine: &PartitionMachine) -> Vec<Holder> {
        let subscriptions = self.map.consumers_of(self.id.topic).map(|info| {
            Holder::of_subscription(machine, info.id, info.name.as_str(), &info.filter, info.start_of(self.id.index))
        });
        let snapshots =
            self.map.catalog.all(Kind::Snapshot).filter(|(_, it)| it.owner == Some(Owner::Topic(self.id.topic)));
        let snapshots = snapshots.map(|(name, document)| (name, StoredSnapshot::decode(&document.bytes[..]).ok()));
        let topic = self.map.topic_by_id(self.id.topic);
        let snapshots = snapshots.filter(|(name, stored)| {
            !stored.as_ref().zip(topic).is_some_and(|(it, topic)| is_snapshot_revoked(&self.map, name, it, topic))
        });
        let snapshots = snapshots.map(|(name, stored)| {
            let all = stored.and_then(|it| SubscriptionSnapshot::decode(&it.position).ok());
            // A partition that the snapshot doesn't know is needed from its start.
            let settled = all.and_then(|mut all| all.partitions.remove(&self.id.index)).unwrap_or_default();
            Holder {
                name: Blocker::Snapshot(name.to_owned()),
                subscription: None,
                settled,
                failed: BTreeMap::new(),
                is_filtered: false,
                unwanted: Vec::new(),
                in_lanes: Arc::default(),
            }
        });
        subscriptions.chain(snapshots).collect()
    }

    /// Finds the settled offset. It may be too low while a search of many delayed messages is unfinished.
    pub(super) async fn settled(&self, state: &mut CleanupState) -> Result<Settled, ApiError> {
        self.begin_subscriptions().await?;
        let settled = self.settled_by(state, |machine| self.holders(machine)).await?;

        // Only the search of the lanes evaluates the filters for messages with a priority or a delay. A queue runs that
        // search anyway, to find its usage, but other topics must run it here.
        if !self.map.cleanup(self.id.topic).is_queue && !state.unwanted.is_empty() {
            self.needed_in_lanes(state, &settled).await?;
        }
        Ok(settled)
    }

    /// Finds the oldest message that one of these holders needs.
    pub(super) async fn settled_by(
        &self,
        state: &mut CleanupState,
        holders: impl FnOnce(&PartitionMachine) -> Vec<Holder>,
    ) -> Result<Settled, ApiError> {
        let (mut holders, seeks, lanes, (start, stable, end)) = self.look(|machine| {
            let lanes: Vec<Lane> = machine.lanes().end_offsets().keys().copied().collect();
            let log = (machine.first_offset(), machine.stable_offset(), machine.next_offset());
            (holders(machine), machine.subscriptions().seeks(), lanes, log)
        });

        // A holder doesn't need the messages that its filter doesn't match.
        let filtered = holders.iter().filter(|it| it.is_filtered).filter_map(|holder| {
            let (id, filter) = holder.subscription.as_ref()?;
            Some((*id, filter.as_str(), self.first_needed_in_log(holder, start)))
        });
        self.search_unwanted(&mut state.unwanted, filtered.collect(), stable).await?;
        for holder in &mut holders {
            let search = holder.subscription.as_ref().and_then(|(id, _)| state.unwanted.get(id));
            holder.unwanted.extend(search.into_iter().flat_map(FilterSearch::results).map(Arc::new));
        }
        let known_end = self.find_lane_offsets(&mut state.lane_offsets, &mut holders, start).await?.min(stable);
        let searched_end = state.unwanted.values().map(|it| it.unmatched.range.end).fold(known_end, Offset::min);

        // Find the lowest offset that any holder needs, in any lane.
        let mut lowest = (stable, (stable < end).then_some(Blocker::Transaction));
        let mut note = |offset: Offset, holder: Option<&Holder>| {
            if offset < lowest.0 {
                lowest = (offset.max(start), holder.map(|it| it.name.clone()));
            }
        };
        for holder in &holders {
            note(self.first_needed_outside_lanes(holder, start..end), Some(holder));
            note(holder.failed.keys().next().copied().unwrap_or(end), Some(holder));
            for lane in lanes.iter().filter(|lane| !lane.delayed) {
                note(self.first_needed_in(holder, *lane, start).await?.unwrap_or(end), Some(holder));
            }
        }

        let delayed: Vec<Lane> = lanes.into_iter().filter(|lane| lane.delayed).collect();
        if !delayed.is_empty() && !holders.is_empty() && !is_planted(Bug::QueueIgnoresDelayed) {
            let (offset, holder) = self.search_delayed(state, &holders, seeks, &delayed, start..end).await?;
            note(offset, holder.and_then(|at| holders.get(at)));
        }
        Ok(Settled { offset: lowest.0, blocker: lowest.1, seeks, holders, end, searched_end })
    }

    /// The first offset from `start` on that a holder needs in the lane of ordinary messages. Messages with a priority
    /// or a delay count here too, until the subscription has read past them.
    pub(super) fn first_needed_in_log(&self, holder: &Holder, start: Offset) -> Offset {
        let mut offset = start.max(holder.settled.start());
        loop {
            let unsettled = holder.settled.first_unsettled(Lane::LOG, LanePosition::at(offset)).offset;
            offset = self.group.first_kept(holder.after_unwanted(unsettled));
            if offset == unsettled {
                return offset;
            }
        }
    }

    /// Like [`LedPartition::first_needed_in_log`], but passes the messages that are known to have a priority or a
    /// delay.
    fn first_needed_outside_lanes(&self, holder: &Holder, log: Range<Offset>) -> Offset {
        let first = self.first_needed_in_log(holder, log.start);
        if first >= log.end || !holder.in_lanes.contains(first) {
            return first;
        }
        holder.needed_in_log(&self.group.kept_set(first..log.end)).first().unwrap_or(log.end)
    }

    /// The oldest needed message of a lane that is ordered by offset.
    async fn first_needed_in(&self, holder: &Holder, lane: Lane, start: Offset) -> Result<Option<Offset>, ApiError> {
        let mut from = LanePosition::at(start.max(holder.settled.start()));
        loop {
            let places = self.places(lane, holder.settled.first_unsettled(lane, from), 16).await?;
            let is_needed = |place: &&LanePosition| {
                holder.needs(Position { lane, place: **place }) && !self.group.is_deleted(place.offset)
            };
            match (places.iter().find(is_needed), places.last()) {
                (None, Some(last)) => {
                    from = LanePosition::at(self.group.first_kept(holder.after_unwanted(last.offset.next())))
                }
                (found, _) => return Ok(found.map(|place| place.offset)),
            }
        }
    }

    /// Continues the search of the delayed lanes. Returns an offset before which no delayed message is needed, and the
    /// index of the holder that needs the message there.
    async fn search_delayed(
        &self,
        state: &mut CleanupState,
        holders: &[Holder],
        seeks: u64,
        lanes: &[Lane],
        log: Range<Offset>,
    ) -> Result<(Offset, Option<usize>), ApiError> {
        let began = Instant::now();
        let valid_for = (seeks, keys_of(holders));
        let is_kept = |offset: Offset| offset >= log.start && !self.group.is_deleted(offset);

        let result = |search: &DelayedSearch| match search.oldest {
            _ if !search.rest.is_empty() => search.earlier,
            Some((position, holder)) if position.offset() < search.end => (position.offset(), Some(holder)),
            _ => (search.end, None),
        };
        let first = |lane: &Lane| {
            let firsts = holders.iter().map(|it| it.settled.first_unsettled(*lane, LanePosition::FIRST));
            Position { lane: *lane, place: firsts.min().unwrap_or(LanePosition::LAST) }
        };

        // Continue an unfinished search. Reuse a finished one during its pause, or while its oldest message is still
        // needed.
        let mut search = match state.needed.clone().filter(|it| it.valid_for == valid_for) {
            Some(search) if !search.rest.is_empty() => search,
            Some(search)
                if began < search.not_before
                    || search.oldest.is_some_and(|(it, holder)| holders[holder].needs(it) && is_kept(it.offset())) =>
            {
                return Ok(result(&search));
            }
            done => DelayedSearch {
                earlier: done.as_ref().map_or((log.start, None), result),
                valid_for,
                end: log.end,
                rest: lanes.iter().map(first).collect(),
                oldest: None,
                not_before: began,
            },
        };

        let mut rows = 0;
        while rows < ROWS_AT_ONCE
            && let Some(Position { lane, place }) = search.rest.pop()
        {
            let places = self.places(lane, place, DEPTH_ROWS_AT_ONCE).await?;
            rows += places.len();
            search.rest.extend(places.get(DEPTH_ROWS_AT_ONCE - 1).map(|last| Position { lane, place: last.next() }));
            for position in places.into_iter().map(|place| Position { lane, place }) {
                if search.oldest.is_none_or(|(oldest, _)| position.offset() < oldest.offset())
                    && let Some(holder) = holders.iter().position(|it| it.needs(position))
                    && is_kept(position.offset())
                {
                    search.oldest = Some((position, holder));
                }
            }
        }

        search.not_before = Instant::now() + began.elapsed() * PAUSE_FACTOR;
        Ok(result(state.needed.insert(search)))
    }

    /// Reads the positions of at most `most` messages from a lane's index.
    pub(super) async fn places(
        &self,
        lane: Lane,
        from: LanePosition,
        most: usize,
    ) -> Result<Vec<LanePosition>, ApiError> {
        let rows = self.group.places(lane, from..LanePosition::LAST, most).await;
        Ok(rows
            .map_err(|error| ApiError::from_read(error, &self.label()))?
            .into_iter()
            .map(|(place, _)| place)
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_with_several_counts_of_attempts_keeps_the_highest() {
        let counts = [(4, 1), (4, 3), (7, 0), (4, 2)].map(|(offset, attempts)| (Offset::new(offset), attempts));
        assert_eq!(highest_attempts(counts), BTreeMap::from([(Offset::new(4), 3), (Offset::new(7), 0)]));
    }
}
