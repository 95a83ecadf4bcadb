//! Tells a subscription's record of ends when its filter changes (docs/design/delivery.md). That record is replicated
//! state, and says how each settled message ended.
//!
//! The record doesn't store which messages the filter has skipped: a lookup evaluates the filter again. So the record
//! must learn of each new filter, and only after the last skip by the old filter has been settled.

use futures::FutureExt;
use quorate_model::PartitionCommand;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::partition::subscription::{EndsStep, FilterVersion};

use super::DispatchLoop;

/// The next step that the actor must take so that the record of ends knows the current filter.
#[derive(Clone, Copy, Default)]
pub(super) enum FilterNote {
    /// The record knows the actor's filter.
    #[default]
    Done,
    /// The record must be compared with the filter.
    Check,
    /// The messages that the old filter has skipped must be settled first. Then the record must learn of this filter.
    AfterSettlement(FilterVersion),
    /// The record must learn of this filter.
    Due(FilterVersion),
}

impl DispatchLoop {
    /// The subscription's filter, if the record doesn't know it.
    fn unnoted_filter(&self) -> Option<FilterVersion> {
        let map = self.map.borrow().clone();
        let info = map.subscription_by_id(self.subscription)?;
        let filter = map.filter_version(info);
        let is_noted = self.group.look(|machine| Some(machine.subscriptions().get(info.id)?.has_noted(filter)))??;
        (!is_noted).then_some(filter)
    }

    /// Follows a change of the cluster map, which may have a new filter.
    pub(super) fn follow_filter(&mut self) {
        if matches!(self.filter_note, FilterNote::Done | FilterNote::Check)
            && let Some(filter) = self.unnoted_filter()
        {
            self.filter_note = FilterNote::AfterSettlement(filter);
        }
    }

    /// Takes the next step of [`FilterNote`], and returns whether it has proposed a command. Call it only while no
    /// other command is being proposed.
    pub(super) fn note_filter(&mut self) -> bool {
        let filter = match std::mem::take(&mut self.filter_note) {
            FilterNote::Done => None,
            FilterNote::Check => self.unnoted_filter(),
            FilterNote::AfterSettlement(filter) => {
                if let Some(settlement) = self.dispatcher.settlement(true) {
                    self.propose_settlement(settlement);
                    self.filter_note = FilterNote::Due(filter);
                    return true;
                }
                Some(filter)
            }
            FilterNote::Due(filter) => Some(filter),
        };
        let Some(filter) = filter else { return false };

        let step = EndsStep::NoteFilter { subscription: self.subscription, filter };
        let command = PartitionCommand::Cleanup(CleanupStep::Ends(step)).encode();
        let group = self.group.clone();
        self.proposed = Some(self.settlement_guard.clone().settle(async move { group.submit(command).await }).boxed());
        // The filter may change again while the command is in flight.
        self.filter_note = FilterNote::Check;
        true
    }
}
