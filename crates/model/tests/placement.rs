//! Tests replica placement in clusters that grow, shrink and lose nodes, by executing each rebalancing plan.

mod leaders;
mod sizes;

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::{Strategy, any, prop_assert, prop_assert_eq, proptest};
use quorate_model::meta::Sizes;
use quorate_model::{
    BalanceTolerance, ClusterMap, FEATURE_LEVEL, GroupId, Machine, MachineKind, MetaCommand, MetaReply, NewTopic,
    NodeCommand, NodeId, NodeInfo, Replica, ReplicaCommand, ReplicaId, Reply, Retention, TopicName, UnreachableNodes,
};

/// Maximum number of rebalancing steps. Far above what any plan here needs, so exceeding it means a cycle.
const STEPS_MAX: usize = 2_000;

struct Cluster {
    machine: Machine,
    absent: UnreachableNodes,
    sizes: Sizes,
    /// The group and node of every replica that ever existed.
    ever: BTreeMap<ReplicaId, (GroupId, NodeId)>,
}

impl Cluster {
    /// A cluster with one node for each of these zones. The zone 0 means that the node has none.
    fn of(zones: &[u8]) -> Self {
        let mut cluster = Self {
            machine: Machine::new(MachineKind::Meta),
            absent: UnreachableNodes::default(),
            sizes: Sizes::default(),
            ever: BTreeMap::new(),
        };
        let nodes: Vec<NodeId> = zones.iter().map(|zone| cluster.join(*zone)).collect();
        let founders =
            nodes.iter().take(3).map(|node| Replica { id: ReplicaId::of_metadata_voter(*node), node: *node });
        cluster.replicas(ReplicaCommand::Bootstrap { replicas: founders.collect() }).unwrap();
        cluster
    }

    fn apply(&mut self, command: &MetaCommand) -> Result<MetaReply, String> {
        let before = ClusterMap::decode(&self.map().encode()).unwrap();
        let reply = self.machine.apply(0, &command.encode()).reply;
        assert_eq!(before.with_difference(&self.map().encode_difference(&before)), Ok(self.map()));
        match reply {
            Reply::Meta(outcome) => outcome.map_err(|rejected| rejected.to_string()),
            other => panic!("{other:?}"),
        }
    }

    fn join(&mut self, zone: u8) -> NodeId {
        let number = self.map().nodes.len() as u64 + self.ever.len() as u64 * 100;
        let address = "a:1".to_owned();
        let zone = if zone == 0 { String::new() } else { format!("zone-{zone}") };
        let client_address = address.clone();
        let peer_address = address;
        let info = NodeInfo { client_address, peer_address, store_id: number, zone, level: FEATURE_LEVEL };
        match self.apply(&MetaCommand::Node(NodeCommand::Join { info })) {
            Ok(MetaReply::NodeRegistered { node, .. }) => node,
            other => panic!("{other:?}"),
        }
    }

    fn replicas(&mut self, command: ReplicaCommand) -> Result<MetaReply, String> {
        self.apply(&MetaCommand::Replicas(command))
    }

    fn create(&mut self, name: &str, partitions: u32, replication_factor: u32) {
        let create = MetaCommand::CreateTopic(NewTopic {
            time_ms: 0,
            request_id: String::new(),
            name: TopicName::parse(name).unwrap(),
            partitions,
            replication_factor: Some(replication_factor),
            retention: Retention::default(),
            max_message_bytes: 1,
            labels: BTreeMap::new(),
        });
        self.apply(&create).unwrap();
    }

    fn map(&self) -> ClusterMap {
        self.machine.as_meta().unwrap().cluster_map()
    }

