//! [`Scanner`]: watches a partition's log for its idle actors, so that an entry wakes only those that it concerns
//! (docs/design/delivery.md).
//!
//! An actor that has read everything *waits* here instead of watching the log. The scanner evaluates the actor's filter
//! for each new message, and wakes the actor at the first message that it can't simply skip. Once a second, one log
//! entry settles the skipped messages of all waiting actors. An actor that wakes settles the rest of its skipped
//! messages itself.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_consensus::{Progress, RaftGroup};
use quorate_model::partition::Lanes;
use quorate_model::partition::subscription::{Lane, Unmatched, UnmatchedRange};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Offset, PartitionCommand, SubscriptionId};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::decoded::Batch;
use super::filtering::CheapFilter;
use super::records::Records;
use crate::platform::limits::{DISPATCH_FILTERED, SETTLEMENT_PAUSE, SETTLEMENT_TIMEOUT};
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;

/// The facts about a partition that an actor last saw. If any of them changes, the scanner wakes the actor.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct WakeState {
    pub(super) log_start: Offset,
    pub(super) deletions: u64,
    pub(super) seeks: u64,
    pub(super) lanes: Lanes,
    pub(super) map_version: u64,
}

/// The new messages that wake an actor.
pub(super) enum Interest {
    /// No message, because the subscription has no subscribers, or is paused or stopped.
    None,
    All,
    /// The messages that the filter doesn't reject. With `uses_append_time`, every message of a Kafka producer wakes
    /// the actor too, because the actor gives it another publish time than the scanner does.
    Matching {
        filter: CheapFilter,
        uses_append_time: bool,
    },
}

/// An actor that waits at the scanner.
pub(super) struct Waiter {
    pub(super) subscription: SubscriptionId,
    pub(super) generation: u32,
    pub(super) seen: WakeState,
    pub(super) interest: Interest,
    /// The offset of the first message that the actor hasn't read.
    pub(super) from: Offset,
}

struct Entry {
    waiter: Waiter,
    state: Mutex<ScanProgress>,
    woken: Notify,
}

/// The progress of the scan for one actor.
#[derive(Clone, Copy)]
struct ScanProgress {
    /// The scanner's own log entries settle the skipped messages before this offset. The actor settles the later ones.
    shared_end: Offset,
    end: Offset,
    /// Whether the actor has been woken or has stopped waiting. The two offsets don't change after that.
    is_over: bool,
}

/// Keeps an actor waiting at the scanner. Dropping it ends the wait.
pub(super) struct WaitRegistration {
    scanner: Arc<Scanner>,
    entry: Arc<Entry>,
}

pub(super) struct Scanner {
    cluster: Arc<Cluster>,
    group: RaftGroup,
    partition: Partition,
    entries: Mutex<BTreeMap<SubscriptionId, Arc<Entry>>>,
    /// Notified when an actor begins to wait although the log already has messages that it hasn't read.
    is_behind: Notify,
    /// Notified when the scanner has skipped messages, which it must then settle.
    has_skipped: Notify,
}

impl Entry {
    fn wake(&self) {
        self.state.lock().is_over = true;
        self.woken.notify_one();
    }

    /// The next offset to evaluate; `None` once the wait is over.
    fn next(&self) -> Option<Offset> {
        Some(*self.state.lock()).filter(|it| !it.is_over).map(|it| it.end)
    }
}

impl WaitRegistration {
    pub(super) async fn woken(&self) {
        self.entry.woken.notified().await;
    }

    /// Ends the wait. Returns the offsets that the scanner has skipped, and the offset up to which it settles them
    /// itself.
    pub(super) fn end(self) -> (Range<Offset>, Offset) {
        let mut state = self.entry.state.lock();
        state.is_over = true;
        (self.entry.waiter.from..state.end, state.shared_end)
    }
}

impl Drop for WaitRegistration {
    fn drop(&mut self) {
        self.entry.state.lock().is_over = true;
        // This can't remove the entry of another actor, because a subscription has only one actor at a time.
        self.scanner.entries.lock().remove(&self.entry.waiter.subscription);
    }
}

