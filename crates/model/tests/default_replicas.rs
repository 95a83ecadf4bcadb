//! Topics that choose no replication factor grow with their cluster.

use quorate_model::meta::LaterSettings;
use quorate_model::{
    ClusterMap, MapSupplement, MetaCommand, MetaMachine, NewTopic, NodeCommand, NodeId, NodeInfo, Reply, Retention,
    TopicChange, TopicId,
};

fn apply(machine: &mut MetaMachine, command: MetaCommand) {
    let reply = machine.apply(command).reply;
    assert!(matches!(reply, Reply::Meta(Ok(_))), "{reply:?}");
}

fn register(machine: &mut MetaMachine, id: u64, level: u32) {
    let client_address = format!("n{id}:1");
    let peer_address = format!("n{id}:2");
    let info = NodeInfo { client_address, peer_address, store_id: id, zone: String::new(), level };
    apply(machine, MetaCommand::Node(NodeCommand::Register { node: NodeId::new(id), info }));
}

fn create(machine: &mut MetaMachine, name: &str, replication_factor: Option<u32>) {
    let topic = NewTopic {
        time_ms: 0,
        request_id: String::new(),
        name: name.parse().unwrap(),
        partitions: 1,
        replication_factor,
        retention: Retention::UNLIMITED,
        max_message_bytes: 1,
        labels: [].into(),
    };
    apply(machine, MetaCommand::CreateTopic(topic));
}

/// One node of level 7, with the topic `default`, whose id is 1.
fn single_node() -> MetaMachine {
    let mut machine = MetaMachine::new();
    register(&mut machine, 1, 7);
    create(&mut machine, "default", None);
    machine
}

fn factor(machine: &MetaMachine, name: &str) -> u32 {
    machine.cluster_map().topic(name).unwrap().replication_factor
}

#[test]
fn only_a_topic_that_never_chose_its_replicas_grows_with_the_third_node() {
    let mut machine = MetaMachine::new();
    register(&mut machine, 1, 6);
    create(&mut machine, "older", None);
    register(&mut machine, 1, 7);
    for (name, chosen) in [("default", None), ("chosen", Some(1)), ("chosen-later", None), ("deleted", None)] {
        create(&mut machine, name, chosen);
    }
    let choice = TopicChange { replication_factor: Some(1), ..TopicChange::new("chosen-later".parse().unwrap()) };
    apply(&mut machine, MetaCommand::UpdateTopic(choice));
    apply(&mut machine, MetaCommand::DeleteTopic { request_id: String::new(), name: "deleted".parse().unwrap() });

    register(&mut machine, 2, 7);
    assert_eq!(factor(&machine, "default"), 1, "two replicas would survive no failure either");
    register(&mut machine, 3, 7);
    assert_eq!(["default", "older", "chosen", "chosen-later"].map(|name| factor(&machine, name)), [3, 1, 1, 1]);
    assert_eq!(machine.cluster_map().topic("default").unwrap().etag, machine.version());
}

#[test]
fn a_draining_node_does_not_count_towards_three() {
    let mut machine = single_node();
    let node = NodeId::new(2);
    register(&mut machine, 2, 7);
    apply(&mut machine, MetaCommand::Node(NodeCommand::Drain { node, successor: None }));
    register(&mut machine, 3, 7);
    assert_eq!(factor(&machine, "default"), 1);
    apply(&mut machine, MetaCommand::Node(NodeCommand::Undrain { node }));
    assert_eq!(factor(&machine, "default"), 3);
}

#[test]
fn the_formats_of_topics_that_await_nodes_never_change() {
    let machine = single_node();
    let map = machine.cluster_map();
    for encoded in [machine.checkpoint(), map.encode()] {
        assert!(encoded.ends_with(&[22, 1, 1]), "{encoded:?}");
    }
    assert_eq!(MetaMachine::restore(&machine.checkpoint()).as_ref(), Ok(&machine));

    let exported = map.supplement().later.encode();
    assert_eq!(exported[..], [1, 1, 3, 2, 1, 1]);
    let later = LaterSettings::decode(&exported).unwrap();
    let copy = ClusterMap::default().with_supplement(MapSupplement { later, ..map.supplement() });
    assert!(copy.awaits_nodes(TopicId::new(1)));
}
