//! Refuses a client's request that is meant for another cluster, and names this cluster in every response.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use http::{HeaderName, HeaderValue, Request, Response};
use quorate_model::{ClusterId, Reason};
use tonic::body::Body;
use tower::Service;

use crate::platform::error::ApiError;
use crate::routing::peers::CLUSTER_ID_HEADER;
use crate::session::broker::Broker;

const HEADER: HeaderName = HeaderName::from_static(CLUSTER_ID_HEADER);

/// A gRPC service that checks the metadata `quorate-cluster-id` before anything is done.
#[derive(Clone)]
pub struct SameCluster<S> {
    inner: S,
    broker: Arc<Broker>,
}

impl<S> SameCluster<S> {
    /// Wraps a service.
    pub fn new(inner: S, broker: &Arc<Broker>) -> Self {
        Self { inner, broker: Arc::clone(broker) }
    }
}

impl<S: Service<Request<Body>, Response = Response<Body>>> Service<Request<Body>> for SameCluster<S>
where
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let cluster = &self.broker.cluster;
        let own = cluster.map.current().id;
        let with_id = move |mut response: Response<Body>| {
            response.headers_mut().extend(own.map(|id| (HEADER, HeaderValue::from(id.get()))));
            response
        };
        match check(&request, own) {
            Ok(()) => self.inner.call(request).map_ok(with_id).boxed(),
            Err(error) => {
                let status = error.into_status();
                cluster.metrics.call_refused(request.uri().path(), status.code());
                async move { Ok(with_id(status.into_http())) }.boxed()
            }
        }
    }
}

fn check(request: &Request<Body>, own: Option<ClusterId>) -> Result<(), ApiError> {
    let Some(header) = request.headers().get(HEADER) else { return Ok(()) };
    let text = String::from_utf8_lossy(header.as_bytes());
    let invalid = |_| ApiError::invalid(Reason::InvalidArgument, CLUSTER_ID_HEADER, &text, "a cluster's id in decimal");
    let expected: u64 = text.parse().map_err(invalid)?;
    match own.map(ClusterId::get) {
        Some(own) if own == expected => Ok(()),
        Some(own) => {
            let text =
                format!("the request is for cluster {expected:016x}, but this node belongs to cluster {own:016x}");
            Err(ApiError::new(Reason::ClusterMismatch, text))
        }
        None if request.uri().path().starts_with("/grpc.health.") => Ok(()),
        // The request would otherwise wait until this node has joined a cluster, which may not be the one that the
        // client means.
        None => Err(ApiError::new(Reason::NoLeader, "this node doesn't know the id of its cluster yet")),
    }
}
