//! [`Watch`]: follows a store, across failovers.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::stream::{self, BoxStream, Stream, StreamExt as _, TryStreamExt as _};
use quorate_proto::v1 as pb;
use quorate_proto::v1::key_value_service_client::KeyValueServiceClient;
use quorate_types::Reason;
use tonic::Streaming;

use super::{Entry, Store};
use crate::ANSWER_BYTES_MAX;
use crate::client::Client;
use crate::error::{Cause, ClientError};
use crate::retry::{Backoff, Deadline};
use crate::routing::Route;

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

/// The changes of a store; from [`Store::watch`]. It reconnects by itself, and ends only after an error: one that
/// isn't retryable, or any that lasts for the client's deadline. Dropping it ends the call.
#[must_use = "streams do nothing unless polled"]
pub struct Watch(BoxStream<'static, Result<Change, ClientError>>);

struct WatchState {
    client: Client,
    /// The request without positions.
    request: pb::WatchValuesRequest,
    positions: BTreeMap<u32, pb::WatchPosition>,
    call: Option<(Route, Streaming<pb::WatchValuesResponse>)>,
    is_caught_up: bool,
    /// The backoff is reset only when changes arrive or the watch catches up. A call that opens and then fails doesn't
    /// reset it.
    backoff: Backoff,
}

impl Watch {
    pub(super) fn new(store: &Store, prefix: &str, only_new: bool) -> Self {
        let client = store.client.clone();
        let store = store.name.to_string();
        let prefix = prefix.to_owned();
        let request = pb::WatchValuesRequest { store, prefix, only_new, positions: Vec::new() };
        let backoff = Backoff::new(client.router().retry());
        let state =
            WatchState { client, request, positions: BTreeMap::new(), call: None, is_caught_up: false, backoff };
        let responses = stream::try_unfold(state, async |mut state| {
            let changes = state.next_changes().await?;
            Ok::<_, ClientError>(Some((stream::iter(changes).map(Ok), state)))
        });
        Self(responses.try_flatten().boxed())
    }
}

impl WatchState {
    async fn next_changes(&mut self) -> Result<Vec<Change>, ClientError> {
        // An idle store sends nothing, so the deadline begins with the first failure.
        let mut deadline = None;
        loop {
            let error = match self.receive().await {
                Ok(response) => return self.changes_of(response),
                Err(error) => error,
            };
            self.call = None;
            let is_behind = error.is(Reason::CompactedPast) || error.is(Reason::OffsetOutOfRange);
            if is_behind && !self.positions.is_empty() {
                self.positions.clear();
                self.request.only_new = false;
                self.is_caught_up = false;
                return Ok(vec![Change::Reset]);
            }
            let total = self.client.router().retry().total;
            let pause = self.backoff.after(&error);
            let deadline = deadline.get_or_insert_with(|| Deadline::after(total));
            if !(error.retryable() || is_behind) || pause >= deadline.remaining() {
                return Err(error);
            }
            self.client.router().refresh();
            tokio::time::sleep(pause).await;
        }
    }

    async fn receive(&mut self) -> Result<pb::WatchValuesResponse, ClientError> {
        let router = self.client.router();
        let failure = |route: &Route, error: ClientError| {
            let error = router.classify_refusal(&route.connection, error);
            if error.is_transport() {
                router.suspect(&route.connection);
            }
            error
        };
        let lost = |what| ClientError::new(Cause::ConnectionLost, what);
        let (route, responses) = if let Some(call) = &mut self.call {
            call
        } else {
            let route = router.any_by(Deadline::after(router.retry().total)).await?;
            let positions = self.positions.values().copied().collect();
            let request = route.request(pb::WatchValuesRequest { positions, ..self.request.clone() });
            let mut client = KeyValueServiceClient::new(route.connection.channel.clone())
                .max_decoding_message_size(ANSWER_BYTES_MAX);
            let responses = match tokio::time::timeout(router.retry().attempt, client.watch_values(request)).await {
                Ok(Ok(responses)) => responses.into_inner(),
                Ok(Err(status)) => return Err(failure(&route, ClientError::from_status(&status))),
                Err(_) => return Err(failure(&route, lost("the node didn't answer WatchValues in time"))),
            };
            self.call.insert((route, responses))
        };
        match responses.message().await {
            Ok(response) => response.ok_or_else(|| lost("the node ended the watch")),
            Err(status) => Err(failure(route, ClientError::from_status(&status))),
        }
    }

    fn changes_of(&mut self, response: pb::WatchValuesResponse) -> Result<Vec<Change>, ClientError> {
        let pb::WatchValuesResponse { changes, positions, caught_up } = response;
        if caught_up || !changes.is_empty() {
            self.backoff.reset();
        }
        self.positions.extend(positions.into_iter().map(|position| (position.partition, position)));
        let change =
            |it: pb::KeyValue| if it.deleted { Ok(Change::Deleted(it.key)) } else { it.try_into().map(Change::Put) };
        let mut changes = changes.into_iter().map(change).collect::<Result<Vec<_>, _>>()?;
        changes.extend((caught_up && !self.is_caught_up).then_some(Change::CaughtUp));
        self.is_caught_up |= caught_up;
        Ok(changes)
    }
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
