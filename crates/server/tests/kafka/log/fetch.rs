//! Kafka's Fetch request: contents, size limits and waiting.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::future::select;
use quorate_kafka_wire::messages::FetchRequest;
use quorate_kafka_wire::{ErrorCode, Uuid};
use quorate_model::batch::kafka::{Compression, KafkaBatch, KafkaRecord};
use quorate_proto::v1;

use super::{
    batch, batches, delete_messages, fetch, fetch_as, fetch_request, one_node, produce, produce_as, produce_request,
    shown,
};
use crate::kafka::{connect, led_topic};
use crate::nodes::{self, Cluster, message, publish};

/// A request that waits for longer than any test.
fn waiting(offsets: &[i64], min_bytes: i32) -> FetchRequest {
    FetchRequest { max_wait_ms: i32::MAX, min_bytes, ..fetch_request("orders", offsets) }
}

#[tokio::test(flavor = "multi_thread")]
async fn native_messages_arrive_with_key_attributes_and_the_same_offsets() {
    let (cluster, address, mut client) = one_node(1).await;
    let attributes = [("colour".to_owned(), "red".to_owned())].into();
    let keyed = v1::Message { ordering_key: "key".to_owned(), attributes, ..message("one") };
    let deliver_at = Some(prost_types::Timestamp::from(std::time::SystemTime::now() + 100 * nodes::TEST_TIMEOUT));
    let messages = vec![keyed, v1::Message { deliver_at, priority: 3, ..message("delayed") }];
    let request = v1::PublishRequest { topic: "orders".to_owned(), partition: None, messages };
    nodes::publisher(&address).await.publish(request).await.unwrap();
    assert_eq!(produce(&mut client, "orders", &batch(&["kafka"])).await, Ok(2));
    assert_eq!(publish(&address, "orders", None, &["native"]).await[0].offset, 3);

    let mut request = fetch_request("orders", &[0]);
    request.topics[0].topic_id = led_topic(&cluster, "orders").await.topic_id;
    for version in 4..=16 {
        let data = fetch_as(&mut client, version, &request).await.remove(0);
        assert_eq!(shown(&data), ["0:one", "1:delayed", "2:kafka", "3:native"], "version {version}");
        assert_eq!((data.high_watermark, data.last_stable_offset), (4, 4));
        let records = &batches(&data)[0].records;
        assert_eq!(
            records[0],
            KafkaRecord::of("one").keyed("key").with_header("colour", "red").at(records[0].timestamp_ms)
        );
        assert_eq!(records[1].key, None);
    }
    assert_eq!(shown(&fetch(&mut client, "orders", 1).await)[0], "0:one", "the batch that holds the offset");
    for offset in [5, -1, i64::MAX] {
        assert_eq!(fetch(&mut client, "orders", offset).await.error_code, ErrorCode::OFFSET_OUT_OF_RANGE);
    }
    assert_eq!(fetch(&mut client, "missing", 0).await.error_code, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
    request.topics[0].topic_id = Uuid([7; 16]);
    assert_eq!(fetch_as(&mut client, 13, &request).await[0].error_code, ErrorCode::UNKNOWN_TOPIC_ID);
    let declined = client.call(12, &FetchRequest { session_epoch: 0, ..request.clone() }).await.unwrap();
    assert_eq!((declined.error_code, declined.session_id), (ErrorCode::NONE, 0));
    let continued = client.call(12, &FetchRequest { session_id: 5, session_epoch: 1, ..request }).await.unwrap();
    assert_eq!(continued.error_code, ErrorCode::FETCH_SESSION_ID_NOT_FOUND);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_come_back_unchanged_except_zstd_for_old_clients() {
    let (cluster, _, mut client) = one_node(1).await;
    let headers = vec![("a".into(), Some("1".into())), ("a".into(), None)];
    let record = KafkaRecord { timestamp_ms: 9, key: Some(Bytes::from_static(&[0xff, 0])), value: None, headers };
    let mut sent = Vec::new();
    for (base_offset, compression) in (0..).zip(Compression::ALL) {
        let batch = KafkaBatch { compression, ..KafkaBatch::of([record.clone()]) };
        assert_eq!(produce(&mut client, "orders", &batch).await, Ok(base_offset));
        sent.push(KafkaBatch { base_offset, ..batch });
    }
    let request = fetch_request("orders", &[0]);
    assert_eq!(batches(&fetch_as(&mut client, 10, &request).await[0]), sent);
    sent.iter_mut().filter(|it| it.compression == Compression::Zstd).for_each(|it| it.compression = Compression::None);
    assert_eq!(batches(&fetch_as(&mut client, 9, &request).await[0]), sent);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_gets_past_deleted_messages_and_reaches_the_end() {
    let (cluster, address, mut client) = one_node(1).await;
    let compressed = KafkaBatch { compression: Compression::Gzip, ..batch(&["a", "b", "c"]) };
    produce(&mut client, "orders", &compressed).await.unwrap();
    produce(&mut client, "orders", &batch(&["d"])).await.unwrap();
    publish(&address, "orders", None, &["e", "f"]).await;
    publish(&address, "orders", None, &["g"]).await;
    delete_messages(&address, "orders", &[1, 3, 5, 6]).await;
    for (offset, expected) in [
        (0, &["0:a", "2:c", "4:e"][..]),
        (1, &["2:c", "4:e"]),
        (3, &["4:e"]),
        (5, &["6:marker"]),
        (6, &["6:marker"]),
        (7, &[]),
    ] {
        assert_eq!(shown(&fetch(&mut client, "orders", offset).await), expected, "from {offset}");
    }
    publish(&address, "orders", None, &["h"]).await;
    assert_eq!(shown(&fetch(&mut client, "orders", 5).await), ["7:h"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fetch_size_limits_starve_no_partition_and_always_let_one_batch_through() {
    let (cluster, address, mut client) = one_node(4).await;
    let bytes = batch(&[&"x".repeat(10_000)]).encode();
    for _ in 0..10 {
        produce_as(&mut client, 11, &produce_request("orders", (0..4).map(|index| (index, bytes.clone())))).await;
    }
    let size = i32::try_from(bytes.len()).unwrap();
    let mut counts = async |max_bytes, partition_max_bytes| {
        // `min_bytes` can never be reached. A consumer that lags must get its response at once all the same.
        let mut request = FetchRequest { max_bytes, ..waiting(&[0; 4], i32::MAX) };
        request.topics[0].partitions.iter_mut().for_each(|it| it.partition_max_bytes = partition_max_bytes);
        fetch_as(&mut client, 12, &request).await.iter().map(|data| batches(data).len()).collect::<Vec<_>>()
    };
    assert_eq!(counts(i32::MAX, 7 * size + size / 2).await, [7; 4]);
    assert_eq!(counts(i32::MAX, 1).await, [1; 4]);
    assert_eq!(counts(13 * size + 1, i32::MAX).await.iter().sum::<usize>(), 13);
    let mut served = BTreeSet::new();
    for _ in 0..16 {
        let counts = counts(0, i32::MAX).await;
        assert_eq!(counts.iter().sum::<usize>(), 1);
        served.insert(counts);
    }
    assert_eq!(served.len(), 4);

    // Native batches are stored compressed, but count against the limit with their size in the response.
    for _ in 0..12 {
        publish(&address, "orders", Some(0), &[&"x".repeat(1_000_000)]).await;
    }
    let mut request = fetch_request("orders", &[10]);
    request.topics[0].partitions[0].partition_max_bytes = i32::MAX;
    assert_eq!(batches(&fetch_as(&mut client, 12, &request).await[0]).len(), 8);
    request.max_bytes = 1;
    assert_eq!(batches(&fetch_as(&mut client, 12, &request).await[0]).len(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_fetch_takes_one_reader_slot_and_returns_once_it_has_min_bytes() {
    let cluster = Cluster::start_one_with(&["limits.readers=1"]).await;
    let address = cluster.place(1).client;
    nodes::create(&address, "orders", 3).await;
    led_topic(&cluster, "orders").await;
    let fetching = |request: FetchRequest| {
        let address = address.clone();
        tokio::spawn(async move {
            let mut client = connect(&address).await;
            let parts = fetch_as(&mut client, 12, &request).await;
            (client, parts)
        })
    };
    let (_, timed_out) = fetching(FetchRequest { max_wait_ms: 10, ..waiting(&[0; 3], 1) }).await.unwrap();
    assert!(timed_out.iter().all(|data| shown(data).is_empty()));

    // One fetch takes the only reader slot. The other one is answered after a pause, without an error.
    let both = select(fetching(waiting(&[0; 3], 2_500)), fetching(waiting(&[0; 3], 2_500)));
    let (paused, consuming) = both.await.factor_first();
    let (mut other, unwatched) = paused.unwrap();
    assert!(unwatched.iter().all(|data| shown(data).is_empty()));
    for index in 0..3 {
        produce_as(&mut other, 11, &produce_request("orders", [(index, batch(&[&"x".repeat(1_000)]).encode())])).await;
    }
    let (mut consumer, parts) = consuming.await.unwrap();
    assert_eq!(parts.iter().map(|data| batches(data).len()).collect::<Vec<_>>(), [1; 3]);

    consumer.send(12, &waiting(&[1; 3], 1)).await.unwrap();
    let request = v1::DeleteTopicRequest { name: "orders".to_owned(), ..Default::default() };
    nodes::topics(&address).await.delete_topic(request).await.unwrap();
    let ended = consumer.receive::<FetchRequest>(12).await.unwrap();
    assert_eq!(ended.responses[0].partitions[0].error_code, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
    cluster.stop().await;
}
