//! Tests of the whole client against an in-memory cluster, on tokio's paused clock.

mod absence;
#[cfg(feature = "bus")]
mod bus;
#[cfg(feature = "tls")]
mod certificates;
mod fake_cluster;
mod hung_keys;
mod identity;
mod keys;
mod publishing;
mod reading;
mod requests;
#[cfg(feature = "otel")]
mod spans;
mod subscriptions;
mod transactions;
mod workers;
