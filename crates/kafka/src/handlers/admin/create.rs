//! `CreateTopics`, and the creation of a missing topic by `Metadata`.

use std::sync::Arc;

use quorate_broker::TopicPlan;
use quorate_kafka_wire::messages::create_topics_request::CreatableTopic;
use quorate_kafka_wire::messages::create_topics_response::{CreatableTopicConfigs, CreatableTopicResult};
use quorate_kafka_wire::messages::{CreateTopicsRequest, CreateTopicsResponse};
use quorate_kafka_wire::{ErrorCode, Uuid};
use quorate_model::access::Permission;
use quorate_model::limits::{MESSAGE_BYTES_DEFAULT, PARTITIONS_MAX, REPLICATION_FACTOR_MAX};
use quorate_model::meta::kafka_settings::table::PARTITIONER;
use quorate_model::meta::topic_options::TopicOptions;
use quorate_model::{TopicName, TopicState};

use super::refusal::Refusal;
use super::values::{SET, Values};
use super::{assignment, for_each_distinct};
use crate::call::Call;
use crate::topics::uuid;

/// A number of partitions or replicas that asks for the default.
const DEFAULT: i32 = -1;

pub(crate) async fn create_topics(call: &Call, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let validate_only = request.validate_only;
    let outcomes =
        for_each_distinct(call, &request.topics, |it| &it.name, |it| Box::pin(create(call, it, validate_only))).await;
    let results = outcomes.into_iter().map(|(asked, outcome)| {
        let result = match outcome {
            Ok((topic, values)) => created(call, &topic, values, validate_only),
            Err(Refusal { code, message }) => {
                CreatableTopicResult { error_code: code, error_message: Some(message), ..Default::default() }
            }
        };
        CreatableTopicResult { name: asked.name.clone(), ..result }
    });
    CreateTopicsResponse { topics: results.collect(), ..Default::default() }
}

/// Creates a topic with the defaults, unless it exists. The error is a code for `Metadata`.
pub(crate) async fn create_missing_topic(call: &Call, name: &str) -> Result<Arc<TopicState>, ErrorCode> {
    let plan = TopicPlan {
        name: TopicName::parse(name).map_err(|_| ErrorCode::INVALID_TOPIC_EXCEPTION)?,
        partitions: call.default_partitions,
        replication_factor: None,
        retention: call.session.default_retention(false),
        max_message_bytes: MESSAGE_BYTES_DEFAULT,
        options: TopicOptions::default(),
        assignment: Vec::new(),
    };
    let error = match call.session.create_planned_topic(plan, false).await {
        Ok(topic) => return Ok(topic),
        Err(error) => error,
    };
    match Refusal::of(&error, ErrorCode::POLICY_VIOLATION).code {
        // Another client has just created it.
        ErrorCode::TOPIC_ALREADY_EXISTS => {
            let map = call.session.metadata_with(|map| map.topic(name).is_some()).await;
            map.ok().and_then(|map| map.topic(name).cloned()).ok_or(ErrorCode::LEADER_NOT_AVAILABLE)
        }
        code @ (ErrorCode::TOPIC_AUTHORIZATION_FAILED | ErrorCode::POLICY_VIOLATION) => Err(code),
        ErrorCode::INVALID_PARTITIONS => Err(ErrorCode::POLICY_VIOLATION),
        _ => Err(ErrorCode::LEADER_NOT_AVAILABLE),
    }
}

