//! [`Siblings`]: the state that the dispatch actors of one partition share during one term.

use std::sync::{Arc, OnceLock};

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use quorate_consensus::RaftGroup;
use quorate_model::partition::subscription::Subscriptions;
use quorate_model::partition::subscription::deliver::{DispatchLimits, Loans, Use};
use quorate_model::{PartitionCommand, Reply, SubscriptionId};
use tokio::time::timeout;
use tokio_util::sync::DropGuard;

use super::decoded::DecodedBatches;
use super::records::Records;
use super::scanner::Scanner;
use crate::platform::background::spawn_scoped;
use crate::platform::limits::SETTLEMENT_TIMEOUT;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;

/// A release of delayed messages. Resolves to whether it was committed.
pub(super) type Release = Shared<BoxFuture<'static, bool>>;

pub(super) struct Siblings {
    cluster: Arc<Cluster>,
    group: RaftGroup,
    partition: Partition,
    decoded: DecodedBatches,
    pub(super) term: u64,
    /// The partition's scanner, which starts at its first use. Dropping the guard stops its task.
    scanner: OnceLock<(Arc<Scanner>, DropGuard)>,
    loans: Mutex<Loans>,
    /// The last release, and the time up to which it releases messages.
    release: Mutex<Option<(u64, Release)>>,
}

/// Lets one actor borrow the parts of the partition's limits that the other subscriptions don't use. Dropping it
/// returns what was borrowed.
pub(super) struct Loan {
    siblings: Arc<Siblings>,
    subscription: SubscriptionId,
}

impl Siblings {
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        group: &RaftGroup,
        term: u64,
        partition: &Partition,
        decoded: &DecodedBatches,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            group: group.clone(),
            partition: partition.clone(),
            decoded: decoded.clone(),
            term,
            scanner: OnceLock::new(),
            loans: Mutex::default(),
            release: Mutex::default(),
        })
    }

    /// Whether this state belongs to the given replica, rather than to an earlier replica of the partition on this
    /// node.
    pub(super) fn is_of(&self, group: &RaftGroup) -> bool {
        self.group.replica() == group.replica()
    }

    /// A reader of the partition; see [`Records::new`].
    pub(super) fn records(&self, uses_append_time: bool) -> Records {
        Records::new(self.group.clone(), self.partition.id, self.partition.label(), &self.decoded, uses_append_time)
    }

    pub(super) fn scanner(&self) -> &Arc<Scanner> {
        let start = || {
            let scanner = Arc::new(Scanner::new(&self.cluster, &self.group, &self.partition));
            let stopping = self.cluster.draining.child_token();
            let context = (Arc::clone(&scanner), self.group.clone(), self.partition.clone(), self.decoded.clone());
            let tasks = self.cluster.background.until(stopping.clone());
            tasks.spawn("filter_scan", context, |(scanner, group, partition, decoded)| {
                scanner.run(Records::new(group, partition.id, partition.label(), &decoded, false))
            });
            (scanner, stopping.drop_guard())
        };
        &self.scanner.get_or_init(start).0
    }

    /// Proposes a release of the delayed messages that are due at `now_ms`. If another actor's release is still in
    /// flight and covers `due_ms`, returns that one instead.
    pub(super) fn release(&self, due_ms: u64, now_ms: u64) -> Release {
        let mut last = self.release.lock();
        if let Some((_, release)) = last.as_ref().filter(|(time_ms, it)| *time_ms >= due_ms && it.peek().is_none()) {
            return release.clone();
        }
        let group = self.group.clone();
        let command = PartitionCommand::Release { time_ms: now_ms }.encode();
        // The proposal runs in a task of its own, so that it proceeds while the actors read messages.
        let proposing = spawn_scoped(async move { timeout(SETTLEMENT_TIMEOUT, group.propose(command)).await });
        let release = proposing.map(|reply| matches!(reply, Ok(Ok(Ok(Reply::Released(_)))))).boxed().shared();
        last.insert((now_ms, release)).1.clone()
    }

    pub(super) fn loan(self: &Arc<Self>, subscription: SubscriptionId) -> Loan {
        Loan { siblings: Arc::clone(self), subscription }
    }
}

impl Loan {
    pub(super) fn limits(&self, all: &Subscriptions, used: Use) -> DispatchLimits {
        self.siblings.loans.lock().limits(all, self.subscription, used)
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.siblings.loans.lock().end(self.subscription);
    }
}
