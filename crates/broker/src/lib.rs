//! The broker: everything between a protocol and a Raft group.
//!
//! A front end serves each request with a [`Session`], which carries the caller and checks permissions, quotas and
//! draining. The server starts a [`node::BrokerNode`]. This crate decides nothing that lasts: every durable change is a
//! command that a group replicates and the model applies.
//!
//! A module imports only modules that stand below it in this table. `cargo xtask verify` reads the order from here.
//!
//! | module | what it does |
//! |---|---|
//! | `node` | starts and stops a broker |
//! | `peer` | serves other nodes |
//! | `grpc` | gives a gRPC call its session, and counts it |
//! | `session` | the operations of clients |
//! | `tasks` | background work: opens replicas, moves and balances them, applies retention, publishes the audit log |
//! | `push` | posts the messages of push subscriptions, through the server's HTTP client |
//! | `routes` | moves messages between topics |
//! | `membership` | bootstrap, joining, registration, certificates, readiness |
//! | `broker` | holds the parts of one node |
//! | `coordinator` | coordinates Kafka's consumer groups and transactions in led partitions |
//! | `sagas` | follows the sagas of led partitions, to time their claims and to count them |
//! | `schedules` | the times and messages of schedules, and which are due in led partitions |
//! | `activity` | samples of rates and backlogs of the last hour |
//! | `repliers` | programs that answer requests |
//! | `consumers` | attaches consumers to leaders, at this node or at others; tells the state of a message |
//! | `transactions` | commits transactions, and appends their messages to other partitions |
//! | `convert` | converts between `quorate.v1` and the broker's types |
//! | `dispatch` | delivers a subscription's messages at a partition's leader |
//! | `rules` | checks a new message against the rules of its topic |
//! | `access` | callers, permissions and quotas |
//! | `routing` | the cluster map, and appends and reads at leaders |
//! | `status` | what the tasks for cleanup and for the tier are doing |
//! | `schemas` | compiles schemas, and checks messages against them |
//! | `forecasts` | the trends of backlogs and of the disk, and recent losses |
//! | `blobs` | keeps large payloads in a shared store |
//! | `tier` | writes and reads the objects with older messages |
//! | `objects` | calls an object store, and encrypts its objects |
//! | `net`, `framing` | connections and TLS; the bodies of streams |
//! | `background` | runs background tasks, and records their failures |
//! | `metrics` | metrics, spans and the access log |
//! | `partition`, `last_backup` | parts of the cluster map: one partition, and the record of the last backup |
//! | `error`, `failure` | errors for callers, and faults that stop the node |
//! | `deadline`, `settings` | the time that a request has, and configured limits |
//! | `push_policy`, `push_shutdown` | the URLs and addresses to which a node may post; the end of its posts |
//! | `limits`, `memory`, `pacing` | fixed limits, pools of memory, and yielding after costly work |
//! | `mutation` | generates input for the property tests of parsers |

// The futures of requests are nested more deeply than the compiler's default of 128.
#![recursion_limit = "256"]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests have no runner for background tasks"))]

mod access;
mod activity;
pub mod background;
pub mod blobs;
mod broker;
mod consumers;
pub mod convert;
mod coordinator;
mod deadline;
mod dispatch;
pub mod error;
mod failure;
mod forecasts;
pub mod framing;
pub mod grpc;
mod last_backup;
pub mod limits;
mod membership;
pub mod memory;
pub mod metrics;
#[cfg(test)]
#[path = "../../schema/src/mutation.rs"]
mod mutation;
mod net;
pub mod node;
mod objects;
mod pacing;
mod partition;
mod peer;
pub mod push;
pub mod push_policy;
mod push_shutdown;
mod repliers;
mod routes;
mod routing;
mod rules;
mod sagas;
mod schedules;
pub mod schemas;
mod session;
pub mod settings;
mod status;
mod tasks;
pub mod tier;
mod transactions;

pub use access::needs::Needs;
pub use access::tokens;
pub use broker::Broker;
pub use consumers::attach::Lost;
pub use deadline::{Deadline, Expired};
pub use dispatch::{AckAction, AckKind, AckOutcome, AckResult, Credit, Delivery, DeliveryMemory};
pub use error::ApiError;
pub use membership::older_copy::refuse_older_copy;
pub use membership::{identity, readiness};
pub use net::connections;
pub use session::{
    Appender, Consumer, ConsumerEvent, Governed, NewMessage, Publish, Published, PullOptions, Pulled, Responses,
    Session, SubscribeOptions,
};

pub use access::caller::hide_keys;
pub use access::scram;
pub use coordinator::consumer::HeartbeatError;
pub use coordinator::groups;
pub use session::kafka::{log as kafka_log, share as kafka_share, transactions as kafka_transactions};
pub use session::topic_options::{LocalLogs, TopicPlan};
pub use session::{MetadataChanges, Principal};
