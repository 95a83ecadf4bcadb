//! Produce and InitProducerId.

use bytes::Bytes;
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::{InitProducerIdRequest, ProduceRequest};
use quorate_model::batch::kafka::{Compression, KafkaBatch, KafkaRecord};
use quorate_proto::v1;

use super::{
    batch, batches, create_with, delete_records, fetch, list_offset, one_node, produce, produce_as, produce_request,
    sequenced, shown,
};
use crate::access::{close, grant, key, with_key};
use crate::kafka::connect_with_key;
use crate::nodes::{self, read_from, texts};

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_batches_are_appended_once_and_in_order() {
    let (cluster, address, mut client) = one_node(3).await;
    let init = InitProducerIdRequest { transactional_id: None, ..Default::default() };
    let first = client.call(4, &init).await.unwrap();
    let second = client.call(0, &init).await.unwrap();
    assert_eq!((first.error_code, first.producer_epoch), (ErrorCode::NONE, 0));
    assert!(first.producer_id >= 0 && first.producer_id != second.producer_id);
    let id = first.producer_id;

    for sequence in 0..40 {
        let bytes = sequenced(&[&sequence.to_string()], id, 0, sequence).encode();
        client.send(11, &produce_request("orders", (0..3).map(|index| (index, bytes.clone())))).await.unwrap();
    }
    for offset in 0..40 {
        let response = client.receive::<ProduceRequest>(11).await.unwrap();
        let parts = response.responses[0].partition_responses.iter();
        let parts: Vec<_> = parts.map(|it| (it.index, it.error_code, it.base_offset, it.log_start_offset)).collect();
        assert_eq!(parts, [0, 1, 2].map(|index| (index, ErrorCode::NONE, offset, 0)));
    }
    for (producer, expected) in [
        ((id, 0, 38), Ok(38)),
        ((id, 0, 41), Err(ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER)),
        ((id, 1, 0), Ok(40)),
        ((id, 0, 40), Err(ErrorCode::INVALID_PRODUCER_EPOCH)),
        ((second.producer_id, 0, 77), Ok(41)),
    ] {
        let (id, epoch, sequence) = producer;
        assert_eq!(
            produce(&mut client, "orders", &sequenced(&["x"], id, epoch, sequence)).await,
            expected,
            "{producer:?}"
        );
    }

    let unanswered = ProduceRequest { acks: 0, ..produce_request("orders", [(0, batch(&["last"]).encode())]) };
    client.send(11, &unanswered).await.unwrap();
    assert_eq!(shown(&fetch(&mut client, "orders", 42).await), ["42:last"]);
    assert_eq!(read_from(&address, "orders", None).await.unwrap().len(), 123);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_producers_second_batch_is_refused_until_its_refused_first_batch_is_stored() {
    let (cluster, address, mut client) = one_node(1).await;
    let first = sequenced(&["first"], 7, 0, 0);
    let second = sequenced(&["second"], 7, 0, 1);
    assert_eq!(produce(&mut client, "late", &first).await, Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION));
    nodes::create(&address, "late", 1).await;
    assert_eq!(produce(&mut client, "late", &second).await, Err(ErrorCode::NOT_ENOUGH_REPLICAS));
    assert_eq!(produce(&mut client, "late", &first).await, Ok(0));
    assert_eq!(produce(&mut client, "late", &second).await, Ok(1));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_batch_fails_alone_and_with_kafkas_code() {
    let (cluster, address, mut client) = one_node(2).await;
    let good = batch(&["good"]).encode();
    let mut flipped = good.to_vec();
    *flipped.last_mut().unwrap() ^= 1;
    let large = KafkaBatch { compression: Compression::Lz4, ..KafkaBatch::of([KafkaRecord::of(vec![0; 17 << 20])]) };
    let transactional = KafkaBatch { is_transactional: true, ..sequenced(&["x"], 1, 0, 0) };
    let cases = [
        (0, Bytes::from(flipped), ErrorCode::CORRUPT_MESSAGE),
        (0, Bytes::new(), ErrorCode::CORRUPT_MESSAGE),
        (0, [&good[..], &good[..]].concat().into(), ErrorCode::INVALID_RECORD),
        (0, KafkaBatch { is_control: true, ..batch(&["x"]) }.encode(), ErrorCode::INVALID_RECORD),
        (0, large.encode(), ErrorCode::MESSAGE_TOO_LARGE),
        (0, transactional.encode(), ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
        (2, good.clone(), ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
        (-1, good.clone(), ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
    ];
    for (offset, (index, bytes, code)) in (0..).zip(cases) {
        let response = client.call(11, &produce_request("orders", [(index, bytes), (1, good.clone())])).await.unwrap();
        let parts = &response.responses[0].partition_responses;
        let results: Vec<_> = parts.iter().map(|part| (part.error_code, part.base_offset)).collect();
        assert_eq!(results, [(code, -1), (ErrorCode::NONE, offset)], "{parts:?}");
    }
    let zstd =
        produce_request("orders", [(0, KafkaBatch { compression: Compression::Zstd, ..batch(&["z"]) }.encode())]);
    for (version, request, code) in [
        (2, &zstd, ErrorCode::UNSUPPORTED_VERSION),
        (6, &zstd, ErrorCode::UNSUPPORTED_COMPRESSION_TYPE),
        (7, &ProduceRequest { acks: 2, ..zstd.clone() }, ErrorCode::INVALID_REQUIRED_ACKS),
        (7, &ProduceRequest { acks: 1, ..zstd.clone() }, ErrorCode::NONE),
    ] {
        assert_eq!(produce_as(&mut client, version, request).await.error_code, code);
    }
    assert_eq!(shown(&fetch(&mut client, "orders", 0).await), ["0:z"]);

    let topic = v1::Topic { name: "events".to_owned(), partitions: Some(2), keyed: true, ..Default::default() };
    let request = v1::CreateTopicRequest { topic: Some(topic), request_id: String::new() };
    nodes::topics(&address).await.create_topic(request).await.unwrap();
    let keyed = KafkaBatch::of([KafkaRecord::of("x").keyed("key")]).encode();
    let response = client.call(11, &produce_request("events", [(0, keyed.clone()), (1, keyed)])).await.unwrap();
    let mut codes: Vec<_> = response.responses[0].partition_responses.iter().map(|part| part.error_code).collect();
    codes.sort();
    assert_eq!(codes, [ErrorCode::NONE, ErrorCode::INVALID_RECORD], "the key decides in a keyed topic");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_settings_apply_to_batches() {
    let (cluster, _, mut client) = one_node(1).await;
    create_with(&mut client, "table", "cleanup.policy", "compact").await;
    assert_eq!(produce(&mut client, "table", &batch(&["no key"])).await, Err(ErrorCode::INVALID_RECORD));
    assert_eq!(produce(&mut client, "table", &KafkaBatch::of([KafkaRecord::of("x").keyed("key")])).await, Ok(0));
    assert_eq!(delete_records(&mut client, "table", 1).await, Err(ErrorCode::POLICY_VIOLATION));

    create_with(&mut client, "stamped", "message.timestamp.type", "LogAppendTime").await;
    let old = KafkaBatch::of([KafkaRecord::of("x").at(5)]).encode();
    let time_ms = produce_as(&mut client, 11, &produce_request("stamped", [(0, old.clone())])).await.log_append_time_ms;
    assert!(time_ms > 5 && batches(&fetch(&mut client, "stamped", 0).await)[0].has_append_time);
    assert_eq!(list_offset(&mut client, "stamped", 6).await, Ok((0, time_ms)));
    assert_eq!(produce_as(&mut client, 11, &produce_request("orders", [(0, old)])).await.log_append_time_ms, -1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_operation_needs_its_permission_and_records_name_their_publisher() {
    let (cluster, address, _) = one_node(1).await;
    let admin = close(&address).await;
    let mut clients = Vec::new();
    for role in ["publisher", "reader", "owner"] {
        let secret = key(&address, &admin, role).await;
        grant(&address, &admin, &format!("key:{role}"), role, "orders").await.unwrap();
        clients.push(connect_with_key(&address, &secret).await);
    }
    let [publisher, reader, owner] = &mut clients[..] else { panic!() };
    let denied = ErrorCode::TOPIC_AUTHORIZATION_FAILED;
    assert_eq!(produce(publisher, "orders", &sequenced(&["a"], 7, 0, 0)).await, Ok(0));
    assert_eq!(produce(owner, "orders", &sequenced(&["b"], 7, 0, 0)).await, Ok(1), "ids are tracked per caller");
    assert_eq!(produce(reader, "orders", &batch(&["c"])).await, Err(denied));
    assert_eq!(fetch(publisher, "orders", 0).await.error_code, denied);
    assert_eq!(fetch(reader, "_audit", 0).await.error_code, denied);
    assert_eq!(shown(&fetch(reader, "orders", 0).await), ["0:a", "1:b"]);
    assert_eq!(list_offset(reader, "orders", -1).await, Ok((2, -1)));
    assert_eq!(delete_records(reader, "orders", 1).await, Err(denied));
    let request = v1::ReadRequest { topic: "orders".to_owned(), stop_at_end: true, ..Default::default() };
    let read = nodes::read(&address, with_key(&admin, request)).await.unwrap();
    assert_eq!(texts(&read), ["a", "b"]);
    assert_eq!(read.iter().map(|it| &it.publisher_id).collect::<Vec<_>>(), ["key:publisher", "key:owner"]);
    assert_eq!(delete_records(owner, "orders", 1).await, Ok(1));
    cluster.stop().await;
}
