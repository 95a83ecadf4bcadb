//! Topic settings, as Kafka's clients and native ones see them.

use std::collections::BTreeMap;

use futures::future::join_all;
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::describe_configs_request::DescribeConfigsResource;
use quorate_kafka_wire::messages::describe_configs_response::DescribeConfigsResult;
use quorate_kafka_wire::messages::{
    AlterConfigsRequest, DescribeConfigsRequest, IncrementalAlterConfigsRequest, alter_configs_request,
    incremental_alter_configs_request as incremental,
};
use quorate_model::{Codec, PartitionId, Partitioner, Record, RecordBatchBuilder, TopicId};
use quorate_proto::v1;

use super::{Kafka, connect_to, create, grow, topic};
use crate::nodes::{Cluster, message, published, publisher, refusal, topics};

pub(super) const TOPIC: i8 = 2;
pub(super) const BROKER: i8 = 4;
pub(super) const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;

pub(in crate::kafka) async fn describe(client: &mut Kafka, resource_type: i8, name: &str) -> DescribeConfigsResult {
    let resource = DescribeConfigsResource { resource_type, resource_name: name.to_owned(), configuration_keys: None };
    let request = DescribeConfigsRequest { resources: vec![resource], include_synonyms: true, ..Default::default() };
    client.call(4, &request).await.unwrap().results.remove(0)
}

/// The settings that are set on a topic, as `name=value`.
async fn own_settings(client: &mut Kafka, name: &str) -> Vec<String> {
    let own = describe(client, TOPIC, name).await.configs.into_iter().filter(|it| it.config_source == 1);
    own.map(|it| format!("{}={}", it.name, it.value.unwrap())).collect()
}

fn alteration(name: &str, setting: &str, config_operation: i8, value: &str) -> IncrementalAlterConfigsRequest {
    let config =
        incremental::AlterableConfig { name: setting.to_owned(), config_operation, value: Some(value.to_owned()) };
    let resource = incremental::AlterConfigsResource {
        resource_type: TOPIC,
        resource_name: name.to_owned(),
        configs: vec![config],
    };
    IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false }
}

pub(in crate::kafka) async fn alter(
    client: &mut Kafka,
    name: &str,
    setting: &str,
    operation: i8,
    value: &str,
) -> ErrorCode {
    client.call(1, &alteration(name, setting, operation, value)).await.unwrap().responses[0].error_code
}

async fn native(address: &str, name: &str) -> v1::Topic {
    let request = v1::GetTopicRequest { name: name.to_owned() };
    topics(address).await.get_topic(request).await.unwrap().into_inner().topic.unwrap()
}

async fn age_seconds(address: &str, name: &str) -> Option<i64> {
    native(address, name).await.retention.unwrap().age.map(|age| age.seconds)
}

/// Sets a topic's retention through the native API. If that is refused, returns the field that the error names.
async fn set_age(address: &str, name: &str, seconds: i64) -> Result<(), String> {
    let retention =
        Some(v1::Retention { age: Some(prost_types::Duration { seconds, nanos: 0 }), ..Default::default() });
    let topic = Some(v1::Topic { name: name.to_owned(), retention, ..Default::default() });
    let updated = topics(address).await.update_topic(v1::UpdateTopicRequest { topic, ..Default::default() }).await;
    updated.map(drop).map_err(|status| refusal(&status).2["field"].clone())
}

/// Publishes a message natively, and returns its partition or the reason of its refusal.
async fn publish(address: &str, topic: &str, partition: Option<u32>, message: v1::Message) -> Result<u32, String> {
    let request = v1::PublishRequest { topic: topic.to_owned(), partition, messages: vec![message] };
    let result = publisher(address).await.publish(request).await.unwrap().into_inner().results.remove(0);
    published(result).map(|it| it.partition).map_err(|error| error.reason)
}

fn keyed(key: &str) -> v1::Message {
    v1::Message { ordering_key: key.to_owned(), ..message("data") }
}

