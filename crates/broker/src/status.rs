//! What the tasks for cleanup and for the tier are doing. The tasks write it, and status and metrics read it.

pub(crate) mod cleanup;
pub(crate) mod tier;
