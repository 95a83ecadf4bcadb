//! Requests that another program answers at once: [`RequestBuilder`] sends one, [`Replier`] answers them. Nothing is
//! stored.

mod batching;
mod replier;

pub use replier::{Replier, Request};

use std::collections::BTreeMap;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use quorate_proto::v1 as pb;
use quorate_proto::v1::request_service_client::RequestServiceClient;
use quorate_types::{Executed, NodeId, Reason};
use tracing::warn;

use crate::call::{TimedChannel, answer_of};
use crate::connection::Connection;
use crate::error::{Cause, ClientError};
use crate::retry::{Backoff, Deadline};
use crate::routing::Router;
use crate::span::Span;
use crate::wire::wire_duration;

/// How long after a request's deadline the client still waits, before the connection counts as lost. Normally the node
/// reports the timeout itself, shortly before the deadline.
const GRACE: Duration = Duration::from_secs(1);

/// A request that has already used more of its timeout than this doesn't join a batch.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(1);

/// The longest time that a node waits for a reply.
const TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// A request to whichever program answers its name, from [`Client::request`](crate::Client::request). Await it for the
/// reply.
///
/// By default it is executed at most once. An error says whether it may have been: [`ClientError::executed`].
///
/// ```no_run
/// # use std::time::Duration;
/// # use quorate_client::{Client, ClientError};
/// # async fn example(client: Client) -> Result<(), ClientError> {
/// let user = client.request("get-user", "123").timeout(Duration::from_secs(2)).await?;
/// println!("{}", String::from_utf8_lossy(&user.data));
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[must_use = "a request is sent when it is awaited"]
pub struct RequestBuilder {
    router: Arc<Router>,
    message: pb::SendRequestRequest,
    timeout: Duration,
}

/// The reply of a program to a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reply {
    /// The reply's data. Together with the attributes, it has at most 1 MiB.
    pub data: Bytes,
    /// The reply's attributes.
    pub attributes: BTreeMap<String, String>,
}

/// The outcome of [`RequestBuilder::gather`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gathered {
    /// The replies, in the order of their arrival. Together they have at most 3 MiB.
    pub replies: Vec<Reply>,
    /// An error text for each replier that failed or was lost, each reply that exceeded the 3 MiB, and each node that
    /// couldn't be asked.
    pub errors: Vec<String>,
    /// The number of repliers that hadn't answered yet. They may still execute the request.
    pub unanswered: u32,
}

impl RequestBuilder {
    pub(crate) fn new(router: Arc<Router>, name: String, data: Bytes) -> Self {
        let timeout = router.retry().attempt;
        Self { router, message: pb::SendRequestRequest { name, data, ..Default::default() }, timeout }
    }

    /// How long to wait for the reply. Default 5 s. A timeout above 30 s is shortened to that; the error names the
    /// limit if no reply comes in time.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Adds an attribute, which the program that answers sees.
    pub fn attribute(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.message.attributes.insert(name.into(), value.into());
        self
    }

    /// Sends the request once more, to another replier, if the first fails it or is lost. It may then be executed
    /// twice.
    pub fn retry_elsewhere(mut self) -> Self {
        self.message.retry_elsewhere = true;
        self
    }

    /// Sends the request to every replier of its name. Returns once there are `max_replies` replies, all repliers have
    /// answered, or the timeout is over.
    ///
    /// # Errors
    /// `NO_REPLIER`. Too few replies are no error.
    pub async fn gather(mut self, max_replies: Option<u32>) -> Result<Gathered, ClientError> {
        let span = self.begin_span();
        let pb::SendRequestRequest { name, data, attributes, .. } = self.message.clone();
        let max_replies = max_replies.unwrap_or(0);
        let wait = Some(wire_duration(self.timeout.min(TIMEOUT_MAX)));
        let message = pb::GatherRepliesRequest { name, data, attributes, max_replies, wait };
        let gathered = self.at_most_once(GRACE, |connection, deadline| {
            let mut client = client_until(&connection, deadline);
            let message = message.clone();
            async move { answer_of(client.gather_replies(message).await) }
        });
        let pb::GatherRepliesResponse { replies, errors, unanswered } = span.end(gathered.await)?;
        let is_short = max_replies == 0 || replies.len() < max_replies as usize;
        if let Some(note) = self.shortened().filter(|_| unanswered > 0 && is_short) {
            warn!(name = self.message.name, unanswered, "not all repliers answered; {note}");
        }
        Ok(Gathered { replies: replies.into_iter().map(Reply::from_wire).collect(), errors, unanswered })
    }

