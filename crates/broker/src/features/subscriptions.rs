//! The administration of subscriptions. The folder `delivery` delivers their messages.

pub(crate) mod api;
pub mod convert;
