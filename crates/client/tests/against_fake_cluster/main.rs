//! The whole client against a cluster in memory, on a clock that runs only while everybody waits.

mod absence;
#[cfg(feature = "bus")]
mod bus;
#[cfg(feature = "tls")]
mod certificates;
mod fake_cluster;
mod keys;
mod publishing;
mod reading;
mod subscriptions;
mod transactions;
