//! Forgets idle producers. The table of producers has no timestamps. So each expiry command stores a [`Mark`] with its
//! time and the newest append. The next one forgets the producers that haven't appended since that mark
//! (docs/design/publishing.md).

use serde::{Deserialize, Serialize};

use super::PartitionMachine;
use crate::command::PartitionCommand;
use crate::limits::{PRODUCER_IDLE_MS, PRODUCERS_WITHOUT_EXPIRY};

/// A point in the order of appends. A producer whose last append is at or before `last_append` hasn't appended since
/// `time_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    last_append: u64,
    time_ms: u64,
}

impl PartitionMachine {
    /// The command that the leader should propose at `now_ms`, if any.
    pub fn producer_expiry_due(&self, now_ms: u64) -> Option<PartitionCommand> {
        let is_old = self.parts.producer_mark.is_none_or(|mark| mark.time_ms.abs_diff(now_ms) >= PRODUCER_IDLE_MS);
        (is_old && self.producers.of_clients().nth(PRODUCERS_WITHOUT_EXPIRY).is_some())
            .then_some(PartitionCommand::ExpireProducers { time_ms: now_ms, idle_ms: PRODUCER_IDLE_MS })
    }

    pub(super) fn expire_producers(&mut self, time_ms: u64, idle_ms: u64) {
        match self.parts.producer_mark {
            Some(mark) if mark.time_ms.abs_diff(time_ms) < idle_ms => return,
            Some(mark) if mark.time_ms < time_ms => {
                self.producers.forget_clients_through(mark.last_append, &self.producers_in_transaction());
            }
            // There is no mark yet, or it lies in the future because of a wrong clock. No producer is forgotten, and a
            // new mark is set.
            _ => {}
        }
        self.parts.producer_mark = Some(Mark { last_append: self.producers.last_append(), time_ms });
    }
}
