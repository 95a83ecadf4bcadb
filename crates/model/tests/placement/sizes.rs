//! Balancing by bytes and free space, and the moves of an operator.

use proptest::prelude::{prop_assert, proptest};
use quorate_model::meta::hints::HintCommand;
use quorate_model::meta::{Disk, ReplicaCommand};
use quorate_model::{BalanceTolerance, GroupId, MetaCommand, NodeId};

use super::Cluster;

const GIB: u64 = 1 << 30;

impl Cluster {
    fn groups_on(&self, node: u64) -> Vec<GroupId> {
        let map = self.map();
        map.replicas_on(NodeId::new(node)).map(|it| it.state.group).filter(|it| *it != GroupId::METADATA).collect()
    }

    fn gib(&self, node: u64) -> u64 {
        self.groups_on(node).iter().filter_map(|group| self.sizes.groups.get(group)).sum::<u64>() / GIB
    }

    fn set_disk(&mut self, node: u64, gib: u64, free_gib: u64) {
        self.sizes.disks.insert(NodeId::new(node), Disk { bytes: gib * GIB, free_bytes: free_gib * GIB });
    }
}

/// Three nodes with six partitions each.
fn balanced() -> Cluster {
    let mut cluster = Cluster::of(&[0; 3]);
    cluster.create("books", 18, 1);
    cluster.settle(BalanceTolerance::Exact);
    cluster
}

#[test]
fn large_partitions_leave_a_node_and_small_ones_take_their_place() {
    let mut cluster = balanced();
    cluster.sizes.groups = cluster.groups_on(2).into_iter().map(|group| (group, 10 * GIB)).collect();
    cluster.settle(BalanceTolerance::Exact);
    assert_eq!([1, 2, 3].map(|node| (cluster.gib(node), cluster.groups_on(node).len())), [(20, 6); 3]);
}

#[test]
fn a_larger_disk_takes_more_and_a_nearly_full_one_takes_nothing() {
    let mut cluster = balanced();
    cluster.sizes.groups = cluster.map().groups().skip(1).map(|state| (state.group, 10 * GIB)).collect();
    [(1, 100, 40), (2, 400, 340), (3, 400, 340)]
        .into_iter()
        .for_each(|(node, all, free)| cluster.set_disk(node, all, free));
    cluster.settle(BalanceTolerance::Rough);
    assert_eq!([1, 2, 3].map(|node| cluster.gib(node)), [20, 80, 80]);

    let new = cluster.join(0).get();
    cluster.set_disk(new, 400, 30);
    cluster.settle(BalanceTolerance::Exact);
    assert_eq!(cluster.gib(new), 0);
    cluster.set_disk(new, 400, 400);
    cluster.settle(BalanceTolerance::Exact);
    assert!(cluster.gib(new) >= 40);
}

#[test]
fn the_balancer_leaves_an_operators_moves_until_a_node_joins() {
    let mut cluster = balanced();
    let moved = cluster.groups_on(1);
    let join = Some(NodeId::new(2));
    let leave = Some(NodeId::new(1));
    for &group in &moved {
        cluster.apply(&MetaCommand::Hint(HintCommand::PinnedMove { group, join, leave })).unwrap();
        cluster.finish(group);
    }
    cluster.settle(BalanceTolerance::Rough);
    assert!(moved.iter().all(|group| cluster.groups_on(2).contains(group)));
    let pinned = |cluster: &Cluster| {
        let map = cluster.map();
        moved.iter().filter(|group| map.is_pinned(map.partition(**group).unwrap().0)).count()
    };
    assert_eq!(pinned(&cluster), 6);
    cluster.join(0);
    assert_eq!(pinned(&cluster), 0);
}

#[test]
fn cancelling_an_operators_move_lets_the_balancer_move_the_partition_again() {
    let mut cluster = balanced();
    let group = cluster.groups_on(1)[0];
    let join = Some(NodeId::new(2));
    let leave = Some(NodeId::new(1));
    let partition = cluster.map().partition(group).unwrap().0;
    cluster.apply(&MetaCommand::Hint(HintCommand::PinnedMove { group, join, leave })).unwrap();
    assert!(cluster.map().is_pinned(partition));
    cluster.replicas(ReplicaCommand::CancelMove { group }).unwrap();
    assert!(!cluster.map().is_pinned(partition));
}

proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(48))]

    /// This also checks that balancing ends, because `settle` fails if the moves form a cycle.
    #[test]
    fn balancing_ends_and_overloads_no_node_whatever_the_sizes(
        mib in proptest::collection::vec(proptest::sample::select(vec![0, 1, 100, 3_000, 50_000]), 4..24),
        nodes in 3_usize..6,
        replicas in 1_u32..4,
    ) {
        let mut cluster = Cluster::of(&vec![0; nodes]);
        cluster.create("books", mib.len() as u32, replicas);
        cluster.sizes.groups = cluster.map().groups().skip(1).zip(&mib).map(|(it, mib)| (it.group, mib << 20)).collect();
        let largest = |cluster: &Cluster| cluster.loads().keys().map(|node| cluster.gib(node.get())).max().unwrap();
        let allowed = mib.iter().sum::<u64>() * u64::from(replicas) / nodes as u64 * 5 / 4 / 1_024 + 1;
        let before = largest(&cluster);
        cluster.settle(BalanceTolerance::Exact);
        prop_assert!(largest(&cluster) <= before.max(allowed));
    }
}
