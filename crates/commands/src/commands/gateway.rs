//! `quorate gateway`: a stateless front end for a cluster.

use clap::Args;

/// Serve HTTP/JSON, the console, Pub/Sub and gRPC at one address, and forward to the nodes in --server
///
/// The gateway has no state and no rights of its own: each request brings its caller's key. For a secured
/// cluster, clients on other machines need TLS: set tls.certificate_file and tls.key_file, or list a proxy that
/// terminates TLS in tls.trusted_proxies.
#[derive(Debug, Args)]
pub struct Gateway {
    /// Address to listen at
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:8080")]
    pub listen: String,
    /// Set one of a node's settings in `http`, `limits` or `tls`, such as http.origins=https://shop.example; repeatable
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    pub set: Vec<String>,
}
