//! [`Watch`]: follows a store, across failovers.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::{self, BoxStream, Stream, StreamExt as _, TryStreamExt as _};
use quorate_proto::v1 as pb;
use quorate_proto::v1::key_value_service_client::KeyValueServiceClient;
use quorate_types::Reason;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming};

use super::{Entry, Store};
use crate::ANSWER_BYTES_MAX;
use crate::client::Client;
use crate::error::{Cause, ClientError};
use crate::outage::{FOREVER, OUTAGE_AFTER, OutageLog, is_outage};
use crate::retry::{Backoff, Deadline};
use crate::routing::Route;

/// How long a call may wait for a slow application in all. An unread call uses up the flow-control window that it
/// shares with the client's other calls, and after 30 s the node closes the whole connection.
const UNREAD_MAX: Duration = Duration::from_secs(1);

/// An item of a [`Watch`]. The changes of one key are in order.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// A key got a value.
    Put(Entry),
    /// This key lost its value.
    Deleted(String),
    /// All changes that were acknowledged before the watch began, or before the last `Reset`, have been delivered.
    CaughtUp,
    /// The watch fell behind compaction, and may have missed a deletion. Discard all entries that the watch has
    /// delivered so far: it now delivers the whole store again.
    Reset,
}

/// Options for [`Store::open_watch`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchOptions {
    /// Skips the stored changes, as [`Store::watch_new`] does.
    pub only_new: bool,
    /// How long the watch tries to reconnect before it fails. By default, it waits out any outage.
    pub patience: Option<Duration>,
}

