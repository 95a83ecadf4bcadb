//! Tests which Raft groups get another leader when topics are created and deleted.

use quorate_model::meta::Movable;
use quorate_model::{BalanceTolerance, GroupId, MetaCommand, NodeId, ReplicaCommand};

use super::Cluster;

impl Cluster {
    fn groups_of(&self, topic: &str) -> Vec<GroupId> {
        self.map().topic(topic).unwrap().partition_ids().map(|(_, state)| state.group).collect()
    }

    /// The groups that a plan gives another leader.
    fn moved(&mut self, movable: Movable) -> Vec<GroupId> {
        self.sizes.movable = movable;
        let steps = self.map().plan_with_sizes(&self.absent, &self.sizes, BalanceTolerance::Rough, 100);
        let group = |step| if let ReplicaCommand::Prefer { group, .. } = step { group } else { panic!("{step:?}") };
        steps.into_iter().map(group).collect()
    }

    fn prefer_first_node(&mut self, groups: &[GroupId]) {
        for group in groups.iter().copied() {
            self.replicas(ReplicaCommand::Prefer { group, node: NodeId::new(1) }).unwrap();
        }
    }
}

#[test]
fn new_idle_partitions_move_first_and_the_metadata_last() {
    let mut cluster = Cluster::of(&[0; 3]);
    cluster.create("busy", 8, 3);
    cluster.create("idle", 2, 3);
    let [busy, idle] = ["busy", "idle"].map(|topic| cluster.groups_of(topic));
    cluster.sizes.written.extend(&busy);
    cluster.prefer_first_node(&[&busy[..], &idle, &[GroupId::METADATA]].concat());
    assert_eq!(cluster.moved(Movable::Nothing), []);
    assert_eq!(cluster.moved(Movable::Idle), [idle[1], idle[0]]);
    assert_eq!(cluster.moved(Movable::Any), [idle[1], idle[0], busy[7], busy[6], busy[5], busy[4]]);
    let exact = cluster.moved(Movable::AnyWithoutSlack);
    assert!(exact.len() == 7 && !exact.contains(&GroupId::METADATA), "{exact:?}");
}

#[test]
fn a_hundred_topics_that_come_and_go_move_no_busy_partition() {
    for nodes in [3, 5] {
        let mut cluster = Cluster::of(&vec![0; nodes]);
        cluster.create("busy", 6, 3);
        cluster.settle(BalanceTolerance::Rough);
        cluster.sizes.written.extend(cluster.groups_of("busy"));
        let placement = |cluster: &Cluster| (cluster.map().metadata.clone(), cluster.map().topic("busy").cloned());
        let before = placement(&cluster);
        let mut names = Vec::new();
        for round in 0..4 {
            names.extend((0..25).map(|number| format!("scratch-{round}-{number}")));
            names[names.len() - 25..].iter().for_each(|name| cluster.create(name, 1, 3));
            cluster.sizes.movable = Movable::Idle;
            for turn in 0..20 {
                // Topics with the same leader are deleted first, which unbalances the nodes the most.
                let leader = |name: &String| cluster.map().topic(name).unwrap().partitions[0].replicas[0].node;
                let found = (0..names.len()).max_by_key(|index| (leader(&names[*index]), (index * 7 + turn) % 11));
                let name = names.remove(found.unwrap()).parse().unwrap();
                cluster.apply(&MetaCommand::DeleteTopic { request_id: String::new(), name }).unwrap();
                cluster.settle(BalanceTolerance::Rough);
            }
            // After an imbalance has lasted for a while, the balancer may also move partitions that are in use.
            cluster.sizes.movable = Movable::Any;
            cluster.settle(BalanceTolerance::Rough);
        }
        assert_eq!(placement(&cluster), before, "{nodes} nodes");
    }
}
