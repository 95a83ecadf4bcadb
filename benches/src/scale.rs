//! A model of replacing one node of a large cluster. It runs the metadata's state machine, the planner and the encoding
//! of the map, without nodes or messages.

use crate::failure::Failure;
use crate::figures::markdown;
use clap::Args;
use quorate_model::meta::Sizes;
use quorate_model::{
    BalanceTolerance, ClusterMap, FEATURE_LEVEL, MetaCommand, MetaMachine, NewTopic, NodeCommand, NodeId, NodeInfo,
    Replica, ReplicaCommand, ReplicaId, Reply, Retention, UnreachableNodes,
};
use std::time::{Duration, Instant};

const PARTITIONS_PER_TOPIC: u32 = 100;
/// The steps that the balancer plans at once, and the moves that one node receives at once.
const STEPS_PLANNED: usize = 64;
const MOVES_AT_ONCE: usize = 4;
/// The rounds of moves that are run. The totals are extrapolated from them.
const ROUNDS: u32 = 10;

/// Options of the model.
#[derive(Debug, Args)]
pub struct Scale {
    /// Nodes
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(4..=999))]
    nodes: u32,
    /// Partitions of three replicas each, in topics of 100
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1_000..=100_000))]
    partitions: u32,
}

/// The sums over all changes of the map.
#[derive(Default)]
struct Costs {
    changes: u32,
    whole_bytes: usize,
    difference_bytes: usize,
    applying: Duration,
    sending: Duration,
    receiving: Duration,
}

struct Model {
    machine: MetaMachine,
    /// The map at a node of the metadata group, and at another.
    sent: ClusterMap,
    received: ClusterMap,
    costs: Costs,
}

fn timed<T>(sum: &mut Duration, work: impl FnOnce() -> T) -> T {
    let begun = Instant::now();
    let result = work();
    *sum += begun.elapsed();
    result
}

fn apply(machine: &mut MetaMachine, command: MetaCommand) -> Result<(), Failure> {
    match machine.apply(command).reply {
        Reply::Meta(Ok(_)) => Ok(()),
        other => Err(Failure::new(format!("a command was refused: {other:?}"))),
    }
}

fn register(node: u32) -> MetaCommand {
    let client_address = format!("quorate-{node}.example:7400");
    let peer_address = format!("quorate-{node}.example:7401");
    let zone = format!("zone-{}", node % 3);
    let info = NodeInfo { client_address, peer_address, store_id: node.into(), zone, level: FEATURE_LEVEL };
    MetaCommand::Node(NodeCommand::Register { node: NodeId::new(node.into()), info })
}

impl Model {
    fn change(&mut self, command: MetaCommand) -> Result<(), Failure> {
        let Self { machine, sent, received, costs } = self;
        let map = timed(&mut costs.applying, || apply(machine, command).map(|()| machine.cluster_map()))?;
        let difference = timed(&mut costs.sending, || map.encode_difference(sent));
        let next = timed(&mut costs.receiving, || received.with_difference(&difference));
        *received = next.map_err(|error| Failure::new(error.to_string()))?;
        costs.changes += 1;
        costs.whole_bytes += map.encode().len();
        costs.difference_bytes += difference.len();
        *sent = map;
        Ok(())
    }

    /// Plans, and carries out the first moves. Returns the time of planning.
    fn round(&mut self, sizes: &Sizes) -> Result<Duration, Failure> {
        let mut planning = Duration::ZERO;
        let absent = UnreachableNodes::default();
        let steps =
            timed(&mut planning, || self.sent.plan_with_sizes(&absent, sizes, BalanceTolerance::Rough, STEPS_PLANNED));
        for step in steps.into_iter().take(MOVES_AT_ONCE) {
            self.change(MetaCommand::Replicas(step.clone()))?;
            if let ReplicaCommand::Move { group, .. } = step {
                let target = self.sent.group(group).map(quorate_model::PartitionState::target).unwrap_or_default();
                let mut voters: Vec<ReplicaId> = target.iter().map(|replica| replica.id).collect();
                voters.sort_unstable();
                self.change(MetaCommand::Replicas(ReplicaCommand::Moved { group, voters }))?;
            }
        }
        Ok(planning)
    }
}

impl Scale {
    fn model(&self) -> Result<Model, Failure> {
        let mut machine = MetaMachine::new();
        (1..=self.nodes).try_for_each(|node| apply(&mut machine, register(node)))?;
        let replicas = (1..=3).map(NodeId::new).map(|node| Replica { id: ReplicaId::of_metadata_voter(node), node });
        apply(&mut machine, MetaCommand::Replicas(ReplicaCommand::Bootstrap { replicas: replicas.collect() }))?;
        for number in 0..self.partitions / PARTITIONS_PER_TOPIC {
            let topic = NewTopic {
                time_ms: 0,
                request_id: String::new(),
                name: format!("topic-{number}").parse().map_err(|_| Failure::new("a topic's name is invalid"))?,
                partitions: PARTITIONS_PER_TOPIC,
                replication_factor: Some(3),
                retention: Retention::default(),
                max_message_bytes: 1 << 20,
                labels: [].into(),
            };
            apply(&mut machine, MetaCommand::CreateTopic(topic))?;
        }
        let map = machine.cluster_map();
        Ok(Model { machine, sent: map.clone(), received: map, costs: Costs::default() })
    }

    /// Runs the model and prints a table.
    ///
    /// # Errors
    /// If the state machine refuses a command, or the two maps differ at the end.
    pub fn run(&self) -> Result<(), Failure> {
        let mut model = self.model()?;
        let groups = model.sent.groups().map(|state| (state.group, 3 << 30)).collect();
        let sizes = Sizes { groups, ..Sizes::default() };
        // The successor is in the zone of the node that it replaces.
        let old = NodeId::new(self.nodes.into());
        let new = self.nodes + 3;
        let replicas = model.sent.replicas_on(old).count();
        model.change(register(new))?;
        let adding = model.round(&sizes)?;
        model.change(MetaCommand::Node(NodeCommand::Drain { node: old, successor: Some(NodeId::new(new.into())) }))?;
        model.costs = Costs::default();
        let planning = (0..ROUNDS).map(|_| model.round(&sizes)).sum::<Result<Duration, _>>()? / ROUNDS;
        if model.sent != model.received {
            return Err(Failure::new("the differences have led to another map"));
        }

        let Costs { changes, whole_bytes, difference_bytes, applying, sending, receiving } = model.costs;
        let each = |sum: usize| sum as f64 / f64::from(changes);
        let total_mb = |sum| format!("{:.0} MB", each(sum) * 2.0 * replicas as f64 * f64::from(self.nodes - 2) / 1e6);
        println!("{} nodes, {} partitions: {replicas} moves, two changes each\n", self.nodes, self.partitions);
        let rows = [
            ("the whole map", format!("{:.0} bytes", each(whole_bytes))),
            ("one difference", format!("{:.0} bytes", each(difference_bytes))),
            ("all changes to all nodes, as whole maps", total_mb(whole_bytes)),
            ("all changes to all nodes, as differences", total_mb(difference_bytes)),
            ("applying a change in the metadata group", format!("{:.1?}", applying / changes)),
            ("encoding a difference for one node", format!("{:.1?}", sending / changes)),
            ("applying a difference", format!("{:.1?}", receiving / changes)),
            ("a plan while a node drains", format!("{planning:.1?}")),
            ("a plan for a new node", format!("{adding:.1?}")),
        ];
        println!("{}", markdown(&["", "cost"], &rows.map(|(what, cost)| vec![what.to_owned(), cost])));
        Ok(())
    }
}
