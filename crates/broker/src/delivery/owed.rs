//! Answers which messages a subscription still owes in a partition that this node leads (docs/design/delivery.md).
//!
//! A subscription *owes* a message that it hasn't settled, and doesn't pass by its filter. Backlogs, removal, limits,
//! compaction, lost counts and refusals all read this one answer.
//!
//! The replicated state doesn't list those messages. It lacks the offsets of the messages with a priority or a delay
//! ([`lanes`]), and the filter's verdicts for unread messages ([`verdicts`]). A cached [`scan`] finds both. Each call
//! advances it for a limited time, and whatever it hasn't searched yet counts as owed.

mod lanes;
mod lost;
mod scan;
mod standing;
mod verdicts;

use std::time::Duration;

use futures::future::join_all;
use prost::Message;
use quorate_model::access::is_redrive;
use quorate_model::meta::catalog::{Kind, Owner};
use quorate_model::partition::OffsetSet;
use quorate_model::partition::subscription::{ExclusionCounters, Snapshot, SubscriptionSnapshot, SubscriptionState};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Offset, PartitionMachine, SubscriptionInfo};
use quorate_proto::catalog::Snapshot as StoredSnapshot;
use tokio::time::Instant;

pub(crate) use self::scan::{Backlog, Scans};
pub(crate) use self::verdicts::Goal;
use crate::access::links::is_snapshot_revoked;
use crate::log::led_partition::LedPartition;

/// For how long [`Scans::owed_by_all`] advances the scans of a partition. The next call continues.
const TIME_AT_ONCE: Duration = Duration::from_millis(200);

/// An offset after every message.
const END: Offset = Offset::new(u64::MAX);

/// The messages that one holder keeps from being removed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Owed {
    /// The readable messages that are owed or unsearched, and those whose dead letters aren't published yet.
    pub(crate) offsets: OffsetSet,
    /// From this offset on, `offsets` may have too many messages. It is at most the stable offset.
    pub(crate) searched_end: Offset,
}

/// The name of something that owes messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    /// A subscription or a route.
    Subscription(String),
    /// A snapshot of the Pub/Sub API.
    Snapshot(String),
}

/// The owed messages of each holder of a partition.
#[derive(Debug, Default)]
pub(crate) struct OwedByAll {
    /// The partition's number of seeks before the positions were read. Replicas refuse a trim if it has changed since.
    pub(crate) seeks: u64,
    /// The stable offset before the positions were read. Later messages are left out.
    pub(crate) end: Offset,
    pub(crate) holders: Vec<(Holder, Owed)>,
}

impl OwedByAll {
    /// The oldest owed message, and a holder that owes it.
    pub(crate) fn first(&self) -> Option<(Offset, &Holder)> {
        let firsts = self.holders.iter().filter_map(|(holder, owed)| Some((owed.offsets.first()?, holder)));
        firsts.min_by_key(|(offset, _)| *offset)
    }

    /// The messages that any holder owes.
    pub(crate) fn union(&self) -> OffsetSet {
        let mut union = OffsetSet::default();
        for (_, owed) in &self.holders {
            union |= &owed.offsets;
        }
        union
    }
}

impl Backlog {
    /// The backlog's messages before `end`, and those of the unsent dead letters.
    fn into_owed(mut self, end: Offset) -> Owed {
        self.offsets |= &self.unsent_letters;
        Owed { offsets: self.offsets.within(&(Offset::ZERO..end)), searched_end: self.searched_end.min(end) }
    }
}

