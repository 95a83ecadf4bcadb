//! `CreatePartitions`.

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::create_partitions_request::CreatePartitionsTopic;
use quorate_kafka_wire::messages::create_partitions_response::CreatePartitionsTopicResult;
use quorate_kafka_wire::messages::{CreatePartitionsRequest, CreatePartitionsResponse};
use quorate_model::TopicChange;
use quorate_model::meta::topic_options::TopicOptions;

use super::refusal::{Refusal, fields};
use super::{assignment, find, for_each_distinct, no_change, refresh};
use crate::call::Call;

pub(crate) async fn create_partitions(call: &Call, request: CreatePartitionsRequest) -> CreatePartitionsResponse {
    let is_newest = refresh(call).await;
    let validate_only = request.validate_only;
    let outcomes = for_each_distinct(
        call,
        &request.topics,
        |it| &it.name,
        |it| Box::pin(grow(call, it, is_newest, validate_only)),
    )
    .await;
    let results = outcomes.into_iter().map(|(asked, outcome)| {
        let (error_code, error_message) = fields(outcome);
        CreatePartitionsTopicResult { name: asked.name.clone(), error_code, error_message }
    });
    CreatePartitionsResponse { results: results.collect(), ..Default::default() }
}

async fn grow(call: &Call, asked: &CreatePartitionsTopic, is_newest: bool, validate_only: bool) -> Result<(), Refusal> {
    let topic = find(call, &asked.name, is_newest)?;
    let present = topic.partition_count();
    let Some(count) = u32::try_from(asked.count).ok().filter(|count| *count > present) else {
        let text = format!("count is {}; the topic has {present} partitions, and can only get more", asked.count);
        return Err(Refusal::new(ErrorCode::INVALID_PARTITIONS, text));
    };
    // Some clients send an empty list instead of null.
    if let Some(assignments) = asked.assignments.as_ref().filter(|assignments| !assignments.is_empty()) {
        let added = count - present;
        let factor = topic.replication_factor;
        // A topic that was created with two replicas was given three, so its client may still assign two nodes to each
        // partition.
        let fits = |replicas: usize| replicas == factor as usize || (replicas, factor) == (2, 3);
        if assignments.len() != added as usize || !assignments.iter().all(|it| fits(it.broker_ids.len())) {
            let text = format!("expected an assignment of {added} new partitions with {factor} replicas each");
            return Err(Refusal::new(ErrorCode::INVALID_REPLICA_ASSIGNMENT, text));
        }
    }
    let assignment = assignment(call, asked.assignments.iter().flatten().map(|it| &it.broker_ids[..]))?;
    let change = TopicChange { partitions: Some(count), ..no_change(&topic) };
    let changed = call.session.change_topic_options(change, TopicOptions::default(), assignment, validate_only).await;
    changed.map(drop).map_err(|error| Refusal::of(&error, ErrorCode::INVALID_PARTITIONS))
}
