//! Finds the unreachable nodes that keep a Raft group from electing a leader, to name them in errors and in the log.

use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{NodeId, Reason, Replica};

use super::cluster::{Cluster, METADATA_GROUP};
use crate::platform::error::ApiError;

/// Which of a Raft group's nodes this node can reach.
pub(crate) struct Quorum {
    nodes: usize,
    /// How many nodes must be up.
    needed: usize,
    /// The nodes that this one has no connection to, with their addresses if known.
    unreachable: Vec<(NodeId, Option<String>)>,
}

impl Quorum {
    /// Why no leader can be elected; `None` if enough nodes can be reached.
    pub(crate) fn missing(&self) -> Option<String> {
        if self.nodes - self.unreachable.len() >= self.needed || is_planted(Bug::LostMajorityIgnored) {
            return None;
        }
        let unreachable: Vec<String> = self
            .unreachable
            .iter()
            .map(|(node, address)| match address {
                Some(address) => format!("{node} ({address})"),
                None => node.to_string(),
            })
            .collect();
        Some(format!(
            "{} of its {} nodes must be up and reach each other, and there is no connection to {} {}",
            self.needed,
            self.nodes,
            if unreachable.len() == 1 { "node" } else { "nodes" },
            unreachable.join(", ")
        ))
    }
}

impl Cluster {
    /// Checks which of these replicas' nodes are reachable.
    pub(crate) fn quorum(&self, replicas: &[Replica]) -> Quorum {
        let unreachable = replicas.iter().map(|replica| replica.node).filter(|node| !self.is_up(*node));
        let nodes = replicas.len();
        let needed = replicas.len() / 2 + 1;
        Quorum { nodes, needed, unreachable: unreachable.map(|node| (node, self.peers.address(node))).collect() }
    }

    /// Checks the metadata group's nodes. Bootstrap needs all of them; afterwards a majority is enough.
    pub(crate) fn metadata_quorum(&self) -> Quorum {
        let quorum = self.quorum(&self.map.metadata_replicas());
        if self.map.current().version == 0 { Quorum { needed: quorum.nodes, ..quorum } } else { quorum }
    }

    /// Adds to an error about a missing leader which nodes the group lacks, if it lacks any. `what` names the group.
    pub(crate) fn explain_no_leader(&self, error: ApiError, what: &str, replicas: &[Replica]) -> ApiError {
        if error.reason() != Reason::NoLeader {
            return error;
        }
        let quorum = if what == METADATA_GROUP { self.metadata_quorum() } else { self.quorum(replicas) };
        let Some(missing) = quorum.missing() else { return error };
        let unreachable: Vec<String> = quorum.unreachable.iter().map(|(node, _)| node.to_string()).collect();
        ApiError::new(Reason::NoLeader, format!("{what} has no leader: {missing}"))
            .with("group", &what)
            .with("needed_nodes", &quorum.needed)
            .with("unreachable_node_ids", &unreachable.join(","))
    }
}
