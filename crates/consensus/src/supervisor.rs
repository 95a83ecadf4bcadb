//! Supervises one group: publishes its leadership, and rebuilds it from disk when its Raft core panics
//! or hangs. openraft never restarts a core, and has known panics (openraft #2116). A storage error stops the whole
//! process instead: a disk that failed once can't be trusted, and peers notice an exit at once. An unreadable log entry
//! stops only this replica, which is reopened until a peer has supplied the entry. With other damage the replica is
//! marked as given up, and the node restarts without it. A replica that has diverged is emptied before it is rebuilt.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::Fatal;
use quorate_storage::{EntryId, StorageError};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::group::{Progress, RaftGroup};
use crate::groups::{GroupSpec, OpenGroupError, RaftGroups};
use crate::types::{NO_REPLICA, Vote};
use crate::{codec, initialization, watchdog};

/// Initial delay before a rebuild. Doubles up to the maximum.
const REBUILD_DELAY_MIN: Duration = Duration::from_millis(50);
const REBUILD_DELAY_MAX: Duration = Duration::from_secs(5);
/// Poll interval while waiting for the old state machine to be dropped.
const GONE_POLL: Duration = Duration::from_millis(5);
/// Timeout for the old state machine to be dropped. It only has to finish its current apply.
const GONE_TIMEOUT: Duration = Duration::from_secs(10);

/// Supervises a replica until it is closed. The rare steps are boxed, because their futures would otherwise add 15 KiB
/// to the memory of every replica.
pub(crate) async fn run(groups: RaftGroups, group: RaftGroup, spec: GroupSpec, mut closing: watch::Receiver<bool>) {
    let mut delay = REBUILD_DELAY_MIN;
    loop {
        let started = Instant::now();
        follow_leadership(&group, &mut closing).await;
        if *closing.borrow() {
            return;
        }

        match group.stop_reason() {
            _ if group.running().diverged.get().is_some() => {}
            Some(Fatal::StorageError(error)) if group.running().failed_read.get().is_some() => {
                tracing::error!(group = %group.id(), %error, "Raft needs an unreadable entry, reopening the replica");
            }
            Some(Fatal::StorageError(error)) => {
                tracing::error!(group = %group.id(), %error, "storage failed");
                Box::pin(give_up_damaged(&groups, &group)).await;
                return groups.report_failure(format!("group {}: {error}", group.id()));
            }
            // A leadership transfer that times out stops the core on purpose, and so does a missing first entry.
            Some(Fatal::Stopped) => tracing::warn!(group = %group.id(), "group was stopped, restarting it from disk"),
            reason => tracing::error!(group = %group.id(), ?reason, "group died, rebuilding it from disk"),
        }

        // Reset the back-off if the group ran long enough not to be in a crash loop.
        delay = if started.elapsed() > REBUILD_DELAY_MAX { REBUILD_DELAY_MIN } else { delay };
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            _ = closing.changed() => return,
        }
        delay = (delay * 2).min(REBUILD_DELAY_MAX);

        if let Err(error) = Box::pin(rebuild(&groups, &group, &spec, &mut closing)).await {
            tracing::error!(group = %group.id(), %error, "group could not be rebuilt");
            if error.is_damage() && groups.storage().unreadable_entries().contains_key(&spec.replica) {
                continue;
            }
            Box::pin(give_up_damaged(&groups, &group)).await;
            return groups.report_failure(error.to_string());
        }
    }
}

/// Marks a damaged replica as given up. Otherwise Raft would read the same data after the restart, and stop the node
/// again.
async fn give_up_damaged(groups: &RaftGroups, group: &RaftGroup) {
    let damage = groups.storage().damaged().borrow().get(&group.replica()).cloned();
    let Some(damage) = damage else { return };
    if let Err(error) = groups.storage().give_up(group.replica(), &damage).await {
        tracing::error!(group = %group.id(), %error, "the damage can't be noted");
    }
}

