//! Recognises nodes of a release that this command line doesn't support.

use quorate_client::{ClusterStatus, NodeId};
use quorate_model::level::OLDEST_LEVEL;

use crate::commands::partition::listed;
use crate::failure::Failure;

/// Names the nodes that are too old, and the ways to upgrade them. Returns `None` if there are none.
///
/// A node that doesn't respond is left out, because its registered level is also low while its upgrade is held.
pub(super) fn unsupported(status: &ClusterStatus) -> Option<String> {
    let old = status.nodes.iter().filter(|node| node.answers && node.feature_level < OLDEST_LEVEL);
    let old: Vec<NodeId> = old.map(|node| node.node_id).collect();
    let nodes = match old.as_slice() {
        [] => return None,
        [only] => format!("node {only} runs"),
        several => format!("nodes {} run", listed(several)),
    };
    Some(format!(
        "{nodes} a release before 0.5.0, which this command doesn't support; either upgrade to 0.5.0 first, with the \
         commands of 0.5.0, or stop all nodes and start them with this release"
    ))
}

/// Fails if a node is too old.
pub(in crate::commands) fn require_supported(status: &ClusterStatus) -> Result<(), Failure> {
    unsupported(status).map_or(Ok(()), |why| Err(Failure::new(why)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_proto::v1 as pb;

    use super::*;

    /// The status of a cluster that is held at level 5. Each node has a level, and responds or not.
    fn status(nodes: &[(u32, bool)]) -> ClusterStatus {
        let mut status = pb::GetStatusResponse { feature_level: 5, upgrade_held: true, ..Default::default() };
        for (node_id, &(feature_level, answers)) in (1..).zip(nodes) {
            status.nodes.push(pb::NodeStatus { node_id, feature_level, answers, ..Default::default() });
        }
        status.into()
    }

    #[test]
    fn only_responding_nodes_below_the_oldest_level_are_named_as_unsupported() {
        assert_eq!(unsupported(&status(&[(6, true), (7, true), (5, false)])), None);

        let refused = require_supported(&status(&[(5, true), (6, true), (0, true)])).unwrap_err().to_string();
        assert!(refused.contains("nodes 1, 3 run a release before 0.5.0"), "{refused}");
    }
}
