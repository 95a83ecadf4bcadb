//! The node: everything between a listening socket and a Raft group.
//!
//! ```text
//!  clients ─► ingress ─► api ─► routing ─► this node's group, or one hop to the node that leads
//!                                  ▲
//!  metadata group ─► routing::map ─► tasks::reconcile ─► groups opened and destroyed
//! ```
//!
//! This crate decides nothing that lasts: every durable change is a command that a group replicates and the model
//! applies. It holds no second copy of the cluster map, and makes a `tonic::Status` in one file only.
//!
//! | module | what it does |
//! |---|---|
//! | `ingress` | what every request of a client passes: TLS, bounds, deadline, gate, metrics |
//! | `api` | the services: publisher, reader, topics, subscriptions, cluster, other nodes |
//! | `routing` | the cluster map, and the way to the replica that leads |
//! | `dispatch` | who gets which message of a subscription: the work of a partition's leader |
//! | `filter` | which messages a subscription gets: an expression, compiled and evaluated |
//! | `membership` | founding, joining, registration, readiness, and whose disk this is ([`identity`]) |
//! | `tasks` | background work: groups that follow the map, moves, balance, retention, the room on the disk |
//! | `metrics`, [`telemetry`] | what operators see |
//! | [`node`], [`run`], [`env`] | composition of a node, its process, and the real network, disk and clock |
//! | [`config`], `limits`, `open_files` | settings, and fixed bounds |
//! | `error`, `convert`, `failure` | errors and conversions that all use |

// The futures of requests are nested more deeply than the compiler's default of 128.
#![recursion_limit = "256"]

mod api;
pub mod config;
mod convert;
mod dispatch;
pub mod env;
mod error;
mod failure;
mod filter;
mod ingress;
mod limits;
mod membership;
mod metrics;
pub mod node;
mod open_files;
mod routing;
pub mod run;
mod tasks;
pub mod telemetry;

pub use api::gateway::{Upstream, serve_gateway};
pub use config::{Config, ConfigError};
pub use env::SystemEnv;
pub use membership::identity;
pub use membership::join::JoinError;
pub use node::{Addresses, Node, NodeFailure, Runtimes, StartError};
pub use run::{CheckError, RunError, check, obstacles, run};
