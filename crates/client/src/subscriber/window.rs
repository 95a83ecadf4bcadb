//! [`Window`]: the flow-control credit of one stream. While the node has enough credit, more is granted only together
//! with the next acks, because a separate request costs both sides a wake-up.

use quorate_proto::v1 as pb;

use crate::routing::RoutingMode;

/// The upper limit of [`Window::short_at`]. A very large window needs it, because a node caps the credit that it
/// accepts, and would run out before a quarter of that window is spent.
const SHORT_AT_MAX: pb::Credit = pb::Credit { messages: 256, bytes: 4 << 20, taken: 0, ends: false };

#[derive(Debug)]
pub(super) struct Window {
    mode: RoutingMode,
    /// The number of messages that the stream should have in flight at most.
    size: u32,
    /// The credit for messages that is in use: unspent at the node, or spent and not withheld since.
    issued: u32,
    /// Once the node has spent this much credit on deliveries, it may soon have none left. The credit of settled
    /// messages is then granted again without waiting for the next request.
    short_at: pb::Credit,
    /// Credit spent on deliveries and not granted again.
    spent: pb::Credit,
    /// The part of `spent` whose messages are settled.
    freed: pb::Credit,
}

impl Window {
    pub(super) fn new(size: pb::Credit, mode: RoutingMode) -> Self {
        let mut window = Self {
            mode,
            size: size.messages,
            issued: size.messages,
            short_at: pb::Credit::default(),
            spent: pb::Credit::default(),
            freed: pb::Credit::default(),
        };
        if mode == RoutingMode::Direct {
            window.short_at.bytes = SHORT_AT_MAX.bytes.min(size.bytes / 4);
        }
        window.resize(size.messages);
        window
    }

    pub(super) fn size(&self) -> u32 {
        self.size
    }

    /// The next grant enlarges the window. It shrinks as messages are settled, because credit can't be revoked.
    pub(super) fn resize(&mut self, messages: u32) {
        self.size = messages;
        // A forwarding node splits the credit among the leaders, so it may run short at any time.
        if self.mode == RoutingMode::Direct {
            self.short_at.messages = SHORT_AT_MAX.messages.min(messages / 4);
        }
    }

    pub(super) fn is_shrinking(&self) -> bool {
        self.issued > self.size
    }

    /// Records a delivery.
    pub(super) fn spend(&mut self, bytes: u64) {
        self.spent.messages += 1;
        self.spent.bytes += bytes;
    }

    /// Records that a delivery was settled.
    pub(super) fn free(&mut self, bytes: u64) {
        self.freed.messages += 1;
        self.freed.bytes += bytes;
    }

    /// Takes the credit to grant now: all that is freed if a request is being sent anyway, or if the node is running
    /// short.
    pub(super) fn grant(&mut self, is_sending: bool) -> pb::Credit {
        let is_short = self.spent.messages >= self.short_at.messages || self.spent.bytes >= self.short_at.bytes;
        if !is_sending && !is_short && self.issued >= self.size {
            return pb::Credit::default();
        }
        self.spent.messages -= self.freed.messages;
        self.spent.bytes -= self.freed.bytes;
        let freed = std::mem::take(&mut self.freed);
        let in_use = self.issued.saturating_sub(freed.messages);
        self.issued = in_use.max(self.size);
        pb::Credit { messages: self.issued - in_use, ..freed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credit(messages: u32, bytes: u64) -> pb::Credit {
        pb::Credit { messages, bytes, taken: 0, ends: false }
    }

    /// A window in which one message of 10 bytes was delivered and settled.
    fn with_one_freed(size: pb::Credit) -> Window {
        let mut window = Window::new(size, RoutingMode::Direct);
        window.spend(10);
        window.free(10);
        window
    }

    #[test]
    fn a_small_credit_grant_is_piggybacked_once_on_the_next_request() {
        let mut window = with_one_freed(credit(100, 1_000));
        assert_eq!(
            [false, true, true].map(|is_sending| window.grant(is_sending)),
            [credit(0, 0), credit(1, 10), credit(0, 0)]
        );
    }

    #[test]
    fn a_small_flow_control_window_grants_freed_credit_without_waiting_for_another_request() {
        for size in [credit(1, 1_000), credit(7, 1_000), credit(100, 1), credit(100, 40)] {
            assert_eq!(with_one_freed(size).grant(false), credit(1, 10), "{size:?}");
        }
    }

    #[test]
    fn a_window_grows_at_once_and_shrinks_as_messages_are_settled() {
        let mut window = Window::new(credit(4, 1_000), RoutingMode::Direct);
        window.resize(6);
        assert_eq!(window.grant(false), credit(2, 0));
        window.resize(4);
        let mut settle_one = || {
            window.spend(10);
            window.free(10);
            window.grant(true)
        };
        assert_eq!([settle_one(), settle_one(), settle_one()], [credit(0, 10), credit(0, 10), credit(1, 10)]);
    }

    #[test]
    fn a_forwarding_node_gets_credit_at_once() {
        let mut window = Window::new(credit(100, 1_000), RoutingMode::Forwarded);
        window.spend(10);
        window.free(10);
        assert_eq!(window.grant(false), credit(1, 10));
    }

    #[test]
    fn deferred_credit_is_granted_once_enough_further_deliveries_arrive() {
        let small = credit(100, 1_000);
        let huge = credit(u32::MAX, u64::MAX);
        for (size, deliveries, bytes) in [(small, 24, 0), (small, 1, 240), (huge, 255, 0), (huge, 1, 4 << 20)] {
            let mut window = with_one_freed(size);
            assert_eq!(window.grant(false), credit(0, 0));
            (0..deliveries).for_each(|_| window.spend(bytes));
            assert_eq!(window.grant(false), credit(1, 10));
        }
    }
}
