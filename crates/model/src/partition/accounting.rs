//! Applies the [`Accounting`] commands, which settle or remove messages and count them for their subscriptions.

use std::ops::Range;

use super::subscription::{Accounting, Lost, SettlementDetails};
use super::{PartitionMachine, subscription_reply};
use crate::ids::Offset;
use crate::machine::Applied;
use crate::reply::Reply;

impl PartitionMachine {
    /// The oldest offset that clients can read. It is beyond [`PartitionMachine::log_start`] while a stored log segment
    /// still has messages that [`Accounting::RemoveBefore`] has removed. Those messages also count as deleted.
    pub fn first_offset(&self) -> Offset {
        self.parts.first_offset.max(self.log_start())
    }

    /// The offset before which a client has removed all messages; 0 if none has.
    pub fn removed_before(&self) -> Offset {
        self.parts.first_offset
    }

    pub(super) fn remove_before(&mut self, removed: &Range<Offset>, lost: &[Lost]) {
        let from = self.first_offset();
        let to = removed.end.min(self.next_offset);
        if to <= from {
            return;
        }
        if *removed == (from..to) {
            lost.iter().for_each(|lost| self.subscriptions.trim_counted(lost, to));
        }
        self.subscriptions.trim_to(to);
        self.deleted.import(std::iter::once(from..to).collect(), from..to);
        self.parts.first_offset = to;
    }

    pub(super) fn account(&mut self, index: u64, accounting: Accounting) -> Applied {
        let mut changes = self.skip(index);
        match accounting {
            Accounting::Settle(settlement, notes, exclusions) => {
                let details = SettlementDetails { notes: Some(notes), exclusions, cancelled: None };
                subscription_reply(self.settle(settlement, details), changes)
            }
            Accounting::SettleWithOutcomes(settlement, notes, exclusions, cancelled) => {
                let details = SettlementDetails { notes: Some(notes), exclusions, cancelled: Some(cancelled) };
                subscription_reply(self.settle(settlement, details), changes)
            }
            Accounting::DeadLetterLost { subscription, number } => {
                subscription_reply(self.dead_letter_lost(subscription, number), changes)
            }
            Accounting::Trim { removed, lost } => {
                let from = self.log_start();
                if self.log_segments.trim_to(removed.end) {
                    // The leader's counts of lost messages apply only if exactly the offsets that it counted are
                    // removed now. Another trim may have been applied in between.
                    if removed == (from..self.log_start()) {
                        lost.iter().for_each(|lost| self.subscriptions.trim_counted(lost, removed.end));
                    }
                    changes.extend(self.follow_log_start());
                }
                self.log_start_reply(changes)
            }
            Accounting::RemoveBefore { removed, lost } => {
                self.remove_before(&removed, &lost);
                Applied { reply: Reply::LogStart(self.first_offset()), changes, effects: Vec::new() }
            }
        }
    }
}
