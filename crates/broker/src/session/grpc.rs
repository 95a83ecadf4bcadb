//! The code that all gRPC front ends share. It gives a call its [`Session`], counts the call in the metrics and the
//! access log, and converts its errors to statuses.

mod cluster_id;
mod service;
mod timeout_cap;

use std::future::Future;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::StreamExt;
use prost::Message;
use quorate_model::access::AccessMode;
use tonic::{Code, Request, Response, Status, Streaming};

use self::timeout_cap::TimeoutCap;
use super::broker::Broker;
use crate::access::caller::Caller;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::metrics::calls::CallKind;
use crate::routing::router::Routing;
use crate::session::{self, Session};

pub use self::cluster_id::SameCluster;
pub use self::service::Responses;
pub use crate::routing::caller_limits::{CallerLimit, Claim};

/// The share of a request's caller in the node's limits. Call it after the request's token is verified.
pub fn caller_limit_of<B>(broker: &Broker, request: &http::Request<B>) -> CallerLimit {
    let map = broker.cluster.map.current();
    if map.access.mode == AccessMode::Closed {
        Caller::of_parts(request.headers(), request.extensions()).caller_limit(&map, &broker.cluster.caller_limits)
    } else {
        CallerLimit::default()
    }
}

/// A request's caller that this node doesn't know, in a closed cluster. Its key may be newer than this node's cluster
/// map.
#[derive(Clone)]
pub struct UnknownCaller {
    broker: Arc<Broker>,
    caller: Caller,
}

impl UnknownCaller {
    /// Identifies the caller of a request by its headers. `None` if the cluster isn't closed, or knows the caller.
    pub fn of<B>(broker: &Arc<Broker>, request: &mut http::Request<B>) -> Option<Self> {
        let map = broker.cluster.map.current();
        if map.access.mode != AccessMode::Closed {
            return None;
        }
        let caller = Caller::of_parts(request.headers(), request.extensions());
        let unknown =
            caller.identities(&map).is_empty().then(|| Self { broker: Arc::clone(broker), caller: caller.clone() });
        request.extensions_mut().insert(caller);
        unknown
    }

    /// Checks the caller against the newest keys, and records a refusal.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, unless the key was created a moment ago.
    pub fn authenticate(&self) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async { self.broker.access.check(&self.caller, &|_| {}, false).await.map_err(ApiError::into_status) })
    }
}

fn session_of<T>(broker: &Arc<Broker>, request: &Request<T>) -> Session {
    let metadata = request.metadata();
    let extensions = request.extensions();
    let connection = extensions.get().cloned();
    let http = extensions.get().cloned();
    Session::new(broker, Caller::of(request), connection, http, Deadline::of(metadata), Routing::of(metadata))
}

/// Serves a unary call.
///
/// # Errors
/// The status for the error of `work`.
pub async fn unary<Q, A, W: Future<Output = Result<A, ApiError>>>(
    broker: &Arc<Broker>,
    rpc: &'static str,
    request: Request<Q>,
    work: impl FnOnce(Session, Q) -> W,
) -> Result<Response<A>, Status> {
    unary_with(broker, rpc, request, work, |_| Code::Ok).await
}

/// Serves a unary call whose response reports failures itself. The call is counted with the code that `code` finds.
///
/// # Errors
/// The status for the error of `work`.
pub async fn unary_with<Q, A, W: Future<Output = Result<A, ApiError>>>(
    broker: &Arc<Broker>,
    rpc: &'static str,
    request: Request<Q>,
    work: impl FnOnce(Session, Q) -> W,
    code: impl FnOnce(&A) -> Code,
) -> Result<Response<A>, Status> {
    let session = session_of(broker, &request);
    let call = session.call(rpc, CallKind::Unary);
    let cap = TimeoutCap::of(request.metadata());
    let result = session.deadline().answer(work(session, request.into_inner())).await;
    call.finish(result.map_err(|error| cap.explain(error)), code).map(Response::new)
}

/// Serves a call that returns a stream. The stream travels in an extension of the response: see
/// [`crate::net::framing`].
///
/// # Errors
/// The status for the error of `open`.
pub async fn streaming<Q, A: Message + 'static, W: Future<Output = Result<session::Responses<A>, ApiError>>>(
    broker: &Arc<Broker>,
    rpc: &'static str,
    request: Request<Q>,
    open: impl FnOnce(Session, Q) -> W,
) -> Result<Response<Responses<A>>, Status> {
    open_stream(broker, rpc, request, open).await.map(crate::net::framing::to_client)
}

async fn open_stream<Q, A: Send + 'static, W: Future<Output = Result<session::Responses<A>, ApiError>>>(
    broker: &Arc<Broker>,
    rpc: &'static str,
    request: Request<Q>,
    open: impl FnOnce(Session, Q) -> W,
) -> Result<Responses<A>, Status> {
    let session = session_of(broker, &request);
    let cap = TimeoutCap::of(request.metadata());
    let opened = session.deadline().answer(open(session.clone(), request.into_inner())).await;
    let opened = opened.map_err(|error| cap.explain(error));
    session.call(rpc, CallKind::Stream).stream(opened)
}

/// Serves a client's stream with a stream, which ends when the caller loses a permission that the session has used.
///
/// # Errors
/// If the caller is unknown, or the status for the error of `open`.
pub async fn duplex<Q: 'static, A: Message + 'static, W: Future<Output = Result<session::Responses<A>, ApiError>>>(
    broker: &Arc<Broker>,
    rpc: &'static str,
    request: Request<Streaming<Q>>,
    open: impl FnOnce(Session, session::Responses<Q>) -> W,
) -> Result<Response<Responses<A>>, Status> {
    duplex_with(broker, rpc, request, open, std::convert::identity).await
}

/// Like [`duplex`]. `ended` changes the status with which the stream fails after it was opened.
///
/// # Errors
/// As [`duplex`].
pub async fn duplex_with<
    Q: 'static,
    A: Message + 'static,
    W: Future<Output = Result<session::Responses<A>, ApiError>>,
>(
    broker: &Arc<Broker>,
    rpc: &'static str,
    request: Request<Streaming<Q>>,
    open: impl FnOnce(Session, session::Responses<Q>) -> W,
    ended: fn(Status) -> Status,
) -> Result<Response<Responses<A>>, Status> {
    let open = |session: Session, requests: Streaming<Q>| async move {
        session.open_stream().await?;
        let requests = requests.map(|request| request.map_err(|status| ApiError::unreadable(&status))).boxed();
        Ok(session.guard(false, open(session.clone(), requests).await?))
    };
    let responses = open_stream(broker, rpc, request, open).await?;
    Ok(crate::net::framing::to_client(responses.map(move |response| response.map_err(ended)).boxed()))
}
