//! [`Token`]: names one delivery of a saga's step, and the attempt that is claimed with it.

use std::fmt;

use quorate_model::AckId;

/// A client can make up a token, so it grants nothing: the caller needs the permissions for the step, and the saga
/// must be at that step.
pub(crate) struct Token<'a> {
    pub(crate) step: &'a str,
    pub(crate) ack_id: AckId,
    /// The `turn` of the delivered state. If the saga has another turn by now, the token is outdated.
    pub(crate) turn: u64,
    pub(crate) saga_id: &'a str,
}

impl<'a> Token<'a> {
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let mut parts = text.splitn(4, '/');
        let step = parts.next()?;
        let ack_id = parts.next()?;
        let turn = parts.next()?;
        let saga_id = parts.next()?;
        Some(Self { step, ack_id: AckId::parse(ack_id).ok()?, turn: turn.parse().ok()?, saga_id })
    }
}

impl fmt::Display for Token<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}/{}", self.step, self.ack_id, self.turn, self.saga_id)
    }
}