/// The changes of a store; from [`Store::watch`]. It reconnects by itself, and ends only after an error that
/// waiting can't fix. Dropping it ends the call.
#[must_use = "streams do nothing unless polled"]
pub struct Watch(BoxStream<'static, Result<Change, ClientError>>);

struct WatchState {
    client: Client,
    /// The next call's request, with the token of the last response that was delivered.
    request: pb::WatchValuesRequest,
    call: Option<WatchCall>,
    is_caught_up: bool,
    patience: Duration,
    /// The backoff is reset only when changes arrive or the watch catches up. A call that opens and then fails doesn't
    /// reset it.
    backoff: Backoff,
}

struct WatchCall {
    route: Route,
    responses: mpsc::Receiver<Received>,
    _relay: AbortOnDropHandle<()>,
}

type Received = Result<Option<pb::WatchValuesResponse>, Status>;

impl Watch {
    pub(super) fn new(store: &Store, prefix: &str, options: WatchOptions) -> Self {
        Self::following(WatchState::new(store, prefix, options), Vec::new())
    }

    pub(super) async fn open(store: &Store, prefix: &str, options: WatchOptions) -> Result<Self, ClientError> {
        let mut state = WatchState::new(store, prefix, options);
        let first = state.next_changes().await?;
        Ok(Self::following(state, first))
    }

    fn following(state: WatchState, first: Vec<Change>) -> Self {
        let responses = stream::try_unfold(state, async |mut state| {
            let changes = state.next_changes().await?;
            Ok::<_, ClientError>(Some((stream::iter(changes).map(Ok), state)))
        });
        Self(stream::iter(first).map(Ok).chain(responses.try_flatten()).boxed())
    }
}

impl WatchState {
    fn new(store: &Store, prefix: &str, options: WatchOptions) -> Self {
        let retry = store.client.router().retry();
        let request = pb::WatchValuesRequest {
            store: store.name.to_string(),
            prefix: prefix.to_owned(),
            only_new: options.only_new,
            ..Default::default()
        };
        Self {
            client: store.client.clone(),
            request,
            call: None,
            is_caught_up: false,
            patience: options.patience.unwrap_or(FOREVER).min(FOREVER),
            backoff: Backoff::new(retry),
        }
    }

    async fn next_changes(&mut self) -> Result<Vec<Change>, ClientError> {
        // An idle store sends nothing, so the deadline begins with the first failure.
        let mut deadline = None;
        let mut log = OutageLog::default();
        loop {
            let error = match self.receive().await {
                Ok(response) => return self.changes_of(response),
                Err(error) => error,
            };
            self.call = None;
            let is_behind = error.is(Reason::CompactedPast) || error.is(Reason::OffsetOutOfRange);
            if is_behind && !self.request.resume_token.is_empty() {
                self.request.resume_token.clear();
                self.request.only_new = false;
                self.is_caught_up = false;
                return Ok(vec![Change::Reset]);
            }
            let pause = self.backoff.after(&error);
            let remaining = deadline.get_or_insert_with(|| Deadline::after(self.patience)).remaining();
            if !(is_outage(&error) || is_behind) || pause >= remaining {
                return Err(error);
            }
            if self.patience.saturating_sub(remaining) >= OUTAGE_AFTER {
                log.warn(&self.request.store, &error);
            }
            self.client.router().refresh();
            tokio::time::sleep(pause).await;
        }
    }

    async fn receive(&mut self) -> Result<pb::WatchValuesResponse, ClientError> {
        loop {
            let call = match &mut self.call {
                Some(call) => call,
                None => self.call.insert(open_call(&self.client, &self.request).await?),
            };
            match call.responses.recv().await {
                Some(Ok(Some(response))) => return Ok(response),
                Some(Ok(None)) => return Err(ClientError::new(Cause::ConnectionLost, "the node ended the watch")),
                Some(Err(status)) => return Err(failure(&self.client, &call.route, ClientError::from_status(&status))),
                // The relay has ended an unread call.
                None => self.call = None,
            }
        }
    }

    fn changes_of(&mut self, response: pb::WatchValuesResponse) -> Result<Vec<Change>, ClientError> {
        let pb::WatchValuesResponse { changes, caught_up, resume_token, .. } = response;
        if caught_up || !changes.is_empty() {
            self.backoff.reset();
        }
        self.request.resume_token = resume_token;
        let change =
            |it: pb::KeyValue| if it.deleted { Ok(Change::Deleted(it.key)) } else { it.try_into().map(Change::Put) };
        let mut changes = changes.into_iter().map(change).collect::<Result<Vec<_>, _>>()?;
        changes.extend((caught_up && !self.is_caught_up).then_some(Change::CaughtUp));
        self.is_caught_up |= caught_up;
        Ok(changes)
    }
}

async fn open_call(client: &Client, request: &pb::WatchValuesRequest) -> Result<WatchCall, ClientError> {
    let router = client.router();
    let route = router.any_by(Deadline::after(OUTAGE_AFTER)).await?;
    let request = route.request(request.clone());
    let mut service =
        KeyValueServiceClient::new(route.connection.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
    let stream = match timeout(router.retry().attempt, service.watch_values(request)).await {
        Ok(Ok(stream)) => stream.into_inner(),
        Ok(Err(status)) => return Err(failure(client, &route, ClientError::from_status(&status))),
        Err(_) => {
            let late = ClientError::new(Cause::ConnectionLost, "the node didn't answer WatchValues in time");
            return Err(failure(client, &route, late));
        }
    };
    let (sender, responses) = mpsc::channel(1);
    Ok(WatchCall { route, responses, _relay: AbortOnDropHandle::new(tokio::spawn(relay(stream, sender))) })
}

/// Passes a call's responses on, until the call ends or has waited [`UNREAD_MAX`] for the application. A response that
/// is dropped then comes again in the next call, because the resume token hasn't passed it.
async fn relay(mut stream: Streaming<pb::WatchValuesResponse>, sender: mpsc::Sender<Received>) {
    let mut allowance = UNREAD_MAX;
    loop {
        let received = stream.message().await;
        let is_last = !matches!(received, Ok(Some(_)));
        let began = Instant::now();
        let is_passed = matches!(timeout(allowance, sender.send(received)).await, Ok(Ok(())));
        if is_last || !is_passed {
            return;
        }
        allowance = allowance.saturating_sub(began.elapsed());
    }
}

fn failure(client: &Client, route: &Route, error: ClientError) -> ClientError {
    let error = client.router().classify_refusal(&route.connection, error);
    if error.is_transport() {
        client.router().suspect(&route.connection);
    }
    error
}

impl Stream for Watch {
    type Item = Result<Change, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Watch").finish_non_exhaustive()
    }
}
