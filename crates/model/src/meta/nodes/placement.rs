//! Replica placement for new partitions.
//!
//! Candidates come from the hash ring, in order from the partition's position. A node that has its full share is
//! skipped ("Consistent Hashing with Bounded Loads", Mirrokni, Thorup, Zadimoghaddam, 2018), so that no node holds much
//! more than the mean. Each node has two shares: one of this topic's replicas, to spread the topic's throughput, and
//! one of all replicas in the cluster.
//!
//! Zones take precedence over shares: a partition's replicas span as many zones as possible.
//!
//! **The result for a given state must never change.** A command doesn't contain the placement: each replica of the
//! metadata group computes it when it applies the command, and again when it replays its log after a restart. With
//! another algorithm, hash ring or slack, an upgraded node would place existing partitions elsewhere than the other
//! nodes did. So a new algorithm needs a new feature level, and this one has to stay for the older log entries.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::ids::{NodeId, PartitionId, TopicId};
use crate::limits::PLACEMENT_SLACK_PERCENT;
use crate::meta::maps::TopicTable;
use crate::meta::nodes::ring::partition_position;
use crate::meta::{HashRing, NodeInfo};

/// A node's replica and leader counts.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    cluster_replicas: u64,
    cluster_leaders: u64,
    topic_replicas: u64,
    topic_leaders: u64,
}

/// Chooses the nodes for each new partition's replicas, the preferred leader first. `nodes` are the eligible nodes.
pub(in crate::meta) fn place(
    nodes: &BTreeMap<NodeId, &NodeInfo>,
    topics: &TopicTable,
    topic: TopicId,
    partitions: Range<u32>,
    replication_factor: u32,
) -> Vec<Vec<NodeId>> {
    assert!(replication_factor as usize <= nodes.len(), "checked before");
    let ring = HashRing::new(nodes.keys().copied());
    let mut loads = current_loads(nodes, topics, topic);
    let new_replicas = u64::from(partitions.end - partitions.start) * u64::from(replication_factor);
    let topic_replicas = new_replicas + loads.values().map(|load| load.topic_replicas).sum::<u64>();
    let all_replicas = new_replicas + loads.values().map(|load| load.cluster_replicas).sum::<u64>();
    let topic_share = share(topic_replicas, nodes.len());
    let cluster_share = share(all_replicas, nodes.len());
    let is_below_share = |load: &Load| load.topic_replicas < topic_share && load.cluster_replicas < cluster_share;

    let mut placed = Vec::with_capacity(partitions.len());
    for index in partitions {
        let proposed: Vec<NodeId> = ring.walk(partition_position(PartitionId::new(topic, index))).collect();
        // Nodes below their shares come first, in ring order. If there are too few (a small cluster, or a new node that
        // puts all others above the mean), the least loaded of the others follow.
        let mut ranked: Vec<(u64, u64, usize)> = proposed
            .iter()
            .enumerate()
            .map(|(rank, node)| match &loads[node] {
                load if is_below_share(load) => (0, 0, rank),
                load => (1 + load.topic_replicas, load.cluster_replicas, rank),
            })
            .collect();
        ranked.sort_unstable();
        let ranked = ranked.into_iter().map(|(_, _, rank)| proposed[rank]).collect();
        let mut chosen = spread(ranked, &[], replication_factor as usize, |node| &nodes[&node].zone);
        put_leader_first(&mut chosen, &loads);
        record(&mut loads, &chosen);
        placed.push(chosen);
    }
    even_out_leaders(&mut placed, &mut loads);
    placed
}

/// Picks `count` nodes in the order of `ranked`, preferring zones that have no replica yet. `holders` are the nodes
/// that already have a replica. A node without a zone counts as its own zone.
pub(in crate::meta) fn spread<'a>(
    mut ranked: Vec<NodeId>,
    holders: &[NodeId],
    count: usize,
    zone: impl Fn(NodeId) -> &'a str,
) -> Vec<NodeId> {
    let mut zones: BTreeSet<&str> = holders.iter().map(|node| zone(*node)).filter(|zone| !zone.is_empty()).collect();
    let mut chosen = Vec::with_capacity(count);
    while chosen.len() < count && !ranked.is_empty() {
        let elsewhere = ranked.iter().position(|node| !zones.contains(zone(*node)));
        let node = ranked.remove(elsewhere.unwrap_or(0));
        zones.extend(Some(zone(node)).filter(|zone| !zone.is_empty()));
        chosen.push(node);
    }
    chosen
}

