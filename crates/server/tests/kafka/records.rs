//! Kafka's records as native readers see them, and native messages as Kafka's consumers see them.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_kafka_wire::messages::fetch_request::{FetchPartition, FetchTopic};
use quorate_kafka_wire::messages::produce_request::{PartitionProduceData, TopicProduceData};
use quorate_kafka_wire::messages::{FetchRequest, ProduceRequest};
use quorate_kafka_wire::{ErrorCode, Records};
use quorate_model::batch::kafka::{Compression, KafkaBatch, KafkaRecord};
use quorate_model::{PartitionId, RecordBatch, TopicId, partition_for_key};
use quorate_proto::v1;
use quorate_proto::v1::read_response::Content;

use super::{Kafka, led_topic, one_node};
use crate::nodes::stream::{Stream, ids, subscribers};
use crate::nodes::{self, create, eventually, read_from};
use crate::redrive::{dead_letters, get, subscribe};

async fn produce(client: &mut Kafka, topic: &str, index: i32, batch: &KafkaBatch) -> ErrorCode {
    let partition_data = vec![PartitionProduceData { index, records: Some(Records(vec![batch.encode()])) }];
    let topic_data = vec![TopicProduceData { name: topic.to_owned(), partition_data }];
    let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 30_000, topic_data };
    client.call(9, &request).await.unwrap().responses[0].partition_responses[0].error_code
}

/// The records of a topic's first partition, once it has `count` of them.
async fn fetch(client: &mut Kafka, topic: &str, count: usize) -> Vec<KafkaRecord> {
    let partitions = vec![FetchPartition { partition_max_bytes: 8 << 20, ..Default::default() }];
    let topics = vec![FetchTopic { topic: topic.to_owned(), partitions, ..Default::default() }];
    let request = FetchRequest { topics, ..Default::default() };
    eventually("all records have arrived", async || {
        let fetched = client.call(12, &request).await.unwrap().responses.pop()?.partitions.pop()?.records?;
        let batches = KafkaBatch::decode_all(&fetched.0.concat()).unwrap();
        let records: Vec<_> = batches.into_iter().filter(|it| !it.is_control).flat_map(|it| it.records).collect();
        Some(records).filter(|records| records.len() >= count)
    })
    .await
}

