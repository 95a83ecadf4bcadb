//! Counts a subscription's backlog: the unsettled messages that its filter matches.
//!
//! An actor evaluates the filter for the messages that it reads, and settles those that don't match. For unread
//! messages, the filter is evaluated when statistics are requested, and the result is cached. That settles nothing,
//! because a later change of the filter still applies to those messages.
//!
//! Messages with a priority or a delay are tracked in separate *lanes*, by priority. All other messages form "the log's
//! own lane".

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use quorate_consensus::RaftGroup;
use quorate_filter::Filter;
use quorate_model::partition::subscription::SubscriptionState;
use quorate_model::{GroupId, Offset, PartitionMachine, SubscriptionId};
use roaring::RoaringTreemap;
use tokio::runtime::Handle;
use tokio::sync::{OwnedMutexGuard, Semaphore};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::log::read::filtering::PacedFilter as _;
use crate::platform::background::spawn_scoped_on;
use crate::platform::error::ApiError;
use crate::platform::limits::{DISPATCH_READ_BYTES, EVALUATED_MESSAGES, EVALUATIONS_AT_ONCE};
use crate::platform::partition::Partition;
use crate::routing::batch_parts::records;

/// This node's cached filter evaluations, by partition and subscription.
pub(super) struct Evaluations {
    all: Mutex<BTreeMap<(GroupId, SubscriptionId), Arc<Evaluation>>>,
    /// Limits how many evaluations read the log at once.
    read_permits: Arc<Semaphore>,
    draining: CancellationToken,
    runtime: Handle,
}

/// A subscription with a filter, in a partition that this node leads.
pub(super) struct FilteredSubscription<'a> {
    pub(super) group: &'a RaftGroup,
    pub(super) partition: Partition,
    pub(super) subscription: SubscriptionId,
    /// The filter's source text.
    pub(super) filter: &'a str,
}

/// One filter, evaluated for the messages of a partition that a subscription hasn't settled.
struct Evaluation {
    /// The filter's source text, by which a change of the filter is noticed.
    text: String,
    filter: Filter,
    /// The generations of the subscription and of the log. A seek can unsettle messages, and a rewrite removes some.
    generation: (u32, u64),
    found: Mutex<FilterResults>,
    /// Held by the task that advances the evaluation.
    turn: Arc<tokio::sync::Mutex<()>>,
}

struct FilterResults {
    /// The filter was evaluated for all unsettled messages in this range.
    through: Range<Offset>,
    /// Offsets of the matching messages.
    matching: RoaringTreemap,
}

impl Evaluations {
    /// Creates an empty cache. Evaluations stop when the node drains.
    pub(super) fn new(draining: CancellationToken, runtime: Handle) -> Self {
        Self { all: Mutex::default(), read_permits: Arc::new(Semaphore::new(EVALUATIONS_AT_ONCE)), draining, runtime }
    }

    /// Evaluates a subscription's filter for its backlog, and for the offsets `in_lanes`, which cover its messages with
    /// a priority or a delay. Returns whether all of these messages have been evaluated. After `until` the work
    /// continues in the background, and the remaining messages count as backlog.
    ///
    /// `is_needed` says which of the other cached evaluations are worth keeping.
    pub(super) async fn apply(
        &self,
        filtered: FilteredSubscription<'_>,
        backlog: &mut Backlog,
        in_lanes: &[Range<Offset>],
        until: Instant,
        is_needed: impl Fn(GroupId, SubscriptionId) -> bool,
    ) -> bool {
        let FilteredSubscription { group, partition, subscription, filter } = filtered;
        let ranges = merged([&backlog.ranges, in_lanes].concat());
        let Some(all) = ranges.first().zip(ranges.last()).map(|(first, last)| first.start..last.end) else {
            return true;
        };
        let Some((evaluation, most)) =
            self.of((group.id(), subscription), filter, backlog.generation, all.start, is_needed)
        else {
            return false;
        };

        if evaluation.found().through.end < all.end {
            let work = EvaluationTask {
                evaluation: Arc::downgrade(&evaluation),
                group: group.clone(),
                partition,
                ranges,
                most,
                read_permits: Arc::clone(&self.read_permits),
            };
            let turn = Arc::clone(&evaluation.turn);
            let draining = self.draining.clone();
            let working = async {
                let turn = turn.lock_owned().await;
                spawn_scoped_on(&self.runtime, draining.run_until_cancelled_owned(work.run(turn))).await
            };
            // On timeout, the task continues in the background.
            let _ = timeout_at(until, working).await;
        }

        let through = evaluation.found().through.clone();
        backlog.evaluation = Some(evaluation);
        (through.start <= all.start || backlog.tried.contains(&all.start)) && through.end >= all.end
    }

