//! The broker: everything between a protocol and a Raft group.
//!
//! A front end, such as the gRPC or the Kafka server, serves each request with a [`Session`]. That carries the caller,
//! checks permissions and quotas, and refuses work while the node shuts down. The server starts a [`node::BrokerNode`].
//! This crate changes no durable state directly: every such change is a command that a Raft group replicates and the
//! model applies.
//!
//! A module imports only modules that stand below it in this table. A row includes the submodules that have no row of
//! their own. `cargo xtask verify` reads the order from here.
//!
//! | module | what it does |
//! |---|---|
//! | `node` | starts and stops a broker, lists its tasks, and serves other nodes |
//! | `features` | one folder for each feature, in the order of the next seven rows |
//! | `features::{blobs, diagnostics, schemas}` | |
//! | `features::{backup, catalog, kafka, kv, sagas}` | |
//! | `features::bus` | |
//! | `features::{retention, streams, subscriptions}` | |
//! | `features::topics` | |
//! | `features::{erasure, messages, rewrites}` | |
//! | `features::{iam, push, requests, routes, schedules, tier, transactions}` | |
//! | `control` | the operators' calls for nodes, replicas and leaders |
//! | `control::placement` | opens, moves, repairs and balances replicas, and chooses their leaders |
//! | `control::membership` | bootstrap, joining, registration, certificates, readiness |
//! | `session` | `Session`, `Broker`, the table of permissions; a client's publishing, reading and consuming |
//! | `features::{diagnostics::engine, kafka::engine, push::engine, requests::engine}` | state that `Broker` holds |
//! | `features::{kv::engine, sagas::engine, schedules::engine, transactions::engine}` | state that `Broker` holds |
//! | `features::bus::engine` | the names of a bus's topics and subscriptions |
//! | `delivery` | attaches consumers to leaders, at this node or at others |
//! | `delivery::dispatch` | delivers a subscription's messages at a partition's leader |
//! | `delivery::owed` | finds the messages that a subscription still owes |
//! | `access` | callers, permissions, quotas and the audit log |
//! | `log` | appends, the rules for new messages, and reads |
//! | `routing` | `Cluster`: the map, leaders, peers and the node's budgets |
//! | `log::rules::checked` | the type of messages that have passed the rules, also while they wait in `Cluster` |
//! | `features::{blobs::engine, retention::engine, schemas::engine}` | state that `Cluster` holds |
//! | `features::tier::engine` | state that `Cluster` holds |
//! | `net` | connections, TLS and framing |
//! | `platform` | the runner of tasks, object stores and forecasts |
//! | `platform::metrics` | metrics, spans and the access log |
//! | `platform::{partition, last_backup}` | one partition of the cluster map; the record of the last backup |
//! | `platform::kept_times` | for how long a topic keeps the messages that nobody owes |
//! | `platform::{error, failure}` | errors for callers, and faults that stop the node |
//! | `platform::{deadline, settings}` | the time that a request has, and configured limits |
//! | `platform::{limits, memory, yielding}` | fixed limits, pools of memory, and yielding after costly work |
//! | `mutation` | generates input for the property tests of parsers |

// The futures of requests are nested more deeply than the compiler's default of 128.
#![recursion_limit = "256"]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests have no runner for background tasks"))]

mod access;
mod control;
mod delivery;
mod features;
mod log;
#[cfg(test)]
#[path = "../../schema/src/mutation.rs"]
mod mutation;
mod net;
pub mod node;
mod platform;
mod routing;
mod session;

pub use access::caller::hide_keys;
pub use access::needs::Needs;
pub use access::scram;
pub use access::tokens;
pub use access::windows::Turn;
pub use control::membership::older_copy::refuse_older_copy;
pub use control::membership::tls_names::is_certifiable;
pub use control::membership::{identity, readiness};
pub use delivery::consumers::attach::Lost;
pub use delivery::dispatch::{AckAction, AckKind, AckOutcome, AckResult, Credit, Delivery, DeliveryMemory};
pub use features::blobs::engine as blobs;
pub use features::kafka::api::{log as kafka_log, share as kafka_share, transactions as kafka_transactions};
pub use features::kafka::engine::coordinator::consumer::HeartbeatError;
pub use features::kafka::engine::coordinator::groups;
pub use features::push::task as push;
pub use features::schemas::engine as schemas;
pub use features::tier::engine as tier;
pub use features::topics::options::{LocalLogs, TopicPlan};
pub use net::connections;
pub use net::framing;
pub use platform::deadline::{Deadline, Expired};
pub use platform::error::ApiError;
pub use platform::kept_times::KeptTimes;
pub use platform::settings::push_policy;
pub use platform::{background, error, limits, memory, metrics, settings};
pub use session::broker::Broker;
pub use session::grpc;
pub use session::{
    Appender, Consumer, ConsumerEvent, Governed, NewMessage, Publish, Published, PullOptions, Pulled, Responses,
    Session, SubscribeOptions,
};
pub use session::{MetadataChanges, Principal};

/// Conversions between the messages of `quorate.v1` and the broker's types.
pub mod convert {
    pub use crate::delivery::convert as delivery;
    pub use crate::features::subscriptions::convert as subscription;
    pub use crate::log::convert::{duration_ms, packing, paging, record, time_ms, timestamp, wire_duration};
}
