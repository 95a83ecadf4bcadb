//! [`Scans`]: a node's cached scans, one for each holder and partition, and the [`Backlog`] that follows from one.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_consensus::RaftGroup;
use quorate_model::meta::catalog::Kind;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::subscription::{Lane, LanePosition, Snapshot, SubscriptionState};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{ClusterMap, GroupId, Offset, PartitionMachine, ReplicaId, SubscriptionId, SubscriptionInfo};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::END;
use super::lanes::{LaneReader, LaneScan};
use super::standing::Standing;
use super::verdicts::{Goal, Searchers, Verdicts};
use crate::log::led_partition::LedPartition;
use crate::log::read::filtering::Selector;
use crate::routing::batch_parts::records;
use crate::routing::cluster::Cluster;

/// The memory for a node's verdicts, of which each scan gets an equal part. A verdict takes about a bit, and runs of
/// equal verdicts take next to nothing.
const VERDICT_BYTES: usize = 64 << 20;

/// The least part of [`VERDICT_BYTES`] for one scan. It has room for the blocks that aren't compressed yet.
const VERDICT_BYTES_MIN: usize = 64 << 10;

/// The scans of the partitions that this node leads.
pub(crate) struct Scans {
    all: Mutex<BTreeMap<(GroupId, ScanKey), SharedScan>>,
    searchers: Arc<Searchers>,
}

/// A caller holds the lock while it reads the holder's position and the index. So the scan never sees an older position
/// after a newer one, and no two callers read the same rows.
type SharedScan = Arc<tokio::sync::Mutex<Scan>>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ScanKey {
    Subscription(SubscriptionId),
    Snapshot(String),
}

#[derive(Default)]
struct Scan {
    /// The replica, the term and, in a copy, the generation of the log. If one changes, an offset may belong to another
    /// message.
    log: Option<(ReplicaId, u64, Option<u64>)>,
    standing: Standing,
    readable: Readable,
    lanes: BTreeMap<Lane, LaneScan>,
    verdicts: Option<Arc<Verdicts>>,
    /// The last result of [`Backlog::position_of`].
    looked_up: Option<LanePosition>,
}

/// The readable messages of a range. They are cached, because listing those of a compacted log takes time for each.
#[derive(Default)]
struct Readable {
    range: Range<Offset>,
    offsets: OffsetSet,
    /// The partition's number of deletions, its generation, and its number of records in `range`.
    valid_for: (u64, u64, u64),
}

/// The messages that a holder owes, or may owe because they are unsearched.
#[derive(Default)]
pub(crate) struct Backlog {
    pub(crate) offsets: OffsetSet,
    /// From this offset on, `offsets` may have too many messages. It is `end` if the backlog is exact.
    pub(crate) searched_end: Offset,
    /// The partition's stable offset.
    pub(crate) end: Offset,
    /// The readable offsets that are unsettled in [`Lane::LOG`].
    pub(crate) unread: OffsetSet,
    /// The unsettled messages with a priority or a delay, including those that the holder passes.
    pub(crate) lanes: BTreeMap<Lane, LaneBacklog>,
    /// Whether `lanes` is complete and up to date.
    pub(crate) are_lanes_exact: bool,
    /// The first message for which the filter is known to fail.
    pub(crate) first_failed: Option<Offset>,
    /// The settled messages whose dead letters aren't published yet.
    pub(super) unsent_letters: OffsetSet,
    scan: SharedScan,
}

/// The unsettled messages of one lane.
pub(crate) struct LaneBacklog {
    pub(crate) unsettled: OffsetSet,
    /// The part of `unsettled` that isn't due yet.
    pub(crate) waiting: OffsetSet,
    /// No unsettled message has a later position.
    pub(crate) last: LanePosition,
}

impl Scans {
    /// Creates an empty cache. Filters are evaluated on `runtime`.
    pub(crate) fn new(runtime: Handle) -> Self {
        Self { all: Mutex::default(), searchers: Searchers::new(runtime) }
    }

    /// Drops the scans of deleted holders, and of the partitions that this node no longer leads.
    pub(crate) fn prune(&self, cluster: &Cluster) {
        let map = cluster.map.current();
        self.all.lock().retain(|(group, key), _| {
            let exists = match key {
                ScanKey::Subscription(id) => map.subscription_by_id(*id).is_some(),
                ScanKey::Snapshot(name) => map.catalog.get(Kind::Snapshot, name).is_some(),
            };
            exists && cluster.router.groups().get(*group).is_some_and(|group| group.leadership().is_self)
        });
    }

