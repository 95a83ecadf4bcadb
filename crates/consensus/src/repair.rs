//! Repair between replicas (docs/design/repair.md): fetches copies of unreadable log entries, and verifies the other
//! replicas of a group before one is deleted. Both work without a leader or a quorum.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::stream::{self, BoxStream, FuturesUnordered, StreamExt as _};
use quorate_model::{GroupId, Replica, ReplicaId};
use quorate_proto::internal::{self as wire, envelope::Body};
use quorate_storage::{EntrySource, Fetched, RaftLog, StorageError};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::codec;
use crate::groups::{GroupSpec, Inner, RaftGroups};
use crate::network::Class;
use crate::network::link::LinkError;

/// Timeout for a peer's answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request waits for a verification to end.
const VERIFY_WAIT: Duration = Duration::from_secs(2);
/// Minimum time for which a verification stays valid. A slow one stays valid for twice its duration, so that it doesn't
/// expire while another replica is still reading.
const VERIFIED_FOR_MIN: Duration = Duration::from_secs(600);

/// The result of reading all data of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The replica can read all its data.
    Intact,
    /// The replica is still reading.
    InProgress,
    /// The replica is closed, or has damage that it couldn't repair.
    Damaged,
    /// The replica's node didn't answer.
    Unreachable,
}

/// The state of a replica's verification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Verification {
    /// The replica must be read before it can be called intact.
    #[default]
    Due,
    Running,
    /// The last verification found no damage, and need not be repeated before this time.
    ValidUntil(Instant),
}

/// The other replicas of one group, as the source from which the log fetches copies of unreadable entries.
pub(crate) struct OtherReplicas {
    pub(crate) groups: Weak<Inner>,
    pub(crate) spec: GroupSpec,
}

impl EntrySource for OtherReplicas {
    fn fetch(&self, index: u64) -> BoxStream<'static, Fetched> {
        let Some(groups) = self.groups.upgrade().map(RaftGroups::from_inner) else {
            return stream::iter([Fetched::Unreachable]).boxed();
        };
        let group = self.spec.group;
        let known = match groups.get(group) {
            Some(open) => [open.placement(), open.members()].concat(),
            None => self.spec.placement.clone(),
        };
        let others = known.into_iter().filter(|other| other.id != self.spec.replica);
        let others: BTreeMap<_, _> = others.map(|other| (other.id, other.node)).collect();
        let calls = others
            .into_iter()
            .map(|(replica, node)| fetch(groups.clone(), group, Replica { id: replica, node }, index));
        calls.collect::<FuturesUnordered<_>>().boxed()
    }
}

async fn fetch(groups: RaftGroups, group: GroupId, from: Replica, index: u64) -> Fetched {
    // During a rebuild, this node also has the rows of the replica that is being replaced.
    if from.node.get() == groups.peers().me().node {
        return groups.storage().entry_for_peer(from.id, index).await;
    }
    let link = groups.peers().link(from.node.get(), Class::Data);
    let request = Body::FetchEntry(wire::FetchEntry { index });
    match timeout(CALL_TIMEOUT, link.call(group.get(), from.id.get(), request)).await {
        Ok(Ok(Body::FetchEntryReply(wire::FetchEntryReply { entry: Some(entry), is_committed }))) => {
            codec::wire_to_stored(entry).map_or(Fetched::Missing, |entry| Fetched::Entry { entry, is_committed })
        }
        Ok(Ok(_) | Err(LinkError::Refused { .. })) => Fetched::Missing,
        Ok(Err(_)) | Err(_) => Fetched::Unreachable,
    }
}

/// Answers a peer's `FetchEntry` or `VerifyReplica`.
pub(crate) async fn answer(groups: &RaftGroups, group: GroupId, replica: ReplicaId, request: Body) -> Body {
    if let Body::FetchEntry(wire::FetchEntry { index }) = request {
        return Body::FetchEntryReply(match groups.storage().entry_for_peer(replica, index).await {
            Fetched::Entry { entry, is_committed } => {
                wire::FetchEntryReply { entry: Some(codec::stored_to_wire(entry)), is_committed }
            }
            Fetched::Missing | Fetched::Unreachable => wire::FetchEntryReply::default(),
        });
    }
    let verdict = groups.verify_here(group, replica).await;
    let is_intact = verdict == Verdict::Intact;
    let is_in_progress = verdict == Verdict::InProgress;
    Body::VerifyReplicaReply(wire::VerifyReplicaReply { is_intact, is_in_progress })
}

impl RaftGroups {
    /// Whether this node has the replica open, and knows of no damage to it.
    #[must_use]
    pub fn is_sound(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.get(group).is_some_and(|open| open.replica() == replica && !open.running().is_rebuilding())
            && !self.storage().has_damage(replica)
    }

