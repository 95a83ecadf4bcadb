//! Limits the requests of clients to any service: how many are open on the node and on a connection, how much memory
//! partially received messages take, and how long a message may take to arrive.

mod answer;
mod arriving;
mod rest;

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use http::header::AUTHORIZATION;
use http::{HeaderValue, Method, Request, Response, Version};
use quorate_broker::connections::{Connection, OpenRequest, RequestKind};
use quorate_broker::grpc::{CallerLimit, Claim, caller_limit_of};
use quorate_broker::limits::REQUEST_TIME_MAX;
use quorate_broker::metrics::Metrics;
use quorate_broker::metrics::calls::{RequestLine, log_access};
use quorate_broker::tokens::{self, Tokens, VerifiedToken};
use quorate_broker::{ApiError, Broker};
use quorate_consensus::Overload;
use quorate_model::Reason;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::body::Body;
use tower::{Layer, Service};

use self::answer::Answer;
use self::arriving::{Arriving, LastArrival, RECEIVE_BYTES, Receiving};
use self::rest::Received;
use super::decoding;
use crate::config::LimitsConfig;

const REQUESTS: &str = "limits.requests";

/// A node's limits on requests. Clones share the counts.
#[derive(Clone)]
pub(crate) struct RequestBounds {
    open: Arc<Semaphore>,
    /// The permits for streams, which may take three quarters of `open`. The rest is reserved for unary calls.
    streams: Arc<Semaphore>,
    receiving: Arc<Receiving>,
    limits: LimitsConfig,
    metrics: Arc<Metrics>,
    /// The verifier of an identity provider's tokens. `None` if no tokens are accepted.
    tokens: Option<Arc<Tokens>>,
    draining: CancellationToken,
    /// The broker, which knows each caller's limits. `None` in a gateway process, which doesn't know the callers.
    broker: Option<Arc<Broker>>,
}

impl RequestBounds {
    pub(crate) fn new(
        limits: LimitsConfig,
        metrics: Arc<Metrics>,
        tokens: Option<Arc<Tokens>>,
        draining: CancellationToken,
    ) -> Self {
        let refused = metrics.refusals(RECEIVE_BYTES);
        let receiving = Receiving { bytes: Arc::default(), limit: limits.receive_bytes, refused };
        let open = Arc::new(Semaphore::new(limits.requests));
        let streams = Arc::new(Semaphore::new(limits.requests - limits.requests / 4));
        Self { open, streams, receiving: Arc::new(receiving), limits, metrics, tokens, draining, broker: None }
    }

    /// Also limits each authenticated caller to its own part of the node's limits.
    pub(crate) fn with_caller_limits(self, broker: &Arc<Broker>) -> Self {
        Self { broker: Some(Arc::clone(broker)), ..self }
    }

    /// Identifies the caller of an admitted request, and counts the request against that caller's own limits.
    fn claim(
        &self,
        request: &mut Request<Body>,
        mut held: RequestPermits,
    ) -> Result<(RequestPermits, CallerLimit), ApiError> {
        verify_token(self.tokens.as_ref(), request);
        let caller_limit = self.broker.as_ref().map(|broker| caller_limit_of(broker, request)).unwrap_or_default();
        let mut claim = |name, permit: &Option<OwnedSemaphorePermit>| match permit {
            Some(permit) => {
                let mut claim = caller_limit.claim(name);
                let fits = claim.resize(1, permit.semaphore().available_permits() + 1);
                held.claims.push(claim);
                fits
            }
            None => true,
        };
        if claim(REQUESTS, &held.permits[0]) && claim("the streams of limits.requests", &held.permits[1]) {
            request.extensions_mut().insert(caller_limit.clone());
            return Ok((held, caller_limit));
        }
        Err(caller_limit.claim(REQUESTS).refusal(self.limits.requests))
    }

