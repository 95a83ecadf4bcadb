#![allow(clippy::unwrap_used)]

use quorate_model::{Codec, GroupId, PartitionId, RecordBatchBuilder};

use super::*;

const NOW_MS: u64 = 1_000_000;

fn rules(name: &TopicName, origin: Origin) -> TopicRules<'_> {
    TopicRules {
        origin,
        map: Arc::default(),
        topic: TopicId::new(1),
        name,
        max_message_bytes: 100,
        has_tier: false,
        is_compacted: false,
        delay_limit: Some(DelayLimit { now_ms: NOW_MS, age_ms: 5_000 }),
    }
}

fn delayed(delay_ms: u64) -> Record {
    let mut record = Record::new(0, "", [], "job");
    record.options.deliver_at_ms = NOW_MS + delay_ms;
    record
}

#[test]
fn a_delay_is_refused_from_one_millisecond_past_the_retention() {
    let name = TopicName::parse("jobs").unwrap();
    for origin in [Origin::Publish, Origin::Batch, Origin::Blob, Origin::Transaction] {
        let rules = rules(&name, origin);
        assert!(rules.check(&delayed(5_000), None).is_ok());
        let error = rules.check(&delayed(5_001), None).unwrap_err();
        assert_eq!((error.fact("field"), error.fact("latest_ms")), (Some("deliver_at"), Some("1005000")));
    }
}

#[test]
fn no_rule_refuses_a_dead_letter() {
    let name = TopicName::parse("dead").unwrap();
    let rules = TopicRules { has_tier: true, is_compacted: true, ..rules(&name, Origin::DeadLetter) };
    let id = PartitionId::new(rules.topic, 0);
    let partition = Partition {
        id,
        group: GroupId::new(2),
        replicas: vec![],
        topic: name.clone(),
        max_message_bytes: 100,
        count: 2,
    };
    let mut record = Record::new(0, "", [], vec![0; 101]);
    record.options.priority = 3;
    let record = rules.adapted(record);
    assert_eq!(record.options.priority, 0);
    assert!(rules.check(&record, Some(&partition)).is_ok());
    assert!(!Rule::ALL.into_iter().any(|rule| rules.refuses(rule)));
}

#[test]
fn only_the_brokers_own_batches_are_accepted_without_checks() {
    use Origin::{Audit, Batch, Blob, CheckBack, DeadLetter, Kafka, Publish, Route, Schedule, Transaction};
    let name = TopicName::parse("jobs").unwrap();
    let builder = RecordBatchBuilder::new(PartitionId::new(TopicId::new(1), 0), Codec::None, None);
    let batch = builder.build_with(&[Record::new(0, "", [], "job")]).unwrap();

    for origin in [DeadLetter, CheckBack, Audit] {
        assert!(rules(&name, origin).accept_own(batch.clone()).is_ok(), "{origin:?}");
    }
    for origin in [Publish, Batch, Blob, Kafka, Transaction, Route, Schedule] {
        assert!(rules(&name, origin).accept_own(batch.clone()).is_err(), "{origin:?}");
    }
}
