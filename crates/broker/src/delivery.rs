//! Delivers the messages of subscriptions. `dispatch` runs at a partition's leader, and `consumers` attaches a consumer
//! at any node to that leader.

pub(crate) mod consumers;
pub mod convert;
pub(crate) mod dispatch;
