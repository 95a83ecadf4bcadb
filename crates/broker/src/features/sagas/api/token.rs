//! Checks a [`Token`] against its request and against the saga's state.

use quorate_model::Reason;
use quorate_model::saga::SagaState;

use super::store::StoredState;
use super::subscription_of;
use crate::features::sagas::engine::token::Token;
use crate::platform::error::ApiError;

/// The attribute in which a claim stores the ack id of its token. By it, a repeated `TakeSagaStep` recognises its own
/// claim, and `ReportSagaStep` the claim that it reports on.
pub(super) const CLAIMED: &str = "claimed_with";

/// The attribute in which a reported outcome stores the ack id of its token. By it, a repeated `ReportSagaStep`
/// recognises that it was already accepted.
pub(super) const REPORTED: &str = "reported_with";

impl<'a> Token<'a> {
    /// Parses the field `token` of a request for a bus.
    pub(super) fn of_request(bus: &str, text: &'a str) -> Result<Self, ApiError> {
        let token = Self::parse(text).filter(|it| !it.saga_id.is_empty() && subscription_of(bus, it.step).is_ok());
        token.ok_or_else(|| ApiError::invalid(Reason::InvalidArgument, "token", text, "a token from PollSagaSteps"))
    }

    /// Whether the saga still waits for the delivered step.
    pub(super) fn is_current(&self, state: &SagaState) -> bool {
        state.turn == self.turn && state.next() == self.step
    }

    /// Whether a state is the claim that was taken with this token.
    pub(super) fn has_claimed(&self, stored: &StoredState) -> bool {
        stored.state.claimed && self.is_current(&stored.state) && stored.claimed_with == Some(self.ack_id)
    }
}
