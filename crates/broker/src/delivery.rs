//! Delivers the messages of subscriptions. `dispatch` runs at a partition's leader, and `consumers` attaches a consumer
//! at any node to that leader. `owed` answers which messages a subscription has yet to finish.

pub(crate) mod consumers;
pub mod convert;
pub(crate) mod dispatch;
pub(crate) mod owed;
