//! The administration of topics.

pub(crate) mod api;
pub(crate) mod convert;
pub(crate) mod options;