    /// The node's counter of the bytes that count against `limits.receive_bytes`.
    pub(super) fn receiving(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.receiving.bytes)
    }

    /// Records an HTTP request's method and URI for the access log, and wraps the body of any request so that its rest
    /// is discarded if the request is answered early.
    fn prepare(&self, mut request: Request<Body>, is_grpc: bool) -> Request<Received> {
        if !is_grpc {
            let line = RequestLine { method: request.method().clone(), uri: request.uri().clone() };
            request.extensions_mut().insert(Arc::new(line));
        }

        let open = request
            .extensions()
            .get::<Connection>()
            .filter(|_| request.version() < Version::HTTP_2)
            .map(Connection::begin_body);
        request.map(|body| Received::new(body, self.draining.clone()).holding(open))
    }

    fn admit<B>(&self, request: &Request<B>, kind: RequestKind) -> Result<RequestPermits, Overload> {
        // An overloaded node must still pass its liveness probe, or it would be restarted for being busy.
        let is_probe = request.uri().path().starts_with("/grpc.health.");
        let acquire = |permits: &Arc<Semaphore>| match Arc::clone(permits).try_acquire_owned() {
            Ok(permit) => Ok(Some(permit)),
            Err(_) if is_probe => Ok(None),
            Err(_) => Err(Overload::new(REQUESTS, self.limits.requests)),
        };
        let stream = if kind == RequestKind::Call { None } else { acquire(&self.streams)? };
        // A health `Watch` that found no free permit for streams is served without any permit, so that it doesn't use
        // one of those that are reserved for unary calls.
        let open = if kind == RequestKind::Call || stream.is_some() { acquire(&self.open)? } else { None };
        let most = self.limits.streams_per_connection;
        let request = request.extensions().get::<Connection>().map(|connection| {
            let overload =
                || Overload::new("limits.streams_per_connection", usize::try_from(most).unwrap_or(usize::MAX));
            connection.begin(most, kind).ok_or_else(overload)
        });
        Ok(RequestPermits { request: request.transpose()?, permits: [open, stream], claims: Vec::new() })
    }
}

fn kind_of<B>(request: &Request<B>, is_grpc: bool) -> RequestKind {
    const SUBSCRIBERS: [&str; 3] = [
        "/quorate.v1.SubscriberService/Subscribe",
        "/quorate.v1.RequestService/Reply",
        "/google.pubsub.v1.Subscriber/StreamingPull",
    ];
    let path = request.uri().path();
    match if is_grpc { !decoding::is_call(path) } else { quorate_gateway::is_stream(path) } {
        false => RequestKind::Call,
        // A blob transfer counts like a subscriber, because it may take longer than a connection's maximum age, and an
        // upload can't resume.
        true if SUBSCRIBERS.contains(&path) || quorate_gateway::is_blob(path) => RequestKind::Subscriber,
        true => RequestKind::Stream,
    }
}

/// Verifies the token of a request, if it has one, and adds the result to the request's extensions.
pub(super) fn verify_token<B>(verifier: Option<&Arc<Tokens>>, request: &mut Request<B>) {
    let Some(token) = request.headers().get(AUTHORIZATION).and_then(bearer_token) else { return };
    let shown: VerifiedToken = tokens::verify(verifier, token);
    request.extensions_mut().insert(shown);
}

/// The token in an `authorization`, if it isn't an API key.
fn bearer_token(authorization: &HeaderValue) -> Option<&str> {
    let (scheme, token) = authorization.to_str().ok()?.split_once(' ')?;
    (scheme.eq_ignore_ascii_case("bearer") && tokens::is_token(token)).then_some(token.trim())
}

/// Counts a request as open until the last byte of its response.
struct RequestPermits {
    request: Option<OpenRequest>,
    /// The request's permit of `RequestBounds::open`, and, if it is a stream, that of `RequestBounds::streams`.
    permits: [Option<OwnedSemaphorePermit>; 2],
    claims: Vec<Claim>,
}

impl<S> Layer<S> for RequestBounds {
    type Service = Bounded<S>;