    /// Returns a filter's cached evaluation, or starts one at the offset `first`. Also returns the most messages that
    /// it may cover, which is an equal part of the node's limit. `None` if this node can't compile the filter.
    fn of(
        &self,
        key: (GroupId, SubscriptionId),
        text: &str,
        generation: (u32, u64),
        first: Offset,
        is_needed: impl Fn(GroupId, SubscriptionId) -> bool,
    ) -> Option<(Arc<Evaluation>, u64)> {
        let mut all = self.all.lock();
        let known = all.get(&key).filter(|known| known.text == text && known.generation == generation).cloned();
        let evaluation = match known {
            Some(known) => known,
            None => {
                let new = Arc::new(Evaluation::new(text, generation, first)?);
                // Prune only at powers of two, to amortise the cost.
                if all.len().is_power_of_two() {
                    all.retain(|(group, subscription), _| is_needed(*group, *subscription));
                }
                all.insert(key, Arc::clone(&new));
                new
            }
        };
        evaluation.found().forget_before(first);
        Some((evaluation, EVALUATED_MESSAGES / all.len() as u64))
    }
}

impl Evaluation {
    fn new(text: &str, generation: (u32, u64), first: Offset) -> Option<Self> {
        let filter = Filter::compile(text).ok()?;
        let found = Mutex::new(FilterResults { through: first..first, matching: RoaringTreemap::new() });
        Some(Self { text: text.to_owned(), filter, generation, found, turn: Arc::default() })
    }

    fn found(&self) -> MutexGuard<'_, FilterResults> {
        self.found.lock()
    }
}

impl FilterResults {
    /// Drops the results below the first unsettled offset, which are never needed again.
    fn forget_before(&mut self, first: Offset) {
        if first > self.through.start {
            self.through = first..first.max(self.through.end);
            self.matching.remove_range(..first.get());
        }
    }
}

/// A background task that advances an evaluation. It ends when the evaluation is dropped.
struct EvaluationTask {
    evaluation: Weak<Evaluation>,
    group: RaftGroup,
    partition: Partition,
    ranges: Vec<Range<Offset>>,
    most: u64,
    read_permits: Arc<Semaphore>,
}

impl EvaluationTask {
    async fn run(self, _turn: OwnedMutexGuard<()>) {
        let mut left = self.most;
        let mut settled_from = None;
        for range in &self.ranges {
            let Some(evaluation) = self.evaluation.upgrade().filter(|_| left > 0) else { return };
            // Drop the results for the settled messages between the previous range and this one. Otherwise one old
            // unsettled message would keep the results for all later messages in memory.
            let settled_from = settled_from.replace(range.end).unwrap_or(range.start);
            evaluation.found().matching.remove_range(settled_from.get()..range.start.get());
            drop(evaluation);
            let range = &(range.start..Offset::new(range.start.get() + length(range).min(left)));
            left -= length(range);
            loop {
                match self.step(range).await {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => {
                        // Retention removed the messages, or leadership was lost. The next request resumes the work.
                        return debug!(partition = self.partition.label(), why = error.message(), "evaluation ended");
                    }
                }
            }
        }
    }

    /// Evaluates the filter for the next messages of a range. Returns whether more may remain.
    async fn step(&self, range: &Range<Offset>) -> Result<bool, ApiError> {
        let Ok(_turn) = self.read_permits.acquire().await else { return Ok(false) };
        let Some(evaluation) = self.evaluation.upgrade() else { return Ok(false) };
        let from = range.start.max(evaluation.found().through.end);
        if from >= range.end {
            return Ok(false);
        }
        let stored = self.group.read(from, DISPATCH_READ_BYTES).await;
        let stored = stored.map_err(|error| ApiError::from_read(error, &self.partition.label()))?;
        let mut upto = from;
        let mut matching = Vec::new();
        for batch in &stored {
            for (offset, record) in records(batch, self.partition.id)?.filter(|(offset, _)| *offset >= from) {
                let Some(next) = from_offset(&self.ranges, offset).first() else { break };
                if next.start <= offset && evaluation.filter.finds(&self.partition, offset, &record).await {
                    matching.push(offset.get());
                }
                upto = offset.next();
            }
        }
        let mut found = evaluation.found();
        found.matching.extend(matching);
        // Skip offsets whose records were removed. If only such offsets follow, no later read would get past them.
        found.through.end = self.group.first_present(upto);
        Ok(upto > from)
    }
}

/// A subscription's unsettled messages in one partition, without those that its filter is known not to match.
pub(super) struct Backlog {
    /// The unsettled offsets of the log's own lane (`Lane::LOG`) that can be delivered: they are before the stable
    /// offset, and neither deleted nor aborted.
    ranges: Vec<Range<Offset>>,
    /// Messages that were delivered before. They are redelivered even if the filter no longer matches them.
    tried: BTreeSet<Offset>,
    generation: (u32, u64),
    /// Set if `ranges` may include offsets whose records a rewrite has removed.
    rewritten: Option<RaftGroup>,
    /// The results of the filter. Without them, every message counts.
    evaluation: Option<Arc<Evaluation>>,
}

impl Backlog {
    /// The backlog before filtering.
    pub(super) fn of(group: &RaftGroup, machine: &PartitionMachine, state: &SubscriptionState) -> Self {
        let unsettled = state.unsettled(machine.log_start()..machine.stable_offset(), machine.deleted());
        Self {
            ranges: group.without_aborted(unsettled.collect()),
            tried: state.retries().keys().map(|position| position.offset()).collect(),
            generation: (state.generation(), group.generation()),
            rewritten: group.has_blocks().then(|| group.clone()),
            evaluation: None,
        }
    }

