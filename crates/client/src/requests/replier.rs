//! [`Replier`]: answers requests, several at a time.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::v1 as pb;
use quorate_proto::v1::reply_request::{Answer, Close, Message, Open};
use quorate_proto::v1::request_service_client::RequestServiceClient;
use quorate_types::limits::REQUEST_BYTES_MAX;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::Reply;
use crate::error::ClientError;
use crate::outage::{FOREVER, OUTAGE_AFTER, OutageLog, is_outage, wait_out_for};
use crate::retry::{Backoff, Deadline};
use crate::routing::{Route, Router};

/// The number of streams that fail in a row before a warning is logged.
const FAILURES_UNTIL_WARNING: u32 = 5;

/// Answers requests of one name, from [`Client::replier`](crate::Client::replier). Any number of programs can answer
/// the same name, at any node; each request goes to one of them.
#[derive(Debug, Clone)]
#[must_use = "a replier does nothing before `run`"]
pub struct Replier {
    router: Arc<Router>,
    name: String,
    consumer_name: Arc<str>,
    concurrency: u32,
    patience: Duration,
    closing: CancellationToken,
    is_ready: watch::Sender<bool>,
}

/// A request to be answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The request's data. Together with the attributes, it has at most 1 MiB.
    pub data: Bytes,
    /// The request's attributes.
    pub attributes: BTreeMap<String, String>,
    /// The sender's remaining timeout when the request arrived. A later reply is dropped.
    pub timeout: Duration,
}

impl Replier {
    pub(crate) fn new(router: Arc<Router>, name: String, consumer_name: Arc<str>) -> Self {
        let closing = CancellationToken::new();
        let is_ready = watch::Sender::new(false);
        Self { router, name, consumer_name, concurrency: 16, patience: FOREVER, closing, is_ready }
    }

    /// Maximum number of requests that are answered at the same time. Default 16.
    pub fn concurrency(mut self, requests: u32) -> Self {
        self.concurrency = requests;
        self
    }

    /// How long [`run`](Self::run) waits while no node can be reached, before it fails. By default, it waits out any
    /// outage, and logs warnings.
    pub fn patience(mut self, timeout: Duration) -> Self {
        self.patience = timeout;
        self
    }

    /// Removes the limit of [`patience`](Self::patience), which restores the default.
    pub fn wait_out_outages(self) -> Self {
        self.patience(FOREVER)
    }

    /// Ends [`run`](Self::run) on this replier and all its clones, once the requests that have arrived are answered.
    pub fn close(&self) {
        self.closing.cancel();
    }

    /// Waits until [`run`](Self::run), on this replier or a clone, has connected to a node. From then on, requests
    /// reach it.
    pub async fn ready(&self) {
        // This fails only without a sender, and `self` holds one.
        let _ = self.is_ready.subscribe().wait_for(|is_ready| *is_ready).await;
    }

    /// Calls `handler` for every request, each in a task of its own, until [`close`](Self::close). The sender gets what
    /// it returns: a reply, or the text of an error as `REQUEST_FAILED`. When the connection breaks, it goes on at
    /// another node.
    ///
    /// ```no_run
    /// # use quorate_client::{Client, ClientError, Request};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// client.replier("shout").run(|request: Request| async move {
    ///     let text = std::str::from_utf8(&request.data)?;
    ///     Ok::<_, std::str::Utf8Error>(text.to_uppercase())
    /// }).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, `INVALID_NAME`, or an outage beyond the [patience](Self::patience).
    pub async fn run<H, F, R, E>(&self, mut handler: H) -> Result<(), ClientError>
    where
        H: FnMut(Request) -> F,
        F: Future<Output = Result<R, E>> + Send + 'static,
        R: Into<Reply>,
        E: Display,
    {
        let mut backoff = Backoff::new(self.router.retry());
        let mut log = OutageLog::default();
        while !self.closing.is_cancelled() {
            let Some(route) = self.closing.run_until_cancelled(self.route()).await.transpose()? else { break };
            let Err(error) = self.serve(&route, &mut handler, &mut backoff).await else { continue };
            let error = self.router.classify_refusal(&route.connection, error);
            if error.is_transport() {
                self.router.suspect(&route.connection);
            }
            if !is_outage(&error) {
                return Err(error);
            }
            debug!(name = self.name, %error, "connection of a replier ended");
            if backoff.failures() >= FAILURES_UNTIL_WARNING {
                log.warn(&self.name, &error);
            }
            let pause = tokio::time::sleep(backoff.after(&error));
            self.closing.run_until_cancelled(pause).await;
        }
        Ok(())
    }

