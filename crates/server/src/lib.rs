//! A node as a process: its configuration, its listeners for clients, and its start and stop.
//!
//! The broker is `quorate-broker`; the protocols are `quorate-api`, `quorate-pubsub` and `quorate-gateway`.
//!
//! | module | what it does |
//! |---|---|
//! | [`config`] | reads and checks the settings |
//! | `listeners` | serves gRPC, HTTP, health checks and metrics, within limits |
//! | [`node`], [`run`] | composes a node, and runs it as a process |
//! | [`env`], `open_files` | the real network, disk and clock, and the limit on open files |
//! | `processor` | checks the processor's instructions |
//! | `push_client` | the HTTP client of push subscriptions |
//! | [`salvage`] | reads the data directories of stopped nodes |
//! | [`telemetry`] | logs and traces |

mod blob_store;
pub mod config;
pub mod env;
mod listeners;
pub mod node;
mod open_files;
mod processor;
mod push_client;
pub mod run;
pub mod salvage;
pub mod telemetry;
mod workers;

pub use config::{Config, ConfigError};
pub use env::SystemEnv;
pub use listeners::gateway::{Upstream, serve_gateway};
pub use node::{Addresses, Node, NodeFailure, Runtimes, StartError};
pub use processor::MissingInstructions;
pub use quorate_broker::identity;
pub use quorate_broker::node::{JoinError, reload_certificates, secure_gateway};
pub use quorate_broker::push::{PushRequest, PushResponse, Transport};
pub use quorate_broker::settings::{BlobStore, StoredObject, is_loopback};
pub use run::{CheckError, RunError, check, obstacles, run};
