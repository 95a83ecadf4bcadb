//! Drops the error texts of removed messages from a partition's state. A text often quotes its message, and a rewrite
//! would carry the text into the new log's first checkpoint.

use quorate_model::level::ENDS_LEVEL;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::partition::subscription::EndsStep;
use quorate_model::sabotage::{Bug, is_planted};

use super::LedPartition;
use crate::platform::error::ApiError;

impl LedPartition<'_> {
    /// Drops the texts if an erasure or a compaction was requested. Otherwise they go with their log segments.
    pub(super) async fn drop_error_texts(&self) -> Result<(), ApiError> {
        let requests = self.map.rewrite_requests(self.id.topic, self.group.id());
        let is_requested = self.look(|machine| requests.is_beyond(machine.rewrites().fulfilled));
        if !is_requested || self.is_copy() || self.cluster.router.groups().level() < ENDS_LEVEL {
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
}
