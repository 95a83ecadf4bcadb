//! The deduplication windows of topics in the metadata.

use std::collections::BTreeMap;

use quorate_model::level::command_level;
use quorate_model::limits::{DEDUPLICATION_MS, DEDUPLICATION_MS_MAX, DEDUPLICATION_MS_MIN};
use quorate_model::meta::deduplication::{TopicCommand, WindowCommand};
use quorate_model::meta::import::{ImportChange, ImportCommand};
use quorate_model::{
    ClusterMap, MetaCommand, MetaMachine, NewTopic, NodeCommand, NodeId, NodeInfo, Reply, Retention, TopicChange,
    TopicId,
};

use crate::checkpoint_formats::without_parts;

fn cluster() -> MetaMachine {
    let client_address = "a:1".to_owned();
    let peer_address = "a:2".to_owned();
    let zone = String::new();
    let info = NodeInfo { client_address, peer_address, store_id: 1, zone, level: 3 };
    let mut machine = MetaMachine::new();
    machine.apply(MetaCommand::Node(NodeCommand::Register { node: NodeId::new(1), info }));
    machine
}

fn create(window_ms: u64) -> MetaCommand {
    let topic = TopicCommand::Create(NewTopic {
        time_ms: 0,
        request_id: String::new(),
        name: "t".parse().unwrap(),
        partitions: 1,
        replication_factor: None,
        retention: Retention { age_ms: None, bytes: None, messages: None },
        max_message_bytes: 1,
        labels: BTreeMap::new(),
    });
    MetaCommand::Window(Box::new(WindowCommand { topic, window_ms }))
}

fn update(request_id: &str, partitions: Option<u32>, window_ms: u64) -> MetaCommand {
    let topic = TopicCommand::Update(TopicChange {
        request_id: request_id.to_owned(),
        name: "t".parse().unwrap(),
        etag: None,
        partitions,
        replication_factor: None,
        retention: None,
        max_message_bytes: None,
        labels: None,
    });
    MetaCommand::Window(Box::new(WindowCommand { topic, window_ms }))
}

/// Applies a command, and returns the topic's window and etag.
fn apply(machine: &mut MetaMachine, command: MetaCommand) -> (u64, u64) {
    assert!(matches!(machine.apply(command).reply, Reply::Meta(Ok(_))));
    let map = machine.cluster_map();
    let topic = map.topic("t").unwrap();
    (map.deduplication_window_ms(topic.id), topic.etag)
}

#[test]
fn a_deduplication_window_changes_like_any_other_setting_of_a_topic() {
    let mut machine = cluster();
    let (window_ms, etag) = apply(&mut machine, create(DEDUPLICATION_MS_MIN));
    assert_eq!(window_ms, DEDUPLICATION_MS_MIN);
    assert_eq!(apply(&mut machine, update("1", None, DEDUPLICATION_MS_MIN)), (DEDUPLICATION_MS_MIN, etag));
    assert_eq!(apply(&mut machine, update("2", None, DEDUPLICATION_MS_MAX)), (DEDUPLICATION_MS_MAX, etag + 1));
    let late_retry = update("1", None, DEDUPLICATION_MS_MIN);
    assert_eq!(apply(&mut machine, late_retry), (DEDUPLICATION_MS_MAX, etag + 1));
    machine.apply(MetaCommand::DeleteTopic { request_id: String::new(), name: "t".parse().unwrap() });
    assert!(machine.cluster_map().deduplication_windows.is_empty());
}

#[test]
fn a_rejected_command_changes_neither_the_topic_nor_its_window() {
    let mut machine = cluster();
    let refuse = |machine: &mut MetaMachine, command| {
        let before = machine.clone();
        let Reply::Meta(Err(rejected)) = machine.apply(command).reply else { panic!("it was accepted") };
        assert_eq!(*machine, before);
        rejected.to_string()
    };
    assert_eq!(refuse(&mut machine, create(999)), "deduplication_window is 999 ms; it may be 1 s to 7 d");
    apply(&mut machine, create(DEDUPLICATION_MS));
    assert!(refuse(&mut machine, update("", Some(2), DEDUPLICATION_MS_MAX + 1)).starts_with("deduplication_window"));
    assert!(refuse(&mut machine, update("", Some(0), 5_000)).starts_with("partitions"));
}

#[test]
fn the_formats_with_deduplication_windows_are_stable_and_not_exported() {
    let import = ImportCommand::Change(TopicId::new(1), ImportChange::DeduplicationWindow(1_000));
    let commands = [create(1_000), update("", None, 1_000), MetaCommand::Import(Box::new(import))];
    let golden: [&[u8]; 3] = [
        &[150, 19, 0, 0, 0, 1, b't', 1, 0, 0, 0, 0, 1, 0, 251, 232, 3],
        &[150, 19, 2, 0, 1, b't', 0, 0, 0, 0, 0, 0, 251, 232, 3],
        &[150, 17, 1, 1, 3, 251, 232, 3],
    ];
    for (command, golden) in commands.iter().zip(golden) {
        assert_eq!((&command.encode()[..], command_level(golden)), (golden, 3));
        assert_eq!(MetaCommand::decode(&command.encode()).as_ref(), Ok(command));
    }

    let mut machine = cluster();
    apply(&mut machine, create(1_000));
    let map = machine.cluster_map();
    for encoded in [machine.checkpoint(), map.encode()] {
        assert!(without_parts(&encoded).ends_with(&[0, 1, 1, 251, 232, 3, 0, 0, 0, 0, 0]), "{encoded:?}");
    }
    assert_eq!(MetaMachine::restore(&machine.checkpoint()).as_ref(), Ok(&machine));
    assert_eq!(ClusterMap::decode(&map.encode()).as_ref(), Ok(&map));
    apply(&mut machine, update("", None, DEDUPLICATION_MS));
    assert!(without_parts(&machine.checkpoint()).ends_with(&[0; 7]), "the default is stored");
}
