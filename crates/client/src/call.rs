//! Unary RPCs to any node, retried with backoff and on other nodes until the deadline.

mod encoded;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::HeaderValue;
use quorate_types::{Executed, Reason};
use tonic::body::Body;
use tonic::transport::channel::ResponseFuture;
use tonic::{Response, Status};
use tower::Service;
use tracing::debug;

pub use self::encoded::EncodedCall;
use crate::connection::KeyedChannel;
use crate::error::{Cause, ClientError};
use crate::retry::{Backoff, Deadline, RetrySettings};
use crate::routing::{Route, Router, TopicRef};

/// The number of failed attempts after which the cluster map is refreshed.
const FAILURES_UNTIL_REFRESH: u32 = 2;

/// The gRPC header that carries a request's timeout.
const TIMEOUT_HEADER: &str = "grpc-timeout";

/// A channel that sends the caller's timeout with each request. The node then responds in time, with an error if
/// necessary. Without a response, the caller couldn't tell a slow request from a lost connection.
#[derive(Clone)]
pub(crate) struct TimedChannel {
    channel: KeyedChannel,
    attempt_timeout: Duration,
    timeout: HeaderValue,
}

impl TimedChannel {
    pub(crate) fn new(channel: KeyedChannel, attempt_timeout: Duration) -> Self {
        // Round up: the channel enforces this timeout too, and must not expire before the caller's.
        let ms = u32::try_from(attempt_timeout.as_millis()).unwrap_or(u32::MAX).saturating_add(1);
        // gRPC allows at most eight digits in a timeout.
        let timeout = HeaderValue::try_from(format!("{}m", ms.min(99_999_999)));
        Self { channel, attempt_timeout, timeout: timeout.expect("digits and a letter are a valid header") }
    }

    /// How long the caller waits for an answer.
    pub(crate) fn attempt_timeout(&self) -> Duration {
        self.attempt_timeout
    }
}

impl Service<http::Request<Body>> for TimedChannel {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Service::poll_ready(&mut self.channel, cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        request.headers_mut().entry(TIMEOUT_HEADER).or_insert_with(|| self.timeout.clone());
        Service::call(&mut self.channel, request)
    }
}

/// The outcome of a call, and whether an earlier attempt without a response may have been executed.
pub(crate) struct Answered<T> {
    pub(crate) outcome: Result<T, ClientError>,
    pub(crate) earlier_attempt_lost: bool,
}

impl<T> Answered<T> {
    /// Returns the outcome. After a lost attempt, an error is marked [`Executed::Maybe`]: that attempt may have
    /// succeeded and caused the error.
    pub(crate) fn into_result(self) -> Result<T, ClientError> {
        let lost = self.earlier_attempt_lost;
        self.outcome.map_err(|error| if lost { error.with_executed(Executed::Maybe) } else { error })
    }
}

/// Calls any node, with retries. Only for idempotent requests.
pub(crate) async fn call<T>(
    router: &Router,
    what: &'static str,
    attempt: impl Fn(TimedChannel) -> BoxFuture<'static, Result<Response<T>, Status>>,
) -> Answered<T> {
    call_leader(router, what, None, Deadline::after(router.retry().total), attempt).await
}

/// Like [`call`], for a request that asks the node to work for up to `time`. Both the timeout of an attempt and the
/// total timeout are extended by `time`.
pub(crate) async fn call_lasting<T>(
    router: &Router,
    what: &'static str,
    time: Duration,
    attempt: impl Fn(TimedChannel) -> BoxFuture<'static, Result<Response<T>, Status>>,
) -> Answered<T> {
    call_lasting_if(router, what, time, true, attempt).await
}

/// Like [`call_lasting`]. Unless the request `is_idempotent`, an attempt that may have been executed ends the call.
pub(crate) async fn call_lasting_if<T>(
    router: &Router,
    what: &'static str,
    time: Duration,
    is_idempotent: bool,
    attempt: impl Fn(TimedChannel) -> BoxFuture<'static, Result<Response<T>, Status>>,
) -> Answered<T> {
    let usual = router.retry();
    let retry = RetrySettings { attempt: usual.attempt.saturating_add(time), ..usual };
    let deadline = Deadline::after(usual.total.saturating_add(time));
    let attempts = Attempts { is_idempotent, ..Attempts::new(router, retry, what, None, deadline) };
    attempts.run(|_, channel| attempt(channel).map(answer_of)).await
}

/// Like [`call`], but saves a hop: the first attempt goes to the leader of `partition`, if that is known.
pub(crate) async fn call_leader<T>(
    router: &Router,
    what: &'static str,
    partition: Option<(TopicRef, u32)>,
    deadline: Deadline,
    attempt: impl Fn(TimedChannel) -> BoxFuture<'static, Result<Response<T>, Status>>,
) -> Answered<T> {
    try_nodes(router, what, partition, deadline, |_, channel| attempt(channel).map(answer_of)).await
}

/// Unwraps the answer of a unary call.
pub(crate) fn answer_of<T>(answered: Result<Response<T>, Status>) -> Result<T, ClientError> {
    answered.map(Response::into_inner).map_err(|status| ClientError::from_status(&status))
}

