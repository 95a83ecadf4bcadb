//! The history of a run: the clients' requests and responses, in order.
//!
//! An operation begins with `invoke`, and ends as `ok`, `fail` (certainly not executed) or `unknown` (perhaps
//! executed). Checkers see only the history, so a recorded one can be checked again later.

mod action;
mod counters;
mod kafka;
mod recorder;
mod schedules;
mod store;

use serde::{Deserialize, Serialize};

pub use self::action::{Action, DeadLetter, DeliveryOptions, Purpose, Seen, Settled, TopicOperation};
pub use self::counters::Counters;
pub use self::kafka::KafkaAction;
pub(crate) use self::recorder::Reservation;
pub use self::recorder::{History, Op, Recorder};
pub use self::schedules::{Occurrences, Reminder, ScheduleAction};
pub use self::store::{StoreAction, ValueOperation};

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Time since the start of the run.
    pub at_ms: u64,
    /// The name of a client, or `nemesis`.
    pub process: String,
    /// Number of the operation, the same in its first and its last event.
    pub op: u64,
    /// Whether the operation begins here, or how it ends.
    pub phase: Phase,
    /// The operation, with its results if it has ended.
    #[serde(flatten)]
    pub action: Action,
}

/// The start of an operation, or its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// It begins.
    Invoke,
    /// It was executed.
    Ok,
    /// It was not executed and never will be.
    Fail,
    /// It may or may not have been executed.
    Unknown,
}
