//! Transcript commands for nodes and replicas.

use std::collections::BTreeSet;
use std::fmt::Write;

use quorate_model::{
    BalanceTolerance, ClusterMap, FEATURE_LEVEL, GroupId, MetaCommand, NodeCommand, NodeId, NodeInfo, PartitionState,
    Replica, ReplicaCommand, ReplicaId, UnreachableNodes,
};

use super::Line;

/// The transcript commands that [`command`] parses.
pub(super) const VERBS: [&str; 10] =
    ["node", "join", "drain-node", "undrain", "remove", "found", "move", "turn-back", "moved", "prefer"];

fn nodes(text: &str) -> impl Iterator<Item = NodeId> {
    text.split(',').filter(|number| !number.is_empty()).map(|number| NodeId::new(number.parse().unwrap()))
}

pub(super) fn command(line: &Line<'_>) -> MetaCommand {
    let node = || nodes(line.word(1)).next().unwrap();
    let named = |key| line.number(key).map(NodeId::new);
    let group = || GroupId::new(line.word(1).parse().unwrap());
    let info = || NodeInfo {
        client_address: line.text("client"),
        peer_address: line.text("peer"),
        store_id: line.number("store").unwrap(),
        zone: line.text("zone"),
        level: line.number("level").map_or(FEATURE_LEVEL, |level| level as u32),
    };

    let replica = match line.word(0) {
        "node" => return MetaCommand::Node(NodeCommand::Register { node: node(), info: info() }),
        "join" => return MetaCommand::Node(NodeCommand::Join { info: info() }),
        "drain-node" => {
            return MetaCommand::Node(NodeCommand::Drain { node: node(), successor: named("successor") });
        }
        "undrain" => return MetaCommand::Node(NodeCommand::Undrain { node: node() }),
        "remove" => return MetaCommand::Node(NodeCommand::Remove { node: node() }),
        "found" => ReplicaCommand::Bootstrap {
            replicas: nodes(line.word(1))
                .map(|node| Replica { id: ReplicaId::of_metadata_voter(node), node })
                .collect(),
        },
        "move" => ReplicaCommand::Move { group: group(), join: named("join"), leave: named("leave") },
        "turn-back" => ReplicaCommand::CancelMove { group: group() },
        "moved" => {
            let voters = line.word(2).split(',').map(|id| ReplicaId::new(id.parse().unwrap())).collect();
            ReplicaCommand::Moved { group: group(), voters }
        }
        "prefer" => ReplicaCommand::Prefer { group: group(), node: named("node").unwrap() },
        other => panic!("unknown command {other:?}"),
    };
    MetaCommand::Replicas(replica)
}

/// `plan [exact] [down=1,2] [lost=1]`: prints the next rebalancing steps.
pub(super) fn plan(line: &Line<'_>, map: &ClusterMap) -> String {
    let lost: BTreeSet<NodeId> = nodes(&line.text("lost")).collect();
    let absent = UnreachableNodes { down: nodes(&line.text("down")).chain(lost.iter().copied()).collect(), lost };
    let tolerance = if line.word(1) == "exact" { BalanceTolerance::Exact } else { BalanceTolerance::Rough };
    let steps = map.plan(&absent, tolerance, 100);
    let mut out = String::new();
    for step in &steps {
        match step {
            ReplicaCommand::Move { group, join, leave } => {
                write!(out, "group {group}:").unwrap();
                leave.iter().for_each(|node| write!(out, " from node {node}").unwrap());
                join.iter().for_each(|node| write!(out, " to node {node}").unwrap());
                out.push('\n');
            }
            ReplicaCommand::Prefer { group, node } => writeln!(out, "group {group}: led by node {node}").unwrap(),
            ReplicaCommand::CancelMove { group } => writeln!(out, "group {group}: turn back").unwrap(),
            other => panic!("nothing to plan: {other:?}"),
        }
    }
    if steps.is_empty() { "nothing\n".to_owned() } else { out }
}

pub(super) fn text(map: &ClusterMap) -> String {
    let mut out = String::new();
    for (node, info) in &map.nodes {
        write!(out, "node {node} at {}, peers {}", info.client_address, info.peer_address).unwrap();
        if !info.zone.is_empty() {
            write!(out, ", zone {}", info.zone).unwrap();
        }
        match map.draining.get(node) {
            Some(Some(successor)) => write!(out, ", draining to node {successor}").unwrap(),
            Some(None) => out.push_str(", draining"),
            None => {}
        }
        out.push('\n');
    }
    if !map.metadata.replicas.is_empty() {
        writeln!(out, "metadata {}", group_text(&map.metadata)).unwrap();
    }
    out
}

pub(super) fn group_text(state: &PartitionState) -> String {
    let replica = |replica: &Replica| format!("{} on node {}", replica.id, replica.node);
    let list = |replicas: &[Replica]| replicas.iter().map(replica).collect::<Vec<_>>().join(", ");
    let mut out = format!("group {}: {}", state.group, list(&state.replicas));
    if let Some(moving) = state.moving {
        moving.joining.iter().for_each(|it| write!(out, "; {} joins", replica(it)).unwrap());
        moving.leaving.iter().for_each(|it| write!(out, "; {} leaves", it.id).unwrap());
        out.push_str(if moving.turned_back { "; turned back" } else { "" });
    }
    out
}
