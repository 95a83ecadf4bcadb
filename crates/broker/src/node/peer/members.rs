//! Restricts the peer listener to cluster members: from its first connection if the cluster is bootstrapped secured,
//! and otherwise once all members have certificates. Nodes of another cluster are always refused.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use http::{Request, Response};
use quorate_consensus::env::CertifiedNode;
use quorate_model::{ClusterMap, Reason};
use tonic::body::Body;
use tower::{Layer, Service};

use crate::net::connections::Connection;
use crate::net::node_tls::node_of;
use crate::platform::background::spawn_scoped;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::routing::cluster::{Cluster, METADATA_GROUP};
use crate::routing::peers::CLUSTER_ID_HEADER;

/// The calls that need no certificate: the node presents an invitation or an administrator's key to get one.
const ENROLLING: [&str; 2] = ["/quorate.internal.v1.NodeService/Enroll", "/quorate.internal.v1.NodeService/Rejoin"];

/// How long a removed node stays connected, so that it can learn of its removal from the cluster map.
const REMOVED_NODE_GRACE: Duration = Duration::from_secs(5);

/// A layer that refuses callers that aren't cluster members.
#[derive(Clone)]
pub(crate) struct MembersOnly(pub(crate) Arc<Cluster>);

/// Why a caller isn't recognised as a member.
enum NonMember {
    /// The caller has sent another cluster's id.
    OtherCluster,
    /// The caller has no certificate.
    Unknown,
    /// The caller's certificate is for a key that this node's map doesn't list.
    Unregistered(Vec<u8>),
}

impl MembersOnly {
    /// Identifies the calling node by its certificate; `None` if it is unidentified but allowed.
    fn admit<B>(&self, request: &Request<B>) -> Result<Option<CertifiedNode>, NonMember> {
        let map = self.0.map.current();
        let caller = request.headers().get(CLUSTER_ID_HEADER).and_then(|id| id.to_str().ok()?.parse::<u64>().ok());
        if caller.zip(map.id).is_some_and(|(caller, own)| caller != own.get()) {
            return Err(NonMember::OtherCluster);
        }
        let connection = request.extensions().get::<Connection>();
        if let Some(node) = connection.and_then(Connection::node).filter(|node| map.nodes.contains_key(node)) {
            return Ok(Some(CertifiedNode(node)));
        }
        let certificate = connection.and_then(Connection::certificate);
        if let (Some(connection), Some(certificate)) = (connection, certificate) {
            self.close_when_removed(connection, certificate);
        }
        match certificate.map(|certificate| node_of(certificate, &map)) {
            Some(Some(node)) => {
                connection.into_iter().for_each(|connection| connection.set_node(node));
                Ok(Some(CertifiedNode(node)))
            }
            _ if ENROLLING.contains(&request.uri().path()) => Ok(None),
            // The handshake has verified the certificate, but the cluster hasn't registered all keys yet.
            Some(None) if !map.access.certificates.required => Ok(None),
            None if !self.0.requires_certificates() => Ok(None),
            Some(None) => Err(NonMember::Unregistered(certificate.unwrap_or_default().to_vec())),
            None => Err(NonMember::Unknown),
        }
    }

    /// Closes a connection once certificates are required and the map doesn't list its key.
    fn close_when_removed(&self, connection: &Connection, certificate: &[u8]) {
        if !connection.is_first_check() {
            return;
        }
        let mut maps = self.0.map.watch();
        let connection = connection.clone();
        let certificate = certificate.to_vec();
        spawn_scoped(async move {
            let is_non_member =
                |map: &Arc<ClusterMap>| map.access.certificates.required && node_of(&certificate, map).is_none();
            let expelled = async {
                while maps.wait_for(is_non_member).await.is_ok() {
                    tokio::time::sleep(REMOVED_NODE_GRACE).await;
                    if is_non_member(&maps.borrow()) {
                        return;
                    }
                }
                std::future::pending().await
            };
            connection.end_after(expelled).await;
        });
    }
}

impl NonMember {
    async fn refuse(self, cluster: &Cluster) -> ApiError {
        match self {
            // The caller must retry as if its peer were down. `CLUSTER_MISMATCH` would stop a node that is registering.
            NonMember::OtherCluster => {
                ApiError::new(Reason::NoLeader, "a node of another cluster listens at the peer's address".to_owned())
            }
            NonMember::Unknown => ApiError::new(
                Reason::CertificateRequired,
                format!(
                    "listen.peer of the closed cluster {:?} serves its nodes alone. Clients connect to listen.client, usually port \
                     50051. A node that is new, or has lost its data directory, joins with an invitation (`quorate node invite`)",
                    cluster.config.name
                ),
            ),
            NonMember::Unregistered(certificate) => {
                match cluster.newest_map(Deadline::after(PEER_CALL_TIMEOUT)).await {
                    Some(map) if node_of(&certificate, &map).is_none() => {
                        ApiError::new(Reason::NodeRemoved, "the node was removed from the cluster".to_owned())
                    }
                    // The node has just joined, or no current map is available. It should retry.
                    _ => ApiError::no_leader(METADATA_GROUP),
                }
            }
        }
    }
}

impl<S> Layer<S> for MembersOnly {
    type Service = Checked<S>;

    fn layer(&self, inner: S) -> Checked<S> {
        Checked { inner, members: self.clone() }
    }
}

/// A service that only cluster members may call.
#[derive(Clone)]
pub(crate) struct Checked<S> {
    inner: S,
    members: MembersOnly,
}

impl<S> Service<Request<Body>> for Checked<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        match self.members.admit(&request) {
            Ok(node) => {
                if let Some(node) = node {
                    request.extensions_mut().insert(node);
                }
                self.inner.call(request).boxed()
            }
            Err(non_member) => {
                let cluster = Arc::clone(&self.members.0);
                async move { Ok(non_member.refuse(&cluster).await.into_status().into_http()) }.boxed()
            }
        }
    }
}
