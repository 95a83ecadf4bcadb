#![allow(clippy::unwrap_used)]

use super::*;
use crate::meta::deduplication::TopicCommand;
use crate::meta::kafka_settings::CLEANUP_POLICY;
use crate::{MetaCommand, NodeCommand, NodeId, NodeInfo, Reply};

const HOUR_MS: u64 = 3_600_000;
const WEEK: Option<u64> = Some(KEPT_MS_DEFAULT);
const MONTH: Option<u64> = Some(30 * 24 * HOUR_MS);

fn register(machine: &mut MetaMachine, level: u32) {
    let client_address = "a:1".to_owned();
    let info = NodeInfo { client_address, peer_address: "a:2".to_owned(), store_id: 1, zone: String::new(), level };
    machine.apply(MetaCommand::Node(NodeCommand::Register { node: NodeId::new(1), info }));
}

fn cluster(level: u32) -> MetaMachine {
    let mut machine = MetaMachine::new();
    register(&mut machine, level);
    machine
}

fn new_topic(age_ms: Option<u64>) -> NewTopic {
    NewTopic {
        time_ms: 0,
        request_id: String::new(),
        name: "orders".parse().unwrap(),
        partitions: 1,
        replication_factor: None,
        retention: Retention { age_ms, ..Retention::UNLIMITED },
        max_message_bytes: 1,
        labels: [].into(),
    }
}

fn cleanup(change: CleanupChange) -> TopicOptions {
    TopicOptions { cleanup: Some(change), ..TopicOptions::default() }
}

fn kept(ms: Option<u64>) -> TopicOptions {
    cleanup(CleanupChange { acknowledged_ms: Some(ms), ..CleanupChange::default() })
}

fn kafka(name: &str, value: &str) -> TopicOptions {
    TopicOptions { kafka: Some(KafkaSettings([(name.to_owned(), value.to_owned())].into())), ..Default::default() }
}

fn apply(machine: &mut MetaMachine, command: MetaCommand) {
    let reply = machine.apply(command).reply;
    assert!(matches!(reply, Reply::Meta(Ok(_))), "{reply:?}");
}

/// The limit on age and the kept time of the only topic.
fn times(machine: &MetaMachine) -> [Option<u64>; 2] {
    let topic = machine.topics.values().next().unwrap();
    [topic.retention.age_ms, machine.parts.cleanup(topic.id).acknowledged_ms]
}

#[test]
fn a_creation_has_the_same_result_before_and_after_the_raise() {
    let create = || TopicCommand::Create(new_topic(WEEK));
    let audit = NewTopic { name: crate::TopicName::audit(), ..new_topic(WEEK) };
    for (command, expected) in [
        (create().with_options(TopicOptions::default()), [None, WEEK]),
        (create().with_options(kept(Some(HOUR_MS))), [None, Some(HOUR_MS)]),
        (create().with_options(kept(MONTH)), [None, MONTH]),
        (create().with_options(kafka(RETENTION_MS, "604800000")), [WEEK, None]),
        (create().with_options(kafka(CLEANUP_POLICY, "compact,delete")), [WEEK, None]),
        (MetaCommand::CreateKeyedTopic(new_topic(WEEK)), [WEEK, None]),
        (MetaCommand::CreateTopic(new_topic(MONTH)), [MONTH, None]),
        (MetaCommand::CreateTopic(audit), [WEEK, None]),
    ] {
        let mut old = cluster(KEPT_TIME_LEVEL - 1);
        apply(&mut old, command.clone());
        assert!(times(&old)[0].is_some(), "{command:?}");
        register(&mut old, KEPT_TIME_LEVEL);

        let mut new = cluster(KEPT_TIME_LEVEL);
        apply(&mut new, command.clone());
        assert_eq!([times(&old), times(&new)], [expected; 2], "{command:?}");
    }
}

#[test]
fn the_raise_removes_only_a_kept_time_that_would_begin_to_act_without_a_subscription() {
    for (age_ms, kept_ms) in [(None, None), (MONTH, None), (Some(2 * HOUR_MS), Some(HOUR_MS))] {
        let mut machine = cluster(KEPT_TIME_LEVEL - 1);
        apply(&mut machine, TopicCommand::Create(new_topic(age_ms)).with_options(kept(Some(HOUR_MS))));
        register(&mut machine, KEPT_TIME_LEVEL);
        assert_eq!(times(&machine), [age_ms, kept_ms]);

        let has_new_etag = machine.topics.values().all(|topic| topic.etag == machine.version());
        assert_eq!(has_new_etag, kept_ms.is_none());
    }
}

#[test]
fn an_update_that_chooses_another_rule_removes_the_default_kept_time_from_level_7_on() {
    let unchanged = TopicChange::new("orders".parse().unwrap());
    let month = TopicChange { retention: Some(new_topic(MONTH).retention), ..unchanged.clone() };
    let queue = cleanup(CleanupChange { is_queue: Some(true), ..CleanupChange::default() });
    for (level, change, options, expected) in [
        (7, &month, TopicOptions::default(), [MONTH, None]),
        (7, &month, kept(WEEK), [MONTH, WEEK]),
        (7, &unchanged, kafka(CLEANUP_POLICY, "compact"), [None, None]),
        (7, &unchanged, queue, [None, Some(HOUR_MS)]),
        (7, &unchanged, kafka("segment.ms", "1"), [None, WEEK]),
        (6, &month, TopicOptions::default(), [MONTH, WEEK]),
    ] {
        let mut machine = cluster(level);
        apply(&mut machine, TopicCommand::Create(new_topic(None)).with_options(kept(WEEK)));
        apply(&mut machine, TopicCommand::Update(change.clone()).with_options(options.clone()));
        assert_eq!(times(&machine), expected, "{change:?}, {options:?}");
    }
}
