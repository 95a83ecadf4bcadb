//! `SagaService`. A saga is an event stream in the topic `BUS.sagas`, and each message holds its whole state. An
//! operation reads the last state, applies the model's transition, and appends the result if the stream is unchanged.
//! Any node can do that. A client may also append states itself, possibly at the same time.
//!
//! Before a worker runs an attempt of a step, a state called a claim is appended. It keeps other workers from running
//! that step until the attempt is reported or has timed out.
//!
//! | module | what it does |
//! |---|---|
//! | `start` | starts a saga, and creates the subscriptions that its steps lack |
//! | `poll`, `token` | turn the deliveries of a step into tokens, and check those tokens |
//! | `take`, `report` | claim an attempt, and store its outcome |
//! | `retries` | decides whether a failed attempt counts, and the pause after it |
//! | `query`, `intervene` | get and list; retry and skip |
//! | `store` | reads and appends states |

mod intervene;
pub(super) mod poll;
mod query;
mod report;
mod retries;
mod start;
pub(super) mod store;
mod take;
mod token;

use std::time::Duration;

use quorate_model::saga::{SagaError, sagas_topic, step_subscription};
use quorate_model::{Reason, SubscriptionName, TopicName};

use crate::features::bus::engine::invalid_name;
use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PULL_WAIT_MS_MAX;

/// The most time that a request's `wait` leaves before the request's deadline, for the work after the wait.
const WAIT_MARGIN_MAX: Duration = Duration::from_secs(3);

impl From<SagaError> for ApiError {
    fn from(error: SagaError) -> Self {
        Self::new(error.reason(), error.to_string())
    }
}

/// The topic of a bus's sagas.
fn topic_of(bus: &str) -> Result<String, ApiError> {
    let topic = TopicName::parse_plain(bus).and_then(|_| TopicName::parse(&sagas_topic(bus)));
    topic.map(|topic| topic.to_string()).map_err(|error| invalid_name("bus", &error))
}

/// The subscription that delivers `do:ACTION` or `undo:COMPENSATION`.
fn subscription_of(bus: &str, step: &str) -> Result<SubscriptionName, ApiError> {
    let malformed = || ApiError::invalid(Reason::InvalidArgument, "step", step, "do:ACTION or undo:COMPENSATION");
    step_subscription(bus, step).ok_or_else(malformed)?.map_err(|error| invalid_name("step", &error))
}

/// The time at which a request's `wait` ends. That is early enough to answer before the deadline.
fn wait_until(wait: Option<prost_types::Duration>, deadline: Deadline) -> Result<Deadline, ApiError> {
    let wait_ms = wait.map_or(Ok(0), |wait| convert::duration_ms(wait, "wait", 0..=PULL_WAIT_MS_MAX))?;
    let remaining = deadline.remaining();
    Ok(Deadline::after(Duration::from_millis(wait_ms).min(remaining - (remaining / 2).min(WAIT_MARGIN_MAX))))
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
