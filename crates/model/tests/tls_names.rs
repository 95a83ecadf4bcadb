//! The further names of the nodes' certificates in the metadata.

use quorate_model::level::command_level;
use quorate_model::{ClusterMap, MetaCommand, MetaMachine, NodeCommand, NodeId, NodeInfo, Reply};

const NODE: NodeId = NodeId::new(2);

fn cluster() -> MetaMachine {
    let mut machine = MetaMachine::new();
    for id in 1..=2 {
        let client_address = format!("n{id}:1");
        let peer_address = format!("n{id}:2");
        let info = NodeInfo { client_address, peer_address, store_id: id, zone: String::new(), level: 7 };
        machine.apply(MetaCommand::Node(NodeCommand::Register { node: NodeId::new(id), info }));
    }
    machine
}

fn set(node: NodeId, names: &[&str]) -> MetaCommand {
    MetaCommand::Node(NodeCommand::SetTlsNames { node, names: names.iter().map(ToString::to_string).collect() })
}

fn is_accepted(machine: &mut MetaMachine, command: MetaCommand) -> bool {
    matches!(machine.apply(command).reply, Reply::Meta(Ok(_)))
}

#[test]
fn the_formats_of_tls_names_have_level_7_and_never_change() {
    let mut machine = cluster();
    let command = set(NODE, &["bus"]);
    assert_eq!(command.encode()[..], [181, 0, 6, 2, 1, 3, b'b', b'u', b's']);
    assert_eq!((command_level(&command.encode()), MetaCommand::decode(&command.encode())), (7, Ok(command.clone())));
    assert!(is_accepted(&mut machine, command));

    let map = machine.cluster_map();
    for encoded in [machine.checkpoint(), map.encode()] {
        assert!(encoded.ends_with(&[21, 1, 2, 1, 3, b'b', b'u', b's']), "{encoded:?}");
    }
    assert_eq!(MetaMachine::restore(&machine.checkpoint()).as_ref(), Ok(&machine));
    assert_eq!(ClusterMap::decode(&map.encode()).unwrap().tls_names(NODE), ["bus"]);
}

#[test]
fn tls_names_are_removed_with_their_setting_or_their_node() {
    for end in [set(NODE, &[]), MetaCommand::Node(NodeCommand::Remove { node: NODE })] {
        let mut machine = cluster();
        assert!(is_accepted(&mut machine, set(NODE, &["bus"])));
        let version = machine.cluster_map().version;
        assert!(is_accepted(&mut machine, set(NODE, &["bus"])));
        assert_eq!(machine.cluster_map().version, version, "a repeat changes nothing");
        assert!(is_accepted(&mut machine, end));
        assert!(machine.cluster_map().tls_names(NODE).is_empty());
    }
    for wrong in [set(NodeId::new(3), &["bus"]), set(NODE, &["bus", ""])] {
        assert!(!is_accepted(&mut cluster(), wrong));
    }
}
