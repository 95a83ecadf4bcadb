//! Completes a new record of handled messages: finds the messages that were handled before the record began.
//!
//! A partition starts that record when it becomes a queue, and must not assume that its older messages are handled. An
//! older message is handled only if an existing subscription has settled it after its start and with a matching filter,
//! and no skip is recorded for it (docs/design/retention.md).

use std::sync::Arc;
use std::time::Duration;

use quorate_filter::Filter;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::partition::subscription::{EndsStep, KnownEnds, LanePosition, Position};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Offset, PartitionMachine, Record, SubscriptionInfo};
use tokio::time::Instant;

use super::{CleanupState, LedPartition};
use crate::log::read::filtering::PacedFilter as _;
use crate::platform::error::ApiError;
use crate::platform::limits::{DEPTH_ROWS_AT_ONCE, DISPATCH_READ_BYTES};
use crate::platform::partition::Partition;
use crate::routing::batch_parts::records;

/// For how long the search runs in one period of the cleanup. It continues in the next period.
const TIME_AT_ONCE: Duration = Duration::from_millis(500);

/// The progress of the search. It works on a copy of the subscriptions' states from its beginning, because the record
/// itself notes every message that is handled later.
#[derive(Clone)]
pub(super) struct Confirmation {
    /// The messages that were stored when the search began.
    stored: OffsetSet,
    handled: OffsetSet,
    candidates: Vec<Candidates>,
    /// The positions from which each priority lane remains to be searched.
    rest: Vec<Position>,
    /// The filters have been evaluated for the messages before this offset.
    evaluated_end: Offset,
}

/// The messages that one subscription has handled, if its filter matches them.
#[derive(Clone)]
struct Candidates {
    ends: Arc<KnownEnds>,
    filter: Option<Arc<Filter>>,
    settled: OffsetSet,
}

impl Confirmation {
    fn add_subscription(&mut self, info: &SubscriptionInfo, ends: KnownEnds) {
        self.handled |= &ends.handled_without_acknowledgement();

        // A filter that this version can't compile matches nothing, so that no job is lost.
        if let Ok(filter) = Filter::optional(&info.filter) {
            let settled = ends.settled_in_log(&self.stored);
            self.candidates.push(Candidates { ends: Arc::new(ends), filter: filter.map(Arc::new), settled });
        }
    }

    /// Corrects the candidates for a message with a priority or a delay. Only its own lane shows whether it is settled.
    fn add_lane_row(&mut self, position: Position) {
        let offset = position.offset();
        for candidates in &mut self.candidates {
            match candidates.ends.has_settled(position) {
                true => candidates.settled.insert(offset),
                false => candidates.settled.remove_range(&(offset..offset.next())),
            }
        }
    }

    /// Marks a message as handled if it matches the filter of a subscription that has settled it.
    async fn evaluate(&mut self, partition: &Partition, offset: Offset, record: &Record) {
        for candidates in self.candidates.iter().filter(|it| it.settled.contains(offset)) {
            if let Some(filter) = &candidates.filter
                && filter.finds(partition, offset, record).await
            {
                self.handled.insert(offset);
                break;
            }
        }
        self.evaluated_end = offset.next();
    }

    /// Marks the messages that unfiltered subscriptions have settled as handled. Returns the remaining candidates, for
    /// which a filter must be evaluated.
    fn undecided(&mut self) -> OffsetSet {
        let mut undecided = OffsetSet::default();
        for Candidates { ends, filter, settled } in &mut self.candidates {
            *settled = ends.without_skipped(std::mem::take(settled));
            match filter {
                Some(_) => undecided |= &*settled,
                None => self.handled |= &*settled,
            }
        }
        undecided.without(&self.handled)
    }
}

impl LedPartition<'_> {
    /// Continues the search, if the record is new, and confirms the record once the search has ended.
    pub(super) async fn confirm_record(&self, state: &mut CleanupState) -> Result<(), ApiError> {
        let is_new = self.look(|machine| machine.jobs().handled.as_ref().is_some_and(|it| !it.is_confirmed()));
        if !is_new || self.is_copy() {
            state.confirmation = None;
            return Ok(());
        }

        let until = Instant::now() + TIME_AT_ONCE;
        let search = state.confirmation.get_or_insert_with(|| self.begin_confirmation());
        if !(self.search_lane_rows(search, until).await? && self.evaluate_candidates(search, until).await?) {
            return Ok(());
        }

        let mut handled = if is_planted(Bug::RecordAssumesHandled) { &search.stored } else { &search.handled }.clone();
        handled &= &search.stored;
        handled.compress();
        state.confirmation = None;
        self.propose(CleanupStep::Ends(EndsStep::Confirm(handled))).await
    }

    fn begin_confirmation(&self) -> Confirmation {
        let log = self.look(|machine| machine.first_offset()..machine.next_offset());
        let lanes = self.look(|machine| Vec::from_iter(machine.lanes().end_offsets().keys().copied()));
        let mut search = Confirmation {
            stored: self.group.kept_set(log),
            handled: OffsetSet::default(),
            candidates: Vec::new(),
            rest: lanes.into_iter().map(|lane| Position { lane, place: LanePosition::FIRST }).collect(),
            evaluated_end: Offset::ZERO,
        };

        // A redriven dead letter is handled too, so the subscription that marks those letters takes part.
        for info in self.map.subscriptions_of(self.id.topic) {
            if let Some(ends) = self.look(|machine| machine.known_ends(info.id, self.map.filter_version(info))) {
                search.add_subscription(info, ends);
            }
        }
        search
    }

    /// Reads the index rows of messages with a priority or a delay until a time. Returns whether it has read all rows.
    async fn search_lane_rows(&self, search: &mut Confirmation, until: Instant) -> Result<bool, ApiError> {
        while Instant::now() < until
            && let Some(Position { lane, place }) = search.rest.last().copied()
        {
            let places = self.places(lane, place, DEPTH_ROWS_AT_ONCE).await?;
            search.rest.pop();
            search.rest.extend(places.get(DEPTH_ROWS_AT_ONCE - 1).map(|last| Position { lane, place: last.next() }));
            places.into_iter().for_each(|place| search.add_lane_row(Position { lane, place }));
        }
        Ok(search.rest.is_empty())
    }

    /// Reads the messages that only filtered subscriptions have settled. Returns whether all of them are evaluated.
    async fn evaluate_candidates(&self, search: &mut Confirmation, until: Instant) -> Result<bool, ApiError> {
        let partition = Partition::of(&self.topic, self.id.index)?;
        let mut undecided = search.undecided();
        undecided &= &search.stored;
        undecided.remove_before(self.look(PartitionMachine::first_offset).max(search.evaluated_end));

        while Instant::now() < until
            && let Some(from) = undecided.first()
        {
            let stored = self.group.read(from, DISPATCH_READ_BYTES).await;
            let stored = stored.map_err(|error| ApiError::from_read(error, &self.label()))?;
            for batch in &stored {
                for (offset, record) in records(batch, self.id)?.filter(|(offset, _)| undecided.contains(*offset)) {
                    if Instant::now() >= until && offset > from {
                        return Ok(false);
                    }
                    search.evaluate(&partition, offset, &record).await;
                }
            }

            search.evaluated_end =
                stored.last().map_or(from, quorate_storage::StoredBatch::end_offset).max(from.next());
            undecided.remove_before(search.evaluated_end);
        }
        Ok(undecided.is_empty())
    }
}