    pub(super) fn filter(&self) -> String {
        self.evaluation.as_ref().map(|it| it.text.clone()).unwrap_or_default()
    }

    /// Counts the messages in a range of offsets that the log's own lane holds as unsettled.
    pub(super) fn in_log(&self, offsets: &Range<Offset>) -> u64 {
        let ranges = from_offset(&self.ranges, offsets.start).iter().take_while(|it| it.start < offsets.end);
        ranges.map(|it| self.count(&(it.start.max(offsets.start)..it.end.min(offsets.end)))).sum()
    }

    /// Raises the count of a filtered backlog to at least the number of messages in flight. Those are backlog even if
    /// the filter has changed since their delivery, and no longer matches them.
    pub(super) fn or_in_flight(&self, counted: u64, in_flight: u64) -> u64 {
        if self.evaluation.is_some() { counted.max(in_flight) } else { counted }
    }

    /// The first message from `offset` on that the log's own lane holds as unsettled.
    pub(super) fn first_from(&self, offset: Offset) -> Option<Offset> {
        from_offset(&self.ranges, offset).iter().find_map(|range| self.first(&(range.start.max(offset)..range.end)))
    }

    /// Counts the matching messages in a range of unsettled offsets.
    pub(super) fn count(&self, range: &Range<Offset>) -> u64 {
        let present = |range| self.rewritten.as_ref().map_or_else(|| length(range), |group| group.count_present(range));
        let all = present(range);
        let Some(evaluation) = &self.evaluation else { return all };
        let FilterResults { through, matching } = &*evaluation.found();
        let known = range.start.max(through.start)..range.end.min(through.end);
        if known.end < known.start {
            return all;
        }
        let known_count = present(&known).min(all);
        let tried = self.tried.range(known.clone()).filter(|offset| !matching.contains(offset.get())).count() as u64;
        all - known_count + matching.range_cardinality(known.start.get()..known.end.get()) + tried
    }

    /// The first offset in `range` whose message counts as backlog.
    fn first(&self, range: &Range<Offset>) -> Option<Offset> {
        let present = |offset| self.rewritten.as_ref().map_or(offset, |group| group.first_present(offset));
        let range = &Some(present(range.start)..range.end).filter(|range| !range.is_empty())?;
        let Some(evaluation) = &self.evaluation else { return Some(range.start) };
        let FilterResults { through, matching } = &*evaluation.found();
        if range.start < through.start {
            return Some(range.start);
        }
        let mut matches = matching.iter();
        matches.advance_to(range.start.get());
        let matching = matches.next().map(Offset::new);
        let tried = self.tried.range(range.start..).next().copied();
        let unknown = present(through.end.max(range.start));
        [matching, tried, Some(unknown)].into_iter().flatten().min().filter(|first| *first < range.end)
    }
}

pub(super) fn length(offsets: &Range<Offset>) -> u64 {
    offsets.end.checked_since(offsets.start).unwrap_or_default()
}

/// Returns the tail of the sorted `ranges` that begins with the first range that ends after `offset`.
fn from_offset(ranges: &[Range<Offset>], offset: Offset) -> &[Range<Offset>] {
    &ranges[ranges.partition_point(|range| range.end <= offset)..]
}

/// Sorts ranges, and joins those that overlap or touch.
fn merged(mut ranges: Vec<Range<Offset>>) -> Vec<Range<Offset>> {
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, kept| {
        let touches = next.start <= kept.end;
        if touches {
            kept.end = kept.end.max(next.end);
        }
        touches
    });
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_includes_unevaluated_and_previously_delivered_messages() {
        let evaluation = Evaluation::new("priority > 0", (1, 0), Offset::new(10)).expect("the filter can be read");
        *evaluation.found() = FilterResults {
            through: Offset::new(10)..Offset::new(20),
            matching: RoaringTreemap::from_iter([12_u64, 15]),
        };
        let evaluation = Arc::new(evaluation);
        let backlog = |range: Range<u64>| {
            let ranges = vec![Offset::new(range.start)..Offset::new(range.end)];
            let tried = BTreeSet::from([Offset::new(13), Offset::new(15)]);
            let backlog = Backlog {
                ranges,
                tried,
                generation: (1, 0),
                rewritten: None,
                evaluation: Some(Arc::clone(&evaluation)),
            };
            (backlog.in_log(&(Offset::ZERO..Offset::new(99))), backlog.first_from(Offset::ZERO).map(Offset::get))
        };
        assert_eq!(backlog(10..20), (3, Some(12)));
        assert_eq!(backlog(13..15), (1, Some(13)));
        assert_eq!(backlog(16..20), (0, None));
        assert_eq!(backlog(16..22), (2, Some(20)));
        assert_eq!(backlog(8..12), (2, Some(8)));
        assert_eq!(backlog(25..30), (5, Some(25)));
    }
}