    /// A subscription's backlog, as far as that is known at `until`, and what `also` reads from the same state. `start`
    /// is the subscription's start offset, in case it has no state in the partition yet.
    pub(crate) async fn backlog_with<T: Default>(
        &self,
        led: &LedPartition<'_>,
        subscription: SubscriptionId,
        start: Offset,
        goal: Goal,
        until: Instant,
        also: impl FnOnce(&PartitionMachine, &SubscriptionState) -> T,
    ) -> (Backlog, T) {
        let shared = self.scan(led, ScanKey::Subscription(subscription));
        let mut scan = shared.lock().await;
        let (standing, other) = led.look(|machine| {
            let initial = machine.initial_state(start);
            let state = machine.subscriptions().get(subscription).unwrap_or(&initial);
            (Standing::of_subscription(machine, state), also(machine, state))
        });

        let (mut backlog, mut unsettled) = scan.advance(led, standing, until).await;
        backlog.scan = Arc::clone(&shared);
        let Some(info) = led.map.subscription_by_id(subscription) else { return (backlog, other) };
        let Some(verdicts) = scan.verdicts_for(info, &led.map) else {
            if !info.filter.is_empty() {
                // A node of another version has accepted a filter that this one can't compile.
                backlog.note_unsearched(unsettled.first());
            }
            return (backlog, other);
        };

        unsettled -= &scan.standing.retries;
        if is_planted(Bug::LaneFiltersUnevaluated) {
            unsettled &= &backlog.unread;
        }
        verdicts.found.lock().retain(&unsettled);
        drop(scan);
        let bytes_max = (VERDICT_BYTES / self.all.lock().len().max(1)).max(VERDICT_BYTES_MIN);
        self.searchers.search(led, &verdicts, &unsettled, goal, bytes_max, until).await;
        backlog.apply(&verdicts, unsettled);
        (backlog, other)
    }

    pub(super) async fn backlog_of_snapshot(
        &self,
        led: &LedPartition<'_>,
        name: &str,
        snapshot: &Snapshot,
        until: Instant,
    ) -> Backlog {
        let shared = self.scan(led, ScanKey::Snapshot(name.to_owned()));
        let mut scan = shared.lock().await;
        scan.advance(led, led.look(|machine| Standing::of_snapshot(machine, snapshot)), until).await.0
    }

    fn scan(&self, led: &LedPartition<'_>, key: ScanKey) -> SharedScan {
        Arc::clone(self.all.lock().entry((led.group.id(), key)).or_default())
    }
}

impl Scan {
    /// Follows a holder to its newest position. Returns its backlog before any filter, and the part of that which is
    /// known to be unsettled.
    async fn advance(&mut self, led: &LedPartition<'_>, standing: Standing, until: Instant) -> (Backlog, OffsetSet) {
        let group = led.group;
        let log = Some((group.replica(), group.leadership().term, standing.is_copy.then(|| group.generation())));
        if self.log != log {
            *self = Self { log, ..Self::default() };
        }

        let now_ms = led.cluster.env.wall_clock_ms().max(standing.released_ms);
        let is_valid = !standing.reopens(&self.standing);
        self.lanes.retain(|lane, scan| is_valid && standing.lanes.contains_key(lane) && !scan.is_ahead_of(now_ms));
        if standing.skipped != self.standing.skipped {
            self.lanes.values_mut().for_each(LaneScan::forget_first);
        }
        self.standing = standing;

        for (&lane, &extent) in &self.standing.lanes {
            let scan = self.lanes.entry(lane).or_insert_with(|| LaneScan::new(lane, &self.standing, extent));
            scan.advance(&mut LaneReader::new(led, until), &self.standing, now_ms).await;
        }
        self.backlog(group)
    }

