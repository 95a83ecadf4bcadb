//! Connections and TLS, of clients and of other nodes.

pub mod connections;
pub mod framing;
pub(crate) mod node_tls;
pub(crate) mod tls;
