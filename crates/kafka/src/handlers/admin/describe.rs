//! `DescribeConfigs`: the settings of topics and groups, and a read-only list for brokers.

use std::collections::BTreeSet;

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::describe_configs_request::DescribeConfigsResource;
use quorate_kafka_wire::messages::describe_configs_response::{
    DescribeConfigsResourceResult as Entry, DescribeConfigsResult, DescribeConfigsSynonym,
};
use quorate_kafka_wire::messages::{DescribeConfigsRequest, DescribeConfigsResponse};
use quorate_model::NodeId;
use quorate_model::access::Permission;
use quorate_model::limits::REPLICATION_FACTOR_DEFAULT;
use quorate_model::meta::kafka_settings::table::{Kind, PARTITIONER};

use super::refusal::{Refusal, fields, quoted};
use super::values::{SOURCE_DEFAULT, SOURCE_NODE, SOURCE_TOPIC, Values};
use super::{BROKER, GROUP, TOPIC, find, group_settings, refresh};
use crate::call::Call;
use crate::topics::endpoint;

/// The approximate memory of one setting in a response, until that is written.
const ENTRY_BYTES: usize = 200;

pub(crate) async fn describe_configs(call: &Call, request: DescribeConfigsRequest) -> DescribeConfigsResponse {
    let admitted = call.session.admit_description(false).await.map_err(|error| Refusal::of_cluster(&error));
    let is_newest = admitted.is_ok() && refresh(call).await;
    let has_broker = request.resources.iter().any(|it| it.resource_type == BROKER);
    let may_see_brokers = call.session.admit_description(has_broker).await.map_err(|it| Refusal::of_cluster(&it));
    let mut seen = BTreeSet::new();
    let mut results = Vec::new();
    for asked in &request.resources {
        if !seen.insert((asked.resource_type, &asked.resource_name)) {
            continue;
        }
        tokio::task::consume_budget().await;
        let described = match asked.resource_type {
            _ if admitted.is_err() => admitted.clone().map(|()| Vec::new()),
            GROUP => group_settings::describe(call, &asked.resource_name).await,
            TOPIC => topic(call, &asked.resource_name, is_newest),
            BROKER => may_see_brokers.clone().and_then(|()| broker(call, &asked.resource_name)),
            other => {
                let text = format!("resource_type is {other}; only topics, groups and brokers have settings");
                Err(Refusal::new(ErrorCode::INVALID_REQUEST, text))
            }
        };
        let mut outcome = described.and_then(|entries| select(call, entries, asked, &request));
        let configs = outcome.as_mut().map(std::mem::take).unwrap_or_default();
        let (error_code, error_message) = fields(outcome);
        let resource_type = asked.resource_type;
        let resource_name = asked.resource_name.clone();
        results.push(DescribeConfigsResult { error_code, error_message, resource_type, resource_name, configs });
    }
    DescribeConfigsResponse { results, ..Default::default() }
}

/// Keeps only the settings, synonyms and documentation that the request asks for, and reserves memory for them. As in
/// Kafka, an empty list of keys selects all settings.
fn select(
    call: &Call,
    mut entries: Vec<Entry>,
    asked: &DescribeConfigsResource,
    request: &DescribeConfigsRequest,
) -> Result<Vec<Entry>, Refusal> {
    if let Some(keys) = asked.configuration_keys.as_ref().filter(|keys| !keys.is_empty()) {
        entries.retain(|entry| keys.contains(&entry.name));
    }
    entries.shrink_to_fit();
    for entry in &mut entries {
        if !request.include_synonyms {
            entry.synonyms = Vec::new();
        }
        entry.documentation.take_if(|_| !request.include_documentation);
    }
    let bytes = ENTRY_BYTES * entries.iter().map(|entry| 1 + entry.synonyms.len()).sum::<usize>();
    match call.session.reserve_description(bytes) {
        Ok(reservation) => call.hold(reservation),
        Err(_) => {
            let text = "the node has no memory for this response now; ask again, or for fewer topics";
            return Err(Refusal::new(ErrorCode::REQUEST_TIMED_OUT, text));
        }
    }
    Ok(entries)
}

