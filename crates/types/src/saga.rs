//! Sagas: their definition, their stored state, and the one function that changes it.
//!
//! A saga is a stream of JSON states in the keyed topic `BUS.sagas`. Brokers append them, and so do the Rust workers of
//! earlier releases. The format is therefore fixed; docs/clients/bus-protocol.md specifies it.

mod decode;
mod definition;
mod names;
mod state;
#[cfg(test)]
mod tests;
mod transition;

pub use self::definition::{SagaError, SagaStep, check_id, check_reason, check_steps, step};
pub use self::names::{
    DEADLINE, NEXT, bus_of, deadlines_subscription, failed_topic, filter, sagas_topic, step_subscription,
};
pub use self::state::{SagaFailure, SagaIntervention, SagaState, SagaStatus};
pub use self::transition::{SagaEvent, Transition, doubling_pause, transition, transition_with_further_attempts};

/// Longest id of a saga.
pub const ID_BYTES_MAX: usize = 100;

/// Maximum number of steps of one saga.
pub const STEPS_MAX: usize = 100;

/// Longest timeout of a step.
pub const TIMEOUT_MS_MAX: u64 = 12 * 60 * 60 * 1_000;

/// Largest encoded state, with its input and results. The rest of a message's size limit is reserved for the errors and
/// interventions that are added later.
pub const STATE_BYTES_MAX: usize = 768 << 10;

/// Longest JSON text that is parsed. The limit is needed because parsed values take many times as much memory as their
/// text.
pub const JSON_BYTES_MAX: usize = 1 << 20;

/// Longest text of an error or a reason in a state.
pub const TEXT_BYTES_MAX: usize = 512;

/// The ack deadline of the subscriptions of sagas. If a worker dies before it has claimed a delivered step, the step is
/// delivered again after this time.
pub const ACK_DEADLINE: std::time::Duration = std::time::Duration::from_secs(5);

/// The time that a claim lasts beyond its step's timeout. Both are counted from just before the worker sent the claim,
/// and the worker must have stopped its handler by then.
pub const CLAIM_TIME: std::time::Duration = std::time::Duration::from_secs(1);
