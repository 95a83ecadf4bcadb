//! Generates test steps for a subscription. Few keys, short times and small limits make the steps interact.

use proptest::prelude::{Just, Strategy, any, prop_oneof};
use quorate_model::RetryPolicy;
use quorate_model::partition::subscription::deliver::{DeliverySettings, DispatchLimits, KeyLimits, SessionId};

/// One step of a generated test. Times are in milliseconds.
#[derive(Clone, Debug)]
pub(crate) enum Command {
    Publish(Vec<Draft>),
    /// A subscriber grants credit for more messages. It joins first if it is new.
    Grant {
        session: u64,
        messages: u64,
        /// Whether the credit arrives while the dispatcher is delivering.
        is_late: bool,
    },
    /// A subscriber disconnects. Its in-flight messages optionally stay leased until their ack deadline.
    Leave {
        session: u64,
        keeps: bool,
    },
    /// The leader performs a limited number of the log reads that the dispatcher requests, then delivers.
    Deliver {
        reads: usize,
        at_a_time: usize,
    },
    /// A subscriber acks, nacks, releases or extends consecutive deliveries, starting `back` before the last one.
    Respond {
        what: AckAction,
        back: usize,
        count: usize,
    },
    /// The leader proposes its pending settlement, unless a proposal is already in flight.
    Propose {
        all: bool,
    },
    /// The proposal in flight is applied, and the leader gets the reply.
    Commit,
    /// The leader fails. Its proposal may still be applied, and the next leader may have the same term.
    Fail {
        is_carried_out: bool,
        is_same_term: bool,
    },
    /// A planned transfer of leadership. The leader commits all settlements, and the next leader continues the leases
    /// of the sessions that [`keeps_leases`] names. All sessions then rejoin with their credit.
    Transfer,
    Advance(u64),
    /// Delayed messages that are due are released.
    Release,
    /// Closes the open log segment.
    CloseSegment,
    /// Trims the log segments that end within the first `percent` of the log.
    Trim {
        percent: u64,
    },
    /// Seeks the subscription to the offset at `percent` of the log.
    Seek {
        percent: u64,
        is_carried_out_before: bool,
    },
    /// The oldest pending dead letter is published.
    SendLetter,
}

/// Whether a session asks to keep its leases through a transfer of leadership. Sessions 1 and 2 do, so that the test
/// covers one session that prefetches and one that doesn't.
pub(crate) fn keeps_leases(session: SessionId) -> bool {
    session.0 <= 2
}

/// A subscriber's response to a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckAction {
    Ack,
    Nack { pause_ms: Option<u64> },
    Release,
    Extend { by_ms: u64 },
}

/// A message to be published.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Draft {
    pub(crate) key: Option<u8>,
    pub(crate) priority: u8,
    pub(crate) delay_ms: Option<u64>,
    pub(crate) lives_ms: Option<u64>,
    /// Whether the subscription's filter matches the message.
    pub(crate) wanted: bool,
}

/// A generated test case: a subscription's settings and the steps to run.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    pub(crate) rules: DeliverySettings,
    pub(crate) bounds: DispatchLimits,
    pub(crate) commands: Vec<Command>,
    /// Whether the leader changes once more after the last step.
    pub(crate) ends_with_failover: bool,
}

fn any_draft() -> impl Strategy<Value = Draft> {
    let key = prop_oneof![2 => Just(None), 5 => (0_u8..3).prop_map(Some)];
    let priority = prop_oneof![5 => Just(0_u8), 1 => Just(2), 1 => Just(9)];
    let delay_ms = prop_oneof![5 => Just(None), 1 => (1_u64..30).prop_map(Some)];
    let lives_ms = prop_oneof![8 => Just(None), 1 => (1_u64..40).prop_map(Some)];
    let wanted = prop_oneof![8 => Just(true), 1 => Just(false)];
    (key, priority, delay_ms, lives_ms, wanted).prop_map(|(key, priority, delay_ms, lives_ms, wanted)| Draft {
        key,
        priority,
        delay_ms,
        lives_ms,
        wanted,
    })
}

