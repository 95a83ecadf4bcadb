//! Transactions with the protocol before and after KIP-890: outcomes, fencing, timeouts, offsets, descriptions and
//! permissions.

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::describe_producers_request::TopicRequest;
use quorate_kafka_wire::messages::offset_fetch_request::OffsetFetchRequestTopic;
use quorate_kafka_wire::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use quorate_kafka_wire::messages::{
    AddOffsetsToTxnRequest, DescribeProducersRequest, DescribeTransactionsRequest, InitProducerIdRequest,
    ListTransactionsRequest, OffsetFetchRequest, TxnOffsetCommitRequest,
};
use quorate_proto::v1;

use super::{RETRIED, Writer, await_read, coordinator, fetched, one_node, outcome, read};
use crate::access::{close, grant, key};
use crate::kafka::{Kafka, connect_with_key};
use crate::nodes::{self, eventually};

const MINUTE_MS: i32 = 60_000;

async fn commit_offset(client: &mut Kafka, writer: &Writer, committed_offset: i64) -> ErrorCode {
    let partitions = vec![TxnOffsetCommitRequestPartition { committed_offset, ..Default::default() }];
    let request = TxnOffsetCommitRequest {
        transactional_id: writer.name.clone(),
        group_id: "workers".to_owned(),
        producer_id: writer.id,
        producer_epoch: writer.epoch,
        topics: vec![TxnOffsetCommitRequestTopic { name: "orders".to_owned(), partitions }],
        ..Default::default()
    };
    eventually("the group's coordinator is ready", async || {
        let response = client.call(if writer.is_new { 5 } else { 3 }, &request).await.unwrap();
        Some(response.topics[0].partitions[0].error_code).filter(|code| !RETRIED.contains(code))
    })
    .await
}

async fn stable_offset(client: &mut Kafka) -> Result<i64, ErrorCode> {
    let topics = Some(vec![OffsetFetchRequestTopic { name: "orders".to_owned(), partition_indexes: vec![0] }]);
    let request =
        OffsetFetchRequest { group_id: "workers".to_owned(), topics, require_stable: true, groups: Vec::new() };
    let response = client.call(7, &request).await.unwrap();
    let found = &response.topics[0].partitions[0];
    outcome(found.error_code, found.committed_offset)
}