    /// Executes rebalancing steps until the plan is empty, as group leaders would. Returns the number of moved
    /// replicas.
    fn settle(&mut self, tolerance: BalanceTolerance) -> usize {
        let mut moved = 0;
        for _ in 0..STEPS_MAX {
            let Some(step) = self.map().plan_with_sizes(&self.absent, &self.sizes, tolerance, 1).first().cloned()
            else {
                return moved;
            };
            if let ReplicaCommand::Move { join: Some(node), .. } = &step {
                assert!(!self.absent.down.contains(node), "{step:?}, and it is down");
            }
            self.replicas(step.clone()).unwrap_or_else(|why| panic!("{step:?}: {why}"));
            if let ReplicaCommand::Move { group, .. } | ReplicaCommand::CancelMove { group } = step {
                moved += 1;
                self.finish(group);
            }
            self.check();
        }
        panic!("no end of it");
    }

    /// Completes a group's replica move, as its leader would.
    fn finish(&mut self, group: GroupId) {
        let mut voters: Vec<ReplicaId> = self.map().group(group).unwrap().target().iter().map(|it| it.id).collect();
        voters.sort_unstable();
        self.replicas(ReplicaCommand::Moved { group, voters }).unwrap();
    }

    fn check(&mut self) {
        let map = self.map();
        for state in map.groups() {
            let nodes: BTreeSet<NodeId> = state.replicas.iter().map(|replica| replica.node).collect();
            assert_eq!(nodes.len(), state.replicas.len(), "replicas are on different nodes");
            for replica in state.present() {
                let place = (state.group, replica.node);
                assert_eq!(*self.ever.entry(replica.id).or_insert(place), place, "a replica id is never used again");
                assert!(map.nodes.contains_key(&replica.node));
            }
        }
        assert_eq!(ClusterMap::decode(&map.encode()), Ok(map));
    }

    fn loads(&self) -> BTreeMap<NodeId, usize> {
        let map = self.map();
        map.nodes.keys().map(|node| (*node, map.replicas_on(*node).count())).collect()
    }
}

fn zones() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(0u8..4, 3..7)
}

proptest! {
    #[test]
    fn adding_a_node_moves_only_its_share_of_the_replicas(
        nodes in 3usize..8,
        partitions in 1u32..40,
    ) {
        let mut cluster = Cluster::of(&vec![0; nodes]);
        cluster.create("books", partitions, 3);
        cluster.settle(BalanceTolerance::Exact);
        let total: usize = cluster.loads().values().sum();
        let newcomer = cluster.join(0);
        let moved = cluster.settle(BalanceTolerance::Rough);
        let share = total.div_ceil(nodes + 1);
        prop_assert!(moved <= share, "{moved} of {total} moved to one node of {}", nodes + 1);
        prop_assert_eq!(cluster.loads()[&newcomer], moved, "nothing moved but to the new node");
        cluster.settle(BalanceTolerance::Exact);
        let loads = cluster.loads();
        prop_assert!(loads.values().max().unwrap() - loads.values().min().unwrap() <= 1, "{loads:?}");
    }

    #[test]
    fn rebalancing_converges_after_any_sequence_of_node_changes(
        zones in zones(),
        topics in proptest::collection::vec((1u32..10, 1u32..4), 1..4),
        events in proptest::collection::vec((0u8..6, any::<proptest::sample::Index>()), 0..8),
    ) {
        let mut cluster = Cluster::of(&zones);
        for (number, (partitions, factor)) in topics.iter().enumerate() {
            cluster.create(&format!("topic-{number}"), *partitions, *factor);
        }
        for (event, which) in events {
            let nodes: Vec<NodeId> = cluster.map().nodes.keys().copied().collect();
            let node = *which.get(&nodes);
            match event {
                0 => _ = cluster.join(node.get() as u8 % 4),
                // The drain is rejected if too few nodes would remain.
                1 => _ = cluster.apply(&MetaCommand::Node(NodeCommand::Drain { node, successor: None })),
                2 => _ = cluster.apply(&MetaCommand::Node(NodeCommand::Undrain { node })),
                3 if cluster.map().nodes.len() - cluster.map().draining.len() - cluster.absent.lost.len() > 3 => {
                    cluster.absent.lost.insert(node);
                    cluster.absent.down.insert(node);
                }
                3 => cluster.absent = UnreachableNodes::default(),
                4 => _ = cluster.absent.down.insert(node),
                _ => {
                    cluster.settle(BalanceTolerance::Rough);
                    if cluster.apply(&MetaCommand::Node(NodeCommand::Remove { node })).is_ok() {
                        cluster.absent.lost.remove(&node);
                        cluster.absent.down.remove(&node);
                    }
                }
            }
        }
        // Nodes that were temporarily down come back. Only lost nodes stay down.
        cluster.absent.down = cluster.absent.lost.clone();
        cluster.settle(BalanceTolerance::Rough);
        let map = cluster.map();
        let open = map.nodes.keys().filter(|node| !map.draining.contains_key(node) && !cluster.absent.lost.contains(node));
        let open: BTreeSet<NodeId> = open.copied().collect();
        for topic in map.topics.values() {
            for state in &topic.partitions {
                prop_assert_eq!(state.replicas.len(), topic.replication_factor as usize);
                prop_assert_eq!(state.moving, None);
                let elsewhere = state.replicas.iter().filter(|replica| !open.contains(&replica.node)).count();
                // If too few nodes remain, a lost node keeps its replicas until another node joins.
                let missing = (topic.replication_factor as usize).saturating_sub(open.len());
                // A group without a majority can't change its replicas, and must not block the moves of other groups.
                let lost = state.replicas.iter().filter(|replica| cluster.absent.lost.contains(&replica.node)).count();
                let is_stuck = lost * 2 >= state.replicas.len();
                prop_assert!(is_stuck || elsewhere <= missing, "{state:?}, open {open:?}");
                let zones: BTreeSet<&str> =
                    state.replicas.iter().map(|replica| map.nodes[&replica.node].zone.as_str()).collect();
                prop_assert!(!zones.is_empty());
            }
        }
        prop_assert!(!map.metadata.replicas.is_empty());
    }
}

