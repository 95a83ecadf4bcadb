//! The operations of Kafka's clients, and the operators' calls for their consumer groups.
//!
//! | module | operations |
//! |---|---|
//! | `log`, `batches` | checks, appends and reads batches at the local leader |
//! | `groups` | finds coordinators, serves classic groups, and lists and deletes groups |
//! | `consumer_protocol` | serves groups that use the protocol of KIP-848 |
//! | `group_offsets` | commits, fetches and deletes offsets |
//! | `consumer_groups` | serves `ConsumerGroupService` for operators |
//! | `share` | serves share groups through subscriptions |
//! | `transactions` | begins, extends and ends transactions |

mod batches;
pub(crate) mod consumer_groups;
mod consumer_protocol;
mod group_offsets;
mod groups;
pub mod log;
pub mod share;
pub mod transactions;
