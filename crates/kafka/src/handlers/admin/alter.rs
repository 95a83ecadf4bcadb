//! `AlterConfigs`, which replaces all settings of a topic or group, and `IncrementalAlterConfigs`, which changes some.

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::{
    AlterConfigsRequest, AlterConfigsResponse, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
    alter_configs_response, incremental_alter_configs_response,
};
use quorate_model::meta::cleanup::CleanupChange;
use quorate_model::meta::topic_options::TopicOptions;
use quorate_model::{Reason, TopicChange, TopicState};

use super::refusal::{Refusal, fields};
use super::values::{Change, SET, Values};
use super::{BROKER, GROUP, TOPIC, find, for_each_distinct, group_settings, no_change, refresh};
use crate::call::Call;

/// A request's changes of one resource.
struct Alteration<'a> {
    resource_type: i8,
    name: &'a str,
    changes: Vec<Change<'a>>,
    /// Whether the settings that aren't named return to their defaults.
    replaces: bool,
}

pub(crate) async fn alter_configs(call: &Call, request: AlterConfigsRequest) -> AlterConfigsResponse {
    let asked = Vec::from_iter(request.resources.iter().map(|it| Alteration {
        resource_type: it.resource_type,
        name: &it.resource_name,
        changes: it.configs.iter().map(|it| (it.name.as_str(), SET, it.value.as_deref())).collect(),
        replaces: true,
    }));
    let responses = alter_all(call, &asked, request.validate_only).await.into_iter().map(|(asked, outcome)| {
        let (error_code, error_message) = fields(outcome);
        let resource_name = asked.name.to_owned();
        let resource_type = asked.resource_type;
        alter_configs_response::AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name }
    });
    AlterConfigsResponse { responses: responses.collect(), ..Default::default() }
}

pub(crate) async fn incremental_alter_configs(
    call: &Call,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    use incremental_alter_configs_response::AlterConfigsResourceResponse;
    let asked = Vec::from_iter(request.resources.iter().map(|it| Alteration {
        resource_type: it.resource_type,
        name: &it.resource_name,
        changes: it.configs.iter().map(|it| (it.name.as_str(), it.config_operation, it.value.as_deref())).collect(),
        replaces: false,
    }));
    let responses = alter_all(call, &asked, request.validate_only).await.into_iter().map(|(asked, outcome)| {
        let (error_code, error_message) = fields(outcome);
        let resource_name = asked.name.to_owned();
        AlterConfigsResourceResponse { error_code, error_message, resource_type: asked.resource_type, resource_name }
    });
    IncrementalAlterConfigsResponse { responses: responses.collect(), ..Default::default() }
}

async fn alter_all<'a>(
    call: &'a Call,
    asked: &'a [Alteration<'a>],
    validate_only: bool,
) -> Vec<(&'a Alteration<'a>, Result<(), Refusal>)> {
    let is_newest = refresh(call).await;
    let key = |it: &'a Alteration<'a>| (it.resource_type, it.name);
    for_each_distinct(call, asked, key, |it| Box::pin(alter(call, it, is_newest, validate_only))).await
}

/// Changes the settings of a group or a topic. A topic's settings are read, changed and written back; that starts over
/// if another request has changed the topic in between.
async fn alter(call: &Call, asked: &Alteration<'_>, mut is_newest: bool, validate_only: bool) -> Result<(), Refusal> {
    if asked.resource_type == GROUP {
        return group_settings::alter(call, asked.name, &asked.changes, asked.replaces, validate_only).await;
    }
    if asked.resource_type != TOPIC {
        let text = match asked.resource_type {
            BROKER => "a broker's settings are read-only; change the node's configuration".to_owned(),
            other => format!("resource_type is {other}; only topics and groups have settings that can be changed"),
        };
        return Err(Refusal::new(ErrorCode::INVALID_REQUEST, text));
    }
    loop {
        let (change, options) = plan(call, &*find(call, asked.name, is_newest)?, asked)?;
        match call.session.change_topic_options(change, options, Vec::new(), validate_only).await {
            Err(error) if error.reason() == Reason::EtagMismatch => is_newest = refresh(call).await,
            outcome => return outcome.map(drop).map_err(|error| Refusal::of(&error, ErrorCode::INVALID_CONFIG)),
        }
        if call.session.deadline().remaining().is_zero() {
            return Err(Refusal::new(ErrorCode::REQUEST_TIMED_OUT, "other requests keep changing the topic"));
        }
    }
}

/// Computes the update that applies a request's changes to a topic. The Kafka settings are read from a cluster map that
/// is at least as new as `topic`, so the etag of `topic` detects a concurrent change of either.
fn plan(call: &Call, topic: &TopicState, asked: &Alteration<'_>) -> Result<(TopicChange, TopicOptions), Refusal> {
    let mut values = Values::of(&call.session, topic);
    let had_kept_time = values.kept_ms().is_some();
    if asked.replaces {
        values.clear();
    }
    values.change(&asked.changes)?;
    if values.partitioner() != topic.id.partitioner() {
        let text = format!("partitioner is chosen at creation; the topic has {}", topic.id.partitioner());
        return Err(Refusal::new(ErrorCode::INVALID_CONFIG, text));
    }
    let mut retention = values.retention();
    let stored = values.stored();
    if !stored.keeps_everything() {
        // Kafka has no setting for the limit on the number of messages, so the topic keeps its present limit.
        retention.messages = topic.retention.messages;
    }

    // Writing the retention removes the default kept time, unless the change names it. `retention.ms=-1` must do so
    // although it changes no limit.
    let writes_retention = retention != topic.retention || had_kept_time != values.kept_ms().is_some();
    let stored_kept_ms = call.session.metadata().cleanup(topic.id).acknowledged_ms;
    let kept_ms = values.kept_ms().filter(|_| writes_retention).map(|ms| stored_kept_ms.unwrap_or(ms));
    let cleanup = kept_ms.map(|ms| CleanupChange { acknowledged_ms: Some(Some(ms)), ..CleanupChange::default() });
    let change = TopicChange {
        etag: Some(topic.etag),
        retention: writes_retention.then_some(retention),
        max_message_bytes: Some(values.max_message_bytes()).filter(|bytes| *bytes != topic.max_message_bytes),
        ..no_change(topic)
    };
    Ok((change, TopicOptions { kafka: Some(stored), cleanup, ..TopicOptions::default() }))
}
