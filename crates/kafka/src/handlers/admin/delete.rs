//! `DeleteTopics`.

use std::sync::Arc;

use quorate_kafka_wire::messages::delete_topics_request::DeleteTopicState;
use quorate_kafka_wire::messages::delete_topics_response::DeletableTopicResult;
use quorate_kafka_wire::messages::{DeleteTopicsRequest, DeleteTopicsResponse};
use quorate_kafka_wire::{ErrorCode, Uuid};
use quorate_model::TopicState;

use super::refusal::{Refusal, fields};
use super::{find, for_each_distinct, refresh};
use crate::call::Call;
use crate::topics::{is_hidden, topic_id, uuid};

pub(crate) async fn delete_topics(call: &Call, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let named = request.topic_names.into_iter().map(|name| DeleteTopicState { name: Some(name), topic_id: Uuid::ZERO });
    let asked: Vec<_> = named.chain(request.topics).collect();
    let is_newest = refresh(call).await;
    let outcomes =
        for_each_distinct(call, &asked, |it| (&it.name, it.topic_id.0), |it| Box::pin(delete(call, it, is_newest)))
            .await;
    let map = call.session.metadata();
    let responses = outcomes.into_iter().map(|(asked, outcome)| {
        let (name, topic_id) = match &outcome {
            Ok(topic) => (Some(topic.name.to_string()), uuid(&map, topic.id)),
            Err(_) => (asked.name.clone(), asked.topic_id),
        };
        let (error_code, error_message) = fields(outcome);
        DeletableTopicResult { name, topic_id, error_code, error_message }
    });
    DeleteTopicsResponse { responses: responses.collect(), ..Default::default() }
}

async fn delete(call: &Call, asked: &DeleteTopicState, is_newest: bool) -> Result<Arc<TopicState>, Refusal> {
    let topic = match (&asked.name, asked.topic_id == Uuid::ZERO) {
        (Some(name), true) => find(call, name, is_newest)?,
        (None, false) => find_by_id(call, asked.topic_id, is_newest)?,
        _ => return Err(Refusal::new(ErrorCode::INVALID_REQUEST, "expected either a topic's name or its id")),
    };
    let deleted = call.session.delete_named_topic(topic.name.to_string()).await;
    deleted.map(|()| topic).map_err(|error| Refusal::of(&error, ErrorCode::INVALID_REQUEST))
}

fn find_by_id(call: &Call, id: Uuid, is_newest: bool) -> Result<Arc<TopicState>, Refusal> {
    let map = call.session.metadata();
    // The deletion goes by name. In an outdated map, that name may belong to a topic that has since been replaced.
    let topic = topic_id(&map, id).and_then(|id| map.topic_by_id(id)).filter(|topic| is_newest && !is_hidden(topic));
    match topic {
        Some(topic) if call.session.sees(topic) => Ok(Arc::clone(topic)),
        Some(_) => Err(Refusal::new(ErrorCode::TOPIC_AUTHORIZATION_FAILED, "the caller has no role on this topic")),
        None => Err(Refusal::missing(ErrorCode::UNKNOWN_TOPIC_ID, "a topic with this id", is_newest)),
    }
}
