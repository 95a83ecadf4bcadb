//! [`Stagger`]: a node's offset in the cycles of background work (docs/design/background-work.md).
//!
//! Replicas store the same bytes at the same time, so they would also flush, collect and scrub at the same time.
//! A quorum hides one slow replica, but not all of them.

use std::time::Duration;

use quorate_model::NodeId;

/// The number of positions in a cycle. Each node id has a position of its own.
const POSITIONS: u32 = 1 << 16;
/// The distance between the positions of consecutive node ids: [`POSITIONS`] divided by the golden ratio. That ratio
/// spreads any number of consecutive ids almost evenly, so a node needn't know how many others there are.
const POSITIONS_PER_ID: u64 = 40_503;

/// A node's position in every cycle of background work. It depends only on the node's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stagger(u32);

impl Stagger {
    /// The position of a node.
    #[must_use]
    pub fn of(node: NodeId) -> Stagger {
        let position = node.get().wrapping_mul(POSITIONS_PER_ID) % u64::from(POSITIONS);
        Stagger(u32::try_from(position).unwrap_or_default())
    }

    /// The node's offset in a cycle that lasts `period`. It is less than the period.
    #[must_use]
    pub fn offset_in(self, period: Duration) -> Duration {
        period / POSITIONS * self.0
    }

    /// The node's offset in a cycle of `files` files. It is less than that number.
    pub(crate) fn offset_in_files(self, files: u32) -> u32 {
        files * self.0 / POSITIONS
    }

    /// The time from the moment `since_epoch` until the node's next turn, which is at most `period`. The node has one
    /// turn in each period of the wall clock. If the nodes' clocks differ, their turns are merely spread less evenly.
    #[must_use]
    pub fn until_turn(self, since_epoch: Duration, period: Duration) -> Duration {
        let periods = since_epoch.div_duration_f64(period) - f64::from(self.0) / f64::from(POSITIONS);
        let seconds = period.as_secs_f64() * (1.0 - periods.rem_euclid(1.0));

        // The conversion fails only for a period of zero, or for one that is nearly the largest duration.
        Duration::try_from_secs_f64(seconds).unwrap_or(period)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn stagger(node: u64) -> Stagger {
        Stagger::of(NodeId::new(node))
    }

    #[test]
    fn three_consecutive_node_ids_have_different_offsets_in_a_cycle_of_eight_files() {
        for first in 1..=NodeId::MAX.get() - 2 {
            let offsets: BTreeSet<u32> = (first..first + 3).map(|node| stagger(node).offset_in_files(8)).collect();
            assert_eq!(offsets.len(), 3, "from node {first}");
            assert!(offsets.iter().all(|offset| *offset < 8), "from node {first}");
        }
    }

    #[test]
    fn each_node_starts_background_work_once_per_period_and_at_another_time_than_the_others() {
        let period = Duration::from_secs(10);
        let waits_ms = |second: u64| {
            let since_epoch = Duration::from_secs(1_800_000_000 + second);
            [1, 2, 3].map(|node| stagger(node).until_turn(since_epoch, period).as_millis())
        };

        assert_eq!(waits_ms(0), [6_180, 2_360, 8_540]);
        assert_eq!(waits_ms(7), [9_180, 5_360, 1_540]);
        assert_eq!(waits_ms(10), waits_ms(0));
        assert_eq!(stagger(1).offset_in(period).as_millis(), 6_180);
    }

    #[test]
    fn a_node_does_not_wait_for_its_turn_in_a_cycle_of_zero_length() {
        assert_eq!(stagger(1).until_turn(Duration::from_secs(5), Duration::ZERO), Duration::ZERO);
    }
}
