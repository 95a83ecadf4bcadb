//! Detects a Raft core or state machine worker that waits forever, so that the supervisor can rebuild the group.
//!
//! A task that blocks its thread is detected too, but can't be aborted.

use std::cell::RefCell;
use std::pin::pin;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use crate::group::RaftGroup;

/// Time between two probes of a group. Long, because idle groups should cost almost nothing.
const PROBE_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 30 });

/// How long a probe may wait while the disk works and nothing is applied.
const PROBE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 3 } else { 20 });

tokio::task_local! {
    static SPAWNED: RefCell<Vec<AbortHandle>>;
}

/// The tasks that openraft starts with a group. Its own shutdown only asks them to stop, which a hung task never does.
pub(crate) struct CoreTasks(Vec<AbortHandle>);

impl CoreTasks {
    /// Runs `start`, and collects the tasks that openraft spawns in it.
    pub(crate) async fn started_by<T>(start: impl Future<Output = T>) -> (T, Self) {
        let collect = async { (start.await, Self(SPAWNED.with(RefCell::take))) };
        SPAWNED.scope(RefCell::default(), collect).await
    }

    /// Records a task that openraft has spawned. Does nothing outside [`CoreTasks::started_by`].
    pub(crate) fn note(task: impl FnOnce() -> AbortHandle) {
        let _ = SPAWNED.try_with(|spawned| spawned.borrow_mut().push(task()));
    }

    pub(crate) fn abort(&self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}

/// Probes the group at intervals, and returns once it is hung.
pub(crate) async fn until_hung(group: &RaftGroup) {
    // Group ids are consecutive, so this spreads the probes of a node's groups over the interval.
    sleep(PROBE_INTERVAL * u32::from(group.id().get().to_le_bytes()[0]) / 256).await;
    loop {
        sleep(PROBE_INTERVAL).await;
        // Boxed, so that the probe takes no memory between two runs.
        if Box::pin(is_hung(group)).await {
            return;
        }
    }
}

/// Sends a probe through the core to the state machine. A group that waits for the disk or applies a backlog is slow,
/// not hung. A stopped core fails the probe at once, and the supervisor notices that by itself.
async fn is_hung(group: &RaftGroup) -> bool {
    let running = group.running();
    let applied = || group.progress().borrow().applied_index;
    let mut probe = pin!(running.raft.with_state_machine(|_| std::future::ready(()).boxed()));
    if timeout(PROBE_TIMEOUT, &mut probe).await.is_ok() {
        return false;
    }
    // The first timeout also expires when the whole process was paused, so it only starts the real check.
    loop {
        let before = applied();
        if running.store.synced().await.is_err() || timeout(PROBE_TIMEOUT, &mut probe).await.is_ok() {
            return false;
        }
        let disk_works = timeout(PROBE_TIMEOUT / 10, running.store.synced()).await.is_ok();
        if disk_works && applied() == before {
            return probe.now_or_never().is_none();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;

    use openraft::async_runtime::WatchReceiver as _;

    use super::*;
    use crate::cluster_tests::{Cluster, NODES, TEST_TIMEOUT, wait_until_end};

    #[tokio::test(flavor = "multi_thread")]
    async fn the_watchdog_rebuilds_only_the_hung_replica() {
        let cluster = Cluster::start().await;
        let leader = cluster.leader().await;
        cluster.publish(leader, "before").await.unwrap();
        let follower = NODES.into_iter().find(|node| *node != leader).unwrap();
        let hung = cluster.group(follower);
        let healthy = cluster.group(leader);
        wait_until_end(&hung, 1).await;
        let hung_before = hung.running();
        let healthy_before = healthy.running();

        let raft = hung.raft();
        let call = tokio::spawn(async move { raft.with_state_machine(|_| std::future::pending::<()>().boxed()).await });
        assert!(timeout(TEST_TIMEOUT, call).await.expect("the hang is not noticed").unwrap().is_err());

        cluster.publish(leader, "after").await.unwrap();
        wait_until_end(&hung, 2).await;
        assert!(!Arc::ptr_eq(&hung_before, &hung.running()));
        assert!(Arc::ptr_eq(&healthy_before, &healthy.running()));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn aborting_a_groups_tasks_stops_its_raft_core() {
        let cluster = Cluster::start().await;
        let running = cluster.group(cluster.leader().await).running();
        let mut metrics = running.raft.server_metrics();
        running.tasks.abort();
        let ended = async { while metrics.changed().await.is_ok() {} };
        timeout(TEST_TIMEOUT, ended).await.expect("the core still runs");
        // A core that stops by itself records the reason in its metrics; an aborted one doesn't.
        assert!(running.raft.metrics().borrow_watched().running_state.is_ok());
    }
}
