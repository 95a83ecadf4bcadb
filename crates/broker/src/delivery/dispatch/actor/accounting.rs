//! Chooses the commands that record how messages ended.

use quorate_model::PartitionCommand;
use quorate_model::partition::subscription::{Accounting, Settlement};

use super::DispatchLoop;

impl DispatchLoop {
    /// The command for the dispatcher's last settlement.
    pub(super) fn settle_command(&mut self, mut settlement: Settlement) -> PartitionCommand {
        let step_ms = self.clock.step_ms();
        shift_times(&mut settlement, step_ms);
        let notes = self.dispatcher.notes(self.clock.now_ms()).shifted(step_ms);

        let exclusions = self.dispatcher.exclusions();
        let cancelled = self.dispatcher.cancellations();
        let has_failures = !settlement.dead.is_empty() || settlement.expired > 0;
        if !cancelled.is_empty() || has_failures {
            PartitionCommand::Account(Accounting::SettleWithOutcomes(settlement, notes, exclusions, cancelled))
        } else if !exclusions.is_empty() {
            PartitionCommand::Account(Accounting::Settle(settlement, notes, exclusions))
        } else {
            PartitionCommand::SettleNoted(settlement, notes)
        }
    }
}

/// Converts a settlement's timestamps from the actor's monotonic clock to wall-clock time. The log must hold wall-clock
/// times, because retention computes a dead letter's age from its timestamp, and the next leader compares a retry's due
/// time with its own wall clock.
fn shift_times(settlement: &mut Settlement, step_ms: i64) {
    for (_, retry) in &mut settlement.retries {
        retry.first_delivered_ms = retry.first_delivered_ms.saturating_add_signed(step_ms);
        retry.due_ms = retry.due_ms.saturating_add_signed(step_ms);
    }
    for (_, letter) in &mut settlement.dead {
        letter.first_delivered_ms = letter.first_delivered_ms.saturating_add_signed(step_ms);
        letter.returned_ms = letter.returned_ms.saturating_add_signed(step_ms);
    }
}