fn any_ack_action() -> impl Strategy<Value = AckAction> {
    let pause_ms = prop_oneof![2 => Just(None), 1 => Just(Some(0)), 2 => (1_u64..15).prop_map(Some)];
    prop_oneof![
        6 => Just(AckAction::Ack),
        4 => pause_ms.prop_map(|pause_ms| AckAction::Nack { pause_ms }),
        2 => Just(AckAction::Release),
        1 => (1_u64..30).prop_map(|by_ms| AckAction::Extend { by_ms }),
    ]
}

fn any_command() -> impl Strategy<Value = Command> {
    let session = || 1_u64..5;
    let back = prop_oneof![6 => 0_usize..6, 2 => 0_usize..40];
    prop_oneof![
        6 => proptest::collection::vec(any_draft(), 1..7).prop_map(Command::Publish),
        5 => (session(), 0_u64..6, prop_oneof![4 => Just(false), 1 => Just(true)])
            .prop_map(|(session, messages, is_late)| Command::Grant { session, messages, is_late }),
        1 => (session(), any::<bool>()).prop_map(|(session, keeps)| Command::Leave { session, keeps }),
        12 => (0_usize..6, 1_usize..5).prop_map(|(reads, at_a_time)| Command::Deliver { reads, at_a_time }),
        6 => (1_usize..5).prop_map(|at_a_time| Command::Deliver { reads: 1_000, at_a_time }),
        16 => (any_ack_action(), back, 1_usize..4)
            .prop_map(|(what, back, count)| Command::Respond { what, back, count }),
        5 => any::<bool>().prop_map(|all| Command::Propose { all }),
        6 => Just(Command::Commit),
        2 => any::<(bool, bool)>()
            .prop_map(|(is_carried_out, is_same_term)| Command::Fail { is_carried_out, is_same_term }),
        3 => Just(Command::Transfer),
        5 => (1_u64..15).prop_map(Command::Advance),
        3 => Just(Command::Release),
        2 => Just(Command::CloseSegment),
        2 => (0_u64..=100).prop_map(|percent| Command::Trim { percent }),
        1 => (0_u64..=100, any::<bool>())
            .prop_map(|(percent, is_carried_out_before)| Command::Seek { percent, is_carried_out_before }),
        1 => Just(Command::SendLetter),
    ]
}

fn bound(small: std::ops::Range<usize>) -> impl Strategy<Value = usize> {
    prop_oneof![1 => small, 2 => Just(1_000)]
}

pub(crate) fn any_program(length: usize) -> impl Strategy<Value = Program> {
    let retry = prop_oneof![
        Just(RetryPolicy::Immediate),
        Just(RetryPolicy::Fixed { pause_ms: 7 }),
        Just(RetryPolicy::Explicit { pauses_ms: vec![0, 12] }),
    ];
    let rules = (retry, proptest::option::of(1_u32..4), prop_oneof![1 => Just(false), 3 => Just(true)]).prop_map(
        |(retry, max_attempts, ordered)| DeliverySettings { ack_deadline_ms: 20, retry, max_attempts, ordered },
    );

    let keys = (bound(1..5), bound(1..6), bound(1..4)).prop_map(|(queue, queues_total, batch)| KeyLimits {
        queue,
        queues_total,
        batch,
    });
    // Each of the six priority lanes needs one settled interval, so the interval limit starts at 7.
    let bounds = (bound(1..6), bound(7..12), bound(1..6), bound(1..3), keys).prop_map(
        |(unsettled, intervals, read_ahead, dead_letters, keys)| DispatchLimits {
            unsettled,
            intervals,
            errors: 0,
            read_ahead,
            dead_letters,
            keys,
        },
    );

    let commands = proptest::collection::vec(any_command(), 1..length);
    (rules, bounds, commands, any::<bool>()).prop_map(|(rules, bounds, commands, ends_with_failover)| Program {
        rules,
        bounds,
        commands,
        ends_with_failover,
    })
}
