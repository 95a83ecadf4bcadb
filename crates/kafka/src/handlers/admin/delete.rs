//! `DeleteTopics`.

use std::sync::Arc;

use quorate_kafka_wire::messages::delete_topics_request::DeleteTopicState;
use quorate_kafka_wire::messages::delete_topics_response::DeletableTopicResult;
use quorate_kafka_wire::messages::{DeleteTopicsRequest, DeleteTopicsResponse};
use quorate_kafka_wire::{ErrorCode, Uuid};
use quorate_model::{Reason, TopicState};

use super::refusal::{Refusal, fields};
use super::{find, for_each_distinct, refresh};
use crate::call::Call;
use crate::topics::{is_hidden, topic_id, uuid};

/// The result of one attempt to delete a topic, unless it is refused for good.
enum Attempt {
    Deleted(Arc<TopicState>),
    /// Another topic sends dead letters or other messages to this topic. A later attempt can succeed if the same
    /// request deletes that other topic.
    InUse(Refusal),
}

pub(crate) async fn delete_topics(call: &Call, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let named = request.topic_names.into_iter().map(|name| DeleteTopicState { name: Some(name), topic_id: Uuid::ZERO });
    let asked: Vec<_> = named.chain(request.topics).collect();
    let is_newest = refresh(call).await;
    let mut attempts =
        for_each_distinct(call, &asked, |it| (&it.name, it.topic_id.0), |it| Box::pin(delete(call, it, is_newest)))
            .await;

    // Deleting one topic can end the use of another topic of the request, so topics that were in use are tried again,
    // until a round deletes nothing.
    let mut has_deleted = attempts.iter().any(|(_, attempt)| matches!(attempt, Ok(Attempt::Deleted(_))));
    while has_deleted {
        let mut in_use: Vec<(usize, DeleteTopicState)> = Vec::new();
        for (position, (topic, attempt)) in attempts.iter().enumerate() {
            if matches!(attempt, Ok(Attempt::InUse(_))) {
                in_use.push((position, DeleteTopicState::clone(topic)));
            }
        }

        let repeated = for_each_distinct(call, &in_use, |it| it.0, |it| Box::pin(delete(call, &it.1, is_newest))).await;
        has_deleted = false;
        for ((position, _), attempt) in repeated {
            has_deleted |= matches!(attempt, Ok(Attempt::Deleted(_)));
            attempts[*position].1 = attempt;
        }
    }

    let map = call.session.metadata();
    let responses = attempts.into_iter().map(|(asked, attempt)| {
        let outcome = match attempt {
            Ok(Attempt::Deleted(topic)) => Ok(topic),
            Ok(Attempt::InUse(refusal)) | Err(refusal) => Err(refusal),
        };
        let (name, topic_id) = match &outcome {
            Ok(topic) => (Some(topic.name.to_string()), uuid(&map, topic.id)),
            Err(_) => (asked.name.clone(), asked.topic_id),
        };
        let (error_code, error_message) = fields(outcome);
        DeletableTopicResult { name, topic_id, error_code, error_message }
    });
    DeleteTopicsResponse { responses: responses.collect(), ..Default::default() }
}

async fn delete(call: &Call, asked: &DeleteTopicState, is_newest: bool) -> Result<Attempt, Refusal> {
    let topic = match (&asked.name, asked.topic_id == Uuid::ZERO) {
        (Some(name), true) => find(call, name, is_newest)?,
        (None, false) => find_by_id(call, asked.topic_id, is_newest)?,
        _ => return Err(Refusal::new(ErrorCode::INVALID_REQUEST, "expected either a topic's name or its id")),
    };
    let Err(error) = call.session.delete_named_topic(topic.name.to_string()).await else {
        return Ok(Attempt::Deleted(topic));
    };
    let refusal = Refusal::of(&error, ErrorCode::INVALID_REQUEST);
    if error.reason() == Reason::TopicInUse { Ok(Attempt::InUse(refusal)) } else { Err(refusal) }
}

fn find_by_id(call: &Call, id: Uuid, is_newest: bool) -> Result<Arc<TopicState>, Refusal> {
    let map = call.session.metadata();
    // A topic is deleted by its name, so the cluster map must be the newest. In an outdated map, the id could lead to a
    // name that now belongs to another topic.
    let topic = topic_id(&map, id).and_then(|id| map.topic_by_id(id)).filter(|topic| is_newest && !is_hidden(topic));
    match topic {
        Some(topic) if call.session.sees(topic) => Ok(Arc::clone(topic)),
        Some(_) => Err(Refusal::new(ErrorCode::TOPIC_AUTHORIZATION_FAILED, "the caller has no role on this topic")),
        None => Err(Refusal::missing(ErrorCode::UNKNOWN_TOPIC_ID, "a topic with this id", is_newest)),
    }
}