    fn layer(&self, inner: S) -> Bounded<S> {
        Bounded { inner, bounds: Arc::new(self.clone()) }
    }
}

/// A service whose requests are limited by [`RequestBounds`].
#[derive(Clone)]
pub(crate) struct Bounded<S> {
    inner: S,
    /// The limits are in an `Arc`, because the service is cloned for each request.
    bounds: Arc<RequestBounds>,
}

impl<S> Service<Request<Body>> for Bounded<S>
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
        let is_grpc = quorate_gateway::is_grpc(request.headers());
        let path = request.uri().path();
        let is_pubsub = if is_grpc { path.starts_with("/google.") } else { quorate_gateway::is_pubsub(path) };
        let is_head = request.method() == Method::HEAD;
        let refuse = move |error: ApiError| {
            let status = if is_pubsub { quorate_pubsub::retryable(error.into_status()) } else { error.into_status() };
            if is_grpc { status.into_http() } else { quorate_gateway::refusal(&status, is_pubsub, is_head) }
        };

        let kind = kind_of(&request, is_grpc);
        let admitted = self.bounds.admit(&request, kind).map_err(ApiError::from);
        let admitted = admitted.and_then(|held| self.bounds.claim(&mut request, held));
        let request = self.bounds.prepare(request, is_grpc);
        let (held, caller_limit) = match admitted {
            Ok(admitted) => admitted,
            Err(overload) => {
                self.bounds.metrics.refused(overload.fact("limit_name").unwrap_or(REQUESTS));
                self.bounds.metrics.call_refused(request.uri().path(), Code::ResourceExhausted);
                let ip = request.extensions().get::<Connection>().and_then(Connection::from);
                log_access(
                    request.method().as_str(),
                    request.uri().path(),
                    Code::ResourceExhausted,
                    Duration::ZERO,
                    ip,
                    "",
                );
                return std::future::ready(Ok(refuse(overload))).boxed();
            }
        };

        let receiving = Arc::clone(&self.bounds.receiving);
        let arrived = LastArrival::now();
        // The upload of a blob waits for its store, which may be slow. The node ends it if either side is silent.
        let is_upload = !is_grpc && request.method() == Method::PUT && quorate_gateway::is_blob(request.uri().path());
        let request = if is_upload {
            // An upload is passed on as it arrives, and takes no memory here.
            request.map(Body::new)
        } else {
            request.map(|body| Body::new(Arriving::new(body, receiving, &caller_limit, is_grpc, arrived.clone())))
        };

        let answering = self.inner.call(request);
        async move {
            let answering = std::pin::pin!(answering);
            let Some(answer) = within_time_limit(answering, &arrived, is_upload).await else {
                let text =
                    format!("no answer within {REQUEST_TIME_MAX:?}; the request may have been received only in part");
                return Ok(refuse(ApiError::new(Reason::DeadlineExceeded, text)));
            };
            let counted = |body| Body::new(Answer::new(body, held, kind));
            answer.map(|response| response.map(counted))
        }
        .boxed()
    }
}

/// Waits for a service's response until [`REQUEST_TIME_MAX`] after the last part of the request's first message has
/// arrived. Returns `None` if there is no response by then. The upload of a blob has no such limit.
async fn within_time_limit<F: Future>(
    mut answering: Pin<&mut F>,
    arrived: &LastArrival,
    is_upload: bool,
) -> Option<F::Output> {
    loop {
        // A complete request is answered before its own deadline, which is no later than this.
        let answer_by = arrived.get() + REQUEST_TIME_MAX;
        match tokio::time::timeout_at(answer_by, &mut answering).await {
            Ok(answer) => return Some(answer),
            // A large request over a slow link is still arriving; `Arriving` ends one that is too slow.
            Err(_) if arrived.get() + REQUEST_TIME_MAX > answer_by => {}
            Err(_) if is_upload => arrived.set(tokio::time::Instant::now()),
            Err(_) => return None,
        }
    }
}
