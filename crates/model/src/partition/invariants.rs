//! The invariants of a partition. Development builds check them after each command, while the state is small.
//!
//! A violation panics the replica. So an invariant must hold after every command that can be decoded, and in every
//! state that a release has stored. A rule that only a correct leader keeps is not an invariant.
//!
//! A type with private fields checks those itself. This module calls all these checks.

use super::PartitionMachine;
use super::import::Stage;
use crate::invariant::{Violation, require};
use crate::sabotage;

/// A state with more entries isn't checked after each command, because a long test would take quadratic time.
const CHECKED_ENTRIES_MAX: usize = 128;

impl PartitionMachine {
    /// Checks all invariants, including those of Kafka's coordinator. The cost grows with the size of the state.
    pub fn check_invariants(&self) -> Result<(), Violation> {
        self.check_own_invariants()?;
        self.coordinator().check_invariants()
    }

    /// Panics in a development build if the command at `index` has left a small state that violates an invariant.
    pub(super) fn debug_assert_invariants(&self, index: u64) {
        if cfg!(debug_assertions)
            && self.is_small()
            && let Err(violation) = self.check_own_invariants()
        {
            // A build with planted bugs goes on, because each bug must be caught by the test that is meant for it.
            let has_planted_bugs = sabotage::warning().is_some();
            assert!(has_planted_bugs, "partition {} after log index {index}: {violation}", self.partition);
        }
    }

    /// Whether [`PartitionMachine::check_own_invariants`] visits at most [`CHECKED_ENTRIES_MAX`] entries.
    fn is_small(&self) -> bool {
        let entries = self.log_segments.kept_count()
            + self.deleted.range_count()
            + self.parts.gaps.range_count()
            + self.producers.len()
            + self.outgoing.len()
            + self.kafka_transactions().checked_entries()
            + self.subscriptions.len();

        // Counting the subscriptions' entries visits each subscription, so there must be few of them.
        entries <= CHECKED_ENTRIES_MAX && entries + self.subscriptions.checked_entries() <= CHECKED_ENTRIES_MAX
    }

    /// Checks the invariants of everything but the coordinator, which is a state machine of its own.
    fn check_own_invariants(&self) -> Result<(), Violation> {
        self.check_log()?;
        self.producers.check_invariants(self.next_offset)?;
        self.outgoing.check_invariants()?;
        self.kafka_transactions().check_invariants(self.next_offset)?;
        self.subscriptions.check_invariants(self.log_start(), self.import != Stage::NotBegun)
    }

    fn check_log(&self) -> Result<(), Violation> {
        let end = self.next_offset;
        require("start <= stable <= end", [self.log_start(), self.stable_offset(), end].is_sorted())?;
        require("the first readable offset is within the log", self.first_offset() <= end)?;
        require("the offset index ends where the log does", self.open_index_block.end_offset == end)?;

        self.log_segments.check_invariants(end)?;
        self.deleted.check_invariants(end)?;
        self.check_gaps()?;
        self.check_rewrites()?;
        self.check_tier()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::ProducerStamp;
    use crate::command::PartitionCommand;
    use crate::ids::{Offset, PartitionId, ProducerId, SubscriptionId, TopicId};
    use crate::partition::producers::Source;

    fn empty_partition() -> PartitionMachine {
        PartitionMachine::new(PartitionId::new(TopicId::new(1), 0))
    }

    /// A partition with this many subscriptions, whose log has grown without its offset index.
    fn broken_partition(subscriptions: usize) -> PartitionMachine {
        let mut machine = empty_partition();
        for id in 0..subscriptions as u64 {
            machine.subscriptions.begin(SubscriptionId::new(id), Offset::ZERO, Offset::ZERO);
        }
        machine.next_offset = Offset::new(1);
        machine
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "after log index 7: violated invariant: the offset index ends where the log does")]
    fn a_command_that_leaves_a_small_broken_state_panics() {
        broken_partition(CHECKED_ENTRIES_MAX).apply(7, PartitionCommand::Release { time_ms: 1 });
    }

    #[test]
    fn a_large_broken_state_is_found_only_by_an_explicit_check() {
        let mut machine = broken_partition(CHECKED_ENTRIES_MAX + 1);
        machine.apply(7, PartitionCommand::Release { time_ms: 1 });

        assert_eq!(machine.check_invariants(), Err(Violation("the offset index ends where the log does")));
    }

    #[test]
    fn remembering_a_batch_that_was_not_appended_violates_an_invariant() {
        let mut machine = empty_partition();
        assert_eq!(machine.check_invariants(), Ok(()));

        let stamp = ProducerStamp { id: ProducerId::new(5), epoch: 0, base_sequence: 0 };
        machine.remember_producer(stamp, Source::Plain, 1, 0, Offset::ZERO, 0);
        assert_eq!(machine.check_invariants(), Err(Violation("only appended batches count as duplicates")));
    }
}
