//! Balances and heals replica placement. The leader of the metadata group plans a few moves at a time, and the
//! partitions' leaders execute them. Its state isn't replicated: a new leader counts from 0 how long nodes are down.

mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::RaftGroup;
use quorate_model::meta::Sizes;
use quorate_model::{
    BalanceTolerance, ClusterId, ClusterMap, GroupId, MetaCommand, NodeId, ReplicaCommand, UnreachableNodes,
};
use tokio::time::Instant;
use tracing::{debug, info};

use self::waiting::ImbalanceTimer;
use crate::control::membership::{authority, old_cluster};
use crate::platform::background::{Background, Wake, report};
use crate::platform::deadline::Deadline;
use crate::platform::limits::{BALANCE_PERIOD, MOVES_AT_ONCE, REQUEST_TIME_MAX};
use crate::routing::cluster::Cluster;
use crate::routing::status::update_sizes;

/// The most steps that are planned in one period. That is more than are executed, because some have to wait.
const STEPS_PLANNED: usize = 64;

/// How old the known sizes of partitions and disks may be while there is nothing to move.
const SIZES_AGE_MAX: Duration = Duration::from_secs(60);
/// How old those sizes may be while the plan has steps.
const SIZES_AGE_FOR_STEPS_MAX: Duration = Duration::from_secs(10);

/// The state of the balancer while its node leads.
#[derive(Default)]
struct State {
    /// Since when each node has been down, as far as this leader has seen.
    down_since: BTreeMap<NodeId, Instant>,
    sizes: Sizes,
    waiting: ImbalanceTimer,
    /// When `sizes` was last updated.
    sized_at: Option<Instant>,
    /// The map version and the unreachable nodes for which the last plan was empty. While both stay the same, planning
    /// is skipped, because it visits every partition.
    balanced_for: Option<(u64, UnreachableNodes)>,
}

#[derive(Clone)]
pub(crate) struct Balancer {
    pub(crate) cluster: Arc<Cluster>,
    /// The replicas of a node that is down for this long are rebuilt on other nodes.
    pub(crate) heal_after: Duration,
}

impl Balancer {
    pub(crate) fn start(self, tasks: &Background) {
        let maps = self.cluster.map.watch();
        tasks.follow("balancer", maps, self, |balancer, state| Box::pin(Self::pass(balancer, state)));
    }

    /// Balances the cluster if this node leads the metadata group. Otherwise forgets the state of an earlier
    /// leadership.
    async fn pass(&self, state: &mut State) -> Wake {
        let next = Instant::now() + BALANCE_PERIOD;
        match self.cluster.router.groups().get(GroupId::METADATA) {
            Some(metadata) if metadata.leadership().is_self => self.balance(&metadata, state).await,
            _ => *state = State::default(),
        }
        // Until the cluster has an id, react to every map: creating the first topic waits for that id.
        if self.cluster.map.current().id.is_none() { Wake::OnChangeOrAt(next) } else { Wake::At(next) }
    }

    /// Completes a new cluster's metadata or raises an old cluster's feature level. After that, proposes the planned
    /// steps that can begin now.
    async fn balance(&self, metadata: &RaftGroup, state: &mut State) {
        let map = self.cluster.map.current();
        if map.needs_raise() {
            return report("raising the feature level", &old_cluster::raise(&self.cluster).await);
        }
        if map.metadata.replicas.is_empty() {
            // Record the metadata group's placement only after all initial voters have registered.
            let replicas = metadata.members();
            if replicas.iter().all(|replica| map.nodes.contains_key(&replica.node)) {
                self.propose(MetaCommand::Replicas(ReplicaCommand::Bootstrap { replicas })).await;
            }
            return;
        }
        if map.id.is_none() {
            self.propose(MetaCommand::SetClusterId(ClusterId::new(fastrand::u64(1..)))).await;
        }

        let steps = self.plan(&map, state).await;
        if steps.is_empty() {
            return;
        }

        let mut joining = joining(&map);
        let mut changed = BTreeSet::new();
        for step in steps {
            let (group, join) = match &step {
                ReplicaCommand::Move { group, join, .. } => (*group, *join),
                ReplicaCommand::Prefer { group, .. } | ReplicaCommand::CancelMove { group } => (*group, None),
                _ => continue,
            };
            // One step per group and period: later steps depend on the result of the first.
            if !changed.insert(group) {
                continue;
            }
            if let Some(node) = join {
                let arrivals = joining.entry(node).or_insert(0);
                let is_ready = self.cluster.is_up(node) && !authority::would_expose_key(&self.cluster, group, node);
                if *arrivals >= MOVES_AT_ONCE || !is_ready {
                    continue;
                }
                *arrivals += 1;
            }
            self.propose(MetaCommand::Replicas(step)).await;
        }
    }

