//! Reports the outcomes of messages to their receipts and to flushes.

use super::{Flush, Ticket, Worker};
use crate::message::message_id;
use crate::publisher::key_gate::key_paused;
use crate::publisher::lane::Outcome;
use crate::publisher::outcome::Resolution;
use crate::publisher::{PublishError, Published};

impl Worker {
    pub(super) fn resolve(&mut self, partition: u32, tickets: Vec<Ticket>, outcome: &Outcome) {
        let keys = tickets.iter().map(|ticket| &ticket.key);
        self.slots[partition as usize].gate.resolved(keys, matches!(outcome, Outcome::Appended { .. }));
        let count = tickets.len() as u64;
        match outcome {
            Outcome::Appended { duplicate, .. } => {
                self.totals.published += count;
                self.totals.duplicates += if *duplicate { count } else { 0 };
            }
            Outcome::Failed(_) => self.totals.failed += count,
            Outcome::Unknown(_) => self.totals.unknown += count,
        }
        for (position, ticket) in (0u64..).zip(tickets) {
            let result = match outcome {
                Outcome::Appended { base_offset, duplicate } => {
                    let offset = base_offset + position;
                    let message_id = message_id(self.settings.topic.id, partition, offset);
                    ticket.span.note_message_id(message_id);
                    Ok(Published { message_id, partition, offset, duplicate: *duplicate })
                }
                Outcome::Failed(error) => {
                    Err(PublishError::Failed { error: self.status.explain(error, Some(partition)) })
                }
                Outcome::Unknown(error) => {
                    Err(PublishError::Unknown { error: self.status.explain(error, Some(partition)) })
                }
            };
            let failure = result.as_ref().err().filter(|_| !ticket.is_timed);
            let unseen = failure.map(|error| self.status.record_failure(error));
            // The receipt may have been dropped.
            let _ = ticket.reply.send(Resolution { outcome: ticket.span.end(result), unseen });
        }
    }

    /// Fails the partition's next messages whose ordering keys are paused. Then moves the following batch from the
    /// *gate*, which holds messages back until the earlier ones have their outcomes, to the *lane*, which sends them.
    pub(super) fn advance_gate(&mut self, partition: u32) {
        while let Some(queued) = self.slots[partition as usize].gate.pop_refused() {
            self.resolve(partition, vec![queued.ticket], &Outcome::Failed(key_paused(&queued.record.ordering_key)));
        }
        let slot = &mut self.slots[partition as usize];
        for (id, queued) in slot.gate.pop_batch(&self.settings.lane) {
            slot.sequencer.push(&mut slot.lane, id, queued);
        }
        // The gate passes on nothing more until this batch has its outcome, so lingering would gain nothing.
        slot.lane.flush();
    }

    pub(super) fn finish_flushes(&mut self) {
        let slots = &self.slots;
        let totals = self.totals;
        let reached = |flush: &mut Flush| {
            slots
                .iter()
                .zip(&flush.targets)
                .all(|(slot, target)| slot.lane.settled() + slot.sequencer.settled() + slot.gate.refused >= *target)
        };
        for flush in self.flushes.extract_if(.., reached) {
            let _ = flush.reply.send(totals);
        }
    }
}
