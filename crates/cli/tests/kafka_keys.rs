//! Kafka's keys stay in their partitions through routes, dead letters and redrives.

#![allow(clippy::unwrap_used)]

use quorate_model::batch::kafka::KafkaRecord;

use crate::support::{Cluster, Kafka, shell};

/// Binary keys that Java's producer puts into partition 0 of 4.
const KEYS: [u64; 8] = [129, 141, 143, 148, 150, 151, 153, 160];

fn check(topic_flags: &str) {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    run(&format!("for name in source copy dead; do quorate topic create $name --partitions 4 {topic_flags}; done"));
    run("quorate route create copying --from source --to copy
        quorate subscription create worker --topic source --dead-letter-topic dead");
    let headers = Vec::from_iter((0..99).map(|number| (format!("h{number}").into(), Some("v".into()))));
    let record = |key: u64| KafkaRecord {
        key: Some(key.to_be_bytes().to_vec().into()),
        headers: headers.clone(),
        ..KafkaRecord::of("v")
    };
    Kafka::new(&cluster, None).produce_all("source", KEYS.map(record).into(), None).unwrap();
    run("quorate sub worker --count 8 --nack down --dead-letter; quorate read dead --from earliest --count 8
        quorate topic update source --retention 30d; quorate dlq redrive dead --to source");
    for (topic, count) in [("dead", 8), ("source", 16), ("copy", 16)] {
        let messages = cluster.line(&format!("read {topic} --from earliest --count {count} -o json")).ok().objects();
        assert_eq!(Vec::from_iter(messages.iter().map(|it| it["partition"].clone())), vec![0; count], "{topic}");
    }
}

#[test]
fn binary_keys_keep_their_partition_between_murmur2_topics() {
    check("--partitioner murmur2");
}

#[test]
fn keys_keep_the_partition_that_their_producer_chose() {
    check("--kafka-setting keep.source.partition=true");
}

#[test]
fn a_redrive_keeps_the_producers_partition_after_a_topic_update_that_adds_no_partitions() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    run("quorate topic create source --partitions 2; quorate topic update source --partitions 4
        quorate topic create dead; quorate subscription create worker --topic source --dead-letter-topic dead");
    let timestamp_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap();
    let record = |number| KafkaRecord { timestamp_ms, ..KafkaRecord::of("v").keyed(format!("key-{number}")) };
    Kafka::new(&cluster, None).produce_all("source", (0..16).map(record).collect(), None).unwrap();
    run("quorate sub worker --count 16 --nack down --dead-letter; quorate read dead --from earliest --count 16
        quorate topic update source --retention 30d; quorate dlq redrive dead --to source");
    let messages = cluster.line("read source --from earliest --count 32 -o json").ok().objects();
    assert_eq!(Vec::from_iter(messages.iter().map(|it| it["partition"].clone())), vec![0; 32]);
}

#[test]
fn a_metric_counts_binary_keys_that_an_sdk_puts_into_another_partition_than_kafka_would() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    run("quorate topic create copy --partitions 4 --partitioner murmur2");
    // The Base64 of the first four of `KEYS`.
    run("for key in AAAAAAAAAIE= AAAAAAAAAI0= AAAAAAAAAI8= AAAAAAAAAJQ=; do
        quorate pub copy v --key $key -H quorate.key_form=base64; done");
    let messages = cluster.line("read copy --from earliest --count 4 -o json").ok().objects();
    let misplaced = messages.iter().filter(|it| it["partition"] != 0).count();
    assert!(misplaced > 0);
    assert_eq!(cluster.metric("quorate_binary_keys_misplaced_total"), misplaced as u64);
}
