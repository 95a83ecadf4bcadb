//! [`HandlerAttempt`]: the facts by which logs and spans identify one call of a handler.

use std::sync::Arc;

use quorate_types::MessageId;
use tracing::{error, warn};

use super::Delivery;

/// The names of a subscriber in logs and spans.
#[derive(Debug, Default)]
pub(super) struct SubscriberNames {
    pub(super) subscription: String,
    pub(super) label: Option<String>,
}

/// One call of a handler; from [`HandlerSlot::attempt`](crate::HandlerSlot::attempt).
#[derive(Debug, Clone)]
pub struct HandlerAttempt {
    names: Arc<SubscriberNames>,
    /// The message's id.
    pub message_id: MessageId,
    /// See [`Delivery::attempt`].
    pub number: u32,
    /// See [`Delivery::attempts_left`].
    pub left: Option<u32>,
}

impl HandlerAttempt {
    pub(super) fn of(delivery: &Delivery, names: &Arc<SubscriberNames>) -> Self {
        let message_id = delivery.message.message_id;
        Self { names: Arc::clone(names), message_id, number: delivery.attempt, left: delivery.attempts_left }
    }

    /// The name of the subscription.
    #[must_use]
    pub fn subscription(&self) -> &str {
        &self.names.subscription
    }

    /// The subscriber's [label](crate::SubscriberBuilder::label).
    #[must_use]
    pub fn label(&self) -> Option<&str> {
        self.names.label.as_deref()
    }

    /// Returns the attempt of another delivery of the same message.
    pub(super) fn repeated_by(&self, redelivery: &Delivery) -> Self {
        Self::of(redelivery, &self.names)
    }

    /// Logs a failure that ends the message's attempts as an error, so that error trackers report it.
    pub(super) fn log_failure(&self, error: &str, is_permanent: bool) {
        let handler = self.label().unwrap_or(self.subscription());
        if is_permanent || self.left == Some(0) {
            error!(handler, message_id = %self.message_id, attempt = self.number, error, "the last attempt failed");
        } else {
            warn!(handler, message_id = %self.message_id, attempt = self.number, error, "an attempt failed");
        }
    }
}
