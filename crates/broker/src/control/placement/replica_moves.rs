//! Executes the replica moves in the cluster map: each group's leader changes its voters step by step, then reports
//! completion to the metadata group. All progress is stored in the map and the group, so a new leader can resume.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_consensus::{Change, ChangeError, Incoming, RaftGroup};
use quorate_model::{MetaCommand, MetaReply, Move, PartitionState, ReplicaCommand, ReplicaId};
use tokio::time::Instant;
use tracing::{debug, info};

use crate::control::membership::readiness::Readiness;
use crate::platform::background::{Background, Wake, report, report_cause};
use crate::platform::deadline::Deadline;
use crate::platform::limits::{MOVE_PERIOD, MOVES_AT_ONCE, PEER_CALL_TIMEOUT, REQUEST_TIME_MAX};
use crate::routing::cluster::Cluster;

/// Pause between two steps of one move.
const STEP_PAUSE: Duration = Duration::from_millis(10);
/// The most steps of one move before the map is checked again.
const STEPS_AT_ONCE: usize = 8;

pub(crate) fn start(tasks: &Background, cluster: &Arc<Cluster>, readiness: &Readiness) {
    let context = (Arc::clone(cluster), readiness.clone());
    tasks.follow("replica_moves", cluster.map.watch(), context, |(cluster, readiness), (): &mut ()| {
        Box::pin(resume_all(cluster, readiness))
    });
}

/// Continues the moves of the groups that this node leads.
async fn resume_all(cluster: &Arc<Cluster>, readiness: &Readiness) -> Wake {
    let map = cluster.map.current();
    if map.move_count() == 0 {
        return Wake::OnChange;
    }

    // A map recovered from the last run may show moves that finished long ago.
    let is_current = readiness.is_registered_before(map.version);
    let moving: Vec<PartitionState> = map.groups().filter(|state| state.moving.is_some()).cloned().collect();
    let led = moving.into_iter().filter(|_| is_current).filter_map(|state| {
        let group = cluster.router.groups().get(state.group)?;
        group.leadership().is_self.then_some((group, state))
    });
    let led: Vec<(RaftGroup, PartitionState)> = led.collect();

    stream::iter(led)
        .for_each_concurrent(MOVES_AT_ONCE, |(group, state)| {
            let cluster = Arc::clone(cluster);
            async move { resume(&cluster, group, &state).await }
        })
        .await;
    // Also poll, because leadership changes without a new map.
    Wake::OnChangeOrAt(Instant::now() + MOVE_PERIOD)
}

/// Advances a move until it has to wait. A failed step is retried, here or by the next leader.
async fn resume(cluster: &Cluster, group: RaftGroup, state: &PartitionState) {
    let target = state.target();
    let incoming = state.moving.and_then(incoming);
    for _ in 0..STEPS_AT_ONCE {
        let changed = group.change_replicas(&target, incoming).await;
        // Nodes that are down have findings of their own.
        let is_expected = |error: &&ChangeError| matches!(error, ChangeError::NotLeader | ChangeError::NoMajority);
        let failure = changed.as_ref().err().filter(|error| !is_expected(error) && group.has_working_leader());
        report_cause(&format_args!("group {}", group.id()), failure.map(ToString::to_string).as_deref());
        match changed {
            Ok(Change::Done) => {
                return report_moved(cluster, state, target.iter().map(|replica| replica.id).collect()).await;
            }
            Ok(Change::UnderWay) => tokio::time::sleep(STEP_PAUSE).await,
            Ok(Change::CatchingUp { entries }) => {
                return debug!(group = %group.id(), entries, "a replica that joins is catching up");
            }
            Err(error) => return debug!(group = %group.id(), %error, "replicas can't be changed now"),
        }
    }
}

/// The replica that takes another's vote in a move. A move that only adds or only removes a replica has none.
fn incoming(moving: Move) -> Option<Incoming> {
    let old = moving.leaving?;
    if moving.turned_back {
        return Some(Incoming::Returning(old.id));
    }
    moving.joining.map(|new| Incoming::New(new.id))
}

/// Tells the metadata group that a move is finished, and which replicas vote now.
async fn report_moved(cluster: &Cluster, state: &PartitionState, mut voters: Vec<ReplicaId>) {
    voters.sort_unstable();
    let group = state.group;
    let nodes: Vec<u64> = state.target().iter().map(|replica| replica.node.get()).collect();
    let moved = MetaCommand::Replicas(ReplicaCommand::Moved { group, voters });
    let result = cluster.change(&moved, Deadline::after(REQUEST_TIME_MAX)).await;
    report("the metadata", &result);
    let Ok(reply) = result else { return };
    info!(%group, ?nodes, "replica moved");
    // Wait for the new map, or the move would seem to be still in progress.
    if let MetaReply::Updated { version } = reply {
        cluster.map.reaching(version, Deadline::after(PEER_CALL_TIMEOUT)).await;
    }
}