async fn create(
    call: &Call,
    asked: &CreatableTopic,
    validate_only: bool,
) -> Result<(Arc<TopicState>, Values), Refusal> {
    let name = TopicName::parse(&asked.name)?;
    let mut assigned = Vec::from_iter(&asked.assignments);
    assigned.sort_by_key(|it| it.partition_index);
    let assignment = assignment(call, assigned.into_iter().map(|it| &it.broker_ids[..]))?;
    let (partitions, replication_factor) = counts(call, asked)?;
    let mut values = Values::new(call.session.default_retention(false), replication_factor.unwrap_or_default());
    values.change(&Vec::from_iter(asked.configs.iter().map(|it| (it.name.as_str(), SET, it.value.as_deref()))))?;
    let kafka = Some(values.stored()).filter(|settings| !settings.0.is_empty());
    let plan = TopicPlan {
        name,
        partitions,
        replication_factor,
        retention: values.retention(),
        max_message_bytes: values.max_message_bytes(),
        options: TopicOptions { window_ms: None, partitioner: values.partitioner(), kafka, cleanup: None },
        assignment,
    };
    let created = call.session.create_planned_topic(plan, validate_only).await;
    created.map(|topic| (topic, values)).map_err(|error| Refusal::of(&error, ErrorCode::INVALID_CONFIG))
}

/// The number of partitions of a new topic, and its replication factor, which is `None` if the default applies.
fn counts(call: &Call, asked: &CreatableTopic) -> Result<(u32, Option<u32>), Refusal> {
    let mut partitions = asked.num_partitions;
    let mut replicas = i32::from(asked.replication_factor);
    if let Some(first) = asked.assignments.first() {
        if (partitions, replicas) != (DEFAULT, DEFAULT) {
            let text = "a topic with an assignment must have -1 as its numbers of partitions and replicas";
            return Err(Refusal::new(ErrorCode::INVALID_REQUEST, text));
        }
        let mut indexes = Vec::from_iter(asked.assignments.iter().map(|it| it.partition_index));
        indexes.sort_unstable();
        if indexes.iter().zip(0..).any(|(index, expected)| *index != expected) {
            let text = "the partitions of an assignment must be numbered from 0, without gaps";
            return Err(Refusal::new(ErrorCode::INVALID_REPLICA_ASSIGNMENT, text));
        }
        [partitions, replicas] = [indexes.len(), first.broker_ids.len()].map(|it| i32::try_from(it).unwrap_or(0));
    }
    let checked = |field: &str, count: i32, max: u32, code| match u32::try_from(count) {
        _ if count == DEFAULT => Ok(None),
        Ok(count) if (1..=max).contains(&count) => Ok(Some(count)),
        _ => Err(Refusal::new(code, format!("{field} is {count}; expected 1 to {max}, or -1 for the default"))),
    };
    let partitions = checked("the number of partitions", partitions, PARTITIONS_MAX, ErrorCode::INVALID_PARTITIONS)?;
    let replicas =
        checked("the replication factor", replicas, REPLICATION_FACTOR_MAX, ErrorCode::INVALID_REPLICATION_FACTOR)?;
    // Kafka's users choose 2 replicas to survive one failure. Raft needs a majority, so that takes 3 replicas here, if
    // the cluster has enough nodes.
    let map = call.session.metadata();
    let replicas =
        replicas.map(|count| if count == 2 && map.nodes.len() >= map.draining.len() + 3 { 3 } else { count });
    Ok((partitions.unwrap_or(call.default_partitions), replicas))
}

fn created(call: &Call, topic: &TopicState, mut values: Values, validate_only: bool) -> CreatableTopicResult {
    let map = call.session.metadata();
    let topic_id = if validate_only { Uuid::ZERO } else { uuid(&map, topic.id) };
    let result = CreatableTopicResult { topic_id, error_message: None, ..Default::default() };
    if !call.session.may(Permission::TopicsGet, topic.name.as_str()) {
        return CreatableTopicResult { topic_config_error_code: ErrorCode::TOPIC_AUTHORIZATION_FAILED, ..result };
    }
    values.replication_factor = topic.replication_factor;
    let configs = values.described().map(|(setting, value, config_source)| CreatableTopicConfigs {
        name: setting.name.to_owned(),
        value: Some(value),
        read_only: setting.name == PARTITIONER,
        config_source,
        is_sensitive: false,
    });
    CreatableTopicResult {
        num_partitions: topic.partition_count().cast_signed(),
        replication_factor: i16::try_from(topic.replication_factor).unwrap_or(i16::MAX),
        configs: Some(configs.collect()),
        ..result
    }
}