    /// Stops a replica for good, but keeps its rows as a source for repairs. Call it only for a replica that the
    /// cluster map has replaced, and not while its group is being opened.
    pub async fn retire(&self, group: GroupId, replica: ReplicaId) {
        if self.get(group).is_some_and(|open| open.replica() == replica) {
            self.close(group).await;
        }
        self.storage().retire_replica(replica);
    }

    /// Stops a replica whose topic was lost in a restore, and keeps its rows as a diverged copy.
    ///
    /// # Errors
    /// If the rows can't be moved.
    pub async fn keep_as_diverged(&self, group: GroupId, replica: ReplicaId) -> Result<(), StorageError> {
        self.retire(group, replica).await;
        self.storage().begin_diverged_copy(group, replica, self.peers().env().wall_clock_ms(), None).await?;
        self.storage().complete_diverged_copy(replica).await?;
        self.destroy(group, replica).await
    }

    /// Has a replica on any node read all its data, and repair what it can. Repeat the call while it is in progress.
    pub async fn verify(&self, group: GroupId, replica: Replica) -> Verdict {
        if replica.node.get() == self.peers().me().node {
            return self.verify_here(group, replica.id).await;
        }
        let link = self.peers().link(replica.node.get(), Class::Control);
        let request = Body::VerifyReplica(wire::VerifyReplica {});
        match timeout(CALL_TIMEOUT, link.call(group.get(), replica.id.get(), request)).await {
            Ok(Ok(Body::VerifyReplicaReply(reply))) if reply.is_intact => Verdict::Intact,
            Ok(Ok(Body::VerifyReplicaReply(reply))) if reply.is_in_progress => Verdict::InProgress,
            Ok(Ok(_) | Err(LinkError::Refused { .. })) => Verdict::Damaged,
            Ok(Err(_)) | Err(_) => Verdict::Unreachable,
        }
    }

    async fn verify_here(&self, group: GroupId, replica: ReplicaId) -> Verdict {
        let Some(open) = self.get(group).filter(|_| self.is_sound(group, replica)) else { return Verdict::Damaged };
        let running = open.running();
        let mut state = running.verification.subscribe();
        let begins = running.verification.send_if_modified(|state| {
            let is_due = match *state {
                Verification::Due => true,
                Verification::Running => false,
                Verification::ValidUntil(until) => until <= Instant::now(),
            };
            if is_due {
                *state = Verification::Running;
            }
            is_due
        });
        if begins {
            let guard = VerificationGuard::new(Arc::clone(&running.verification));
            let verifying = run_verification(running.log.clone(), guard);
            self.tasks().spawn("raft_verification", verifying);
        }
        let _ = timeout(VERIFY_WAIT, state.wait_for(|state| *state != Verification::Running)).await;
        let state = *state.borrow();
        match state {
            Verification::Running => Verdict::InProgress,
            Verification::ValidUntil(_) if self.is_sound(group, replica) => Verdict::Intact,
            Verification::ValidUntil(_) | Verification::Due => Verdict::Damaged,
        }
    }
}

/// Ends the state [`Verification::Running`] when it is dropped. If the task panics or is cancelled before it has a
/// result, the verification is due again, so that the next request starts another one.
struct VerificationGuard {
    state: Arc<watch::Sender<Verification>>,
    result: Verification,
}

impl VerificationGuard {
    fn new(state: Arc<watch::Sender<Verification>>) -> Self {
        Self { state, result: Verification::Due }
    }

    fn set_result(&mut self, result: Verification) {
        self.result = result;
    }
}

impl Drop for VerificationGuard {
    fn drop(&mut self) {
        self.state.send_replace(self.result);
    }
}

async fn run_verification(log: RaftLog, mut guard: VerificationGuard) {
    let began = Instant::now();
    let mut scrub = log.verify();
    let read_all = async {
        while scrub.step().await?.is_some() {}
        Ok::<_, StorageError>(log.has_damage())
    };
    guard.set_result(match read_all.await {
        Ok(false) => Verification::ValidUntil(Instant::now() + VERIFIED_FOR_MIN.max(2 * began.elapsed())),
        Ok(true) | Err(_) => Verification::Due,
    });
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Handle;

    use super::*;
    use crate::tasks::Tasks;

    #[tokio::test]
    async fn a_verification_whose_task_panics_is_due_again() {
        let state = Arc::new(watch::Sender::new(Verification::Running));
        let guard = VerificationGuard::new(Arc::clone(&state));
        let task = Tasks::new(Handle::current()).spawn::<()>("raft_verification", async move {
            let _guard = guard;
            panic!("the verification has a bug");
        });

        assert!(task.await.is_err_and(|error| error.is_panic()));
        assert_eq!(*state.borrow(), Verification::Due);
    }
}
