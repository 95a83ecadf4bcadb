//! Finds the unread messages that a subscription's filter doesn't match. A subscription settles such messages only
//! while it has a subscriber. Without this search, an idle subscription would keep a queue from freeing them.
//!
//! One search follows the log from the subscription's position on. A message with a priority or a delay can stay unread
//! behind that position, so the filter is evaluated for each such message that the search of the lanes finds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_filter::Filter;
use quorate_model::partition::subscription::Position;
use quorate_model::partition::{OffsetFilter, OffsetSet};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Offset, PartitionMachine, Record, SubscriptionId};
use tokio::time::{Instant, timeout};

use super::LedPartition;
use super::needed::Holder;
use crate::log::read::filtering::PacedFilter as _;
use crate::platform::error::ApiError;
use crate::platform::limits::{DISPATCH_READ_BYTES, RETENTION_PROPOSAL_TIME};
use crate::platform::partition::Partition;
use crate::routing::batch_parts::records;

/// For how long the filters of a partition are evaluated in one go. The next call continues.
const TIME_AT_ONCE: Duration = Duration::from_millis(200);

/// The longest wait for one message, so that a slow tier doesn't use up the time of the cleanup.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The progress of the search for the messages that one subscription's filter doesn't match.
#[derive(Clone)]
pub(super) struct FilterSearch {
    /// The source text of `filter`. A change of the text restarts the search.
    text: String,
    filter: Arc<Filter>,
    /// The result so far. Its range has the searched offsets, and its list the messages that are still needed: those
    /// that match, and those for which the evaluation has failed.
    pub(super) unmatched: OffsetFilter,
    in_lanes: LaneResults,
}

/// A filter's results for the messages with a priority or a delay that lie before the searched part of the log.
#[derive(Clone, Default)]
struct LaneResults {
    evaluated: OffsetSet,
    unmatched: OffsetSet,
}

impl FilterSearch {
    /// The results of the search, as sets of offsets that the subscription skips.
    pub(super) fn results(&self) -> impl Iterator<Item = OffsetFilter> {
        let in_lanes = self.in_lanes.unmatched.last().map(|last| OffsetFilter {
            range: Offset::ZERO..last.next(),
            listed: self.in_lanes.unmatched.clone(),
            skips_listed: true,
        });
        std::iter::once(self.unmatched.clone()).chain(in_lanes)
    }

    /// Evaluates the filter for all messages of a batch that have a priority or a delay. A delayed lane isn't ordered
    /// by offset, so its search would otherwise read the batch again for each of them.
    async fn evaluate_in_lanes(&mut self, partition: &Partition, batch: &BTreeMap<Offset, Record>) {
        for (offset, record) in batch.iter().filter(|(_, record)| record.options.needs_lane()) {
            if self.lacks_result_for(*offset) {
                if !self.filter.evaluate(partition, *offset, record).await.unwrap_or(true) {
                    self.in_lanes.unmatched.insert(*offset);
                }
                self.in_lanes.evaluated.insert(*offset);
            }
        }
    }

    fn lacks_result_for(&self, offset: Offset) -> bool {
        offset < self.unmatched.range.start
            && !self.in_lanes.evaluated.contains(offset)
            && !is_planted(Bug::LaneFiltersUnevaluated)
    }
}

