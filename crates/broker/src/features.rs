//! One folder for each feature. All features use the same names for their modules:
//!
//! | module | contents |
//! |---|---|
//! | `api` | the operations of clients, as methods of `Session` |
//! | `task` | background work |
//! | `engine` | the state that a node keeps for the feature. It never sees a `Session` |
//! | `convert` | conversions from and to the messages of `quorate.v1` |
//!
//! A feature that has only operations needs none of these modules. The broker's layers below `features` may import a
//! feature's `engine`, and nothing else of the feature.

pub(crate) mod backup;
pub(crate) mod blobs;
pub(crate) mod bus;
pub(crate) mod catalog;
pub(crate) mod diagnostics;
pub(crate) mod erasure;
pub(crate) mod iam;
pub(crate) mod kafka;
pub(crate) mod kv;
pub(crate) mod messages;
pub(crate) mod push;
pub(crate) mod requests;
pub(crate) mod retention;
pub(crate) mod rewrites;
pub(crate) mod routes;
pub(crate) mod sagas;
pub(crate) mod schedules;
pub(crate) mod schemas;
pub(crate) mod streams;
pub(crate) mod subscriptions;
pub(crate) mod tier;
pub(crate) mod topics;
pub(crate) mod transactions;
