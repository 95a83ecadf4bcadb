//! The length of a round-robin *turn*: how many consecutive messages one subscriber gets (docs/design/delivery.md).
//!
//! Round robin by single messages splits each batch among all subscribers, and every part costs a delivery, an ack and
//! an answer on the network. So turns grow longer while all subscribers are fast and busy.

/// Maximum time that a subscriber should need for the messages of one round-robin turn.
const WORK_MS: u64 = 20;

/// The period over which acks are counted. A round-robin turn has at most as many messages as a period had acks. So at
/// low load, messages are distributed one by one, however fast the subscribers are.
const SAMPLE_MS: u64 = 250;

/// The speed at which one session acknowledges the messages of one partition.
#[derive(Clone, Debug, Default)]
pub(super) struct Pace {
    /// Consecutive acks of messages that were delivered at the same time.
    delivery: Acks,
    /// Messages that the session would acknowledge in [`WORK_MS`], at the rate of its recent deliveries.
    speed: u64,
    /// The acks of the current sampling period.
    sample: Acks,
    /// Number of acks in the previous sampling period.
    load: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Acks {
    since_ms: u64,
    count: u64,
}

impl Pace {
    /// Counts an ack that arrives at `now_ms`.
    pub(super) fn count_ack(&mut self, delivered_ms: u64, now_ms: u64) {
        if self.delivery.since_ms != delivered_ms {
            self.delivery = Acks { since_ms: delivered_ms, count: 0 };
        }
        self.delivery.count += 1;
        self.sample.count += 1;
        let elapsed_ms = now_ms.saturating_sub(delivered_ms).max(1);
        let speed = self.delivery.count * WORK_MS / elapsed_ms;
        // Network latency makes a few messages look slow, so only an ack later than `WORK_MS` lowers the estimate.
        self.speed = if elapsed_ms > WORK_MS { speed } else { speed.max(self.speed) };
    }

    /// Maximum number of consecutive messages that the session should get at `now_ms`; at least 1.
    pub(super) fn longest_turn(&mut self, now_ms: u64) -> u64 {
        let elapsed_ms = now_ms.saturating_sub(self.sample.since_ms);
        if elapsed_ms >= SAMPLE_MS {
            let was_idle = elapsed_ms >= 2 * SAMPLE_MS;
            self.load = if was_idle { 0 } else { self.sample.count * SAMPLE_MS / elapsed_ms };
            self.sample = Acks { since_ms: now_ms, count: 0 };
        }
        self.speed.min(self.load).max(1)
    }
}
