//! Channels to the other nodes' `NodeService`. Consensus keeps its own connections.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::TryFutureExt;
use futures::future::MapOk;
use http::{HeaderName, HeaderValue, Request, Response};
use parking_lot::Mutex;
use quorate_consensus::Env;
use quorate_consensus::env::{ChannelSettings, channel};
use quorate_model::{ClusterId, ClusterMap, NodeId};
use quorate_proto::internal::node_service_client::NodeServiceClient;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::transport::channel::ResponseFuture;
use tower::Service;

use super::map::MapView;
use crate::net::framing::{DetachBody, detach_body};
use crate::platform::limits::{FORWARDED_STREAM_WINDOW_BYTES, PEER_MESSAGE_BYTES, PEER_STREAMS, SENT_MESSAGE_BYTES};
use crate::platform::settings::Voter;

/// The header with the caller's cluster id, in decimal.
pub(crate) const CLUSTER_ID_HEADER: &str = "quorate-cluster-id";

/// A client of another node's `NodeService`.
pub(crate) type PeerClient = NodeServiceClient<PeerChannel>;

/// A channel that sends the cluster id with each call, because a node of another cluster may have taken the address.
#[derive(Clone, Debug)]
pub(crate) struct PeerChannel {
    channel: Channel,
    /// Zero while the cluster has no id.
    cluster_id: u64,
}

impl Service<Request<Body>> for PeerChannel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = MapOk<ResponseFuture, fn(Response<Body>) -> Response<Body>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Service::poll_ready(&mut self.channel, cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if self.cluster_id != 0 {
            request
                .headers_mut()
                .insert(HeaderName::from_static(CLUSTER_ID_HEADER), HeaderValue::from(self.cluster_id));
        }
        let is_detached = request.extensions().get::<DetachBody>().is_some();
        let finish: fn(Response<Body>) -> Response<Body> =
            if is_detached { detach_body } else { std::convert::identity };
        Service::call(&mut self.channel, request).map_ok(finish)
    }
}

/// The class of a request. Each class has its own connection, so that a slow reader's records can't fill the
/// flow-control window that control calls need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Traffic {
    Control,
    Records,
    /// The reads that this node forwards for its clients' streams. Each read has a small HTTP/2 window, and the
    /// connection's window is their sum, so paused readers can't block the others.
    Streams,
}

impl Traffic {
    fn settings(self) -> ChannelSettings {
        let default = ChannelSettings::default();
        match self {
            Self::Control | Self::Records => default,
            Self::Streams => ChannelSettings {
                stream_window_bytes: FORWARDED_STREAM_WINDOW_BYTES,
                connection_window_bytes: FORWARDED_STREAM_WINDOW_BYTES * (PEER_STREAMS + 1),
                ..default
            },
        }
    }
}

/// Lazily connecting channels, one for each node and class.
#[derive(Clone)]
pub(crate) struct Peers {
    env: Arc<dyn Env>,
    map: MapView,
    /// The voters, whose addresses always come from the configuration (see `reconcile::peers`).
    voters: Arc<[NodeId]>,
    known: Arc<Mutex<BTreeMap<NodeId, KnownPeer>>>,
}

struct KnownPeer {
    address: String,
    is_encrypted: bool,
    channels: BTreeMap<Traffic, Channel>,
}

impl KnownPeer {
    fn at(address: String, is_encrypted: bool) -> Self {
        Self { address, is_encrypted, channels: BTreeMap::new() }
    }
}

/// Whether connections between two nodes are encrypted: both need a certificate.
pub(crate) fn is_encrypted(map: &ClusterMap, this: NodeId, other: NodeId) -> bool {
    let certificates = &map.access.certificates;
    certificates.has(this) && certificates.has(other)
}

impl Peers {
    /// Starts with the voters' addresses. The others come from the cluster map.
    pub(crate) fn new(env: Arc<dyn Env>, map: MapView, voters: &[Voter]) -> Self {
        let known = voters.iter().map(|voter| (voter.node, KnownPeer::at(voter.peer_address.clone(), false))).collect();
        let voters = voters.iter().map(|voter| voter.node).collect();
        Self { env, map, voters, known: Arc::new(Mutex::new(known)) }
    }

    /// Updates the addresses of non-voters from a cluster map. A node's channels are replaced when its address or its
    /// encryption changes.
    pub(crate) fn learn(&self, map: &ClusterMap, this: NodeId) {
        let mut known = self.known.lock();
        for (node, info) in &map.nodes {
            let configured = known.get(node).filter(|_| self.voters.contains(node));
            let address = configured.map_or(&info.peer_address, |voter| &voter.address).clone();
            let is_encrypted = is_encrypted(map, this, *node);
            let is_new =
                known.get(node).is_none_or(|peer| peer.address != address || peer.is_encrypted != is_encrypted);
            if is_new {
                known.insert(*node, KnownPeer::at(address, is_encrypted));
            }
        }
    }

    /// Another node's peer address, if known.
    pub(crate) fn address(&self, node: NodeId) -> Option<String> {
        let known = self.known.lock();
        known.get(&node).map(|peer| peer.address.clone())
    }

    /// A client of another node's service; `None` if no usable address is known.
    pub(crate) fn client(&self, node: NodeId, traffic: Traffic) -> Option<PeerClient> {
        let cluster_id = self.map.current().id.map_or(0, ClusterId::get);
        let mut known = self.known.lock();
        let peer = known.get_mut(&node)?;
        let channel = match peer.channels.entry(traffic) {
            Entry::Occupied(there) => there.get().clone(),
            Entry::Vacant(empty) => {
                empty.insert(channel(&self.env, &peer.address, Some(node), traffic.settings()).ok()?).clone()
            }
        };
        Some(
            NodeServiceClient::new(PeerChannel { channel, cluster_id })
                .max_decoding_message_size(PEER_MESSAGE_BYTES)
                .max_encoding_message_size(SENT_MESSAGE_BYTES),
        )
    }
}