#[test]
fn replicas_are_spread_over_zones_and_stay_so() {
    let mut cluster = Cluster::of(&[1, 1, 2, 2, 3, 3]);
    cluster.create("books", 30, 3);
    let in_three_zones = |cluster: &Cluster| {
        let map = cluster.map();
        let zones = |state: &quorate_model::PartitionState| {
            state.replicas.iter().map(|replica| map.nodes[&replica.node].zone.clone()).collect::<BTreeSet<_>>().len()
        };
        map.topics.values().flat_map(|topic| &topic.partitions).all(|state| zones(state) == 3)
    };
    assert!(in_three_zones(&cluster));
    for zone in [1, 2, 3] {
        cluster.join(zone);
    }
    assert!(cluster.settle(BalanceTolerance::Exact) > 0);
    assert!(in_three_zones(&cluster));
    cluster.apply(&MetaCommand::Node(NodeCommand::Drain { node: NodeId::new(1), successor: None })).unwrap();
    cluster.settle(BalanceTolerance::Exact);
    assert!(in_three_zones(&cluster));
    assert_eq!(cluster.loads()[&NodeId::new(1)], 0);
}

#[test]
fn a_rebalance_and_a_lower_replication_factor_leave_no_majority_in_one_zone() {
    let at_risk = |map: ClusterMap| map.groups().filter(|it| map.zone_with_majority(&it.replicas).is_some()).count();
    let mut cluster = Cluster::of(&[1, 1, 1, 2, 2, 2, 3, 3, 3]);
    cluster.create("books", 30, 5);
    assert!(at_risk(cluster.map()) > 0);
    cluster.settle(BalanceTolerance::Exact);
    assert_eq!(at_risk(cluster.map()), 0);
    let mut change = quorate_model::TopicChange::new(TopicName::parse("books").unwrap());
    change.replication_factor = Some(3);
    cluster.apply(&MetaCommand::UpdateTopic(change)).unwrap();
    cluster.settle(BalanceTolerance::Rough);
    assert_eq!(at_risk(cluster.map()), 0);
}