    fn backlog(&mut self, group: &RaftGroup) -> (Backlog, OffsetSet) {
        let standing = &self.standing;
        let end = standing.log.end;
        let mut backlog = Backlog { searched_end: end, end, are_lanes_exact: true, ..Backlog::default() };
        let mut in_lanes = OffsetSet::default();
        let mut unsettled = standing.retries.clone();
        let mut unsearched = Vec::new();
        for ((&lane, scan), &extent) in self.lanes.iter().zip(standing.lanes.values()) {
            in_lanes |= &scan.unread;
            if !(lane.delayed && is_planted(Bug::QueueIgnoresDelayed)) {
                unsettled |= &scan.unsettled;
            }
            unsearched.extend(Some(scan.unsearched(extent)).filter(|offsets| !offsets.is_empty()));
            backlog.are_lanes_exact &= scan.first_uncertain().is_none();
            backlog.note_unsearched(scan.first_uncertain());
            let found =
                LaneBacklog { unsettled: scan.unsettled.clone(), waiting: scan.waiting.clone(), last: scan.last };
            backlog.lanes.insert(lane, found);
        }

        let firsts = unsearched.iter().map(|offsets| offsets.start).chain(unsettled.first());
        let first = firsts.fold(standing.first_unread(), Offset::min).max(standing.log.start);
        let mut readable = self.readable.within(group, first.min(end)..end);
        if let Some(skipped) = &standing.skipped {
            skipped.apply(&mut readable);
        }

        backlog.unread = readable.clone();
        for places in standing.settled_in(Lane::LOG).intervals() {
            backlog.unread.remove_range(&(places.start.offset..places.end.offset));
        }
        unsettled &= &readable;
        unsettled |= &backlog.unread.clone().without(&in_lanes);
        backlog.offsets = unsettled.clone();
        for offsets in &unsearched {
            backlog.offsets |= &readable.clone().within(offsets);
        }

        let log_start = group.progress().borrow().log_start;
        for letters in standing.unsent_letters.runs(log_start..END) {
            backlog.unsent_letters |= &group.kept_set(letters);
        }
        (backlog, unsettled)
    }

    /// The verdicts of a subscription's present filter; `None` if it has none, or this node can't compile it.
    fn verdicts_for(&mut self, info: &SubscriptionInfo, map: &ClusterMap) -> Option<Arc<Verdicts>> {
        if self.verdicts.take_if(|verdicts| !verdicts.selector.is_current(info, map)).is_some() {
            self.lanes.values_mut().for_each(LaneScan::forget_first);
        }
        if self.verdicts.is_none() && !info.filter.is_empty() {
            self.verdicts = Selector::of(info, map).ok().map(Verdicts::new);
        }
        self.verdicts.clone()
    }
}

impl Readable {
    fn within(&mut self, group: &RaftGroup, range: Range<Offset>) -> OffsetSet {
        let version = |range: &Range<Offset>| {
            let deletions = group.progress().borrow().deletions;
            (deletions, group.generation(), group.count_present(range))
        };
        let continues = (self.range.start..=self.range.end).contains(&range.start) && self.range.end <= range.end;
        if !continues || self.valid_for != version(&self.range) {
            *self = Self { range: range.start..range.start, ..Self::default() };
        }

        // The version is read first, so that a deletion during the listing invalidates the result.
        self.valid_for = version(&range);
        self.offsets.remove_before(range.start);
        self.offsets |= &group.kept_set(self.range.end..range.end);
        self.range = range;
        self.offsets.clone()
    }
}

impl Backlog {
    /// Whether every message of the backlog is known to be owed.
    pub(crate) fn is_exact(&self) -> bool {
        self.searched_end >= self.end
    }

    fn note_unsearched(&mut self, first: Option<Offset>) {
        self.searched_end = self.searched_end.min(first.unwrap_or(END));
    }

    /// Removes the messages that the filter passes. It applies to the `filtered` ones.
    fn apply(&mut self, verdicts: &Verdicts, filtered: OffsetSet) {
        let found = verdicts.found.lock();
        let mut passed = found.passed.clone();
        passed &= &filtered;
        self.offsets -= &passed;

        let mut failed = found.failed.clone();
        failed &= &filtered;
        self.first_failed = failed.first();
        self.note_unsearched(filtered.without(&found.searched).first());
    }

    /// The lowest position among some `owed` messages of a lane; `None` if the search needs more time.
    pub(crate) async fn first_position(
        &self,
        led: &LedPartition<'_>,
        lane: Lane,
        owed: &OffsetSet,
        until: Instant,
    ) -> Option<LanePosition> {
        if !lane.delayed {
            return owed.first().map(LanePosition::at);
        }
        self.scan.lock().await.lanes.get_mut(&lane)?.first_of(&mut LaneReader::new(led, until), owed).await
    }

    /// The position of a message that isn't due yet; `None` if it can't be read.
    pub(crate) async fn position_of(&self, led: &LedPartition<'_>, offset: Offset) -> Option<LanePosition> {
        if let Some(known) = self.scan.lock().await.looked_up.filter(|known| known.offset == offset) {
            return Some(known);
        }
        // The scan stays unlocked during the read, which may have to wait for the tier.
        let stored = led.group.read(offset, 1).await.ok()?;
        let (_, record) = records(stored.first()?, led.id).ok()?.find(|(at, _)| *at == offset)?;
        let place = LanePosition { due_ms: record.options.deliver_at_ms, offset };
        self.scan.lock().await.looked_up = Some(place);
        Some(place)
    }
}
