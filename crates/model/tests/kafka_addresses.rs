//! The addresses of nodes for Kafka clients in the metadata.

use quorate_model::level::command_level;
use quorate_model::limits::ADDRESS_BYTES_MAX;
use quorate_model::{ClusterMap, MetaCommand, MetaMachine, NodeCommand, NodeId, NodeInfo, Reply};

use crate::checkpoint_formats::without_parts;

const NODE: NodeId = NodeId::new(2);

fn cluster() -> MetaMachine {
    let mut machine = MetaMachine::new();
    for id in 1..=2 {
        let client_address = format!("n{id}:1");
        let peer_address = format!("n{id}:2");
        let zone = String::new();
        let info = NodeInfo { client_address, peer_address, store_id: id, zone, level: 3 };
        machine.apply(MetaCommand::Node(NodeCommand::Register { node: NodeId::new(id), info }));
    }
    machine
}

fn set(node: NodeId, address: Option<&str>) -> MetaCommand {
    MetaCommand::Node(NodeCommand::SetKafkaAddress { node, address: address.map(str::to_owned) })
}

fn is_accepted(machine: &mut MetaMachine, command: MetaCommand) -> bool {
    matches!(machine.apply(command).reply, Reply::Meta(Ok(_)))
}

#[test]
fn an_address_has_stable_formats_of_level_3_and_is_not_exported() {
    let mut machine = cluster();
    let command = set(NODE, Some("k:9"));
    assert_eq!(command.encode()[..], [156, 0, 5, 2, 1, 3, b'k', b':', b'9']);
    assert_eq!((command_level(&command.encode()), MetaCommand::decode(&command.encode())), (3, Ok(command.clone())));
    assert!(is_accepted(&mut machine, command));
    let map = machine.cluster_map();
    for encoded in [machine.checkpoint(), map.encode()] {
        assert!(without_parts(&encoded).ends_with(&[1, 2, 3, b'k', b':', b'9']), "{encoded:?}");
    }
    assert_eq!(MetaMachine::restore(&machine.checkpoint()).as_ref(), Ok(&machine));
    assert_eq!(ClusterMap::decode(&map.encode()).unwrap().kafka_address(NODE), Some("k:9"));
}

#[test]
fn a_kafka_address_is_removed_with_its_listener_or_its_node() {
    for end in [set(NODE, None), MetaCommand::Node(NodeCommand::Remove { node: NODE })] {
        let mut machine = cluster();
        assert!(is_accepted(&mut machine, set(NODE, Some("k:9"))));
        let version = machine.cluster_map().version;
        assert!(is_accepted(&mut machine, set(NODE, Some("k:9"))));
        assert_eq!(machine.cluster_map().version, version, "a repeat changes nothing");
        assert!(is_accepted(&mut machine, end));
        assert_eq!(machine.cluster_map().kafka_address(NODE), None);
    }
    let too_long = "k".repeat(ADDRESS_BYTES_MAX + 1);
    for wrong in [set(NodeId::new(3), Some("k:9")), set(NODE, Some("")), set(NODE, Some(&too_long))] {
        assert!(!is_accepted(&mut cluster(), wrong));
    }
}
