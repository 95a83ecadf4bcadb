//! The listener for other nodes. It serves none of the client APIs.

mod consumer_groups;
mod dispatch;
mod fetch;
mod joining;
mod members;
mod messages;
mod service;

use std::sync::Arc;

use quorate_consensus::{Listener, RaftGroups};
use quorate_proto::internal::node_service_server::NodeServiceServer;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;

use self::members::MembersOnly;
use self::service::PeerService;
use crate::net::connections::{ConnectionLimits, guarded};
use crate::platform::limits::{
    CONNECTION_WINDOW_BYTES, HEADER_LIST_BYTES, PEER_CONNECTIONS, PEER_FRAME_BYTES, PEER_KEEPALIVE_INTERVAL,
    PEER_KEEPALIVE_TIMEOUT, PEER_MESSAGE_BYTES, PEER_STREAMS, PUBLISH_MESSAGE_BYTES, STREAM_WINDOW_BYTES,
};
use crate::session::broker::Broker;

/// Serves other nodes until `stopping`.
pub(crate) async fn serve(
    broker: Arc<Broker>,
    listener: Listener,
    groups: RaftGroups,
    stopping: CancellationToken,
) -> Result<(), tonic::transport::Error> {
    let members = MembersOnly(Arc::clone(&broker.cluster));
    let node_service = NodeServiceServer::new(PeerService::new(broker))
        .max_decoding_message_size(PUBLISH_MESSAGE_BYTES)
        .max_encoding_message_size(PEER_MESSAGE_BYTES);
    // No separate limit per address, and no timeouts: nodes may share a machine, and keep their connections open.
    let connections =
        ConnectionLimits { total: PEER_CONNECTIONS, per_address: PEER_CONNECTIONS, idle: None, age: None };
    Server::builder()
        .layer(members)
        .layer(tower::util::MapResponseLayer::new(crate::net::framing::attach_body))
        .max_concurrent_streams(PEER_STREAMS)
        // After a brief stall, a node finds many requests that their callers have already cancelled. With a lower limit
        // on such streams, HTTP/2 would take them for a flood of resets, and close the connection.
        .http2_max_pending_accept_reset_streams(Some(PEER_STREAMS as usize))
        .http2_keepalive_interval(Some(PEER_KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(PEER_KEEPALIVE_TIMEOUT))
        .http2_max_header_list_size(HEADER_LIST_BYTES)
        .max_frame_size(PEER_FRAME_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .add_service(groups.raft_service())
        .add_service(node_service)
        .serve_with_incoming_shutdown(
            guarded(listener, connections, stopping.clone(), |_| {}),
            stopping.cancelled_owned(),
        )
        .await
}