async fn await_offset(client: &mut Kafka, expected: i64) {
    assert_eq!(eventually("the offset is stable", async || stable_offset(client).await.ok()).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_commits_or_aborts_its_records_and_its_group_offsets_together() {
    let (cluster, address, mut client) = one_node(&["orders", "invoices"]).await;
    let client = &mut client;
    coordinator(client, "workers", 0).await;
    let mut old = Writer::start(client, "old", MINUTE_MS, false).await;
    assert_eq!(old.write(client, "orders", "not added").await, Err(ErrorCode::INVALID_TXN_STATE));
    let refused = [ErrorCode::OPERATION_NOT_ATTEMPTED, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION];
    assert_eq!(old.add(client, &["orders", "missing"]).await, refused);
    assert_eq!(old.add(client, &["orders", "invoices"]).await, [ErrorCode::NONE; 2]);
    assert_eq!((old.write(client, "orders", "a").await, old.write(client, "invoices", "b").await), (Ok(0), Ok(0)));
    assert_eq!(commit_offset(client, &old, 5).await, ErrorCode::INVALID_TXN_STATE);
    let transactional_id = old.name.clone();
    let group_id = "workers".to_owned();
    let add = AddOffsetsToTxnRequest { transactional_id, producer_id: old.id, producer_epoch: old.epoch, group_id };
    assert_eq!(client.call(3, &add).await.unwrap().error_code, ErrorCode::NONE);
    assert_eq!(commit_offset(client, &old, 5).await, ErrorCode::NONE);
    assert_eq!(stable_offset(client).await, Err(ErrorCode::UNSTABLE_OFFSET_COMMIT));
    assert_eq!(fetched(client, "orders", true).await, (vec![], 0, 1));

    open_transaction_is_described(client, &old).await;

    assert_eq!((old.end(client, true).await, old.end(client, true).await), (Ok(()), Ok(())));
    assert_eq!(old.end(client, false).await, Err(ErrorCode::INVALID_TXN_STATE));
    assert_eq!(old.write(client, "orders", "late").await, Err(ErrorCode::INVALID_TXN_STATE));
    await_offset(client, 5).await;
    await_read(&address, "invoices", &["0:b"]).await;

    // Pipelined requests keep their order, although each may have to ask the coordinator.
    let mut new = Writer::start(client, "new", MINUTE_MS, true).await;
    for value in ["c", "d", "e"] {
        client.send(12, &new.request("orders", value)).await.unwrap();
    }
    for offset in 1..=3 {
        let response = client.receive::<quorate_kafka_wire::messages::ProduceRequest>(12).await.unwrap();
        assert_eq!(response.responses[0].partition_responses[0].base_offset, offset, "{response:?}");
    }
    assert_eq!(commit_offset(client, &new, 9).await, ErrorCode::NONE);
    let mut delayed = new.clone();
    new.end(client, false).await.unwrap();
    await_offset(client, 5).await;
    assert_eq!(delayed.write(client, "orders", "late").await, Err(ErrorCode::INVALID_PRODUCER_EPOCH));
    assert_eq!(new.write(client, "orders", "f").await, Ok(4));
    assert_eq!(delayed.end(client, false).await, Err(ErrorCode::PRODUCER_FENCED));
    new.end(client, true).await.unwrap();
    await_read(&address, "orders", &["0:a", "4:f"]).await;
    assert_eq!(fetched(client, "orders", true).await, (vec!["0:a".to_owned(), "4:f".to_owned()], 5, 5));
    assert_eq!(fetched(client, "orders", false).await.0, ["0:a", "1:c", "2:d", "3:e", "4:f"]);
    cluster.stop().await;
}

/// Checks what the admin requests show of the open transaction of the producer `old`.
async fn open_transaction_is_described(client: &mut Kafka, old: &Writer) {
    let describe = DescribeTransactionsRequest { transactional_ids: vec!["old".to_owned(), "other".to_owned()] };
    let described = client.call(0, &describe).await.unwrap().transaction_states;
    let topics: Vec<_> = described[0].topics.iter().map(|it| it.topic.as_str()).collect();
    assert_eq!((described[0].transaction_state.as_str(), topics), ("Ongoing", vec!["invoices", "orders"]));
    assert_ne!(described[1].error_code, ErrorCode::NONE);
    let list = ListTransactionsRequest { state_filters: vec!["Ongoing".into(), "Odd".into()], ..Default::default() };
    let listed = client.call(1, &list).await.unwrap();
    assert_eq!(
        (listed.transaction_states[0].producer_id, listed.unknown_state_filters),
        (old.id, vec!["Odd".to_owned()])
    );
    let topics = vec![TopicRequest { name: "orders".to_owned(), partition_indexes: vec![0] }];
    let producers = client.call(0, &DescribeProducersRequest { topics }).await.unwrap();
    let producer = &producers.topics[0].partitions[0].active_producers[0];
    assert_eq!((producer.producer_id, producer.current_txn_start_offset, producer.last_sequence), (old.id, 0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_producer_a_timeout_and_a_deleted_topic_leave_no_transaction_open() {
    let (cluster, address, mut client) = one_node(&["orders", "doomed"]).await;
    let client = &mut client;
    let mut zombie = Writer::start(client, "app", MINUTE_MS, true).await;
    zombie.write(client, "orders", "fenced").await.unwrap();
    let mut writer = Writer::start(client, "app", MINUTE_MS, true).await;
    assert_eq!(fetched(client, "orders", true).await, (vec![], 1, 1));
    assert_eq!(zombie.write(client, "orders", "late").await, Err(ErrorCode::INVALID_PRODUCER_EPOCH));
    assert_eq!(zombie.end(client, true).await, Err(ErrorCode::PRODUCER_FENCED));

    let mut slow = Writer::start(client, "slow", 1_000, true).await;
    slow.write(client, "orders", "timed out").await.unwrap();
    writer.write(client, "orders", "kept").await.unwrap();
    writer.write(client, "doomed", "gone").await.unwrap();
    let delete = v1::DeleteTopicRequest { name: "doomed".to_owned(), ..Default::default() };
    nodes::topics(&address).await.delete_topic(delete).await.unwrap();
    writer.end(client, true).await.unwrap();
    await_read(&address, "orders", &["2:kept"]).await;
    assert_eq!(slow.end(client, true).await, Err(ErrorCode::PRODUCER_FENCED));
    assert_eq!(writer.write(client, "orders", "next").await, Ok(3));

    let long = "x".repeat(513);
    for (id, transaction_timeout_ms, code) in [
        ("app", 0, ErrorCode::INVALID_TRANSACTION_TIMEOUT),
        ("app", 15 * MINUTE_MS + 1, ErrorCode::INVALID_TRANSACTION_TIMEOUT),
        ("", 1, ErrorCode::INVALID_REQUEST),
        (&long, 1, ErrorCode::INVALID_REQUEST),
    ] {
        let transactional_id = Some(id.to_owned());
        let request = InitProducerIdRequest { transactional_id, transaction_timeout_ms, ..Default::default() };
        assert_eq!(client.call(4, &request).await.unwrap().error_code, code);
    }
    assert_eq!(read(&address, "orders").await, ["2:kept"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_can_neither_write_into_nor_end_the_transaction_of_another() {
    let (cluster, address, _) = one_node(&["orders", "salaries"]).await;
    let admin = close(&address).await;
    let mut clients = Vec::new();
    for name in ["shop", "other"] {
        let secret = key(&address, &admin, name).await;
        for pattern in ["orders", name] {
            grant(&address, &admin, &format!("key:{name}"), "publisher", pattern).await.unwrap();
        }
        clients.push(connect_with_key(&address, &secret).await);
    }
    let [shop, other] = &mut clients[..] else { unreachable!() };
    let mut writer = Writer::start(shop, "shop", MINUTE_MS, true).await;
    writer.write(shop, "orders", "own").await.unwrap();
    assert_eq!(writer.add(shop, &["salaries"]).await, [ErrorCode::TOPIC_AUTHORIZATION_FAILED]);
    assert_eq!(commit_offset(shop, &writer, 1).await, ErrorCode::GROUP_AUTHORIZATION_FAILED);

    let denied = ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED;
    assert_eq!(writer.clone().write(other, "orders", "foreign").await, Err(denied));
    assert_eq!(writer.clone().end(other, false).await, Err(denied));
    Writer::start(other, "other", MINUTE_MS, true).await;
    let mut borrowed = Writer { name: "other".to_owned(), ..writer.clone() };
    assert_eq!(borrowed.write(other, "orders", "foreign").await, Err(ErrorCode::INVALID_PRODUCER_ID_MAPPING));
    assert_eq!(borrowed.end(other, false).await, Err(ErrorCode::INVALID_PRODUCER_ID_MAPPING));
    let listed = other.call(1, &ListTransactionsRequest::default()).await.unwrap().transaction_states;
    assert_eq!(listed.iter().map(|it| it.transactional_id.as_str()).collect::<Vec<_>>(), ["other"]);

    writer.end(shop, true).await.unwrap();
    assert_eq!(fetched(&mut connect_with_key(&address, &admin).await, "orders", false).await.0, ["0:own"]);
    cluster.stop().await;
}
