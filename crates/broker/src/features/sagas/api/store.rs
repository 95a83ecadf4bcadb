//! Reads and appends the states of a saga, and asks the leader about its claim.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_model::partition::streams::NO_VERSION;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::saga::{SagaEvent, SagaState, Transition};
use quorate_model::{AckId, Executed, MessageId, Reason};
use quorate_proto::internal::GetClaimTimeRequest;
use quorate_proto::v1;
use tonic::Response;

use super::millis;
use super::retries::Retries;
use super::token::CLAIMED;
use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::routing::cluster::Leader;
use crate::routing::router::Routing;
use crate::session::Session;

/// The attributes of W3C Trace Context, which each state takes over from the previous one.
pub(super) const TRACE: [&str; 2] = ["traceparent", "tracestate"];

/// The attribute with [`StoredState::failed_ms`].
const FAILED_MS: &str = "failed_ms";

/// The most pages of a stream that are searched for the last state, if the stream's last message isn't a state. The
/// search begins at the stream's start, because streams can be read only forwards.
const STATE_PAGES_MAX: usize = 16;

/// A saga's state, with the facts about the message that stores it.
#[derive(Clone)]
pub(in crate::features::sagas) struct StoredState {
    pub(super) topic: String,
    pub(in crate::features::sagas) state: SagaState,
    /// The message that has the state.
    pub(super) message_id: MessageId,
    /// The stream's version. It is later than the state if messages follow that aren't states.
    pub(super) version: String,
    pub(in crate::features::sagas) time: Option<prost_types::Timestamp>,
    /// If this state is a claim that a node has appended, the ack id in the token with which it was taken.
    pub(super) claimed_with: Option<AckId>,
    /// When the action failed last, in ms since 1970. Only the states before a possible further attempt have it.
    pub(super) failed_ms: Option<u64>,
    /// The message's attributes among [`TRACE`].
    pub(super) trace: BTreeMap<String, String>,
}

impl StoredState {
    /// Parses a message as the last one of its stream. The error is text for the user.
    pub(super) fn parse(received: &v1::ReceivedMessage) -> Result<Self, String> {
        let message = received.message.clone().unwrap_or_default();
        Ok(Self {
            topic: received.topic.clone(),
            state: SagaState::decode(message.ordering_key.as_bytes(), &message.data)?,
            message_id: MessageId::parse(&received.message_id).map_err(|error| error.to_string())?,
            version: received.message_id.clone(),
            time: received.publish_time,
            claimed_with: message.attributes.get(CLAIMED).and_then(|text| AckId::parse(text).ok()),
            failed_ms: message.attributes.get(FAILED_MS).and_then(|text| text.parse().ok()),
            trace: message.attributes.into_iter().filter(|(name, _)| TRACE.contains(&name.as_str())).collect(),
        })
    }
}

/// A prepared append of a saga's next state.
pub(super) struct Change {
    pub(super) request: v1::AppendToStreamRequest,
    /// The new state. Its `message_id` and `version` are those of the previous state until the append has succeeded.
    next: StoredState,
}

impl Change {
    /// Delays the delivery of the new state.
    pub(super) fn deliver_at(&mut self, time_ms: u64) {
        self.request.events.iter_mut().for_each(|message| message.deliver_at = Some(convert::timestamp(time_ms)));
    }
}

/// The message that stores a state.
pub(super) fn message(state: &SagaState, trace: &BTreeMap<String, String>) -> v1::Message {
    let attributes = state.attributes().into_iter().map(|(name, value)| (name.to_owned(), value));
    v1::Message {
        data: state.encode().into(),
        attributes: attributes.chain(trace.clone()).collect(),
        ..Default::default()
    }
}

pub(super) fn append_request(
    topic: &str,
    id: &str,
    expected_version: &str,
    events: Vec<v1::Message>,
) -> v1::AppendToStreamRequest {
    v1::AppendToStreamRequest {
        topic: topic.to_owned(),
        key: id.to_owned(),
        expected_version: expected_version.to_owned(),
        events,
        ..Default::default()
    }
}

