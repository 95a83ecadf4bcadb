//! Rebuilds damaged replicas: the group copies a new replica to the same node, and the old one is then deleted.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_consensus::{Repeats, Verdict};
use quorate_model::{ClusterMap, MetaCommand, NodeId, PartitionState, Reason, Replica, ReplicaCommand, ReplicaId};
use quorate_storage::Storage;
use tracing::error;

use crate::control::membership::readiness::Readiness;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{MOVES_AT_ONCE, REBUILD_RETRY_PAUSE, REQUEST_TIME_MAX};
use crate::routing::cluster::Cluster;
use crate::routing::status::status_of;

/// Pause before a replica that is verifying its data is asked again. The request itself waits for a while.
const VERIFY_PAUSE: Duration = Duration::from_millis(100);

/// Why a replica can't be discarded now.
struct Refusal {
    why: String,
    /// Whether the reason is that another replica is still verifying its data, so that a retry may soon succeed.
    is_verifying: bool,
}

/// The result of a request for a rebuild.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Accepted,
    Verifying,
    Refused,
}

/// Checks that a node's replica can be discarded: the group has a leader, and all other replicas are up and have
/// read all their data without finding damage.
pub(crate) async fn check(cluster: &Cluster, state: &PartitionState, node: NodeId) -> Result<(), ApiError> {
    verify_others(cluster, state, node).await.map_err(|Refusal { why, .. }| {
        ApiError::new(Reason::MoveRefused, format!("what node {node} has of the partition may be needed: {why}"))
    })
}

async fn verify_others(cluster: &Cluster, state: &PartitionState, node: NodeId) -> Result<(), Refusal> {
    let refused = |why: String| Err(Refusal { why, is_verifying: false });
    if cluster.router.leader(state.group).is_none() {
        return refused("no leader is known".to_owned());
    }
    for other in state.replicas.iter().map(|replica| replica.node).filter(|other| *other != node) {
        let Some(status) = status_of(cluster, other).await.filter(|_| cluster.is_up(other)) else {
            return refused(format!("node {other}, which holds another replica, is down"));
        };
        if status.unsound_group_ids.contains(&state.group.get()) {
            return refused(format!("the replica of node {other} isn't sound either"));
        }
    }
    // The other replicas must read all their data first. Hidden damage would otherwise show only when their log is
    // copied, after this replica has stopped voting.
    let verify = |other: Replica| async move { (other.node, cluster.router.groups().verify(state.group, other).await) };
    let verdicts: Vec<_> = state.replicas.iter().copied().filter(|other| other.node != node).map(verify).collect();
    for (other, verdict) in join_all(verdicts).await {
        match verdict {
            Verdict::Intact => {}
            Verdict::InProgress => {
                let why = format!("node {other} is still verifying its replica; try again");
                return Err(Refusal { why, is_verifying: true });
            }
            Verdict::Damaged => return refused(format!("the replica of node {other} is damaged too")),
            Verdict::Unreachable => return refused(format!("node {other}, which holds another replica, is down")),
        }
    }
    Ok(())
}

/// Requests the rebuild of this node's damaged replicas, running or not, for as long as the node runs.
pub(crate) async fn run(cluster: Arc<Cluster>, storage: Storage, readiness: Readiness) {
    let mut maps = cluster.map.watch();
    let mut damaged = storage.damaged();
    let rebuilder = Rebuilder { cluster, storage, failures: Repeats::default() };
    loop {
        let map = Arc::clone(&maps.borrow_and_update());
        let has_damage = !damaged.borrow_and_update().is_empty();
        // A map recovered from the last run may show replicas that were removed long ago.
        let is_current = readiness.is_registered_before(map.version);
        let is_verifying = has_damage && is_current && rebuilder.request_some(&map).await;
        let pause = if is_verifying || !is_current { VERIFY_PAUSE } else { REBUILD_RETRY_PAUSE };
        tokio::select! {
            changed = maps.changed() => if changed.is_err() { return },
            changed = damaged.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause), if has_damage => {}
        }
    }
}

struct Rebuilder {
    cluster: Arc<Cluster>,
    storage: Storage,
    failures: Repeats,
}

impl Rebuilder {
    /// Requests as many rebuilds as the limit on moves allows. Returns whether any waits for a verification.
    ///
    /// A verification counts as a move: the other nodes would otherwise read all partitions at once, and the results
    /// would expire before their turn.
    async fn request_some(&self, map: &ClusterMap) -> bool {
        let node = self.cluster.node;
        let joining = map.groups().filter_map(|state| state.moving?.joining);
        let mut under_way = joining.filter(|it| it.node == node).count();
        let mut is_verifying = false;
        let here: Vec<_> = map.replicas_on(node).collect();
        for local in here {
            // Cancelling the move of a damaged joining replica frees a slot, so the limit doesn't apply.
            let is_joining = local.state.moving.and_then(|it| it.joining).is_some_and(|it| it.id == local.replica);
            if is_joining || under_way < MOVES_AT_ONCE {
                let outcome = self.request(local.state, local.replica, is_joining).await;
                under_way += usize::from(!is_joining && outcome != Outcome::Refused);
                is_verifying |= outcome == Outcome::Verifying;
            }
        }
        is_verifying
    }

    /// Requests the rebuild of a local replica if it is damaged. Idempotent.
    async fn request(&self, state: &PartitionState, replica: ReplicaId, is_joining: bool) -> Outcome {
        let group = state.group;
        let node = self.cluster.node;
        let current_damage = || self.storage.damaged().borrow().get(&replica).cloned();
        let Some(damage) = current_damage() else { return Outcome::Refused };
        let report = |why: &str| {
            if let Some(times) = self.failures.note(0, &format!("{replica} {why}")) {
                error!(%group, %replica, %damage, why, times, "replica is damaged and can't be rebuilt yet, retrying");
            }
        };

        let command = if is_joining {
            // Cancelling the move deletes the replica. The balancer then adds a new one.
            ReplicaCommand::CancelMove { group }
        } else {
            // If the group has a leader without this replica, the others form a majority.
            if let Err(Refusal { why, is_verifying }) = verify_others(&self.cluster, state, node).await {
                report(&why);
                return if is_verifying { Outcome::Verifying } else { Outcome::Refused };
            }
            // Meanwhile a peer may have supplied the missing entries, or the replica may have been replaced.
            if current_damage().is_none() {
                return Outcome::Refused;
            }
            ReplicaCommand::Move { group, join: Some(node), leave: Some(node) }
        };

        match self.cluster.change(&MetaCommand::Replicas(command), Deadline::after(REQUEST_TIME_MAX)).await {
            Ok(_) => {
                error!(%group, %replica, %damage, "replica is damaged; rebuilding it from the other replicas");
                Outcome::Accepted
            }
            Err(error) => {
                report(error.message());
                Outcome::Refused
            }
        }
    }
}