impl Scanner {
    pub(super) fn new(cluster: &Arc<Cluster>, group: &RaftGroup, partition: &Partition) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            group: group.clone(),
            partition: partition.clone(),
            entries: Mutex::default(),
            is_behind: Notify::new(),
            has_skipped: Notify::new(),
        }
    }

    pub(super) fn wait(self: &Arc<Self>, waiter: Waiter) -> WaitRegistration {
        let state = Mutex::new(ScanProgress { shared_end: waiter.from, end: waiter.from, is_over: false });
        let entry = Arc::new(Entry { waiter, state, woken: Notify::new() });
        self.entries.lock().insert(entry.waiter.subscription, Arc::clone(&entry));
        // The state is compared after the insertion. An earlier change is seen here, and the scan for a later change
        // includes the entry.
        let (seen, stable) = self.present();
        if seen != entry.waiter.seen {
            entry.wake();
        } else if stable > entry.waiter.from && !matches!(entry.waiter.interest, Interest::None) {
            self.is_behind.notify_one();
        }
        WaitRegistration { scanner: Arc::clone(self), entry }
    }

    /// The partition's current state and its stable offset. The cluster map is read after the offset, so that no
    /// message is evaluated with a filter that was replaced before its append.
    fn present(&self) -> (WakeState, Offset) {
        let Progress { log_start, deletions, seeks, stable, .. } = *self.group.progress().borrow();
        let lanes = self.group.look(|machine| machine.lanes().clone()).unwrap_or_default();
        (WakeState { log_start, deletions, seeks, lanes, map_version: self.cluster.map.current().version }, stable)
    }

    fn entries(&self) -> Vec<Arc<Entry>> {
        self.entries.lock().values().cloned().collect()
    }

    /// Runs until the replica closes. The actors then end too.
    pub(super) async fn run(self: Arc<Self>, records: Records) {
        tokio::select! {
            biased;
            () = self.follow_log(records) => {}
            () = self.settle() => {}
        }
    }

    async fn follow_log(&self, mut records: Records) {
        let mut progress = self.group.progress();
        let mut last = None;
        loop {
            let present = self.present();
            if last.as_ref() != Some(&present) {
                let (seen, stable) = &present;
                self.scan(&mut records, seen, *stable).await;
                last = Some(present);
            }
            tokio::select! {
                biased;
                () = self.is_behind.notified() => last = None,
                changed = progress.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Evaluates the waiting actors' filters up to `stable`, and wakes each actor that has work.
    async fn scan(&self, records: &mut Records, seen: &WakeState, stable: Offset) {
        let mut entries = self.entries();
        entries.retain(|entry| {
            let Some(unread) = entry.next().map(|next| stable.checked_since(next).unwrap_or(0)) else { return false };
            // An actor with many unread messages is woken to filter them in its own task, so that it doesn't delay the
            // scan for the other actors.
            let (wakes, is_scanned) = match entry.waiter.interest {
                _ if entry.waiter.seen != *seen => (true, false),
                Interest::None => (false, false),
                Interest::Matching { .. } if unread <= DISPATCH_FILTERED as u64 => (false, unread > 0),
                Interest::All | Interest::Matching { .. } => (unread > 0, false),
            };
            if wakes {
                entry.wake();
            }
            is_scanned
        });

        while let Some(from) = entries.iter().filter_map(|entry| entry.next()).min().filter(|from| *from < stable) {
            let mut end = from;
            for read in records.read(from..stable).await.unwrap_or_default() {
                let Ok(batch) = records.decoded(read) else { break };
                if batch.base >= stable {
                    break;
                }
                self.scan_batch(&batch, &entries).await;
                end = batch.end();
            }
            if end <= from {
                // The log can't be read. Each actor gets the same error from its own read, and handles it.
                return entries.iter().for_each(|entry| entry.wake());
            }
        }
    }

    async fn scan_batch(&self, batch: &Batch, entries: &[Arc<Entry>]) {
        let plain = batch.numbered().map(|(offset, it)| Lane::of(it).is_none() && !self.group.is_deleted(offset));
        let plain: Vec<bool> = plain.collect();
        for entry in entries {
            let Interest::Matching { filter, uses_append_time } = &entry.waiter.interest else { continue };
            let Some(from) = entry.next().filter(|from| *from < batch.end()) else { continue };
            let mut end = from;
            if from >= batch.base && !(*uses_append_time && batch.is_kafka) {
                for ((offset, record), is_plain) in batch.numbered().zip(&plain).skip_while(|((at, _), _)| *at < from) {
                    if !(*is_plain && filter.rejects(&self.partition, offset, record).await) {
                        break;
                    }
                    end = offset.next();
                }
            }
            if end < batch.end() && is_planted(Bug::ScannerSkipsMatch) {
                end = end.next();
            }
            let mut state = entry.state.lock();
            if !state.is_over && end > from {
                state.end = end;
                filter.count_skipped(end.get() - from.get());
                self.has_skipped.notify_one();
            }
            drop(state);
            if end < batch.end() {
                entry.wake();
            }
        }
    }

    async fn settle(&self) {
        loop {
            self.has_skipped.notified().await;
            sleep(SETTLEMENT_PAUSE).await;
            let Some(command) = self.take_unmatched().map(|it| PartitionCommand::SkipUnmatched(it).encode()) else {
                continue;
            };
            // The actors don't settle these messages themselves, so retry until the command commits. Repeating it is
            // harmless. When the leadership is lost, the actors end, which stops the scanner and this loop.
            while !matches!(timeout(SETTLEMENT_TIMEOUT, self.group.propose(command.clone())).await, Ok(Ok(_))) {
                sleep(SETTLEMENT_PAUSE).await;
            }
        }
    }

    /// Collects the messages that were skipped since the last call, for one log entry.
    fn take_unmatched(&self) -> Option<Unmatched> {
        let mut ranges: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for entry in self.entries() {
            let mut state = entry.state.lock();
            let ScanProgress { shared_end, end, is_over } = *state;
            if is_over || shared_end == end {
                continue;
            }
            state.shared_end = end;
            ranges.entry((shared_end, end)).or_default().push((entry.waiter.subscription, entry.waiter.generation));
        }
        let ranges = ranges
            .into_iter()
            .map(|((start, end), subscriptions)| UnmatchedRange { offsets: start..end, subscriptions });
        Some(Unmatched { time_ms: self.cluster.env.wall_clock_ms(), ranges: ranges.collect() })
            .filter(|it| !it.ranges.is_empty())
    }
}
