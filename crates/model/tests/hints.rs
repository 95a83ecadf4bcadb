//! The hints in the cluster map, their formats, and differences of maps.

use quorate_model::level::command_level;
use quorate_model::meta::hints::{HintCommand, StepSet};
use quorate_model::{
    GroupId, MetaCommand, MetaMachine, NewTopic, NodeCommand, NodeId, NodeInfo, Offset, Retention, TopicId,
};

/// Two nodes, and a topic whose partitions have one replica each.
fn cluster(partitions: u32) -> (MetaMachine, TopicId) {
    let mut machine = MetaMachine::new();
    for node in [1, 2] {
        let client_address = "a:1".to_owned();
        let peer_address = "a:2".to_owned();
        let zone = String::new();
        let info = NodeInfo { client_address, peer_address, store_id: node, zone, level: 4 };
        machine.apply(MetaCommand::Node(NodeCommand::Register { node: NodeId::new(node), info }));
    }
    machine.apply(MetaCommand::CreateKeyedTopic(NewTopic {
        time_ms: 0,
        request_id: String::new(),
        name: "shop.sagas".parse().unwrap(),
        partitions,
        replication_factor: Some(1),
        retention: Retention::UNLIMITED,
        max_message_bytes: 1,
        labels: [].into(),
    }));
    let topic = machine.cluster_map().topic("shop.sagas").unwrap().id;
    (machine, topic)
}

fn steps(topic: TopicId, step: &str, end: u64) -> MetaCommand {
    let mut steps = Box::<StepSet>::default();
    steps.insert(step);
    MetaCommand::Hint(HintCommand::SagaSteps { topic, steps, end: Offset::new(end) })
}

/// Moves the first partition to the other node.
fn pinned_move(machine: &MetaMachine) -> MetaCommand {
    let group = GroupId::new(1);
    let from = machine.cluster_map().group(group).unwrap().replicas[0].node;
    MetaCommand::Hint(HintCommand::PinnedMove { group, join: Some(NodeId::new(3 - from.get())), leave: Some(from) })
}

#[test]
fn the_subscription_for_a_saga_step_may_skip_earlier_saga_states_only_if_none_names_that_step() {
    let (mut machine, topic) = cluster(1);
    machine.apply(steps(topic, "do:reserve", 1_000));
    machine.apply(steps(topic, "do:charge", 2_000));
    let first = |machine: &MetaMachine, step| machine.cluster_map().first_possible_use(topic, step).get();
    assert_eq!(["do:reserve", "do:charge", "do:ship"].map(|step| first(&machine, step)), [0, 0, 2_000]);
    machine.apply(MetaCommand::DeleteTopic { request_id: String::new(), name: "shop.sagas".parse().unwrap() });
    machine.apply(steps(topic, "do:charge", 3_000));
    assert_eq!(first(&machine, "do:ship"), 0);
}

#[test]
fn the_formats_of_hints_never_change() {
    let (mut machine, topic) = cluster(1);
    let mut lines = Vec::new();
    for command in [pinned_move(&machine), steps(topic, "do:reserve", 9)] {
        assert_eq!(
            (command_level(&command.encode()), MetaCommand::decode(&command.encode())),
            (4, Ok(command.clone()))
        );
        lines.push(command.encode());
        machine.apply(command);
    }
    assert_eq!(MetaMachine::restore(&machine.checkpoint()).as_ref(), Ok(&machine));
    lines.push(machine.cluster_map().encode());
    insta::assert_snapshot!(lines.iter().map(|bytes| format!("{bytes:x}")).collect::<Vec<_>>().join("\n"));
}

#[test]
fn the_map_difference_after_a_move_is_small_and_applies_only_to_its_base_version() {
    let (mut machine, _) = cluster(1_000);
    let before = machine.cluster_map();
    machine.apply(pinned_move(&machine));
    let after = machine.cluster_map();
    let difference = machine.cluster_map().encode_difference(&before);
    assert!(difference.len() < 100 && after.encode().len() > 10_000, "{} bytes", difference.len());
    assert_eq!(before.with_difference(&difference).as_ref(), Ok(&after));
    assert!(after.with_difference(&difference).unwrap_err().to_string().contains("follows version"));
}
