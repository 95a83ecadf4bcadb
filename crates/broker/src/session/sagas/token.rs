//! [`Token`]: names one delivery of a saga's step, and the attempt that is claimed with it.

use std::fmt;

use quorate_model::saga::SagaState;
use quorate_model::{AckId, Reason};

use super::store::Stored;
use super::subscription_of;
use crate::error::ApiError;

/// The attribute of a claim that has the ack id of its token. It identifies a repeated take, and the claim's report.
pub(super) const CLAIMED: &str = "claimed_with";

/// The attribute of a reported outcome that has the ack id of its token. It identifies a repeated report.
pub(super) const REPORTED: &str = "reported_with";

/// A client can make up a token, so it grants nothing: the caller needs the permissions for the step, and the saga
/// must be at that step.
pub(super) struct Token<'a> {
    pub(super) step: &'a str,
    pub(super) ack_id: AckId,
    /// The turn of the delivered state.
    pub(super) turn: u64,
    pub(super) saga_id: &'a str,
}

impl<'a> Token<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let mut parts = text.splitn(4, '/');
        let (step, ack_id, turn, saga_id) = (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
        Some(Self { step, ack_id: AckId::parse(ack_id).ok()?, turn: turn.parse().ok()?, saga_id })
    }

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
    pub(super) fn has_claimed(&self, stored: &Stored) -> bool {
        stored.state.claimed && self.is_current(&stored.state) && stored.claimed_with == Some(self.ack_id)
    }
}

impl fmt::Display for Token<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}/{}", self.step, self.ack_id, self.turn, self.saga_id)
    }
}