impl Scans {
    /// Finds the owed messages of all subscriptions and Pub/Sub snapshots. An ordinary topic only trims, so each filter
    /// is evaluated only up to its first owed message there.
    pub(crate) async fn owed_by_all(&self, led: &LedPartition<'_>) -> OwedByAll {
        let (seeks, end) = led.look(|machine| (machine.subscriptions().seeks(), machine.stable_offset()));
        let is_queue = led.map.cleanup(led.id.topic).is_queue;
        let goal = if is_queue { Goal::Before(end) } else { Goal::First };
        let until = Instant::now() + TIME_AT_ONCE;

        // A queue keeps its dead letters as unhandled jobs, so the subscription that marks redrives holds nothing.
        let is_holder =
            |info: &SubscriptionInfo| !is_queue || !is_redrive(info.name.as_str()) || is_planted(Bug::MarksAreConsumer);
        let mut scans = Vec::new();
        for info in led.map.subscriptions_of(led.id.topic).iter().filter(|info| is_holder(info)) {
            scans.push(async move {
                let backlog = self.backlog_of(led, info, goal, until).await.0;
                (Holder::Subscription(info.name.to_string()), backlog.into_owed(end))
            });
        }

        let mut holders = join_all(scans).await;
        for (name, snapshot) in snapshots_of(led) {
            let backlog = self.backlog_of_snapshot(led, &name, &snapshot, until).await;
            holders.push((Holder::Snapshot(name), backlog.into_owed(end)));
        }
        OwedByAll { seeks, end, holders }
    }

    /// Finds the messages that one subscription owes. The search waits no longer than `until`.
    pub(crate) async fn owed_by(&self, led: &LedPartition<'_>, info: &SubscriptionInfo, until: Instant) -> Owed {
        self.backlog_of(led, info, Goal::ALL, until).await.0.into_owed(END)
    }

    /// The part of a subscription's backlog that it holds, and the subscription's generation.
    async fn backlog_of(
        &self,
        led: &LedPartition<'_>,
        info: &SubscriptionInfo,
        goal: Goal,
        until: Instant,
    ) -> (Backlog, u32) {
        let start = info.start_of(led.id.index);
        let (mut backlog, (generation, end)) = self
            .backlog_with(led, info.id, start, goal, until, |machine, state| {
                (state.generation(), holding_end(led, machine, info))
            })
            .await;
        backlog.offsets.remove_range(&(end..END));
        (backlog, generation)
    }
}

/// The offset from which a subscription leaves all messages to others. That applies to the subscription that holds a
/// topic's dead letters until their redrive: from the start of another unfiltered subscription on, that one owes them.
fn holding_end(led: &LedPartition<'_>, machine: &PartitionMachine, info: &SubscriptionInfo) -> Offset {
    if !is_redrive(info.name.as_str()) || led.map.cleanup(led.id.topic).is_queue {
        return END;
    }

    let mut end = END;
    for other in led.map.subscriptions_of(led.id.topic) {
        if other.id != info.id && takes_all(led, machine, other) {
            // The start at its creation counts too, or a seek forward would hand back the acknowledged letters.
            let sought = machine.subscriptions().get(other.id).map_or(END, SubscriptionState::start);
            end = end.min(other.start_of(led.id.index)).min(sought);
        }
    }
    end
}

/// Whether a subscription has no filter, and has never skipped a message of the partition by an earlier one.
fn takes_all(led: &LedPartition<'_>, machine: &PartitionMachine, info: &SubscriptionInfo) -> bool {
    // A mirror or a restore copies the positions without the counters.
    let is_counted =
        !led.map.imports.contains_key(&led.id.topic) || led.map.subscription_updated_ms(info) <= info.created_ms;
    info.filter.is_empty() && is_counted && machine.subscriptions().excluded(info.id) == ExclusionCounters::default()
}

/// The names and positions of the partition's Pub/Sub snapshots, without those whose permissions were revoked.
fn snapshots_of(led: &LedPartition<'_>) -> Vec<(String, Snapshot)> {
    let mut snapshots = Vec::new();
    for (name, document) in led.map.catalog.all(Kind::Snapshot) {
        if document.owner != Some(Owner::Topic(led.id.topic)) {
            continue;
        }
        let stored = StoredSnapshot::decode(&document.bytes[..]).ok();
        if stored.as_ref().is_some_and(|stored| is_snapshot_revoked(&led.map, name, stored, &led.topic)) {
            continue;
        }
        // A snapshot that doesn't know the partition owes all its messages.
        let all = stored.and_then(|stored| SubscriptionSnapshot::decode(&stored.position).ok());
        let position = all.and_then(|mut all| all.partitions.remove(&led.id.index));
        snapshots.push((name.to_owned(), position.unwrap_or_default()));
    }
    snapshots
}
