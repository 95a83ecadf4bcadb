//! Delays a request whose token has an unknown signing key, until the node has reloaded the provider's keys.

use std::task::{Context, Poll};

use futures::future::{BoxFuture, Either};
use http::Request;
use quorate_broker::tokens::{TokenError, VerifiedToken};
use tonic::body::Body;
use tower::Service;

/// A service whose requests have their tokens verified with the newest keys.
#[derive(Clone)]
pub(super) struct ReloadingKeys<S>(pub(super) S);

impl<S> Service<Request<Body>> for ReloadingKeys<S>
where
    S: Service<Request<Body>> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Some(Err(TokenError::UnknownKey(pending))) = request.extensions().get::<VerifiedToken>() else {
            return Either::Left(self.0.call(request));
        };
        // Call the instance of the service that `poll_ready` was called on, and keep the clone, which may not be ready.
        let pending = pending.clone();
        let clone = self.0.clone();
        let mut ready = std::mem::replace(&mut self.0, clone);
        Either::Right(Box::pin(async move {
            let verified: VerifiedToken = pending.verify().await;
            request.extensions_mut().insert(verified);
            ready.call(request).await
        }))
    }
}
