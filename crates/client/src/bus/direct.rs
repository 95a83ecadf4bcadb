//! [`Direct`]: sagas in a cluster that has no `SagaService`. The client applies the model's transitions itself, and
//! appends each state on the condition that the stream is unchanged.

mod claims;
pub(super) mod steps;

use std::time::Duration;

use futures::TryStreamExt;
use quorate_types::saga::{DEADLINE, NEXT, SagaEvent, SagaState, Transition, transition};

use self::claims::SeenClaims;
use super::saga::SagaState as PublicState;
use super::sagas::{missing, refusal};
use crate::{Client, ClientError, Message, Reason, ReceivedMessage, Start, Streams, Version};

/// How often an operator's command checks whether a running attempt has ended.
const CLAIM_POLL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Direct {
    client: Client,
    pub(super) topic: String,
    streams: Streams,
    seen_claims: SeenClaims,
}

impl Direct {
    pub(super) fn new(client: &Client, topic: String) -> Self {
        Self { client: client.clone(), streams: client.streams(&topic), topic, seen_claims: SeenClaims::default() }
    }

    /// Stores a saga's first state, and a delayed message as the timer of its deadline. Returns `false` if the saga was
    /// started before.
    pub(super) async fn begin(&self, state: &SagaState, deadline: Option<Duration>) -> Result<bool, ClientError> {
        let timer = deadline.map(|after| Message::default().attribute(NEXT, DEADLINE).deliver_after(after));
        let events = timer.into_iter().chain([message(state)]).collect();
        Ok(self.append(&state.id, Version::NONE, events).await?.is_some())
    }

    /// The current state with the stream's version. Skips messages that aren't states of this saga.
    pub(super) async fn current(&self, id: &str) -> Result<Option<(SagaState, Version)>, ClientError> {
        let (last, mut version) = self.streams.last(id).await?;
        let mut state = last.and_then(|last| state_of(&last).ok());
        if state.is_none() && version != Version::NONE {
            let remember = |event| {
                state = state_of(&event).ok().or(state.take());
                Ok::<(), ClientError>(())
            };
            version = self.streams.for_each(id, Version::NONE, remember).await?;
        }
        Ok(state.map(|state| (state, version)))
    }

    /// Calls `each` with every state in the topic, without its input and results, and with its publish time. Returns a
    /// warning for each message that isn't a state.
    pub(super) async fn for_each(
        &self,
        since_ms: Option<u64>,
        mut each: impl FnMut(PublicState, u64),
    ) -> Result<Vec<String>, ClientError> {
        let reader = self.client.reader(&self.topic).from(since_ms.map_or(Start::Earliest, Start::Time));
        let mut reader = reader.patience(self.client.router().retry().total).stop_at_end().build().await?;
        let mut warnings = Vec::new();
        while let Some(message) = reader.try_next().await? {
            match state_of(&message) {
                Ok(mut state) => {
                    (state.input, state.results) = Default::default();
                    each(PublicState::of(state), message.publish_time_ms);
                }
                // An empty message is the timer of a deadline.
                Err(_) if message.data.is_empty() => {}
                Err(why) => warnings.push(format!("message {} isn't a saga's state: {why}", message.message_id)),
            }
        }
        Ok(warnings)
    }

    /// Retries the saga's current step, or skips it if `skipped` is true. Fails if the saga is no longer at the step
    /// that it had in `seen`.
    pub(super) async fn intervene(
        &self,
        seen: &PublicState,
        skipped: bool,
        reason: &str,
    ) -> Result<SagaState, ClientError> {
        let id = &seen.id;
        loop {
            let (state, version) = self.current(id).await?.ok_or_else(|| missing(id))?;
            let event = SagaEvent::Intervened { skipped, reason: reason.to_owned(), time_ms: self.client.now_ms() };
            let next = transition(state.clone(), event.clone()).map_err(|error| refusal(&error))?.state;
            if (state.status, state.position) != (seen.status, seen.position) {
                return Err(ClientError::invalid_setting(format!("saga {id:?} has gone on to {}", state.next())));
            }
            if self.seen_claims.wait(&state, version).is_some() {
                tokio::time::sleep(CLAIM_POLL).await;
            } else if state.claimed {
                self.advance(state, version, SagaEvent::Abandoned).await?;
            } else if self.advance(state, version, event).await?.is_some() {
                return Ok(next);
            }
        }
    }

    /// Stores the state that follows `event`, and returns the stream's new version. Returns `None` if the stream no
    /// longer has `version`, because another process has changed the saga.
    async fn advance(
        &self,
        state: SagaState,
        version: Version,
        event: SagaEvent,
    ) -> Result<Option<Version>, ClientError> {
        let Transition { state, pause } = transition(state, event).map_err(|error| refusal(&error))?;
        let message = pause.into_iter().fold(message(&state), Message::deliver_after);
        self.append(&state.id, version, vec![message]).await
    }

    async fn append(&self, id: &str, expected: Version, events: Vec<Message>) -> Result<Option<Version>, ClientError> {
        match self.streams.append(id, expected, events).await {
            Err(error) if error.is(Reason::VersionMismatch) => Ok(None),
            appended => appended.map(Some),
        }
    }
}

fn message(state: &SagaState) -> Message {
    let with = |message: Message, (name, value): (&str, String)| message.attribute(name, value);
    state.attributes().into_iter().fold(Message::new(state.encode()), with)
}

fn state_of(message: &ReceivedMessage) -> Result<SagaState, String> {
    SagaState::decode(message.ordering_key().as_bytes(), &message.data)
}