    fn begin_span(&mut self) -> Span {
        let span = self.router.spans.send(&self.message.name);
        span.inject_into_map(&mut self.message.attributes);
        span
    }

    async fn send(mut self) -> Result<Reply, ClientError> {
        let span = self.begin_span();
        let batches = &self.router.request_batches;
        let message = &self.message;
        let timeout = self.timeout.min(TIMEOUT_MAX);
        let in_progress = batches.begin();
        let mut may_batch = in_progress.is_concurrent;
        let sent = self.at_most_once(Duration::ZERO, |connection, deadline| {
            // A batch has one deadline, so retries and requests that have waited for a connection are sent alone.
            let may_batch = std::mem::take(&mut may_batch) && deadline.remaining() + BATCH_DELAY_MAX >= timeout;
            async move {
                let channel = || TimedChannel::new(connection.channel.clone(), deadline.remaining());
                if may_batch && let Some(outcome) = batches.call(&connection.address, timeout, channel, message).await {
                    return outcome;
                }
                answer_of(client_until(&connection, deadline).send_request(message.clone()).boxed().await)
            }
        });
        let reply = span.end(sent.await).map_err(|error| match self.shortened() {
            Some(note) if error.is(Reason::DeadlineExceeded) || *error.cause() == Cause::Deadline => {
                error.with_note(&note).with_fact("timeout_limit_ms", TIMEOUT_MAX.as_millis())
            }
            _ => error,
        })?;
        self.router.learn_replier(&self.message.name, NodeId::new(reply.node_id));
        Ok(Reply::from_wire(reply))
    }

    /// Describes how the limit shortens the timeout; `None` if it doesn't.
    fn shortened(&self) -> Option<String> {
        let timeout = self.timeout;
        (timeout > TIMEOUT_MAX)
            .then(|| format!("the timeout of {timeout:?} was shortened to the limit, {TIMEOUT_MAX:?}"))
    }

    /// Makes a call that may take `extra` beyond the timeout, and repeats it only if it certainly wasn't executed.
    async fn at_most_once<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        extra: Duration,
        mut call: impl FnMut(Connection, Deadline) -> F,
    ) -> Result<T, ClientError> {
        let router = &self.router;
        let deadline = Deadline::after(self.timeout.min(TIMEOUT_MAX) + extra);
        let mut backoff = Backoff::new(router.retry());
        let mut shortcut = router.replier(&self.message.name);
        loop {
            let route = if let Some(route) = shortcut.take() { route } else { router.any_by(deadline).await? };
            let attempt = call(route.connection.clone(), deadline);
            let error = match tokio::time::timeout(deadline.remaining() + GRACE, attempt).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => error,
                Err(_) => ClientError::new(Cause::ConnectionLost, "the node didn't answer in time"),
            };
            if error.is_transport() && deadline.remaining().is_zero() {
                // The deadline has passed, so the channel has timed out just before the node's own report of the
                // timeout arrived. The connection isn't broken.
                let text = format!("nobody replied to {:?} in time", self.message.name);
                return Err(ClientError::deadline(text, Executed::Maybe));
            }
            if error.is_transport() {
                router.suspect(&route.connection);
            }
            let error = router.classify_refusal(&route.connection, error);
            let pause = backoff.after(&error);
            if !error.retryable() || error.executed() != Executed::No || pause >= deadline.remaining() {
                return Err(error);
            }
            tokio::time::sleep(pause).await;
        }
    }
}

fn client_until(connection: &Connection, deadline: Deadline) -> RequestServiceClient<TimedChannel> {
    let channel = TimedChannel::new(connection.channel.clone(), deadline.remaining());
    RequestServiceClient::new(channel).max_decoding_message_size(crate::ANSWER_BYTES_MAX)
}

impl IntoFuture for RequestBuilder {
    type Output = Result<Reply, ClientError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

impl Reply {
    fn from_wire(pb::SendRequestResponse { data, attributes, .. }: pb::SendRequestResponse) -> Self {
        Self { data, attributes }
    }

    /// A reply with this data.
    #[must_use]
    pub fn new(data: impl Into<Bytes>) -> Self {
        Self { data: data.into(), attributes: BTreeMap::new() }
    }

    /// Adds an attribute.
    #[must_use]
    pub fn attribute(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.attributes.insert(name.into(), value.into());
        self
    }
}

impl<T: Into<Bytes>> From<T> for Reply {
    fn from(data: T) -> Self {
        Self::new(data)
    }
}