    /// Plans the steps that are due. If the known sizes are too old, updates them and plans again.
    async fn plan(&self, map: &ClusterMap, state: &mut State) -> Vec<ReplicaCommand> {
        let absent = self.absent(map, &mut state.down_since);
        let is_older = |state: &State, age| state.sized_at.is_none_or(|at| at.elapsed() >= age);
        let plan = |State { waiting, sizes, .. }: &mut State| {
            waiting.due(map, &absent, |movable| {
                sizes.movable = movable;
                map.plan_with_sizes(&absent, sizes, BalanceTolerance::Rough, STEPS_PLANNED)
            })
        };
        let is_balanced = state.balanced_for.as_ref().is_some_and(|it| it.0 == map.version && it.1 == absent);
        let mut steps = if is_balanced { None } else { plan(state) };
        if is_older(
            state,
            if steps.as_ref().is_none_or(Vec::is_empty) { SIZES_AGE_MAX } else { SIZES_AGE_FOR_STEPS_MAX },
        ) {
            update_sizes(&self.cluster, &mut state.sizes).await;
            state.waiting.note_writes(&mut state.sizes);
            state.sized_at = Some(Instant::now());
            // A plan for an older map could undo what has happened meanwhile.
            if self.cluster.map.current().version != map.version {
                state.balanced_for = None;
                return Vec::new();
            }
            steps = plan(state);
        }
        state.balanced_for = steps.is_none().then_some((map.version, absent));
        steps.unwrap_or_default()
    }

    /// The nodes that are down, and those that have been down for `heal_after` or longer.
    fn absent(&self, map: &ClusterMap, down_since: &mut BTreeMap<NodeId, Instant>) -> UnreachableNodes {
        down_since.retain(|node, _| map.nodes.contains_key(node) && !self.cluster.is_up(*node));
        for node in map.nodes.keys().filter(|node| !self.cluster.is_up(**node)) {
            down_since.entry(*node).or_insert_with(Instant::now);
        }
        let lost = down_since.iter().filter(|(_, since)| since.elapsed() >= self.heal_after);
        let lost: BTreeSet<NodeId> = lost.map(|(node, _)| *node).collect();
        for node in lost.iter().filter(|node| map.replicas_on(**node).next().is_some()) {
            debug!(%node, "down for longer than cluster.heal_after_ms: its replicas are rebuilt on other nodes");
        }
        UnreachableNodes { down: down_since.keys().copied().collect(), lost }
    }

    /// Proposes a command. One that fails is planned again in the next period.
    async fn propose(&self, command: MetaCommand) {
        let result = self.cluster.change(&command, Deadline::after(REQUEST_TIME_MAX)).await;
        report("", &result);
        if result.is_ok() {
            info!(?command, "the cluster changes");
        }
    }
}

/// Counts the replicas that are moving to each node.
fn joining(map: &ClusterMap) -> BTreeMap<NodeId, usize> {
    let mut joining = BTreeMap::new();
    for replica in map.groups().filter_map(|state| state.moving?.joining) {
        *joining.entry(replica.node).or_insert(0) += 1;
    }
    joining
}