/// Like [`call_leader`], for attempts that need to know the address of their node.
pub(crate) async fn try_nodes<T, A: Future<Output = Result<T, ClientError>>>(
    router: &Router,
    what: &'static str,
    partition: Option<(TopicRef, u32)>,
    deadline: Deadline,
    attempt: impl FnMut(Arc<str>, TimedChannel) -> A,
) -> Answered<T> {
    Attempts::new(router, router.retry(), what, partition, deadline).run(attempt).await
}

/// The retries of one call. Only `run` is generic, so the rest is compiled once, and not once for each RPC.
struct Attempts<'a> {
    router: &'a Router,
    retry: RetrySettings,
    what: &'static str,
    deadline: Deadline,
    /// The node of the first attempt, if the partition's leader is known.
    leader: Option<Route>,
    backoff: Backoff,
    /// Whether an attempt that may have been executed can be repeated.
    is_idempotent: bool,
    earlier_attempt_lost: bool,
    /// The last error that a node returned, as opposed to a transport error.
    node_error: Option<ClientError>,
}

impl<'a> Attempts<'a> {
    fn new(
        router: &'a Router,
        retry: RetrySettings,
        what: &'static str,
        partition: Option<(TopicRef, u32)>,
        deadline: Deadline,
    ) -> Self {
        let leader = partition.and_then(|(topic, partition)| router.partition(&topic, partition));
        let backoff = Backoff::new(retry);
        Self {
            router,
            retry,
            what,
            deadline,
            leader,
            backoff,
            is_idempotent: true,
            earlier_attempt_lost: false,
            node_error: None,
        }
    }

    async fn run<T, A: Future<Output = Result<T, ClientError>>>(
        mut self,
        mut attempt: impl FnMut(Arc<str>, TimedChannel) -> A,
    ) -> Answered<T> {
        let outcome = loop {
            let (route, channel) = match self.next().await {
                Ok(next) => next,
                Err(error) => break Err(error),
            };
            let timeout = channel.attempt_timeout;
            let error =
                match tokio::time::timeout(timeout, attempt(Arc::clone(&route.connection.address), channel)).await {
                    Ok(Ok(answer)) => break Ok(answer),
                    Ok(Err(error)) => Some(error),
                    Err(_) => None,
                };
            if let Err(error) = self.pause_after_failure(&route, timeout, error).await {
                break Err(error);
            }
        };
        Answered { outcome, earlier_attempt_lost: self.earlier_attempt_lost }
    }

    /// Chooses the node and the timeout of the next attempt.
    async fn next(&mut self) -> Result<(Route, TimedChannel), ClientError> {
        let route =
            if let Some(leader) = self.leader.take() { leader } else { self.router.any_by(self.deadline).await? };
        let timeout = self.retry.attempt.min(self.deadline.remaining());
        let channel = TimedChannel::new(route.connection.channel.clone(), timeout);
        Ok((route, channel))
    }

    /// Waits until the next attempt is due, or returns the call's final error. `error` is `None` after a timeout.
    async fn pause_after_failure(
        &mut self,
        route: &Route,
        timeout: Duration,
        error: Option<ClientError>,
    ) -> Result<(), ClientError> {
        let Self { router, what, .. } = *self;
        let error = error.unwrap_or_else(|| {
            ClientError::new(
                Cause::ConnectionLost,
                format!("{} didn't answer {what} in time", route.connection.address),
            )
        });
        let error = router.classify_refusal(&route.connection, error);
        if error.is_transport() {
            router.suspect(&route.connection);
        }
        if !error.retryable() || (!self.is_idempotent && error.executed() == Executed::Maybe) {
            return Err(error);
        }

        debug!(what, connection = ?route.connection, %error, "request failed, trying again");
        self.earlier_attempt_lost |= error.executed() == Executed::Maybe;
        let is_unanswered = error.is_transport() || error.is(Reason::DeadlineExceeded);
        let error = match self.node_error.take() {
            // The deadline cut this attempt short, so the node's earlier error is more informative.
            Some(earlier) if is_unanswered && timeout < self.retry.attempt => earlier,
            _ => error,
        };
        self.node_error = Some(error.clone()).filter(|error| !error.is_transport());

        let pause = self.backoff.after(&error);
        if self.backoff.failures() >= FAILURES_UNTIL_REFRESH {
            router.refresh();
        }
        if pause >= self.deadline.remaining() {
            return Err(error);
        }
        tokio::time::sleep(pause).await;
        Ok(())
    }
}

/// Looks a resource up, and creates it if it is missing. An existing resource costs no write, and is found even while
/// the cluster can't create any.
///
/// Of several concurrent callers, one creates the resource. The others repeat the lookup until they see it, because
/// their node's metadata may lag.
pub(crate) async fn found_or_created<T, L, C>(
    retry: RetrySettings,
    [not_found, exists]: [Reason; 2],
    look: impl Fn() -> L,
    create: impl Fn() -> C,
) -> Result<T, ClientError>
where
    L: Future<Output = Result<T, ClientError>>,
    C: Future<Output = Result<T, ClientError>>,
{
    let deadline = Deadline::after(retry.total);
    let mut backoff = Backoff::new(retry);
    loop {
        match look().await {
            Err(error) if error.is(not_found) => {}
            outcome => return outcome,
        }
        let error = match create().await {
            Err(error) if error.is(exists) => error,
            outcome => return outcome,
        };
        let pause = backoff.after(&error);
        if pause >= deadline.remaining() {
            return Err(error);
        }
        tokio::time::sleep(pause).await;
    }
}
