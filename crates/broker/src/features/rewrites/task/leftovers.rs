//! Lets an erasure remove the *leftovers* of removed messages:
//!
//! - their error texts, which often quote the message;
//! - their copies in log entries that no reader gets: a publisher's retry, a refused append, a repeated import, and the
//!   blocks of an aborted rewrite.
//!
//! A leftover is in another entry than its message, so it can stay when the message's log segment is removed. The
//! leader therefore searches the stored log. It also drops the error texts from the partition's state, because a
//! rewrite would carry them into the new log's first checkpoint.

use std::ops::Range;
use std::time::Duration;

use quorate_consensus::ReadError;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::partition::subscription::EndsStep;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Offset, PartitionCommand};
use tokio::time::Instant;

use super::{LedPartition, RewriteState};
use crate::platform::error::ApiError;

/// The time for which a search reads the log in one period of the cleanup.
const SEARCH_TIME_PER_PERIOD: Duration = Duration::from_millis(200);

/// The progress of a search for the leftovers of removed messages.
#[derive(Clone)]
pub(super) struct LeftoverSearch {
    /// The erasure for which the search began. A newer erasure doesn't restart the search, which otherwise might never
    /// end.
    erasure: u64,
    /// The log entries that remain to be searched.
    indices: Range<u64>,
    /// The search needn't read accepted appends, which have no leftovers. From this offset on, the offset index tells
    /// which of the remaining entries are accepted appends.
    appends: Option<Offset>,
}

pub(super) enum SearchResult {
    /// The search continues in the next period.
    Unfinished,
    /// The log or a checkpoint may hold a leftover, so the erasure needs a rewrite.
    Found,
    /// The partition stores no leftover that the erasure with this number covers.
    NoneFor(u64),
}

impl LedPartition<'_> {
    /// Drops the error texts of removed messages from the partition's state, if an erasure or a compaction was
    /// requested. Otherwise the texts stay until their log segments are removed.
    pub(super) async fn drop_error_texts(&self) -> Result<(), ApiError> {
        let requests = self.map.rewrite_requests(self.id.topic, self.group.id());
        let is_requested = self.look(|machine| requests.is_beyond(machine.rewrites().fulfilled));
        if !is_requested || self.is_copy() {
            return Ok(());
        }

        let with_errors = self.look(|machine| machine.subscriptions().messages_with_errors());
        let log = self.look(|machine| machine.first_offset()..machine.next_offset());
        let removed = with_errors.without(&self.group.kept_set(log));
        if removed.is_empty() || is_planted(Bug::ErrorTextsKept) {
            return Ok(());
        }
        self.propose(CleanupStep::Ends(EndsStep::DropErrors(removed))).await
    }

    /// Begins or continues the search for the leftovers of removed messages. Call it after a read barrier, and only
    /// if the partition stores no deleted message.
    pub(super) async fn search_leftovers(
        &self,
        erasure: u64,
        state: &mut RewriteState,
    ) -> Result<SearchResult, ApiError> {
        if self.look(|machine| machine.first_offset() == Offset::ZERO && machine.rewrites().count == 0) {
            // Neither a trim nor a rewrite has ever removed a message.
            return Ok(SearchResult::NoneFor(erasure));
        }
        let fulfilled = self.look(|machine| machine.rewrites().fulfilled.erasure);
        // The state machine can be ahead of the published progress, whose index block tells which appends were
        // accepted. An append beyond that block would be mistaken for a retry.
        let end = self.group.progress().borrow().applied_index.map_or(0, |last| last + 1);
        state.leftover_search.take_if(|search| search.erasure <= fulfilled);
        let search = state.leftover_search.get_or_insert(LeftoverSearch { erasure, indices: 0..end, appends: None });

        let result = self.continue_search(search).await.map_err(|error| ApiError::from_read(error, &self.label()))?;
        if !matches!(result, SearchResult::Unfinished) {
            state.leftover_search = None;
        }
        Ok(result)
    }

    async fn continue_search(&self, search: &mut LeftoverSearch) -> Result<SearchResult, ReadError> {
        let began = Instant::now();
        while !search.indices.is_empty() {
            if began.elapsed() >= SEARCH_TIME_PER_PERIOD {
                return Ok(SearchResult::Unfinished);
            }
            if self.search_next_entries(search).await? {
                return Ok(SearchResult::Found);
            }
            tokio::task::consume_budget().await;
        }

        // The checkpoint at the log start has the texts from the purged entries. Later checkpoints have only those and
        // the texts from the searched entries. It is read last, because retention may have purged entries during the
        // search.
        let Some(index) = self.trimmed_index() else { return Ok(SearchResult::NoneFor(search.erasure)) };
        let oldest = self.group.retained_state(index).await?;
        let is_found = oldest.is_none_or(|machine| self.has_removed(machine.subscriptions().messages_with_errors()));
        Ok(if is_found { SearchResult::Found } else { SearchResult::NoneFor(search.erasure) })
    }

    /// Reads the next entries of a search. Returns whether one may hold a leftover of a removed message.
    async fn search_next_entries(&self, search: &mut LeftoverSearch) -> Result<bool, ReadError> {
        let first_stored = self.trimmed_index().map_or(0, |index| index + 1);
        search.indices.start = search.indices.start.max(first_stored).min(search.indices.end);

        // The offset index has no rows for removed messages, for those in the tier, and for the copies of a rewrite.
        let progress = *self.group.progress().borrow();
        let indexed_from = self.look(|machine| machine.local_start().max(machine.rewrites().moved_below));
        search.appends = search.appends.max(Some(indexed_from.max(progress.log_start)));
        let Some(open) = progress.open_index_block else { return Ok(true) };

        let records = self.group.records();
        let commands = records.commands(&mut search.indices, &mut search.appends, &open).await?;
        Ok(commands.into_iter().any(|command| self.may_hold_leftover(command)))
    }

    /// Whether a command may hold a leftover. The search passes only commands that it doesn't know as accepted appends.
    fn may_hold_leftover(&self, command: PartitionCommand) -> bool {
        if command.messages_with_errors().is_none_or(|messages| self.has_removed(messages)) {
            return true;
        }
        match command.clone().into_block() {
            Some(block) => self.has_removed(block.summary.runs().collect()),
            // The batch of a retry or a refused append has no offsets, so it may repeat any removed message.
            None => command.into_batch().is_some(),
        }
    }

    /// The last log entry that replicas may purge.
    fn trimmed_index(&self) -> Option<u64> {
        self.look(|machine| machine.retained().log_segments.trimmed_index())
    }

    /// Whether any of these messages is no longer in the log.
    fn has_removed(&self, messages: OffsetSet) -> bool {
        let Some((first, last)) = messages.first().zip(messages.last()) else { return false };
        let log = self.look(|machine| machine.first_offset()..machine.next_offset());
        if !log.contains(&first) || !log.contains(&last) {
            return true;
        }
        !messages.without(&self.group.kept_set(first..last.next())).is_empty()
    }
}
