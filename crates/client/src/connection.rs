//! Connections to nodes, and their settings.
//!
//! Nodes are dialled in the background. Requests use only established connections, so an unreachable advertised address
//! never makes a request wait for a connect timeout.

mod cluster_id;
mod io;
mod key;
mod key_function;
mod links;
mod pulse;
#[cfg(feature = "tls")]
mod tls;

pub use io::{BoxIo, Connector, Io, tcp_connector};
#[cfg(feature = "tls")]
pub use tls::TlsSettings;

pub(crate) use cluster_id::KnownClusterId;
pub(crate) use io::observed_tcp_connector;
pub(crate) use key::{Authorization, KeySource, KeyedChannel, is_this_machine};
pub(crate) use key_function::KeyFunction;
pub(crate) use links::{Connection, Links, check_address};

use std::time::Duration;

/// How connections are made and kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionSettings {
    /// Longest attempt to connect. Default 1.5 s.
    pub connect_timeout: Duration,
    /// An HTTP/2 ping goes out after this much silence, on idle connections too. Default 1 s.
    ///
    /// Required: nothing else detects a peer that vanished without closing its connection.
    pub keepalive_interval: Duration,
    /// A connection whose ping stays unanswered for this long is dropped. Default 1.5 s.
    pub keepalive_timeout: Duration,
    /// The shortest wait between attempts to reach a node again. Default 50 ms.
    pub redial_min: Duration,
    /// The longest wait between attempts to reach a node again. Default 2 s.
    pub redial_max: Duration,
}

impl Default for ConnectionSettings {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_millis(1500),
            keepalive_interval: Duration::from_secs(1),
            keepalive_timeout: Duration::from_millis(1500),
            redial_min: Duration::from_millis(50),
            redial_max: Duration::from_secs(2),
        }
    }
}
