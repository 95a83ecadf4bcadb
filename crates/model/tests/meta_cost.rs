//! Tests that a change of the metadata copies only what it changes. It measures allocated bytes instead of time,
//! because they are the same in every run.

use std::collections::BTreeMap;

use quorate_model::meta::schedules::{Definition, Missed, Schedule, ScheduleChange, ScheduleCommand, Template, Timing};
use quorate_model::{
    Attribution, AuditedCommand, FEATURE_LEVEL, MetaCommand, MetaMachine, NewSubscription, NewTopic, NodeCommand,
    NodeId, NodeInfo, Reply, Retention, RetryPolicy, SubscriptionChange, TopicChange, TopicId,
};

/// Applies a command as a caller's request. The state machine then also copies itself, to undo a change that exceeds a
/// limit.
fn apply(machine: &mut MetaMachine, command: &MetaCommand) {
    let audited = AuditedCommand::new(String::new(), String::new(), 1, command);
    let reply = machine.apply(MetaCommand::Attributed(audited, Attribution::default())).reply;
    assert!(matches!(reply, Reply::Meta(Ok(_))), "{reply:?}");
}

fn labels() -> BTreeMap<String, String> {
    [("team".to_owned(), "blue".to_owned())].into()
}

fn create_topic(name: &str) -> MetaCommand {
    MetaCommand::CreateTopic(NewTopic {
        time_ms: 0,
        request_id: name.to_owned(),
        name: name.parse().unwrap(),
        partitions: 1,
        replication_factor: Some(1),
        retention: Retention::UNLIMITED,
        max_message_bytes: 1_000,
        labels: BTreeMap::new(),
    })
}

fn label_topic(name: &str) -> MetaCommand {
    MetaCommand::UpdateTopic(TopicChange {
        request_id: name.to_owned(),
        name: name.parse().unwrap(),
        etag: None,
        partitions: None,
        replication_factor: None,
        retention: None,
        max_message_bytes: None,
        labels: Some(labels()),
    })
}

fn create_subscription(name: &str, topic: TopicId) -> MetaCommand {
    MetaCommand::CreateSubscription(NewSubscription {
        time_ms: 0,
        request_id: name.to_owned(),
        name: name.parse().unwrap(),
        topic,
        start: Vec::new(),
        ack_deadline_ms: 10_000,
        retry: RetryPolicy::default(),
        dead_letter: None,
        ordered: false,
        filter: String::new(),
        labels: BTreeMap::new(),
    })
}

fn label_subscription(name: &str) -> MetaCommand {
    MetaCommand::UpdateSubscription(SubscriptionChange {
        request_id: name.to_owned(),
        name: name.parse().unwrap(),
        etag: None,
        ack_deadline_ms: None,
        retry: None,
        dead_letter: None,
        filter: None,
        labels: Some(labels()),
    })
}

fn put_schedule(name: &str, topic: TopicId) -> MetaCommand {
    let timing = Timing::Interval(60_000);
    let definition = Definition { topic, timing, missed: Missed::Latest, message: Template::default() };
    let new = Schedule { definition, partition: 0, created_ms: 1, since_ms: 1, is_paused: false, owner: None };
    let change = ScheduleChange::Put { new: Box::new(new), create_only: true };
    MetaCommand::Schedule(Box::new(ScheduleCommand { name: name.parse().unwrap(), change }))
}

/// The commands that give a topic a label, a subscription with a label, and a schedule. All get the topic's name.
fn changes(name: &str, topic: TopicId) -> [MetaCommand; 4] {
    [label_topic(name), create_subscription(name, topic), label_subscription(name), put_schedule(name, topic)]
}

/// A cluster with the topic `last`, and this number of other topics, subscriptions and schedules.
fn cluster(others: u64) -> MetaMachine {
    let mut machine = MetaMachine::new();
    let info = NodeInfo {
        client_address: "a:1".to_owned(),
        peer_address: "a:2".to_owned(),
        store_id: 1,
        zone: String::new(),
        level: FEATURE_LEVEL,
    };
    apply(&mut machine, &MetaCommand::Node(NodeCommand::Register { node: NodeId::new(1), info }));

    for number in 1..=others {
        let name = format!("other{number}");
        apply(&mut machine, &create_topic(&name));
        for command in changes(&name, TopicId::new(number)) {
            apply(&mut machine, &command);
        }
    }
    apply(&mut machine, &create_topic("last"));
    machine
}

/// For each of the [`changes`], the bytes that it allocates until the new cluster map is built.
fn costs(others: u64) -> [u64; 4] {
    let mut machine = cluster(others);
    let mut map = machine.cluster_map();
    changes("last", TopicId::new(others + 1)).map(|command| {
        let allocated = allocation_counter::measure(|| {
            apply(&mut machine, &command);
            map = machine.cluster_map_after(Some(&map));
        });
        allocated.bytes_total
    })
}

#[test]
fn a_change_allocates_little_more_in_a_cluster_with_thirty_times_as_many_resources() {
    // Even the smaller cluster is too large for the check of the invariants after each command, which allocates too.
    let few = costs(20);
    let many = costs(600);
    assert!(many.iter().zip(few).all(|(many, few)| *many < 4 * few), "{few:?} bytes have become {many:?}");
}