    async fn route(&self) -> Result<Route, ClientError> {
        wait_out_for(self.patience, &self.name, || self.router.any_by(Deadline::after(OUTAGE_AFTER))).await
    }

    /// Answers requests at one node, until its stream ends.
    async fn serve<H, F, R, E>(&self, route: &Route, handler: &mut H, backoff: &mut Backoff) -> Result<(), ClientError>
    where
        H: FnMut(Request) -> F,
        F: Future<Output = Result<R, E>> + Send + 'static,
        R: Into<Reply>,
        E: Display,
    {
        let (answers, outbound) = mpsc::unbounded_channel();
        let send = |message| drop(answers.send(pb::ReplyRequest { message: Some(message) }));
        let name = self.name.clone();
        let consumer_name = self.consumer_name.to_string();
        send(Message::Open(Open { name, concurrency: self.concurrency, consumer_name }));

        let mut client = RequestServiceClient::new(route.connection.channel.clone())
            .max_decoding_message_size(crate::ANSWER_BYTES_MAX);
        let opened = client.reply(UnboundedReceiverStream::new(outbound)).await;
        let mut requests = opened.map_err(|status| ClientError::from_status(&status))?.into_inner();
        self.is_ready.send_replace(true);

        let mut is_closing = false;
        loop {
            let request = tokio::select! {
                request = requests.message() => request.map_err(|status| ClientError::from_status(&status))?,
                () = self.closing.cancelled(), if !is_closing => {
                    is_closing = true;
                    send(Message::Close(Close {}));
                    continue;
                }
            };
            let Some(pb::ReplyResponse { number, data, attributes, timeout_ms }) = request else { return Ok(()) };
            backoff.reset();

            #[cfg(feature = "otel")]
            let span = crate::otel::process_request(&self.name, &attributes);
            let handled = handler(Request { data, attributes, timeout: Duration::from_millis(timeout_ms) });
            let guard = ReplyGuard { number, answers: answers.clone(), outcome: None };
            tokio::spawn(async move {
                let handled = async { handled.await.map(Into::into).map_err(|error| format!("{error:#}")) };
                #[cfg(feature = "otel")]
                let handled = crate::otel::within(span, handled);
                guard.reply(handled.await);
            });
        }
    }
}

/// Sends a request's reply when dropped, so that the sender gets an error even if the handler panics.
struct ReplyGuard {
    number: u64,
    answers: mpsc::UnboundedSender<pb::ReplyRequest>,
    outcome: Option<Result<Reply, String>>,
}

impl ReplyGuard {
    fn reply(mut self, outcome: Result<Reply, String>) {
        self.outcome = Some(outcome);
    }
}

impl Drop for ReplyGuard {
    fn drop(&mut self) {
        let failed =
            |error: String| (Reply::default(), if error.is_empty() { "the handler failed".to_owned() } else { error });
        let (Reply { data, attributes }, error) = match self.outcome.take() {
            Some(Ok(reply)) => (reply, String::new()),
            Some(Err(error)) => failed(error),
            None => failed("the handler panicked".to_owned()),
        };
        let mut answer = Answer { number: self.number, data, attributes, error };
        // An oversized reply would make the node end the stream, failing all other requests on it.
        if answer.encoded_len() > REQUEST_BYTES_MAX {
            let error = format!("the reply has {} bytes; the limit is {REQUEST_BYTES_MAX}", answer.encoded_len());
            answer = Answer { number: self.number, error, ..Answer::default() };
        }
        let _ = self.answers.send(pb::ReplyRequest { message: Some(Message::Answer(answer)) });
    }
}
