//! Gets and lists sagas.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{self, StreamExt, TryStreamExt};
use prost::Message as _;
use quorate_model::bus::BusTopic;
use quorate_model::partition::streams::StreamKey;
use quorate_model::{MessageId, Reason};
use quorate_proto::v1;

use super::store::StoredState;
use super::{topic_of, wait_until};
use crate::features::bus::resources::check_keyed;
use crate::features::sagas;
use crate::log::convert::{self, paging};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{LIST_BYTES, PEER_CALLS_AT_ONCE};
use crate::platform::partition::Partition;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// How often a waiting `GetSaga` checks this node's replica for a change of its saga. The check uses only memory.
const CHECK_EVERY: Duration = Duration::from_millis(20);

/// The first and the longest pause between two reads of a saga that seems unchanged. Each pause is four times the
/// previous one. These reads find changes when this node's replica is behind, or when the node has no replica.
const READ_PAUSE_MIN: Duration = Duration::from_millis(250);
const READ_PAUSE_MAX: Duration = Duration::from_secs(2);

/// The most pages of messages that are read for one page of sagas.
const MESSAGE_PAGES_MAX: usize = 10;

const WARNINGS_MAX: usize = 10;

/// The sagas of a page by their ids, each with the last state that was read so far, and the id of that state's message.
type ListedSagas = BTreeMap<String, (MessageId, v1::Saga)>;

unary_operations! {
    /// Returns the state of a saga.
    get_saga(GetSagaRequest) -> GetSagaResponse = handle_get_saga;
    /// Returns a page of the sagas of a bus.
    list_sagas(ListSagasRequest) -> ListSagasResponse = handle_list_sagas;
}

impl Session {
    async fn handle_get_saga(
        &self,
        request: v1::GetSagaRequest,
        deadline: Deadline,
    ) -> Result<v1::GetSagaResponse, ApiError> {
        let topic = topic_of(&request.bus)?;
        let until = wait_until(request.wait, deadline)?;
        let found = self.cluster.topic(&topic).await?;
        let index = found.id.partition_for_key(request.id.as_bytes(), found.partition_count());
        let partition = Partition::of(&found, index)?;
        let replica = self.cluster.router.groups().get(partition.group);
        let key = StreamKey::of(request.id.as_bytes());
        let mut pause = READ_PAUSE_MIN;
        loop {
            let mut seen = replica.as_ref().map(|group| (group, group.progress().borrow().end));
            let stored = self.current_saga(&topic, &request.id, deadline).await?;
            if stored.state.status.is_over() || until.expired() || self.cluster.draining.is_cancelled() {
                return Ok(v1::GetSagaResponse { saga: Some(sagas::convert::saga(&stored)) });
            }
            drop(stored);
            let next_read = until.within(pause);
            pause = (4 * pause).min(READ_PAUSE_MAX);
            loop {
                tokio::time::sleep(CHECK_EVERY).await;
                // Each check covers only the messages since the last one.
                let is_unchanged = seen.as_mut().and_then(|(group, since)| {
                    let since = std::mem::replace(since, group.progress().borrow().end);
                    group.look(|machine| machine.is_unchanged(key, since))
                });
                if is_unchanged == Some(false) || next_read.expired() {
                    break;
                }
            }
        }
    }

    /// Reads a part of the topic, and lists the sagas whose current state is in that part.
    async fn handle_list_sagas(
        &self,
        request: v1::ListSagasRequest,
        deadline: Deadline,
    ) -> Result<v1::ListSagasResponse, ApiError> {
        let topic = topic_of(&request.bus)?;
        let size = paging::size_of(request.page_size)?;
        check_keyed(&*self.cluster.topic(&topic).await?, BusTopic::Sagas)?;
        if let Some(time) = request.changed_since {
            convert::time_ms(time, Reason::InvalidArgument, "changed_since")?;
        }

        let start = v1::Position { position: request.changed_since.map(v1::position::Position::Time) };
        let mut listed = ListedSagas::new();
        let mut warnings = Vec::new();
        let mut token = request.page_token.clone();
        for _ in 0..MESSAGE_PAGES_MAX {
            let messages = v1::ListMessagesRequest {
                topic: topic.clone(),
                start: Some(start),
                page_size: u32::try_from(size - listed.len()).unwrap_or(u32::MAX),
                page_token: token,
                ..v1::ListMessagesRequest::default()
            };
            let page = self.handle_list_messages(messages, deadline).await?;
            for message in &page.messages {
                // An empty message is the timer of a deadline.
                let is_timer = message.message.as_ref().is_none_or(|message| message.data.is_empty());
                match StoredState::parse(message) {
                    Ok(stored) => note(&mut listed, &request, &stored),
                    Err(_) if is_timer || warnings.len() >= WARNINGS_MAX => {}
                    Err(why) => warnings.push(format!("message {} isn't a saga's state: {why}", message.message_id)),
                }
                tokio::task::consume_budget().await;
            }
            token = page.next_page_token;
            let bytes: usize = listed.values().map(|(_, saga)| saga.encoded_len()).sum();
            if token.is_empty() || listed.len() >= size || bytes > LIST_BYTES {
                break;
            }
        }

        let mut listed: Vec<_> = listed.into_values().collect();
        listed.sort_by_key(|(id, _)| (id.partition_id(), id.offset));
        let topic = topic.as_str();
        let has_more = !token.is_empty();
        // If more pages follow, an unfinished saga may have a later state on one of them. So its current state is
        // looked up, and the saga is listed here only if that is the state on this page.
        let if_current = |(id, saga): (MessageId, v1::Saga)| async move {
            let is_current =
                !has_more || saga.next.is_empty() || self.is_current_saga_state(topic, &saga.id, id, deadline).await?;
            Ok::<_, ApiError>(is_current.then_some(saga))
        };
        let sagas: Vec<_> = stream::iter(listed).map(if_current).buffered(PEER_CALLS_AT_ONCE).try_collect().await?;
        Ok(v1::ListSagasResponse { sagas: sagas.into_iter().flatten().collect(), next_page_token: token, warnings })
    }

    /// Whether the message `state` holds the newest state of the saga `saga_id`.
    async fn is_current_saga_state(
        &self,
        topic: &str,
        saga_id: &str,
        state: MessageId,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        match self.find_saga(topic, saga_id, deadline).await {
            // A stream that is too long to search must not fail the whole list.
            Err(error) if error.reason() == Reason::SagaConflict => Ok(true),
            found => Ok(found?.is_some_and(|current| current.message_id == state)),
        }
    }
}

/// Replaces a saga's earlier state in the list, or removes the saga if its new state doesn't match the request.
fn note(listed: &mut ListedSagas, request: &v1::ListSagasRequest, stored: &StoredState) {
    let state = &stored.state;
    if (request.unfinished && state.status.is_over()) || (request.stuck && !state.is_stuck()) {
        listed.remove(&state.id);
    } else {
        listed.insert(state.id.clone(), (stored.message_id, sagas::convert::summary(stored)));
    }
}