/// Publishes leadership changes until the core ends or the group is closed. Aborts a core that hangs.
async fn follow_leadership(group: &RaftGroup, closing: &mut watch::Receiver<bool>) {
    let mut server = group.raft().server_metrics();
    let mut hung = pin!(watchdog::until_hung(group));
    loop {
        group.refresh_leadership();
        tokio::select! {
            changed = server.changed() => if changed.is_err() { break },
            _ = closing.changed() => break,
            () = &mut hung => {
                tracing::error!(group = %group.id(), "the Raft core does not answer, aborting it");
                group.running().tasks.abort();
                break;
            }
        }
    }
    group.refresh_leadership();
}

/// Replaces the replica's stopped Raft instance by a new one from disk. A replica that has diverged is emptied first.
async fn rebuild(
    groups: &RaftGroups,
    group: &RaftGroup,
    spec: &GroupSpec,
    closing: &mut watch::Receiver<bool>,
) -> Result<(), OpenGroupError> {
    // The old instance's remaining tasks must end before the new one reads the disk.
    let _ = group.raft().shutdown().await;
    let is_gone = tokio::select! {
        is_gone = machine_is_gone_despite_disk(groups, group) => is_gone,
        _ = closing.changed() => return Ok(()),
    };
    if !is_gone {
        let reason = "the state machine of the dead incarnation does not stop".to_owned();
        return Err(OpenGroupError::State { group: spec.group, reason });
    }

    initialization::add_first_entry(group, spec);
    group.running().log.close();
    // Flush the old instance's queued writes before the new one reads.
    let written = groups.storage().commit(Vec::new()).await;
    let failed = |source| OpenGroupError::Storage { group: spec.group, source };
    written.map_err(failed)?;

    if let Some(required) = group.running().diverged.get() {
        begin_diverged_copy(groups, group, *required).await.map_err(failed)?;
        tokio::select! {
            moved = groups.storage().complete_diverged_copy(spec.replica) => moved.map_err(failed)?,
            // The node's next start finishes moving the rows.
            _ = closing.changed() => return Ok(()),
        }
    }

    let running = groups.start(spec, group.published()).await?;
    let is_emptied = running.is_rebuilding();
    group.replace_running(running);
    // The leader may be backing off from this replica, so it is told that the replica has opened again.
    if is_emptied {
        groups.peers().detector().group_opened(spec.group, &groups.peers().nodes());
    }
    Ok(())
}

/// Records that the rows of a stopped replica become a diverged copy, and stops serving them.
async fn begin_diverged_copy(
    groups: &RaftGroups,
    group: &RaftGroup,
    required: Option<EntryId>,
) -> Result<(), StorageError> {
    let running = group.running();
    let required = required.or(running.log.bounds().last).max(running.required_entry);
    let required = required.unwrap_or(EntryId { term: 0, index: 0 });
    let voted = running.log.vote().and_then(|vote| codec::vote_from_bytes(&vote).ok());
    // A new term makes the leader forget which entries this replica has confirmed.
    let term = voted.map_or(0, |vote| vote.leader_id.term).max(required.term) + 1;
    let successor = Some((codec::vote_to_bytes(&Vote::new(term, NO_REPLICA)), required));
    group.published().progress.send_replace(Progress::default());
    group.published().aborted.clear();
    group.published().blocks.clear();
    running.log.forget_entries();
    let now_ms = groups.peers().env().wall_clock_ms();
    groups.storage().begin_diverged_copy(group.id(), group.replica(), now_ms, successor).await
}

/// Like [`machine_is_gone`], but the timeout counts only while the disk works: the last apply may wait for it.
async fn machine_is_gone_despite_disk(groups: &RaftGroups, group: &RaftGroup) -> bool {
    let mut disk_has_worked = false;
    while !machine_is_gone(group).await {
        let began = Instant::now();
        let is_synced = groups.storage().commit(Vec::new()).await.is_ok();
        let disk_works = began.elapsed() < GONE_TIMEOUT / 10;
        if !is_synced || (disk_works && disk_has_worked) {
            return false;
        }
        disk_has_worked = disk_works;
    }
    true
}

/// Waits until the state machine of a stopped group has been dropped: openraft doesn't join its worker, which
/// may still write.
pub(crate) async fn machine_is_gone(group: &RaftGroup) -> bool {
    let deadline = Instant::now() + GONE_TIMEOUT;
    while Arc::strong_count(group.published()) > 1 {
        if Instant::now() > deadline {
            return false;
        }
        tokio::time::sleep(GONE_POLL).await;
    }
    true
}
