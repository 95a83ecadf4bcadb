//! Destroys a machine's disk or database, and restarts the machine as a new node.

use std::fs;
use std::process::ExitStatus;

use quorate_client::{ClusterView, NodeId};

use super::RealWorld;
use super::node::Membership;

/// Maximum number of restarts after one damage fault. Each must discard a replica or the database; more is a crash
/// loop.
const DAMAGE_RESTARTS_MAX: u32 = 12;

/// Replicas of every group in a run: the default.
pub(super) const REPLICAS: usize = 3;

impl RealWorld {
    /// Wipes a machine's disk, and restarts it as a new node. Returns the lost node's id, or `None` without doing
    /// anything if the node has never started.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn replace_disk(&mut self, node: u64) -> Result<Option<NodeId>, String> {
        let Some(lost) = self.node(node).number() else { return Ok(None) };
        self.kill(node)?;
        let data = self.node(node).data();
        fs::remove_dir_all(&data).map_err(|error| format!("{}: {error}", data.display()))?;
        self.node_mut(node).damage_restarts = 0;
        self.succeed(node, lost, &Membership::Join(&self.peers_of(node)))?;
        Ok(Some(lost))
    }

    /// Damages a machine's database so that it can't be opened. Returns the node that is lost with it, as
    /// [`Self::replace_disk`] does.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn ruin_database(&mut self, node: u64) -> Result<Option<NodeId>, String> {
        let Some(lost) = self.node(node).number() else { return Ok(None) };
        self.kill(node)?;
        let current = self.node(node).data().join("db").join("CURRENT");
        fs::remove_file(&current).map_err(|error| format!("{}: {error}", current.display()))?;
        self.keep(node)?;
        self.mark_damaged(node);
        self.start(node)?;
        Ok(Some(lost))
    }

    /// Restarts a machine on the copy that [`Self::quarantine_database`] made of the data directory of `node`. That
    /// node is lost: it must exit, and the machine then joins as a new node.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn restore_older_copy(&mut self, machine: u64, node: NodeId) -> Result<(), String> {
        self.kill(machine)?;
        self.bring_back(machine)?;
        self.mark_damaged(machine);
        self.lost = Some(node);
        self.start(machine)
    }

    /// The node id with which a machine last started.
    #[must_use]
    pub fn node_id(&self, machine: u64) -> Option<NodeId> {
        self.node(machine).number()
    }

    /// Whether a machine has given up the database of `node`.
    #[must_use]
    pub fn has_left(&self, machine: u64, node: NodeId) -> bool {
        self.node(machine).sets_aside || self.node_id(machine) != Some(node)
    }

    /// Whether the nodes of all other machines answer, and report `node` as reachable, or all as unreachable.
    #[must_use]
    pub fn all_peers_agree(&self, machine: u64, node: NodeId, is_reachable: bool) -> bool {
        let views = self.views();
        let agrees = |view: &ClusterView| view.nodes.get(&node).is_some_and(|seen| seen.reachable == is_reachable);
        views.len() + usize::from(!self.is_running(machine)) == self.nodes.len()
            && views.iter().all(|view| agrees(view))
    }

    /// Starts a node again that has ended by itself, as a supervisor would.
    ///
    /// # Errors
    /// If no fault explains the exit.
    pub(super) fn restart_ended(&mut self, id: u64, ended: ExitStatus) -> Result<(), String> {
        let node = self.node_mut(id);
        let lacked_memory = node.memory.as_ref().is_some_and(|memory| memory.killed_process());
        if node.failed_to_join() || node.ended_by_full_disk() || lacked_memory {
            return self.start(id);
        }
        if !node.is_damaged() || node.refusal().is_none() || node.damage_restarts >= DAMAGE_RESTARTS_MAX {
            return Err(format!("node {id} gave up ({ended}):\n{}", node.log_tail()));
        }
        node.damage_restarts += 1;
        match node.lost_its_database().then(|| node.number()).flatten() {
            Some(lost) => {
                node.sets_aside = true;
                node.runs_older = false;
                self.succeed(id, lost, &Membership::Rejoin(&self.peers_of(id)))
            }
            None => self.start(id),
        }
    }

    /// Starts a machine as a new node that replaces `lost`.
    fn succeed(&mut self, machine: u64, lost: NodeId, membership: &Membership<'_>) -> Result<(), String> {
        let written = self.node(machine).write_config(membership, self.suspect_after_ms);
        written.map_err(|error| format!("the configuration of machine {machine}: {error}"))?;
        self.lost = Some(lost);
        self.start(machine)
    }

    fn peers_of(&self, machine: u64) -> Vec<String> {
        self.nodes.iter().filter(|other| other.id != machine).map(|other| other.peer.clone()).collect()
    }

    /// Whether a node whose disk is lost is still to be replaced.
    #[must_use]
    pub fn lacks_a_disk(&self) -> bool {
        self.lost.is_some_and(|lost| !self.has_replaced(lost))
    }

    /// Whether the cluster has removed a node and can afford to lose the next disk.
    #[must_use]
    pub fn has_replaced(&self, node: NodeId) -> bool {
        self.views().iter().max_by_key(|view| view.version).is_some_and(|view| is_replaced(view, node))
    }
}

/// Whether a node is gone and every group has all its replicas. A node that was lost while one of its replicas was
/// being rebuilt can be removed before that group is complete again.
fn is_replaced(view: &ClusterView, node: NodeId) -> bool {
    let metadata = view.nodes.values().filter(|node| node.metadata_voter).count();
    let partitions = view.topics.values().flat_map(|topic| &topic.partitions).map(|partition| partition.replicas.len());
    !view.nodes.contains_key(&node) && partitions.chain([metadata]).all(|replicas| replicas >= REPLICAS)
}

#[cfg(test)]
mod tests {
    use quorate_client::{NodeView, PartitionView, TopicId, TopicView};

    use super::*;

    #[test]
    fn a_node_is_not_replaced_while_a_partition_lacks_a_replica() {
        let view = |replicas: &[u64]| {
            let voter = NodeView { address: String::new(), reachable: true, metadata_voter: true };
            let replicas = replicas.iter().copied().map(NodeId::new).collect();
            let partitions = vec![PartitionView { replicas, ..PartitionView::default() }];
            let topic = TopicView { id: TopicId::new(1), partitions, max_message_bytes: 1 };
            let nodes = [1, 2, 4].map(|node| (NodeId::new(node), voter.clone())).into();
            ClusterView { nodes, topics: [("log".to_owned(), topic)].into(), ..ClusterView::default() }
        };
        assert!(is_replaced(&view(&[1, 2, 4]), NodeId::new(3)));
        assert!(!is_replaced(&view(&[1, 2, 4]), NodeId::new(4)));
        assert!(!is_replaced(&view(&[1, 2]), NodeId::new(3)));
    }
}