fn topic(call: &Call, name: &str, is_newest: bool) -> Result<Vec<Entry>, Refusal> {
    let topic = find(call, name, is_newest)?;
    if !call.session.may(Permission::TopicsGet, name) {
        return Err(Refusal::new(ErrorCode::TOPIC_AUTHORIZATION_FAILED, format!("topics.get on {name} is missing")));
    }
    let values = Values::of(&call.session, &topic);
    let described = values.described().map(|(setting, value, source)| {
        let own = (source == SOURCE_TOPIC).then(|| synonym(setting.name, value.clone(), source));
        let default = values.default(setting).filter(|_| !setting.synonym.is_empty());
        let default = default.map(|default| synonym(setting.synonym, default, SOURCE_DEFAULT));
        Entry {
            read_only: setting.name == PARTITIONER,
            synonyms: own.into_iter().chain(default).collect(),
            documentation: Some(setting.documentation().to_owned()),
            ..entry(setting.name, setting.kind, value, source)
        }
    });
    Ok(described.collect())
}

/// The settings of a broker: the node's identity, and the defaults of topics as this node applies them.
fn broker(call: &Call, name: &str) -> Result<Vec<Entry>, Refusal> {
    if name.is_empty() {
        // In Kafka, the empty name asks for the dynamic defaults of all brokers. Quorate has no such settings.
        return Ok(Vec::new());
    }
    let map = call.session.metadata();
    let Some(node) = name.parse().ok().and_then(|id| endpoint(call, &map, NodeId::new(id))) else {
        return Err(Refusal::new(ErrorCode::INVALID_REQUEST, format!("{} is not the id of a node", quoted(name))));
    };
    let host = if node.host.contains(':') { format!("[{}]", node.host) } else { node.host };
    let replicas = if map.nodes.len() >= REPLICATION_FACTOR_DEFAULT as usize { REPLICATION_FACTOR_DEFAULT } else { 1 };
    let own = [
        ("advertised.listeners", Kind::Text, format!("CLIENT://{host}:{}", node.port)),
        ("auto.create.topics.enable", Kind::Boolean, call.auto_create_topics.to_string()),
        ("broker.id", Kind::Int(1), node.node_id.to_string()),
        ("default.replication.factor", Kind::Int(1), replicas.to_string()),
        ("delete.topic.enable", Kind::Boolean, true.to_string()),
        ("node.id", Kind::Int(1), node.node_id.to_string()),
        ("num.partitions", Kind::Int(1), call.default_partitions.to_string()),
    ];
    let own = own.into_iter().chain(node.rack.map(|rack| ("broker.rack", Kind::Text, rack)));
    let documented = |entry, text: &str| Entry { documentation: Some(text.to_owned()), ..entry };
    let own = own.map(|(name, kind, value)| entry(name, kind, value, SOURCE_NODE));
    let mut entries = Vec::from_iter(own.map(|entry| documented(entry, "It follows from the node's configuration.")));
    let defaults = Values::new(call.session.default_retention(false), replicas);
    for (setting, value, source) in defaults.described().filter(|it| !it.0.synonym.is_empty()) {
        entries.push(documented(entry(setting.synonym, setting.kind, value, source), setting.documentation()));
    }
    entries.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(entries)
}

/// The entry of a read-only setting. Its list of synonyms, which is Kafka's list of a value's sources, has only the
/// setting itself.
pub(super) fn entry(name: &str, kind: Kind, value: String, source: i8) -> Entry {
    Entry {
        name: name.to_owned(),
        synonyms: vec![synonym(name, value.clone(), source)],
        value: Some(value),
        read_only: true,
        config_source: source,
        is_default: source == SOURCE_DEFAULT,
        is_sensitive: false,
        config_type: kind.code(),
        documentation: None,
    }
}

fn synonym(name: &str, value: String, source: i8) -> DescribeConfigsSynonym {
    DescribeConfigsSynonym { name: name.to_owned(), value: Some(value), source }
}
