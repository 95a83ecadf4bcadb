//! Named invariants. Tests and development builds check them after each step. A release build never does, because
//! applying a command must not panic.

/// An invariant that doesn't hold, by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("violated invariant: {0}")]
pub struct Violation(pub &'static str);

/// Fails with the invariant's name unless it holds.
pub fn require(name: &'static str, holds: bool) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation(name)) }
}
