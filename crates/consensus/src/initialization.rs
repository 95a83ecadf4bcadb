//! Gives the replicas of a new group their first log entry, which lists the voters. It is the same on all of them.
//!
//! openraft doesn't initialize a replica that has voted. If the first leader fails before it has sent an entry, its
//! voters would know no members, and none could campaign. They write the entry themselves, while their core restarts.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::EntryPayload;
use quorate_model::Replica;
use quorate_storage::{Completion, EntryId};
use tokio::time::sleep;

use crate::codec;
use crate::detection::DetectionSettings;
use crate::group::RaftGroup;
use crate::groups::GroupSpec;
use crate::types::{Entry, Member, Membership};

/// Initializes a new group. The preferred replica does so at once, the others after a delay if it hasn't.
pub(crate) async fn run(group: RaftGroup, spec: GroupSpec, detection: DetectionSettings) {
    let Some(rank) = initial_rank(&spec) else { return };
    sleep(initialize_delay(detection, rank)).await;
    create(group, spec.placement, detection).await;
}

/// Creates the group, also if this replica has already voted. Returns when it has an entry, or restarts to get one.
pub(crate) async fn create(group: RaftGroup, voters: Vec<Replica>, detection: DetectionSettings) {
    group.allow_initializing();
    Box::pin(group.create(&voters)).await;
    while lacks_first_entry(&group) && group.stop_reason().is_none() {
        sleep(initialize_delay(detection, 1)).await;
        if lacks_first_entry(&group) && !group.has_reachable_leader() {
            // The supervisor restarts the core.
            let _ = Box::pin(group.raft().shutdown()).await;
            return;
        }
    }
}

/// Appends the first entry to the log of an initial voter that has only voted. Its core must be stopped.
pub(crate) fn add_first_entry(group: &RaftGroup, spec: &GroupSpec) {
    if (initial_rank(spec).is_some() || group.may_initialize()) && lacks_first_entry(group) {
        let log_id = codec::entry_id_to_log_id(EntryId { term: 0, index: 0 });
        let payload = EntryPayload::Membership(Membership::from(members(&spec.placement)));
        group.running().log.append(vec![codec::entry_to_stored(Entry { log_id, payload })], Completion::None);
    }
}

/// The voters of a first entry.
pub(crate) fn members(replicas: &[Replica]) -> BTreeMap<u64, Member> {
    replicas.iter().map(|replica| (replica.id.get(), Member { node: replica.node.get() })).collect()
}

/// The replica's position among the initial voters, if it may initialize the group.
fn initial_rank(spec: &GroupSpec) -> Option<usize> {
    spec.placement.iter().position(|member| member.id == spec.replica).filter(|_| spec.is_new)
}

/// Whether the replica has voted, but has an empty log. A replica that was emptied to be rebuilt doesn't count, because
/// it must get its log from a leader.
fn lacks_first_entry(group: &RaftGroup) -> bool {
    let running = group.running();
    running.log.bounds().last.is_none() && running.log.vote().is_some() && !running.is_rebuilding()
}

/// How long the replica at `rank` in the placement waits for the earlier ones to initialize the group.
fn initialize_delay(detection: DetectionSettings, rank: usize) -> Duration {
    let rank = u32::try_from(rank).unwrap_or(u32::MAX);
    detection.suspect_after().saturating_mul(3).saturating_mul(rank)
}