fn tombstone() -> KafkaRecord {
    let record = KafkaRecord { timestamp_ms: 1_000, ..KafkaRecord::default() }.keyed(vec![0xff, 0]);
    record.with_header("h", "first").with_header("b", vec![0x80]).with_header("h", "last")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_binary_key_and_a_null_value_survive_fetch_routes_and_dead_letters() {
    let (cluster, address, mut client) = one_node(&["orders", "dead", "copy", "changed"]).await;
    let route = |topic: &str, more: v1::Route| {
        let to = vec![v1::RouteDestination { topic: topic.to_owned(), weight: 0 }];
        v1::Subscription { route: Some(v1::Route { to, ..more }), ..Default::default() }
    };
    subscribe(&address, "copies", route("copy", v1::Route::default())).await.unwrap();
    let change = v1::Route {
        ordering_key: r#""name""#.to_owned(),
        data: r#""data""#.to_owned(),
        set_attributes: [("b".to_owned(), r#""text""#.to_owned())].into(),
        ..Default::default()
    };
    subscribe(&address, "changes", route("changed", change)).await.unwrap();
    let filter = r#"attributes["h"] == "last" && attributes["quorate.null"] == "true""#.to_owned();
    subscribe(&address, "billing", v1::Subscription { filter, ..Default::default() }).await.unwrap();

    for compression in Compression::ALL {
        let batch = KafkaBatch { compression, ..KafkaBatch::of([tombstone()]) };
        assert_eq!(produce(&mut client, "orders", 0, &batch).await, ErrorCode::NONE);
    }
    let count = Compression::ALL.len();
    assert_eq!(fetch(&mut client, "orders", count).await, vec![tombstone(); count]);
    let oldest = get(&address, "billing").await.partition_status[0].oldest_unacknowledged_age.unwrap();
    assert!(oldest.seconds < 3_600, "the backlog's age counts from the append: {oldest}");

    let attributes = [
        ("b", "gA=="),
        ("h", "last"),
        ("quorate.base64", "b"),
        ("quorate.key_form", "base64"),
        ("quorate.null", "true"),
    ];
    let attributes: BTreeMap<_, _> = attributes.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let view = v1::Message { ordering_key: "/wA=".to_owned(), attributes, ..Default::default() };
    let mut stream = Stream::open(&address, "billing", 100).await;
    let deliveries = stream.at_least(count).await;
    let read = read_from(&address, "orders", None).await.unwrap();
    assert_eq!(deliveries.iter().map(|it| it.message.clone().unwrap()).collect::<Vec<_>>(), read);
    assert!(read.iter().all(|it| it.message.as_ref() == Some(&view) && it.publish_time.unwrap().seconds == 1));

    let nack = Some(v1::Nack { ack_ids: ids(&deliveries), dead_letter: true, ..Default::default() });
    subscribers(&address).await.nack(v1::NackRequest { subscription: "billing".to_owned(), nack }).await.unwrap();
    dead_letters(&address, count).await;
    let kept = KafkaRecord { headers: Vec::new(), ..tombstone() }.with_header("b", vec![0x80]).with_header("h", "last");
    for topic in ["copy", "dead"] {
        let mut record = fetch(&mut client, topic, count).await.remove(0).at(1_000);
        record.headers.truncate(if topic == "dead" { 2 } else { usize::MAX });
        assert_eq!(record, kept, "{topic}");
    }
    let changed = KafkaRecord::of("data").keyed("name").with_header("b", "text").with_header("h", "last");
    assert_eq!(fetch(&mut client, "changed", count).await.remove(0).at(0), changed);
    drop(stream);
    cluster.stop().await;
}

/// Returns the base offset and the number of records of each batch. Checks that each batch has the native format of
/// version 1, and that each record's data is its own offset.
fn native_batches(topic_id: u64, batches: impl IntoIterator<Item = (u64, Bytes)>) -> Vec<(u64, usize)> {
    let check = |(base_offset, bytes): (u64, Bytes)| {
        let batch = RecordBatch::decode_from_client(bytes, PartitionId::new(TopicId::new(topic_id), 0)).unwrap();
        let records = batch.records().unwrap();
        assert!((base_offset..).zip(&records).all(|(offset, record)| record.data == offset.to_string()));
        (base_offset, records.len())
    };
    batches.into_iter().map(check).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_kafka_batch_is_split_into_native_batches_for_readers_and_stays_whole_in_an_export() {
    let (cluster, address, mut client) = one_node(&[]).await;
    let topic_id = create(&address, "orders", 1).await.topic_id;
    led_topic(&cluster, "orders").await;
    let records = (0..25_000).map(|number: u32| KafkaRecord::of(number.to_string()));
    let batch = KafkaBatch { compression: Compression::Lz4, ..KafkaBatch::of(records) };
    assert_eq!(produce(&mut client, "orders", 0, &batch).await, ErrorCode::NONE);

    let mut archive = v1::archive_service_client::ArchiveServiceClient::new(nodes::channel(&address).await);
    let map = archive.export_metadata(v1::ExportMetadataRequest::default()).await.unwrap().into_inner().cluster_map;
    let map = quorate_model::ClusterMap::decode(&map).unwrap();
    let group_id = map.topic_by_id(TopicId::new(topic_id)).unwrap().partitions[0].group.get();
    let mut export = async |from| {
        let request = v1::ExportPartitionRequest { group_id, from_offset: Some(from), ..Default::default() };
        let page = archive.export_partition(request).await.unwrap().into_inner();
        page.batches.into_iter().map(|it| (it.base_offset, it.batch)).collect::<Vec<_>>()
    };
    for from in [0, 20_000] {
        let [(base_offset, bytes)] = export(from).await.try_into().unwrap();
        let header = *RecordBatch::trusted(bytes).unwrap().header();
        assert_eq!((base_offset, header.is_kafka, u64::from(header.count)), (from, true, 25_000 - from));
    }

    let read = async |from| {
        let topic = "orders".to_owned();
        let start = nodes::position(v1::position::Position::Offset(from));
        let request = v1::ReadRequest { topic, start, stop_at_end: true, as_batches: true, ..Default::default() };
        let responses = nodes::reader(&address).await.read(request).await.unwrap().into_inner();
        let batch = |response: v1::ReadResponse| match response.content {
            Some(Content::Batch(batch)) => Some((batch.base_offset, batch.batch)),
            _ => None,
        };
        native_batches(topic_id, responses.try_collect::<Vec<_>>().await.unwrap().into_iter().filter_map(batch))
    };
    assert_eq!(read(0).await, [(0, 10_000), (10_000, 10_000), (20_000, 5_000)]);
    assert_eq!(read(15_000).await, [(10_000, 10_000), (20_000, 5_000)]);
    let id = quorate_model::MessageId::new(PartitionId::new(TopicId::new(topic_id), 0), quorate_model::Offset::new(2));
    let mut messages = v1::message_service_client::MessageServiceClient::new(nodes::channel(&address).await);
    messages.delete_messages(v1::DeleteMessagesRequest { message_ids: vec![id.to_string()] }).await.unwrap();
    assert_eq!(read(0).await, [(0, 2), (3, 10_000), (10_003, 10_000), (20_003, 4_997)]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyed_topic_indexes_kafka_records_and_refuses_them_in_another_partition() {
    let (cluster, address, mut client) = one_node(&[]).await;
    let topic = v1::Topic { name: "events".to_owned(), partitions: Some(2), keyed: true, ..Default::default() };
    let request = v1::CreateTopicRequest { topic: Some(topic), ..Default::default() };
    nodes::topics(&address).await.create_topic(request).await.unwrap();
    led_topic(&cluster, "events").await;
    let large = KafkaRecord::of("e".repeat(5_000)).keyed(vec![0xff, 0]);
    let batch = KafkaBatch { compression: Compression::Snappy, ..KafkaBatch::of([large, tombstone()]) };
    let index = partition_for_key(b"/wA=", 2).cast_signed();
    assert_eq!(produce(&mut client, "events", 1 - index, &batch).await, ErrorCode::INVALID_RECORD);
    assert_eq!(produce(&mut client, "events", index, &batch).await, ErrorCode::NONE);

    let mut streams = v1::stream_service_client::StreamServiceClient::new(nodes::channel(&address).await);
    let request = v1::ReadStreamRequest { topic: "events".to_owned(), key: "/wA=".to_owned(), ..Default::default() };
    let events = streams.read_stream(request).await.unwrap().into_inner().events;
    assert_eq!(events.iter().map(|it| it.message.as_ref().unwrap().data.len()).collect::<Vec<_>>(), [5_000, 0]);
    cluster.stop().await;
}
