//! Limits gRPC requests by the memory that they take once they are decoded. Two bytes on the wire can stand for a
//! message of 500 in memory, and gzip multiplies that by a thousand.
//!
//! Each request is scanned as it arrives, with the descriptors of its method, so a new method needs no code here.
//!
//! - `shapes`: what each field of each message costs
//! - `scanner`: adds up these costs
//! - `gzip`: decompresses messages first

mod gzip;
mod scanner;
mod shapes;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::Request;
use http_body::Frame;
use parking_lot::Mutex;
use prometheus::IntCounter;
use quorate_broker::ApiError;
use quorate_broker::grpc::{CallerLimit, Claim};
use quorate_broker::limits::{DECODED_REQUEST_BYTES_MAX, SMALL_REQUEST_BYTES};
use quorate_broker::memory::{MemoryPool, Reservation};
use quorate_broker::metrics::Metrics;
use quorate_consensus::Overload;
use quorate_model::Reason;
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use self::scanner::Scanner;
use self::shapes::SHAPES;
use crate::config::LimitsConfig;

/// The setting that refusals name.
const SETTING: &str = "limits.receive_bytes";

/// The limit's name in the error for a caller that has used up its own part of it.
const CALLER_LIMIT_NAME: &str = "the decoded requests of limits.receive_bytes";

/// Whether the gRPC method with this path has one request and one response, and is thus no stream.
pub(super) fn is_call(path: &str) -> bool {
    SHAPES.method(path).is_call
}

/// The memory of a node's decoded requests. Clones share it.
#[derive(Clone)]
pub(super) struct DecodingLimits {
    pool: MemoryPool,
    refused: IntCounter,
}

impl DecodingLimits {
    /// Creates the pool. A request is counted until it is answered, so the pool also has room for
    /// `limits.in_flight_bytes`, the batches that wait for a quorum.
    pub(super) fn new(limits: &LimitsConfig, metrics: &Metrics) -> Self {
        let pool = MemoryPool::new(limits.receive_bytes.saturating_add(limits.in_flight_bytes));
        Self { pool, refused: metrics.refusals(SETTING) }
    }
}

/// The memory of one request. Clones share it, and the last one releases it.
#[derive(Clone)]
struct Charge {
    /// The request's bytes, counted in the node's pool and against the caller's own limit.
    counted: Arc<Mutex<(Reservation, Claim)>>,
    pool: MemoryPool,
    refused: IntCounter,
    is_pubsub: bool,
}

impl Charge {
    fn new(limits: &DecodingLimits, path: &str, caller_limit: &CallerLimit) -> Self {
        let counted = Arc::new(Mutex::new((limits.pool.reserve(), caller_limit.claim(CALLER_LIMIT_NAME))));
        let pool = limits.pool.clone();
        let refused = limits.refused.clone();
        Self { counted, pool, refused, is_pubsub: path.starts_with("/google.") }
    }

    /// Sets the memory that the request is counted with, and fails if that exceeds a limit. Small requests aren't
    /// counted, because `limits.requests` limits their number.
    fn set(&self, bytes: usize) -> Result<(), Status> {
        if bytes > DECODED_REQUEST_BYTES_MAX {
            return Err(too_large("decoded", DECODED_REQUEST_BYTES_MAX));
        }
        let (reservation, claim) = &mut *self.counted.lock();
        let bytes = if bytes <= SMALL_REQUEST_BYTES { 0 } else { bytes };
        let error = if !claim.resize(bytes, self.pool.free()) {
            claim.refusal(reservation.limit()).with("limit_name", &SETTING)
        } else if bytes == reservation.bytes() || reservation.resize(bytes) {
            return Ok(());
        } else {
            ApiError::from(Overload::new(SETTING, reservation.limit()))
        };
        reservation.resize(0);
        claim.resize(0, 0);
        self.refused.inc();
        let status = error.into_status();
        Err(if self.is_pubsub { quorate_pubsub::retryable(status) } else { status })
    }
}

fn too_large(form: &str, limit: usize) -> Status {
    let text = format!("the {form} request would take more than {limit} bytes, which is the limit; split it");
    ApiError::new(Reason::BatchTooLarge, text).with("limit", &limit).into_status()
}

/// A gRPC service whose requests are limited by their decoded size.
#[derive(Clone)]
pub(super) struct Decoding<S> {
    inner: S,
    limits: DecodingLimits,
}

impl<S> Decoding<S> {
    pub(super) fn new(inner: S, limits: &DecodingLimits) -> Self {
        Self { inner, limits: limits.clone() }
    }
}

impl<S: Service<Request<Body>, Future: Send + 'static>> Service<Request<Body>> for Decoding<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (mut parts, mut body) = request.into_parts();
        let path = parts.uri.path();
        let caller_limit = parts.extensions.get::<CallerLimit>().cloned().unwrap_or_default();
        if parts.headers.get("grpc-encoding").is_some_and(|encoding| encoding == "gzip") {
            body = gzip::decompressed(
                body,
                Charge::new(&self.limits, path, &caller_limit),
                parts.extensions.get().cloned(),
            );
            parts.headers.remove("grpc-encoding");
        }
        let method = SHAPES.method(path);
        let charge = Charge::new(&self.limits, path, &caller_limit);
        let body = Scanned { body, scanner: Scanner::new(method), is_stream: method.is_stream, charge: charge.clone() };
        let responding = self.inner.call(Request::from_parts(parts, Body::new(body)));
        async move {
            let _until_the_response = charge;
            responding.await
        }
        .boxed()
    }
}

/// A request body that fails before it passes on a part whose decoding would exceed a limit.
struct Scanned {
    body: Body,
    scanner: Scanner,
    is_stream: bool,
    charge: Charge,
}

impl http_body::Body for Scanned {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // A stream's body is polled again only once its handler has taken all complete messages, so their memory is
        // released here.
        if self.is_stream && self.scanner.forget_complete() {
            self.charge.set(self.scanner.bytes())?;
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(data) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            self.scanner.scan(data, DECODED_REQUEST_BYTES_MAX);
            if self.scanner.is_malformed() && self.scanner.bytes() > SMALL_REQUEST_BYTES {
                let error = ApiError::new(Reason::InvalidArgument, "the request isn't a valid Protobuf message");
                return Poll::Ready(Some(Err(error.into_status())));
            }
            self.charge.set(self.scanner.bytes())?;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
