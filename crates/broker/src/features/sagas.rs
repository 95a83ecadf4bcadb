//! Sagas: sequences of steps, which are compensated if one of them fails.

pub(crate) mod api;
pub(crate) mod convert;
pub(crate) mod engine;
pub(crate) mod task;
