//! Kafka's names, settings and partitioner in the metadata.

use std::collections::BTreeMap;

use quorate_model::access::{Caller, Grant, Pattern, Role};
use quorate_model::level::command_level;
use quorate_model::meta::deduplication::TopicCommand;
use quorate_model::meta::import::{ImportChange, ImportCommand, Origin};
use quorate_model::meta::kafka_export::KafkaTopics;
use quorate_model::meta::kafka_settings::KafkaSettings;
use quorate_model::meta::topic_options::TopicOptions;
use quorate_model::{
    AccessChange, AccessCommand, ClusterId, ClusterMap, GroupId, MetaCommand, MetaMachine, NewTopic, NodeCommand,
    NodeId, NodeInfo, Partitioner, Reply, Retention, TopicChange, TopicId,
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

fn new(name: &str) -> NewTopic {
    NewTopic {
        time_ms: 0,
        request_id: String::new(),
        name: name.parse().unwrap(),
        partitions: 1,
        replication_factor: None,
        retention: Retention::UNLIMITED,
        max_message_bytes: 1,
        labels: BTreeMap::new(),
    }
}

fn change(name: &str) -> TopicChange {
    TopicChange::new(name.parse().unwrap())
}

fn setting(name: &str, value: &str) -> TopicOptions {
    TopicOptions { kafka: Some(KafkaSettings([(name.to_owned(), value.to_owned())].into())), ..Default::default() }
}

fn murmur2() -> TopicOptions {
    TopicOptions { partitioner: Partitioner::Murmur2, ..TopicOptions::default() }
}

/// Applies a command. Checks that a dry run predicts its error, and that an error changes nothing.
fn apply(machine: &mut MetaMachine, topic: TopicCommand, options: TopicOptions) -> Result<(), String> {
    let before = machine.clone();
    let predicted = machine.cluster_map().dry_run(topic.clone(), options.clone());
    let Reply::Meta(outcome) = machine.apply(topic.with_options(options)).reply else { panic!("another reply") };
    assert_eq!(predicted.as_ref().err(), outcome.as_ref().err());
    assert!(outcome.is_ok() || *machine == before);
    outcome.map(drop).map_err(|rejected| rejected.to_string())
}

#[test]
fn kafka_settings_renew_the_etag_and_are_deleted_with_their_topic() {
    let mut machine = cluster();
    apply(&mut machine, TopicCommand::Create(new("t")), setting("segment.ms", "1")).unwrap();
    let mut etag_after = |options| {
        apply(&mut machine, TopicCommand::Update(change("t")), options).unwrap();
        machine.cluster_map().topic("t").unwrap().etag
    };
    let etag = etag_after(TopicOptions::default());
    assert_eq!(etag_after(setting("segment.ms", "1")), etag);
    assert_eq!(etag_after(setting("message.timestamp.type", "LogAppendTime")), etag + 1);
    assert!(machine.cluster_map().kafka_settings(TopicId::new(1)).has_log_append_time());
    machine.apply(MetaCommand::DeleteTopic { request_id: String::new(), name: "t".parse().unwrap() });
    assert!(machine.cluster_map().kafka_settings(TopicId::new(1)).0.is_empty());
}

#[test]
fn contradicting_settings_are_refused() {
    let mut machine = cluster();
    let compact = || setting("cleanup.policy", "compact");
    let machine = &mut machine;
    let keyed = apply(machine, TopicCommand::CreateKeyed(new("t")), compact());
    assert!(keyed.unwrap_err().starts_with("cleanup.policy: a keyed topic"));
    let large = apply(machine, TopicCommand::Create(new("t")), setting("a", &"x".repeat(4_092)));
    assert_eq!(large.unwrap_err(), "kafka_settings: the topic would have 4097 bytes, the limit is 4096");

    apply(machine, TopicCommand::Create(new("t")), compact()).unwrap();
    let limit = || TopicCommand::Update(TopicChange { retention: Some(Retention::default()), ..change("t") });
    assert!(apply(machine, limit(), TopicOptions::default()).unwrap_err().starts_with("retention: the topic is"));
    apply(machine, limit(), setting("cleanup.policy", "compact,delete")).unwrap();
    assert!(apply(machine, TopicCommand::Update(change("t")), compact()).unwrap_err().starts_with("retention"));

    apply(machine, TopicCommand::Create(new("m")), murmur2()).unwrap();
    assert_eq!(machine.cluster_map().topic("m").unwrap().id.partitioner(), Partitioner::Murmur2);
    let more = TopicCommand::Update(TopicChange { partitions: Some(2), ..change("m") });
    assert!(apply(machine, more, TopicOptions::default()).unwrap_err().starts_with("partitions: a topic with"));
}

#[test]
fn commands_with_kafka_settings_a_partitioner_or_a_kafka_name_have_stable_bytes_and_need_level_3() {
    let import = |command| MetaCommand::Import(Box::new(command));
    let caller = Caller::Key("k".parse().unwrap());
    let grant = Grant { role: Role::Reader, pattern: Pattern::parse("a-*").unwrap() };
    let golden: [(MetaCommand, &[u8]); 5] = [
        (
            TopicCommand::Create(new("t")).with_options(murmur2()),
            &[152, 21, 0, 0, 0, 1, b't', 1, 0, 0, 0, 0, 1, 0, 0, 1, 0],
        ),
        (
            TopicCommand::Update(change("t")).with_options(setting("a", "b")),
            &[152, 21, 2, 0, 1, b't', 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 1, b'a', 1, b'b'],
        ),
        (
            import(ImportCommand::Change(TopicId::new(1), ImportChange::KafkaSettings(KafkaSettings::default()))),
            &[152, 17, 1, 1, 5, 0],
        ),
        (MetaCommand::CreateTopic(new("9")), &[153, 1, 0, 0, 1, b'9', 1, 0, 0, 0, 0, 1, 0]),
        (
            MetaCommand::Access(AccessCommand { by: Vec::new(), change: AccessChange::Grant { caller, grant } }),
            &[153, 9, 0, 3, 0, 1, b'k', 1, 3, b'a', b'-', b'*'],
        ),
    ];

    for (command, bytes) in &golden {
        assert_eq!((&command.encode()[..], command_level(bytes)), (*bytes, 3));
        assert_eq!(MetaCommand::decode(&command.encode()).as_ref(), Ok(command));
    }

    let origin = Origin { cluster: ClusterId::new(1), group: GroupId::new(1), until_ms: None };
    let begin =
        |name, id| import(ImportCommand::Begin { topic: new(name), id: TopicId::new(id), keeps_id: true, origin });
    let commands = [begin("t", 1), begin("_schemas", 1), begin("t", (1 << 51) + 1)];
    assert_eq!(commands.map(|command| command_level(&command.encode())), [2, 3, 3]);
}

#[test]
fn the_supplement_of_an_exported_map_restores_the_kafka_names() {
    let mut machine = cluster();
    let longest = "9".repeat(249);
    for name in ["_schemas", "topic-1._schemas", &longest] {
        apply(&mut machine, TopicCommand::Create(new(name)), TopicOptions::default()).unwrap();
    }
    apply(&mut machine, TopicCommand::Update(change("_schemas")), setting("a", "b")).unwrap();
    let map = machine.cluster_map();
    assert!(without_parts(&map.encode()).ends_with(&[1, 1, 1, 1, b'a', 1, b'b', 0]));
    assert_eq!(MetaMachine::restore(&machine.checkpoint()).as_ref(), Ok(&machine));

    let exported = map.encode_for_export(false);
    let mut copy = ClusterMap::decode(&exported).unwrap();
    let names: Vec<_> = copy.topics.keys().map(ToString::to_string).collect();
    assert_eq!(names, ["topic-01._schemas", "topic-1._schemas", &format!("topic-3.{longest}")[..249]]);
    let mut supplement = map.supplement();
    supplement.kafka_topics = KafkaTopics::decode(&supplement.kafka_topics.encode()).unwrap();
    copy = copy.with_supplement(supplement);
    assert_eq!(copy, map);
}
