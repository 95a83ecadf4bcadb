//! The progress of cleanup and of the tier. The tasks write it, and status and metrics read it.

pub(crate) mod cleanup;
mod holds;
pub(crate) mod tier;
