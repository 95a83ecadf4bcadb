//! ListOffsets, OffsetForLeaderEpoch and DeleteRecords.

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::OffsetForLeaderEpochRequest;
use quorate_kafka_wire::messages::offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic};
use quorate_model::batch::kafka::{Compression, KafkaBatch, KafkaRecord};
use quorate_proto::v1;
use quorate_proto::v1::position::{Earliest, Position};

use super::{batch, create_with, delete_messages, delete_records, fetch, list_offset, one_node, produce, shown};
use crate::kafka::{connect, led_topic};
use crate::nodes::stream::{self, Stream};
use crate::nodes::{self, eventually, message, position, read_from, refusal, texts};

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const NEWEST_TIME: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;

async fn partition_status(address: &str, topic: &str) -> v1::PartitionStatus {
    let topic = nodes::topics(address).await.get_topic(v1::GetTopicRequest { name: topic.to_owned() }).await;
    topic.unwrap().into_inner().topic.unwrap().partition_status.remove(0)
}

async fn subscribe(address: &str, name: &str, topic: &str) {
    let subscription = Some(v1::Subscription { name: name.to_owned(), topic: topic.to_owned(), ..Default::default() });
    let start = position(Position::Earliest(Earliest {}));
    let request = v1::CreateSubscriptionRequest { subscription, start, ..Default::default() };
    nodes::subscriptions(address).await.create_subscription(request).await.unwrap();
}

async fn lost(address: &str, name: &str) -> u64 {
    let request = v1::GetSubscriptionRequest { name: name.to_owned(), without_status: false };
    let subscription = nodes::subscriptions(address).await.get_subscription(request).await.unwrap().into_inner();
    subscription.subscription.unwrap().partition_status[0].lost_total
}

