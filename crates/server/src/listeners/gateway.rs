//! The stateless gateway process: it serves HTTP, JSON and the console, and forwards gRPC to nodes.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response};
use quorate_broker::ApiError;
use quorate_broker::connections::{Connection, is_loopback, may_use_plaintext};
use quorate_broker::metrics::Metrics;
use quorate_broker::node::{PLAINTEXT_CLIENT, REMOTE_CLIENT};
use quorate_broker::push_policy::Network;
use quorate_consensus::Listener;
use quorate_gateway::Gateway;
use quorate_model::Reason;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::requests::RequestBounds;
use super::web_guard::guard;
use super::{decoding, transport};
use crate::config::Config;

/// Sends a gRPC request to a node. The flag is set for a stream. A failure has a reason and a text.
pub type Upstream =
    Arc<dyn Fn(Request<Body>, bool) -> BoxFuture<'static, Result<Response<Body>, (Reason, String)>> + Send + Sync>;

/// Serves clients until `draining`, and then for up to `limits.drain_ms`. Uses only `tls.trusted_proxies` and the
/// sections `http` and `limits` of the configuration.
///
/// # Errors
/// If the listener fails.
pub async fn serve_gateway(
    socket: Listener,
    config: &Config,
    upstream: Upstream,
    draining: CancellationToken,
) -> io::Result<()> {
    let metrics = Arc::new(Metrics::new().map_err(io::Error::other)?);
    let trusted_proxies: Arc<[Network]> = config.tls.trusted_proxies.as_slice().into();
    let service = tower::service_fn(move |mut request: Request<Body>| {
        mark_origin(&mut request, &trusted_proxies);
        let is_stream = !decoding::is_call(request.uri().path());
        let forwarded = upstream(request, is_stream);
        let failed = |(reason, text): (Reason, String)| ApiError::new(reason, text).into_status().into_http();
        async move { Ok::<_, Infallible>(forwarded.await.unwrap_or_else(failed)) }
    });
    let incoming = transport::clients(socket, &config.limits, Arc::clone(&metrics), CancellationToken::new());
    let serving = transport::server(&config.limits)
        .layer(RequestBounds::new(config.limits, metrics, None, draining.clone()))
        .layer(Gateway::new(guard(config), quorate_pubsub::FILE_DESCRIPTOR_SET))
        .serve_with_incoming_shutdown(service, incoming, draining.cancelled());
    let drained = async {
        draining.cancelled().await;
        tokio::time::sleep(Duration::from_millis(config.limits.drain_ms)).await;
    };
    tokio::select! {
        served = serving => served.map_err(io::Error::other),
        () = drained => Ok(()),
    }
}

/// Marks a request that comes from another machine, and one that has crossed the network in plaintext. A node sees only
/// the gateway's connection, which may be encrypted or local, and only a node knows whether the cluster is secured.
fn mark_origin(request: &mut Request<Body>, trusted_proxies: &[Network]) {
    let client = request.extensions().get::<Connection>();
    let address = client.and_then(Connection::from);
    let is_encrypted = client.is_some_and(Connection::is_encrypted);
    if !is_loopback(address) {
        request.headers_mut().insert(REMOTE_CLIENT, HeaderValue::from_static("1"));
    }
    if !is_encrypted && !may_use_plaintext(address, trusted_proxies) {
        request.headers_mut().insert(PLAINTEXT_CLIENT, HeaderValue::from_static("1"));
    }
}
