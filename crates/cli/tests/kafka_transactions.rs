//! Backups, mirrors and ledgers of a topic with Kafka transactions.

#![allow(clippy::unwrap_used)]

use quorate_kafka::wire::ErrorCode;
use quorate_kafka::wire::messages::produce_request::{PartitionProduceData, TopicProduceData};
use quorate_kafka::wire::messages::{FindCoordinatorRequest, InitProducerIdRequest, ProduceRequest};
use quorate_model::batch::kafka::{KafkaBatch, KafkaProducer, KafkaRecord};

use crate::kafka_records::call;
use crate::support::{Cluster, data, eventually, typed};

/// Writes one record in a transaction that times out after five seconds.
fn abandon_transaction(cluster: &Cluster) {
    let transactional_id = Some("app".to_owned());
    let find = FindCoordinatorRequest { key: "app".to_owned(), key_type: 1, ..Default::default() };
    let init = InitProducerIdRequest {
        transactional_id: transactional_id.clone(),
        transaction_timeout_ms: 5_000,
        ..Default::default()
    };
    let started = eventually("the coordinator is ready", || {
        call(cluster, 3, &find);
        Some(call(cluster, 5, &init)).filter(|it| it.error_code == ErrorCode::NONE)
    });
    let producer = Some(KafkaProducer { id: started.producer_id, epoch: started.producer_epoch, sequence: 0 });
    let batch = KafkaBatch { producer, is_transactional: true, ..KafkaBatch::of([KafkaRecord::of("aborted")]) };
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch.encode().into()) }];
    let topic_data = vec![TopicProduceData { name: "t".to_owned(), partition_data }];
    let request = ProduceRequest { transactional_id, acks: -1, timeout_ms: 30_000, topic_data };
    assert_eq!(call(cluster, 12, &request).responses[0].partition_responses[0].error_code, ErrorCode::NONE);
}

/// The offsets and data of a topic; `None` if it can't be read.
fn read(cluster: &Cluster, topic: &str) -> Option<Vec<(u64, Vec<u8>)>> {
    let output =
        Some(cluster.line(&format!("read {topic} --from earliest --exit -o json"))).filter(|it| it.code == Some(0))?;
    Some(output.objects().iter().map(|it| (it["offset"].as_u64().unwrap(), data(it))).collect())
}

#[test]
fn copies_and_ledgers_get_the_message_that_waits_behind_an_open_transaction() {
    let (source, directory) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let run = |commands: &str| typed(&source, directory.path(), commands).ok();
    // The aborted offset is signed as missed, which has exit code 3.
    let sign = "quorate ledger run t --store store --key k.key --once || test $? = 3";
    run("quorate ledger keygen example.com/test --file k.key");
    run("quorate topic create t --partitions 1; quorate pub t before");
    abandon_transaction(&source);
    run(&format!("quorate pub t behind; {sign}; quorate backup create backup; {sign}"));

    let expected = vec![(0, b"before".to_vec()), (2, b"behind".to_vec())];
    run("quorate restore backup --topic t --as restored");
    assert_eq!(read(&source, "restored").as_ref(), Some(&expected));
    let behind = source.line("read t --from 2 --count 1 -o json").ok().object();
    run(&format!("quorate ledger prove {} --store store --key k.audit", behind["message_id"].as_str().unwrap()));

    let copy = Cluster::start(1);
    copy.line(&format!("context set source {}", source.node(1).client)).ok();
    let _mirror = copy.background("mirror run --from source --topic t", "mirror.log");
    assert_eq!(eventually("the mirror has the messages", || read(&copy, "t").filter(|it| it.len() >= 2)), expected);
}
