//! In a cluster that enforces access control, authenticates a caller before its request is read. Of an unknown caller's
//! request, only [`UNKNOWN_CALLER_BYTES`] are read. That is enough to record in the list of refusals what a request of
//! usual size asked for.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::stream;
use http::Request;
use http_body_util::{BodyExt, StreamBody};
use quorate_broker::Broker;
use quorate_broker::grpc::UnknownCaller;
use quorate_broker::limits::UNKNOWN_CALLER_BYTES;
use tonic::Status;
use tonic::body::Body;
use tower::Service;

/// A service whose requests from unknown callers are limited.
#[derive(Clone)]
pub(super) struct Authenticating<S> {
    inner: S,
    broker: Arc<Broker>,
}

impl<S> Authenticating<S> {
    pub(super) fn new(inner: S, broker: &Arc<Broker>) -> Self {
        Self { inner, broker: Arc::clone(broker) }
    }
}

impl<S: Service<Request<Body>>> Service<Request<Body>> for Authenticating<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> S::Future {
        if let Some(caller) = UnknownCaller::of(&self.broker, &mut request) {
            // The decoding layer reads this extension, so that an unknown caller's request isn't decompressed either.
            request.extensions_mut().insert(caller.clone());
            // Reflection needs no key, and its stream may have any number of small requests.
            if !request.uri().path().starts_with("/grpc.reflection.") {
                request = request.map(|body| limited(body, caller));
            }
        }
        self.inner.call(request)
    }
}

fn limited(body: Body, caller: UnknownCaller) -> Body {
    let frames = stream::try_unfold((body, caller, 0_usize), |(mut body, caller, before)| async move {
        let Some(frame) = body.frame().await.transpose()? else { return Ok::<_, Status>(None) };
        let bytes = before.saturating_add(frame.data_ref().map_or(0, bytes::Bytes::len));
        if before <= UNKNOWN_CALLER_BYTES && bytes > UNKNOWN_CALLER_BYTES {
            caller.authenticate().await?;
        }
        Ok(Some((frame, (body, caller, bytes))))
    });
    Body::new(StreamBody::new(frames))
}
