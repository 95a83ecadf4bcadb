//! The connection and HTTP/2 limits of a client listener, the same for a node and for a gateway process.

use std::sync::Arc;

use futures::{Stream, TryStreamExt};
use quorate_broker::connections::{Acceptor, ConnectionLimits, guarded};
use quorate_broker::limits::{
    CLIENT_FRAME_BYTES, CLIENT_KEEPALIVE_INTERVAL, CLIENT_KEEPALIVE_TIMEOUT, CONNECTION_AGE, CONNECTION_GRACE,
    CONNECTION_IDLE, CONNECTION_WINDOW_BYTES, HEADER_LIST_BYTES, LOCAL_RESETS_MAX, PENDING_RESETS_MAX,
    STREAM_WINDOW_BYTES, STREAMS_TO_REFUSE,
};
use quorate_broker::metrics::Metrics;
use quorate_consensus::Listener;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::Connected;

use crate::config::LimitsConfig;

/// Accepts connections within the limits.
pub(super) fn clients(
    listener: Listener,
    limits: &LimitsConfig,
    metrics: Arc<Metrics>,
    stopping: CancellationToken,
) -> impl Stream<Item = std::io::Result<impl AsyncRead + AsyncWrite + Connected + Unpin + Send + use<>>> + use<> {
    let open = metrics.open_connections.clone();
    guarded(listener, connection_limits(limits), stopping, move |setting| metrics.refused(setting))
        .map_ok(move |connection| connection.counted_in(&open))
}

/// Admits the connections of all of a node's client listeners, within the same limits.
pub(super) fn acceptor(limits: &LimitsConfig, metrics: Arc<Metrics>, stopping: CancellationToken) -> Acceptor {
    Acceptor::new(connection_limits(limits), stopping, move |setting| metrics.refused(setting))
}

fn connection_limits(limits: &LimitsConfig) -> ConnectionLimits {
    ConnectionLimits {
        total: limits.connections,
        per_address: limits.connections_per_address,
        idle: Some(CONNECTION_IDLE),
        // tonic sends GOAWAY at `CONNECTION_AGE`, and the connection is closed here after a grace period. tonic's own
        // setting for a grace period isn't used, because it would turn the GOAWAY off.
        age: Some(CONNECTION_AGE + CONNECTION_GRACE),
    }
}

/// A server for HTTP/1 and HTTP/2.
pub(super) fn server(limits: &LimitsConfig) -> Server {
    // A connection may have this many streams, and as many unary calls besides.
    let requests = limits.streams_per_connection.saturating_mul(2);
    Server::builder()
        .accept_http1(true)
        .max_concurrent_streams(requests.saturating_add(STREAMS_TO_REFUSE))
        .http2_keepalive_interval(Some(CLIENT_KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(CLIENT_KEEPALIVE_TIMEOUT))
        .http2_max_header_list_size(HEADER_LIST_BYTES)
        .http2_max_local_error_reset_streams(Some(LOCAL_RESETS_MAX))
        .http2_max_pending_accept_reset_streams(Some(PENDING_RESETS_MAX))
        .max_frame_size(CLIENT_FRAME_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_connection_age(CONNECTION_AGE)
}