#[tokio::test]
async fn topic_settings_changed_through_either_protocol_are_seen_through_the_other() {
    let cluster = Cluster::start(1).await;
    let mut client = connect_to(&cluster, 1).await;
    let address = cluster.place(1).client;
    let client = &mut client;
    let created = create(client, topic("t", 1, &[("retention.ms", "60000"), ("segment.ms", " 5")])).await;
    let described = describe(client, TOPIC, "t").await.configs;
    let at_creation: Vec<_> =
        created.configs.unwrap().into_iter().map(|it| (it.name, it.value, it.config_source)).collect();
    assert_eq!(
        at_creation,
        Vec::from_iter(described.iter().map(|it| (it.name.clone(), it.value.clone(), it.config_source)))
    );
    let synonyms = &described.iter().find(|it| it.name == "retention.ms").unwrap().synonyms;
    let synonyms: Vec<_> =
        synonyms.iter().map(|it| (it.name.as_str(), it.value.as_deref().unwrap(), it.source)).collect();
    assert_eq!(synonyms, [("retention.ms", "60000", 1), ("log.retention.ms", "604800000", 5)]);
    assert_eq!(age_seconds(&address, "t").await, Some(60));

    set_age(&address, "t", 90).await.unwrap();
    assert_eq!(own_settings(client, "t").await, ["retention.ms=90000", "segment.ms=5"]);

    // The policy `compact` suspends the retention. The topic remembers it, and applies it again once `delete` is added.
    assert_eq!(alter(client, "t", "cleanup.policy", SET, "compact").await, ErrorCode::NONE);
    assert_eq!(age_seconds(&address, "t").await, None);
    assert_eq!(native(&address, "t").await.kafka_settings.keys().collect::<Vec<_>>(), ["cleanup.policy", "segment.ms"]);
    assert_eq!(set_age(&address, "t", 1).await, Err("retention".to_owned()));
    assert_eq!(publish(&address, "t", None, message("no key")).await, Err("INVALID_ORDERING_KEY".to_owned()));
    let urgent = v1::Message { priority: 1, ..keyed("k") };
    assert_eq!(publish(&address, "t", None, urgent).await, Err("INVALID_ARGUMENT".to_owned()));
    assert_eq!(publish(&address, "t", None, keyed("k")).await, Ok(0));
    assert_eq!(alter(client, "t", "cleanup.policy", APPEND, "delete").await, ErrorCode::NONE);
    assert_eq!(age_seconds(&address, "t").await, Some(90));

    let validation = IncrementalAlterConfigsRequest { validate_only: true, ..alteration("t", "segment.ms", SET, "6") };
    assert_eq!(client.call(0, &validation).await.unwrap().responses[0].error_code, ErrorCode::NONE);
    assert_eq!(alter(client, "t", "retention.ms", DELETE, "ignored").await, ErrorCode::NONE);
    assert_eq!(own_settings(client, "t").await, ["cleanup.policy=compact,delete", "segment.ms=5"]);

    alter_configs_resets_other_settings(client, &address).await;

    // Concurrent changes of different settings all take effect.
    let names = ["flush.ms", "segment.jitter.ms", "segment.ms", "delete.retention.ms"];
    let changes = names.map(async |name| alter(&mut connect_to(&cluster, 1).await, "t", name, SET, "7").await);
    assert_eq!(join_all(changes).await, [ErrorCode::NONE; 4]);
    assert_eq!(own_settings(client, "t").await.len(), 5);

    broker_settings_are_described(client, &address).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_topic_has_the_default_kept_time_while_its_retention_ms_is_not_set() {
    const WEEK_SECONDS: Option<i64> = Some(604_800);
    let cluster = Cluster::start(1).await;
    let client = &mut connect_to(&cluster, 1).await;
    let address = cluster.place(1).client;
    create(client, topic("t", 1, &[])).await;

    for (setting, operation, value, expected) in [
        ("retention.bytes", SET, "1000000", [None, WEEK_SECONDS]),
        ("retention.ms", SET, "-1", [None, None]),
        ("segment.ms", SET, "1", [None, None]),
        ("retention.ms", DELETE, "", [None, WEEK_SECONDS]),
        ("retention.ms", SET, "604800000", [WEEK_SECONDS, None]),
        ("retention.ms", DELETE, "", [None, WEEK_SECONDS]),
        ("cleanup.policy", SET, "compact", [None, None]),
        ("cleanup.policy", SET, "delete", [None, WEEK_SECONDS]),
    ] {
        assert_eq!(alter(client, "t", setting, operation, value).await, ErrorCode::NONE);
        let kept_seconds = native(&address, "t").await.acknowledged_retention.map(|time| time.seconds);
        assert_eq!([age_seconds(&address, "t").await, kept_seconds], expected, "{setting}={value}");
    }

    let shown = describe(client, TOPIC, "t").await.configs.into_iter().find(|it| it.name == "retention.ms").unwrap();
    assert_eq!((shown.value.as_deref(), shown.config_source), (Some("604800000"), 5));
    cluster.stop().await;
}

/// Unlike its incremental form, `AlterConfigs` resets every setting that the request doesn't name.
async fn alter_configs_resets_other_settings(client: &mut Kafka, address: &str) {
    let config =
        alter_configs_request::AlterableConfig { name: "max.message.bytes".to_owned(), value: Some("9".to_owned()) };
    let resource = |resource_type, name: &str| alter_configs_request::AlterConfigsResource {
        resource_type,
        resource_name: name.to_owned(),
        configs: vec![config.clone()],
    };
    let resources = vec![resource(TOPIC, "t"), resource(TOPIC, "absent"), resource(BROKER, "1")];
    let responses = client.call(2, &AlterConfigsRequest { resources, validate_only: false }).await.unwrap().responses;
    let expected = [ErrorCode::NONE, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, ErrorCode::INVALID_REQUEST];
    assert_eq!(Vec::from_iter(responses.iter().map(|it| it.error_code)), expected);
    assert_eq!(own_settings(client, "t").await, ["max.message.bytes=9"]);
    assert_eq!(native(address, "t").await.max_message_bytes, 9);
}

async fn broker_settings_are_described(client: &mut Kafka, address: &str) {
    let broker = describe(client, BROKER, "1").await.configs;
    assert!(broker.iter().all(|it| it.read_only));
    let broker: BTreeMap<_, _> = broker.into_iter().map(|it| (it.name, it.value.unwrap())).collect();
    assert_eq!(broker["advertised.listeners"], format!("CLIENT://{address}"));
    assert_eq!((broker["num.partitions"].as_str(), broker["message.max.bytes"].as_str()), ("1", "1048576"));
    for (resource_type, name, code) in [
        (BROKER, "2", ErrorCode::INVALID_REQUEST),
        (16, "client-metrics", ErrorCode::INVALID_REQUEST),
        (TOPIC, "", ErrorCode::INVALID_TOPIC_EXCEPTION),
    ] {
        assert_eq!(describe(client, resource_type, name).await.error_code, code, "{name}");
    }
}

#[tokio::test]
async fn a_murmur2_topic_places_keys_like_java_and_refuses_other_placements() {
    let cluster = Cluster::start(1).await;
    let mut client = connect_to(&cluster, 1).await;
    let address = cluster.place(1).client;
    let client = &mut client;
    assert_eq!(create(client, topic("m", 10, &[("partitioner", "murmur2")])).await.error_code, ErrorCode::NONE);
    assert_eq!(own_settings(client, "m").await, ["partitioner=murmur2"]);
    for (key, partition) in [("21", 0), ("foobar", 6), ("abc", 7)] {
        assert_eq!(publish(&address, "m", None, keyed(key)).await, Ok(partition));
    }
    assert_eq!(publish(&address, "m", Some(1), keyed("abc")).await, Err("INVALID_ARGUMENT".to_owned()));

    // An older SDK doesn't know murmur2, and builds its batch for the partition that XXH3 gives. That batch is refused.
    let topic_id = native(&address, "m").await.topic_id;
    let partition = Partitioner::Xxh3.partition(b"foobar", 10);
    let mut batch = RecordBatchBuilder::new(PartitionId::new(TopicId::new(topic_id), partition), Codec::None, None);
    batch.push(Record::new(0, "foobar", [], "data")).unwrap();
    let request =
        v1::PublishStreamRequest { topic_id, partition, batch: batch.build().unwrap().bytes().clone(), sequence: 1 };
    let responses = publisher(&address).await.publish_stream(futures::stream::iter([request])).await;
    let response = format!("{:?}", responses.unwrap().into_inner().message().await);
    assert!(response.contains("places ordering keys with murmur2"), "{response}");

    assert_eq!(alter(client, "m", "partitioner", SET, "murmur2").await, ErrorCode::NONE);
    assert_eq!(alter(client, "m", "partitioner", DELETE, "").await, ErrorCode::INVALID_CONFIG);
    assert_eq!(grow(client, "m", 11, false).await, ErrorCode::INVALID_PARTITIONS);
    cluster.stop().await;
}
