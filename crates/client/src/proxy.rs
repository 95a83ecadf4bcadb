//! [`Proxy`]: passes other programs' gRPC requests to the cluster.

mod pool;

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use http_body_util::BodyExt;
use quorate_types::Reason;
use tonic::body::Body;
use tonic::codegen::Body as _;
use tower::ServiceExt;

use self::pool::{Lease, Pool, PoolLimits};
use crate::connection::{Connection, KeyedChannel, Links};
use crate::error::ClientError;

/// How long a request waits for any node to be reachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The limits of the pool for unary calls. Calls share connections, but stay well below a node's
/// `limits.streams_per_connection`.
const CALLS: PoolLimits = PoolLimits { requests_per_connection: 64, connections: 64, idle: 4 };

/// The limits of the pool for streams. A node closes a connection on which a response is left unread, so each stream
/// gets its own connection. The limit on connections leaves most of a node's `limits.connections_per_address` to other
/// clients.
const STREAMS: PoolLimits = PoolLimits { requests_per_connection: 1, connections: 256, idle: 8 };

/// The HTTP/2 windows of a call and of its connection. Responses to calls are always read at once.
const CALL_WINDOWS: (u32, u32) = (4 << 20, 16 << 20);

/// The HTTP/2 windows of a stream and of its connection. The first limits what is buffered for a stalled client. The
/// second is so large that stalled streams can't use it up.
const STREAM_WINDOWS: (u32, u32) = (256 << 10, 1 << 30);

/// Sends each request unchanged to one of the given nodes; from
/// [`ClientBuilder::build_proxy`](crate::ClientBuilder::build_proxy). Cheap to clone.
#[derive(Clone)]
pub struct Proxy {
    servers: Arc<[String]>,
    /// Tracks which nodes are up. Requests use the connections of the pools.
    links: Arc<Links>,
    calls: Pool<KeyedChannel>,
    streams: Pool<KeyedChannel>,
}

impl Proxy {
    pub(crate) fn new(links: Links, servers: Vec<String>) -> Self {
        Self { servers: servers.into(), links: Arc::new(links), calls: Pool::new(CALLS), streams: Pool::new(STREAMS) }
    }

    /// Sends a request once, with its own credentials. The response is streamed, and may be read at any pace without
    /// delaying other requests.
    ///
    /// # Errors
    /// `UNREACHABLE` if it wasn't sent, `COMMIT_UNKNOWN` if the connection failed meanwhile.
    pub async fn forward(&self, request: Request<Body>) -> Result<Response<Body>, ClientError> {
        let (response, _, lease) = self.send(&self.streams, STREAM_WINDOWS, request).await?;
        Ok(response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _until_the_body_ends = &lease;
                frame
            }))
        }))
    }

    /// Like [`forward`](Self::forward), but cheaper, for a request with one response. It reads the whole response
    /// before it returns.
    ///
    /// # Errors
    /// As [`forward`](Self::forward).
    pub async fn forward_call(&self, request: Request<Body>) -> Result<Response<Body>, ClientError> {
        let (response, node, _lease) = self.send(&self.calls, CALL_WINDOWS, request).await?;
        // gRPC requires that a response with its status in the headers has no body at all.
        if response.body().is_end_stream() {
            return Ok(response);
        }
        let (parts, body) = response.into_parts();
        let body = body.collect().await.map_err(|error| self.failed(&node, &error))?;
        Ok(Response::from_parts(parts, Body::new(body)))
    }

    async fn send(
        &self,
        pool: &Pool<KeyedChannel>,
        windows: (u32, u32),
        request: Request<Body>,
    ) -> Result<(Response<Body>, Connection, Lease<KeyedChannel>), ClientError> {
        let unreachable = |_| {
            ClientError::known(Reason::Unreachable, format!("no node is reachable: {}", self.links.describe_down()))
        };
        let node = tokio::time::timeout(CONNECT_TIMEOUT, self.connection()).await.map_err(unreachable)?;
        let lease = pool.lease(&node.address, || self.links.extra_channel(&node.address, windows))?;
        let response = lease.channel().clone().oneshot(request).await.map_err(|error| self.failed(&node, &error))?;
        Ok((response, node, lease))
    }

    /// Reports that the connection to `node` has failed, and returns the error for the request. Other nodes get the
    /// requests until this node is reachable again.
    fn failed(&self, node: &Connection, error: &(dyn Error + 'static)) -> ClientError {
        self.links.suspect(node);
        let mut causes = std::iter::successors(Some(error), |&error| error.source());
        match causes.find(|cause| cause.is::<tonic::ConnectError>()) {
            Some(cause) => ClientError::known(Reason::Unreachable, format!("{} is unreachable: {cause}", node.address)),
            None => {
                ClientError::known(Reason::CommitUnknown, format!("the connection to {} failed: {error}", node.address))
            }
        }
    }

    async fn connection(&self) -> Connection {
        let mut changes = self.links.changes();
        loop {
            let up: Vec<_> = self.servers.iter().filter_map(|server| self.links.connection(server)).collect();
            if let Some(connection) = fastrand::choice(up) {
                return connection;
            }
            // This fails only without a sender, and `self.links` holds the sender.
            let _ = changes.changed().await;
        }
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Proxy").field("servers", &self.servers).finish_non_exhaustive()
    }
}