/// Counts the replicas and preferred leaderships on each node, as they will be when the moves in progress have ended.
fn current_loads(nodes: &BTreeMap<NodeId, &NodeInfo>, topics: &TopicTable, topic: TopicId) -> BTreeMap<NodeId, Load> {
    let mut loads: BTreeMap<NodeId, Load> = nodes.keys().map(|node| (*node, Load::default())).collect();
    for (of, partition) in topics.values().flat_map(|topic| topic.partition_ids()) {
        let of_topic = u64::from(of.topic == topic);
        for (rank, replica) in partition.target().iter().enumerate() {
            if let Some(load) = loads.get_mut(&replica.node) {
                let leads = u64::from(rank == 0);
                load.cluster_replicas += 1;
                load.cluster_leaders += leads;
                load.topic_replicas += of_topic;
                load.topic_leaders += of_topic * leads;
            }
        }
    }
    loads
}

/// Maximum number of replicas per node: the mean plus the placement slack, rounded up.
pub(in crate::meta) fn share(replicas: u64, nodes: usize) -> u64 {
    (replicas * (100 + PLACEMENT_SLACK_PERCENT)).div_ceil(100 * nodes as u64)
}

/// Makes the chosen node with the fewest leaderships the preferred leader. Compares within the topic, then
/// cluster-wide.
fn put_leader_first(chosen: &mut [NodeId], loads: &BTreeMap<NodeId, Load>) {
    let leader = (0..chosen.len()).min_by_key(|rank| {
        let load = &loads[&chosen[*rank]];
        (load.topic_leaders, load.cluster_leaders, *rank)
    });
    if let Some(leader) = leader {
        chosen[..=leader].rotate_right(1);
    }
}

/// Corrects the imbalance that greedy placement leaves. Moves a partition's leadership to another of its replicas whose
/// node leads at least two partitions fewer.
///
/// The loop terminates, because each move brings two counts with a constant sum closer together.
fn even_out_leaders(placed: &mut [Vec<NodeId>], loads: &mut BTreeMap<NodeId, Load>) {
    let mut moved = true;
    while moved {
        moved = false;
        for chosen in placed.iter_mut() {
            let leads = |rank: usize| loads[&chosen[rank]].topic_leaders;
            let Some(new_leader) = (1..chosen.len()).min_by_key(|rank| leads(*rank)) else {
                continue;
            };
            if leads(new_leader) + 2 > leads(0) {
                continue;
            }
            move_leadership(loads, chosen[0], chosen[new_leader]);
            chosen[..=new_leader].rotate_right(1);
            moved = true;
        }
    }
}

fn move_leadership(loads: &mut BTreeMap<NodeId, Load>, from: NodeId, to: NodeId) {
    let source = loads.get_mut(&from).expect("a chosen node has a load");
    source.topic_leaders -= 1;
    source.cluster_leaders -= 1;
    let destination = loads.get_mut(&to).expect("a chosen node has a load");
    destination.topic_leaders += 1;
    destination.cluster_leaders += 1;
}

/// Adds a new partition's replicas to the loads of their nodes. The first of `chosen` is its preferred leader.
fn record(loads: &mut BTreeMap<NodeId, Load>, chosen: &[NodeId]) {
    for (rank, node) in chosen.iter().enumerate() {
        let load = loads.get_mut(node).expect("a chosen node has a load");
        load.cluster_replicas += 1;
        load.topic_replicas += 1;
        load.cluster_leaders += u64::from(rank == 0);
        load.topic_leaders += u64::from(rank == 0);
    }
}