#[tokio::test(flavor = "multi_thread")]
async fn offsets_are_found_by_timestamps_in_any_order() {
    let (cluster, address, mut client) = one_node(1).await;
    for (timestamp, offset) in [(LATEST, 0), (EARLIEST, 0), (NEWEST_TIME, -1), (0, -1)] {
        assert_eq!(list_offset(&mut client, "orders", timestamp).await, Ok((offset, -1)), "{timestamp}");
    }
    // The filler batches spread the three interesting batches over several blocks of the index.
    for (times, fillers) in [([100, 900, 300], 70), ([900, 50, 800], 70), ([700, 800, 10], 0)] {
        let batch = KafkaBatch::of(times.map(|time_ms| KafkaRecord::of("x").at(time_ms)));
        produce(&mut client, "orders", &KafkaBatch { compression: Compression::Lz4, ..batch }).await.unwrap();
        for _ in 0..fillers {
            produce(&mut client, "orders", &KafkaBatch::of([KafkaRecord::of("x").at(1)])).await.unwrap();
        }
    }
    for (timestamp, found) in
        [(0, (0, 100)), (101, (1, 900)), (901, (-1, -1)), (NEWEST_TIME, (1, 900)), (LATEST, (149, -1))]
    {
        assert_eq!(list_offset(&mut client, "orders", timestamp).await, Ok(found), "{timestamp}");
    }
    assert_eq!(delete_records(&mut client, "orders", 2).await, Ok(2));
    for (timestamp, found) in [
        (0, (2, 300)),
        (301, (73, 900)),
        (NEWEST_TIME, (73, 900)),
        (EARLIEST, (2, -1)),
        (EARLIEST_LOCAL, (2, -1)),
        (LATEST_TIERED, (-1, -1)),
    ] {
        assert_eq!(list_offset(&mut client, "orders", timestamp).await, Ok(found), "{timestamp}");
    }
    delete_messages(&address, "orders", &[73]).await;
    for (timestamp, found) in [(301, (75, 800)), (801, (-1, -1)), (NEWEST_TIME, (75, 800))] {
        assert_eq!(list_offset(&mut client, "orders", timestamp).await, Ok(found), "{timestamp}");
    }
    assert_eq!(list_offset(&mut client, "orders", -6).await, Err(ErrorCode::UNSUPPORTED_VERSION));
    assert_eq!(list_offset(&mut client, "missing", LATEST).await, Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION));

    let asked = |partition| OffsetForLeaderPartition { partition, current_leader_epoch: 99, leader_epoch: 5 };
    let topics = vec![OffsetForLeaderTopic { topic: "orders".to_owned(), partitions: [1, 0, 0].map(asked).into() }];
    let response = client.call(4, &OffsetForLeaderEpochRequest { replica_id: -1, topics }).await.unwrap();
    let ends = response.topics[0].partitions.iter().map(|it| (it.error_code, it.leader_epoch, it.end_offset));
    let missing = ErrorCode::UNKNOWN_TOPIC_OR_PARTITION;
    let twice = ErrorCode::INVALID_REQUEST;
    assert_eq!(ends.collect::<Vec<_>>(), [(missing, -1, -1), (ErrorCode::NONE, 5, 149), (twice, -1, -1)]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_records_are_gone_for_all_readers_and_leave_the_disk() {
    let (mut cluster, address, mut client) = one_node(1).await;
    create_with(&mut client, "endless", "retention.ms", "-1").await;
    subscribe(&address, "billing", "endless").await;
    produce(&mut client, "endless", &batch(&["a", "b", "c"])).await.unwrap();
    produce(&mut client, "endless", &batch(&["d", "e", "f"])).await.unwrap();
    let out_of_range = Err(ErrorCode::OFFSET_OUT_OF_RANGE);
    for (offset, first) in [(7, out_of_range), (-2, out_of_range), (4, Ok(4)), (2, Ok(4))] {
        assert_eq!(delete_records(&mut client, "endless", offset).await, first, "before {offset}");
    }
    for restart in [true, false] {
        assert_eq!(fetch(&mut client, "endless", 3).await.error_code, ErrorCode::OFFSET_OUT_OF_RANGE);
        let data = fetch(&mut client, "endless", 4).await;
        assert_eq!((shown(&data), data.log_start_offset), (vec!["4:e".to_owned(), "5:f".to_owned()], 4));
        assert_eq!(texts(&read_from(&address, "endless", None).await.unwrap()), ["e", "f"]);
        let refused = read_from(&address, "endless", position(Position::Offset(3))).await.unwrap_err();
        assert_eq!(refusal(&refused).1, "OFFSET_OUT_OF_RANGE");
        let status = partition_status(&address, "endless").await;
        assert_eq!((status.log_start_offset, status.deleted_messages, lost(&address, "billing").await), (4, 0, 4));
        if restart {
            cluster.stop_node(1).await;
            cluster.start_node(1).await;
            nodes::ready(&address).await;
            led_topic(&cluster, "endless").await;
            client = connect(&address).await;
            assert_eq!(list_offset(&mut client, "endless", EARLIEST).await, Ok((4, -1)));
        }
    }
    let mut stream = Stream::open(&address, "billing", 10).await;
    assert_eq!(stream::texts(&stream.at_least(2).await), ["e".to_owned(), "f".to_owned()].into());

    assert_eq!(delete_records(&mut client, "endless", LATEST).await, Ok(6));
    eventually("the space is freed", async || (partition_status(&address, "endless").await.bytes == 0).then_some(()))
        .await;
    assert_eq!(lost(&address, "billing").await, 6);
    assert_eq!(produce(&mut client, "endless", &batch(&["g"])).await, Ok(6));
    assert_eq!(shown(&fetch(&mut client, "endless", 6).await), ["6:g"]);
    assert_eq!(stream::texts(&stream.at_least(1).await), ["g".to_owned()].into());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_with_a_priority_or_a_delay_that_delete_records_removes_count_as_lost_and_are_not_delivered() {
    let (cluster, address, mut client) = one_node(1).await;
    subscribe(&address, "billing", "orders").await;
    let deliver_at = Some(prost_types::Timestamp::from(std::time::SystemTime::now()));
    let messages = vec![
        v1::Message { priority: 5, ..message("urgent") },
        v1::Message { deliver_at, ..message("delayed") },
        message("plain"),
        v1::Message { deliver_at, ..message("kept") },
    ];
    let request = v1::PublishRequest { topic: "orders".to_owned(), partition: None, messages };
    nodes::publisher(&address).await.publish(request).await.unwrap();
    assert_eq!(delete_records(&mut client, "orders", 3).await, Ok(3));
    let mut stream = Stream::open(&address, "billing", 10).await;
    assert_eq!(stream::texts(&stream.at_least(1).await), ["kept".to_owned()].into());
    assert_eq!(lost(&address, "billing").await, 3);
    cluster.stop().await;
}