impl LedPartition<'_> {
    /// Creates the partition's state for those subscriptions that need it before a trim. A subscription with a filter
    /// would otherwise count all removed messages as lost. A subscription that takes the unhandled jobs learns only at
    /// its beginning which jobs those are. And every consumer of a queue needs a state, or its deletion would leave no
    /// trace from which its jobs could be abandoned.
    pub(super) async fn begin_subscriptions(&self) -> Result<(), ApiError> {
        if self.map.is_importing(self.id.topic) {
            return Ok(());
        }
        let begins_all = self.map.reports_abandoned(self.id.topic);

        for info in self.map.consumers_of(self.id.topic) {
            if self.look(|machine| machine.subscriptions().get(info.id).is_some()) {
                continue;
            }
            let is_due = match self.map.waits_for_unhandled(info) {
                true => self.look(|machine| machine.knows_unhandled(&self.map)),
                false => begins_all || !info.filter.is_empty(),
            };
            if is_due {
                let begin = self.cluster.router.begin_subscription(&self.map, info.id, info.start_of(self.id.index));
                self.commit(&begin, RETENTION_PROPOSAL_TIME).await?;
            }
        }
        Ok(())
    }

    /// Selects those of a lane's `positions` that a subscription or a snapshot needs. Returns `None` if the time since
    /// `began` wasn't enough to evaluate the filters. The results so far stay in `searches` for the next call.
    pub(super) async fn needed_of(
        &self,
        searches: &mut BTreeMap<SubscriptionId, FilterSearch>,
        holders: &[Holder],
        positions: &[Position],
        began: Instant,
    ) -> Result<Option<OffsetSet>, ApiError> {
        let first_offset = self.look(PartitionMachine::first_offset);
        let partition = Partition::of(&self.topic, self.id.index)?;
        let mut read = BTreeMap::new();
        let mut needed = OffsetSet::default();

        for position in positions.iter().filter(|it| it.offset() >= first_offset) {
            let offset = position.offset();
            for holder in holders.iter().filter(|it| it.needs(*position)) {
                let mut search = holder.subscription.as_ref().and_then(|(id, _)| searches.get_mut(id));
                if let Some(search) = search.as_mut().filter(|it| it.lacks_result_for(offset)) {
                    if began.elapsed() >= TIME_AT_ONCE {
                        return Ok(None);
                    }
                    if !read.contains_key(&offset) {
                        read = self.records_around(offset).await;
                    }
                    search.evaluate_in_lanes(&partition, &read).await;
                }
                if !search.is_some_and(|it| it.in_lanes.unmatched.contains(offset)) {
                    needed.insert(offset);
                    break;
                }
            }
        }
        Ok(Some(needed))
    }

    /// The records of the batch that holds a message. The result is empty if the message is gone, or can't be read now.
    /// The message then counts as needed, and the next search tries again.
    async fn records_around(&self, offset: Offset) -> BTreeMap<Offset, Record> {
        if self.group.first_kept(offset) != offset {
            return BTreeMap::new();
        }
        let stored = timeout(READ_TIMEOUT, self.group.read(offset, 1)).await.ok().and_then(Result::ok);
        let batch = stored.unwrap_or_default().into_iter().next();
        batch.and_then(|batch| Some(records(&batch, self.id).ok()?.collect())).unwrap_or_default()
    }

    /// Advances the searches of the `filtered` subscriptions, each given with its filter and its first unread offset.
    /// Forgets the searches of all other subscriptions. A topic that is no queue only trims, so its search ends at the
    /// first message that matches.
    pub(super) async fn search_unwanted(
        &self,
        searches: &mut BTreeMap<SubscriptionId, FilterSearch>,
        filtered: Vec<(SubscriptionId, &str, Offset)>,
        end: Offset,
    ) -> Result<(), ApiError> {
        let is_queue = self.map.cleanup(self.id.topic).is_queue;
        let mut before = std::mem::take(searches);
        let log_start = self.group.progress().borrow().log_start;
        for (id, text, first) in filtered {
            let known = before.remove(&id).filter(|it| it.text == text);
            let Some(filter) =
                known.as_ref().map(|it| Arc::clone(&it.filter)).or_else(|| Filter::compile(text).ok().map(Arc::new))
            else {
                continue;
            };
            let (known, mut in_lanes) = known.map(|it| (Some(it.unmatched), it.in_lanes)).unwrap_or_default();
            in_lanes.evaluated.remove_before(log_start);
            in_lanes.unmatched.remove_before(log_start);

            let known = known.filter(|it| (it.range.start..=it.range.end).contains(&first));
            let mut unmatched = known.unwrap_or(OffsetFilter { range: first..first, ..OffsetFilter::default() });
            unmatched.trim_to(if is_queue { log_start } else { first });
            searches.insert(id, FilterSearch { text: text.to_owned(), filter, unmatched, in_lanes });
        }

        let goes_on = |search: &FilterSearch| is_queue || search.unmatched.listed.is_empty();
        let began = Instant::now();
        let partition = Partition::of(&self.topic, self.id.index)?;
        // The search that is furthest behind goes first, because it keeps the most messages from being freed.
        while let Some(from) = searches.values().filter(|it| goes_on(it)).map(|it| it.unmatched.range.end).min()
            && from < end
            && began.elapsed() < TIME_AT_ONCE
        {
            let stored = self.group.read(from, DISPATCH_READ_BYTES).await;
            let stored = stored.map_err(|error| ApiError::from_read(error, &self.label()))?;
            let Some(batch_end) = stored.last().map(quorate_storage::StoredBatch::end_offset) else { break };
            for batch in &stored {
                let records: Vec<_> = records(batch, self.id)?.filter(|(at, _)| !self.group.is_deleted(*at)).collect();
                for search in
                    searches.values_mut().filter(|it| goes_on(it) && it.unmatched.range.end < batch.end_offset())
                {
                    for (offset, record) in &records {
                        if *offset >= search.unmatched.range.end
                            && search.filter.evaluate(&partition, *offset, record).await.unwrap_or(true)
                        {
                            search.unmatched.listed.insert(*offset);
                        }
                    }
                    search.unmatched.range.end = batch.end_offset();
                }
            }
            if batch_end <= from {
                break;
            }
        }
        Ok(())
    }
}