impl Session {
    /// Applies an event to a state, and prepares the append of the result. `note` is an additional attribute for the
    /// new message.
    pub(super) fn saga_change(
        &self,
        stored: StoredState,
        event: SagaEvent,
        note: Option<(&str, &str)>,
    ) -> Result<Change, ApiError> {
        let map = self.cluster.map.current();
        let now_ms = self.now_ms();
        let retries = Retries::of(&map, &stored, now_ms);
        let transition = retries.transition(stored.state, event)?;
        let failed_ms = retries.failed_ms_after(&transition);
        let Transition { state, pause } = transition;

        let mut message = message(&state, &stored.trace);
        message.attributes.extend(failed_ms.map(|time_ms| (FAILED_MS.to_owned(), time_ms.to_string())));
        message.attributes.extend(note.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let request = append_request(&stored.topic, &state.id, &stored.version, vec![message]);
        let next =
            StoredState { state, time: Some(convert::timestamp(now_ms)), claimed_with: None, failed_ms, ..stored };
        let mut change = Change { request, next };
        if let Some(pause) = pause.filter(|pause| !pause.is_zero()) {
            change.deliver_at(now_ms.saturating_add(millis(pause)));
        }
        Ok(change)
    }

    /// The last state of a saga. Skips messages that aren't states.
    ///
    /// # Errors
    /// `SAGA_NOT_FOUND`, with the cause if the stream has only other messages. `SAGA_CONFLICT` if the last message
    /// isn't a state, and the stream is too long to search.
    pub(super) async fn current_saga(
        &self,
        topic: &str,
        id: &str,
        deadline: Deadline,
    ) -> Result<StoredState, ApiError> {
        if id.is_empty() {
            return Err(ApiError::missing("id"));
        }

        let request = v1::ReadStreamRequest { topic: topic.to_owned(), key: id.to_owned(), ..Default::default() };
        let mut page =
            self.handle_read_stream(v1::ReadStreamRequest { last: true, ..request.clone() }, deadline).await?;
        if let Some(Ok(stored)) = page.events.last().map(StoredState::parse) {
            return Ok(stored);
        }

        // The last message isn't a state, so search the stream from its start.
        let mut found = None;
        let mut cause = None;
        let mut after = String::new();
        page.more = page.version != NO_VERSION;
        for _ in 0..STATE_PAGES_MAX {
            if !page.more {
                break;
            }
            page = self.handle_read_stream(v1::ReadStreamRequest { after, ..request.clone() }, deadline).await?;
            for event in &page.events {
                match StoredState::parse(event) {
                    Ok(stored) => found = Some(stored),
                    Err(why) => {
                        cause = Some(format!("message {} in its stream isn't a state: {why}", event.message_id))
                    }
                }
            }
            after = page.version;
        }

        if page.more {
            let text = format!(
                "the last message of saga {id:?} in topic {topic} isn't a state, and its stream is longer than the \
                 {STATE_PAGES_MAX} pages that are searched; append its last state again, or delete the stream"
            );
            return Err(ApiError::new(Reason::SagaConflict, text).with("id", &id));
        }
        let missing = || {
            let error = ApiError::new(Reason::SagaNotFound, format!("saga {id:?} doesn't exist in topic {topic}"));
            let error = error.with("id", &id);
            if let Some(cause) = &cause { error.with_note(cause).with("cause", cause) } else { error }
        };
        found.map(|stored| StoredState { version: after, ..stored }).ok_or_else(missing)
    }

    /// Like [`Session::current_saga`], but `None` if the saga doesn't exist.
    pub(in crate::features::sagas) async fn find_saga(
        &self,
        topic: &str,
        id: &str,
        deadline: Deadline,
    ) -> Result<Option<StoredState>, ApiError> {
        match self.current_saga(topic, id, deadline).await {
            Err(error) if error.reason() == Reason::SagaNotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// Stores the state that follows an event. Returns `None` if the saga has changed since it was read.
    pub(in crate::features::sagas) async fn advance_saga(
        &self,
        stored: StoredState,
        event: SagaEvent,
        deadline: Deadline,
    ) -> Result<Option<StoredState>, ApiError> {
        self.change_saga(self.saga_change(stored, event, None)?, deadline).await
    }

    /// Stores a change. Returns `None` if the saga has changed since it was read.
    pub(super) async fn change_saga(
        &self,
        change: Change,
        deadline: Deadline,
    ) -> Result<Option<StoredState>, ApiError> {
        let Change { request, next } = change;
        let Some(version) = self.append_states(request, deadline).await? else { return Ok(None) };
        let message_id = MessageId::parse(&version).map_err(|_| ApiError::unexpected_reply())?;
        Ok(Some(StoredState { message_id, version, ..next }))
    }

    /// Appends, and returns the new version; `None` if the stream has another version than the expected one.
    pub(super) async fn append_states(
        &self,
        request: v1::AppendToStreamRequest,
        deadline: Deadline,
    ) -> Result<Option<String>, ApiError> {
        match self.handle_append_to_stream(request, deadline).await {
            Err(error) if error.reason() == Reason::VersionMismatch => Ok(None),
            appended => appended.map(|response| Some(response.version)),
        }
    }

    /// How long an attempt may still be running. `None` if the state is no claim, or the claim has expired.
    pub(in crate::features::sagas) async fn claim_time(
        &self,
        stored: &StoredState,
        deadline: Deadline,
    ) -> Result<Option<Duration>, ApiError> {
        if !stored.state.claimed || is_planted(Bug::CompensationOvertakesAction) {
            return Ok(None);
        }
        let id = stored.message_id.partition_id();
        let partition = self.cluster.partition(id.topic, id.index).await?;
        let request = GetClaimTimeRequest {
            group_id: partition.group.get(),
            saga_id: stored.state.id.clone(),
            offset: stored.message_id.offset.get(),
            timeout_ms: millis(stored.state.timeout()),
        };
        let ask = |leader| async {
            match leader {
                Leader::Local(group) => Ok(self.broker.sagas.claim_time(&group, &request)),
                Leader::Remote(leader, mut client) => {
                    let response = client.get_claim_time(request.clone()).await;
                    response.map(Response::into_inner).map_err(|status| ApiError::from_peer(leader.node, &status))
                }
            }
        };
        let left_ms = self.cluster.ask_leader(&partition, Routing::Forward, deadline, Executed::No, ask).await?.left_ms;
        Ok((left_ms > 0).then(|| Duration::from_millis(left_ms)))
    }
}
