//! The handle of one replica of one Raft group.

mod deleted;
mod divergence;
mod errors;
mod lag;
mod leadership;
mod queue;
mod reading;
mod replicas;
mod status;
mod streams;
mod times;
mod voting;

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::ReadPolicy;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use openraft::errors::{ClientWriteError, Fatal, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::AppendEntriesRequest;
use parking_lot::{Mutex, RwLock};
use quorate_model::partition::subscription::DeadLetterOutbox;
use quorate_model::{ClusterMap, GroupId, NodeId, PartitionCommand, PartitionMachine, Replica, ReplicaId, Reply};
use quorate_storage::{EntryId, RaftLog, RecordReader, StateStore};
use tokio::sync::watch;
use tokio::time::Instant;

pub use errors::{ProposeError, ReadError};
pub use leadership::{BeforeTransfer, PreparedTransfer, TransferError};
pub use queue::{BacklogLimit, Counted, Exempt, QueueLimits};
pub use reading::Piece;
pub use replicas::{Change, ChangeError, Incoming};
pub use status::{Counts, GroupStatus, Leadership, Marks, Progress};
pub(crate) use voting::Restore;

use crate::apply::Published;
use crate::codec;
use crate::groups::{GroupSpec, LEASE_MS};
use crate::log_store::FailedRead;
use crate::network::peers::Peers;
use crate::repair::Verification;
use crate::types::{Command, LogId, Raft, Snapshot, Types, Vote};
use crate::voters::VoterSets;
use crate::watchdog::CoreTasks;

/// One replica of one group. Cheap to clone; stays valid while the supervisor rebuilds the group.
#[derive(Clone)]
pub struct RaftGroup {
    inner: Arc<Inner>,
}

struct Inner {
    id: GroupId,
    replica: ReplicaId,
    /// The replicas in order of leader preference.
    placement: RwLock<Vec<Replica>>,
    /// The voters, in placement order.
    members: watch::Sender<Vec<Replica>>,
    voter_sets: RwLock<VoterSets>,
    /// Keeps submissions in order. After a failed lease renewal, holds the earliest time for the next attempt.
    submit_lock: tokio::sync::Mutex<Option<Instant>>,
    /// See [`RaftGroup::lock_trims`].
    trim_lock: tokio::sync::Mutex<()>,
    running: RwLock<Arc<Running>>,
    published: Arc<Published>,
    leadership: watch::Sender<Leadership>,
    /// The last term whose leader's replica was removed. This replica doesn't follow that leader again.
    abandoned_term: AtomicU64,
    /// The last term whose leader is presumed lost, for example because it asked for votes. Cleared by its next append.
    doubted_term: AtomicU64,
    /// The last two samples of the leader's applied index, the older first.
    applied_samples: Mutex<[u64; 2]>,
    /// The end of the committed log at an earlier step of a membership change, and the time of that step.
    earlier_end: Mutex<Option<(Instant, u64)>>,
    /// The highest term in which an append has arrived, and the replica that sent it. The lock is also held while the
    /// leadership is published, so that concurrent updates stay in order.
    newest_leader: Mutex<(u64, u64)>,
    voting: voting::Voting,
    peers: Peers,
}

/// The parts of a replica that a rebuild replaces.
pub(crate) struct Running {
    pub(crate) raft: Raft,
    pub(crate) records: RecordReader,
    pub(crate) store: StateStore,
    pub(crate) tasks: CoreTasks,
    pub(crate) log: RaftLog,
    pub(crate) failed_read: FailedRead,
    pub(crate) verification: Arc<watch::Sender<Verification>>,
    /// Set if this replica was emptied to be rebuilt. It then votes only for candidates that have this entry, because
    /// it has forgotten the entries that it once confirmed.
    pub(crate) required_entry: Option<EntryId>,
    /// Set once the replica is found to have diverged; see [`RaftGroup::stop_diverged`].
    pub(crate) diverged: OnceLock<Option<EntryId>>,
    /// Whether the last comparison found that the replica differs from the others.
    pub(crate) differs: AtomicBool,
    /// The last term in which the leader's entries were checked against this replica's committed log.
    pub(crate) checked_term: AtomicU64,
}

impl Running {
    /// Installs a leader's snapshot, and returns this replica's vote. Skips the install if the log already has the
    /// snapshot's last entry. A leader with stale progress can send such a snapshot, and openraft would treat it as a
    /// step backwards.
    pub(crate) async fn install(&self, vote: Vote, snapshot: Snapshot) -> Result<Vote, String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let last = snapshot.meta.last_log_id;
        let has_it = move |state: &openraft::RaftState<Types>| {
            *state.vote_ref() == vote && last.is_some_and(|last| state.log_ids.get(last.index) == Some(last))
        };
        if self.raft.with_raft_state(has_it).await.map_err(|error| text(&error))? {
            // The leader treats the response as proof of durability.
            self.store.synced().await.map_err(|error| text(&error))?;
            return Ok(vote);
        }
        if let Some(last) = last {
            self.truncate_later_terms(vote, last).await.map_err(|error| text(&error))?;
        }
        let response = self.raft.install_full_snapshot(vote, snapshot).await.map_err(|error| text(&error))?;
        Ok(response.vote)
    }

    /// Removes the entries before a snapshot's `last` entry that have a later term. They were never committed. Raft
    /// allows them, but openraft asserts in `LogIdList::purge` that there are none.
    async fn truncate_later_terms(&self, vote: Vote, last: LogId) -> Result<(), Fatal<Types>> {
        let first_later = move |state: &openraft::RaftState<Types>| {
            let end = state.log_ids.last().filter(|end| end.index < last.index)?;
            (0..=end.index).rev().take_while(|index| state.log_ids.get(*index) > Some(last)).last()
        };
        if let Some(index) = self.raft.with_raft_state(first_later).await? {
            // A follower truncates its log from a previous entry that doesn't match.
            let prev_log_id = Some(LogId::new(last.leader_id, index));
            let request = AppendEntriesRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: None };
            let _conflict = self.raft.append_entries(request).await;
        }
        Ok(())
    }
}

/// The reply to a submitted command, once it is committed and applied.
pub type PendingReply = BoxFuture<'static, Result<Reply, ProposeError>>;

/// Timeout for a majority to confirm that this replica leads.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for a majority to renew the lease of an idle leader.
const LEASE_RENEWAL_TIMEOUT: Duration = Duration::from_millis(500);

impl RaftGroup {
    pub(crate) fn new(
        spec: &GroupSpec,
        running: Running,
        published: Arc<Published>,
        peers: Peers,
        restore: Option<Arc<Restore>>,
    ) -> Self {
        let voting = voting::Voting::new(restore);
        let leadership = watch::Sender::new(Leadership::default());
        let id = spec.group;
        let replica = spec.replica;
        let placement = RwLock::new(spec.placement.clone());
        let members = watch::Sender::new(Vec::new());
        let submit_lock = tokio::sync::Mutex::default();
        let running = RwLock::new(Arc::new(running));
        let abandoned_term = AtomicU64::new(0);
        let doubted_term = AtomicU64::new(0);
        let inner = Inner {
            id,
            replica,
            placement,
            members,
            voter_sets: RwLock::default(),
            submit_lock,
            trim_lock: tokio::sync::Mutex::default(),
            running,
            published,
            leadership,
            abandoned_term,
            doubted_term,
            applied_samples: Mutex::default(),
            earlier_end: Mutex::default(),
            newest_leader: Mutex::default(),
            voting,
            peers,
        };
        Self { inner: Arc::new(inner) }
    }

    /// The id of the Raft group.
    #[must_use]
    pub fn id(&self) -> GroupId {
        self.inner.id
    }

    /// The id of this node's replica.
    #[must_use]
    pub fn replica(&self) -> ReplicaId {
        self.inner.replica
    }

    /// Enqueues a command for replication, in call order, and returns a future for its reply. Dropping the future
    /// doesn't cancel the command.
    ///
    /// # Errors
    /// `Stopped`, `NotYetSupported`, `DiskFull` or `QueueFull` if nothing was enqueued. The future has later errors.
    pub async fn submit(&self, command: Bytes) -> Result<PendingReply, ProposeError> {
        self.inner.peers.check_level(&command)?;
        self.check_disk_space(&command)?;
        self.check_queue(&command)?;
        let reply_at = self.charge_disks(&command);
        let (responder, answered) = ProgressResponder::complete_only();
        {
            let mut refused_until = self.inner.submit_lock.lock().await;
            self.renew_lease(&mut refused_until).await;
            let raft = &self.running().raft;
            raft.client_write_ff(Command(command), Some(responder)).await.map_err(|_| ProposeError::Stopped)?;
        }
        let group = self.clone();
        let pending = async move {
            match answered.await {
                Ok(Ok(response)) => {
                    if let Some(reply_at) = reply_at.filter(|at| *at > Instant::now()) {
                        // Boxed: this wait is rare, and would make the future of every write larger.
                        Box::pin(tokio::time::sleep_until(reply_at)).await;
                    }
                    response.data.ok_or_else(|| ProposeError::Unknown { why: "the entry was not a command".to_owned() })
                }
                Ok(Err(ClientWriteError::ForwardToLeader(forward))) => Err(group.not_leader(&forward)),
                Ok(Err(ClientWriteError::LogEntryDiscarded(_))) => {
                    Err(ProposeError::Unknown { why: "the leader changed before the commit".to_owned() })
                }
                Ok(Err(other)) => Err(ProposeError::Unknown { why: other.to_string() }),
                Err(_) => Err(ProposeError::Unknown { why: "the group stopped before the commit".to_owned() }),
            }
        };
        Ok(pending.boxed())
    }

    /// Renews an idle leader's lease. openraft accepts no write without a recent response from a majority, and idle
    /// groups send no heartbeats. Costs a round trip and no fsync.
    async fn renew_lease(&self, refused_until: &mut Option<Instant>) {
        let now = Instant::now();
        if self.lease_is_fresh() || refused_until.is_some_and(|until| now < until) {
            return;
        }
        // Boxed: this wait is rare, and would make the future of every write larger.
        let renewed = Box::pin(tokio::time::timeout(LEASE_RENEWAL_TIMEOUT, self.read_barrier())).await;
        // Without a majority the write is refused anyway, so the writes queued after it skip the renewal.
        *refused_until = (!matches!(renewed, Ok(Ok(())))).then(|| Instant::now() + LEASE_RENEWAL_TIMEOUT);
    }

    fn lease_is_fresh(&self) -> bool {
        let metrics = self.running().raft.metrics();
        let metrics = metrics.borrow_watched();
        let half = Duration::from_millis(LEASE_MS / 2);
        metrics.state != openraft::ServerState::Leader
            || metrics.last_quorum_acked.is_some_and(|at| at.elapsed() < half)
    }

    /// Refuses appends if this node's disk is nearly full, or if no majority of the voters has free space: a node with
    /// a full disk can't even restart. Other commands are accepted, because they are small and may free space.
    ///
    /// A dead letter may use a part of the reserve, because its original can't be freed before it is stored.
    fn check_disk_space(&self, command: &Bytes) -> Result<(), ProposeError> {
        if !PartitionCommand::is_append(command) {
            return Ok(());
        }
        let peers = &self.inner.peers;
        let detector = peers.detector();
        let me = peers.me().node;
        let is_up = |node| peers.is_reachable(NodeId::new(node));
        let blocking =
            if peers.has_low_disk() { Some(me) } else { detector.blocking_low_disk(|| self.voter_sets(), is_up) };
        let Some(node) = blocking else { return Ok(()) };

        let takes_letters = |node| detector.lends_reserve(node) || !detector.has_low_disk(node);
        if DeadLetterOutbox::is_letter(command)
            && takes_letters(me)
            && self.voter_sets().has_majority(|node| takes_letters(node) && is_up(node))
        {
            return Ok(());
        }
        Err(ProposeError::DiskFull { node: NodeId::new(node), backlog: None })
    }

    /// The earliest time for the reply to an append, while a replica's disk has little room. A publisher has only so
    /// much in flight, so late replies slow it down, whatever its protocol. Dead letters free space, and are exempt.
    fn charge_disks(&self, command: &Bytes) -> Option<Instant> {
        let peers = &self.inner.peers;
        let throttle = peers.detector().throttle();
        if throttle.is_idle() || !PartitionCommand::is_append(command) || DeadLetterOutbox::is_letter(command) {
            return None;
        }
        let mut replicas = self.voter_nodes();
        replicas.retain(|node| peers.is_reachable(NodeId::new(*node)));
        Some(throttle.charge(&replicas, peers.nodes().len() + 1, command.len()))
    }

    /// Replicates a command and waits for its reply.
    ///
    /// # Errors
    /// See [`ProposeError`]; only `Unknown` may have been executed.
    pub async fn propose(&self, command: Bytes) -> Result<Reply, ProposeError> {
        self.submit(command).await?.await
    }

    /// Returns once this replica has confirmed with a quorum that it leads, and has applied everything that
    /// was committed before the call: what is read afterwards includes every earlier acknowledged write.
    ///
    /// # Errors
    /// `NotLeader` if this replica doesn't lead, or if no quorum responds within three seconds.
    pub async fn read_barrier(&self) -> Result<(), ProposeError> {
        let raft = self.raft();
        let confirmed = tokio::time::timeout(QUORUM_TIMEOUT, raft.ensure_linearizable(ReadPolicy::ReadIndex)).await;
        let no_quorum = || Err(ProposeError::NotLeader { leader: None, term: self.leadership().term });
        let Ok(confirmed) = confirmed else { return no_quorum() };
        match confirmed {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => Err(self.not_leader(&forward)),
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => no_quorum(),
            Err(RaftError::Fatal(_)) => Err(ProposeError::Stopped),
        }
    }

    /// Time since a quorum last acknowledged this leader, or `None` if none has. An idle leader also has a high value;
    /// [`RaftGroup::read_barrier`] checks whether it still leads.
    #[must_use]
    pub fn quorum_age(&self) -> Option<Duration> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        metrics.last_quorum_acked.as_ref().map(|acked| acked.elapsed())
    }

    /// The current leader, as known to this replica.
    #[must_use]
    pub fn leadership(&self) -> Leadership {
        *self.inner.leadership.borrow()
    }

    /// Watches for leader changes.
    #[must_use]
    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.subscribe()
    }

    /// Watches how far this replica has applied its log.
    #[must_use]
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.inner.published.progress.subscribe()
    }

    /// Waits until no other task of this node is moving the start of the partition's log. Hold the guard from before
    /// counting the messages that a trim makes subscriptions lose, until the trim is applied. Any other trim in between
    /// would make that count invalid, so a trim that counts nothing needs the guard too.
    pub async fn lock_trims(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.inner.trim_lock.lock().await
    }

    /// Watches the cluster map. `None` unless this is the metadata group.
    #[must_use]
    pub fn cluster_map(&self) -> Option<watch::Receiver<Arc<ClusterMap>>> {
        self.inner.published.map.as_ref().map(watch::Sender::subscribe)
    }

    /// Calls `at` with the partition's applied state, and blocks applying meanwhile. `None` for the metadata group.
    #[must_use]
    pub fn look<T>(&self, at: impl FnOnce(&PartitionMachine) -> T) -> Option<T> {
        self.inner.published.machine().as_partition().map(at)
    }

    /// This replica's role and log positions, for metrics and operators.
    #[must_use]
    pub fn status(&self) -> GroupStatus {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let last_log_index = metrics.last_log_index.unwrap_or(0);
        let lag = metrics.replication.iter().flatten().map(|(replica, matched)| {
            let matched = matched.as_ref().map_or(0, |id| id.index);
            (ReplicaId::new(*replica), last_log_index.saturating_sub(matched))
        });
        GroupStatus {
            role: role(metrics.state),
            term: metrics.current_term,
            last_log_index,
            committed_index: metrics.local_committed.as_ref().map_or(0, |id| id.index),
            applied_index: metrics.last_applied.as_ref().map_or(0, |id| id.index),
            lag: lag.filter(|(replica, _)| *replica != self.inner.replica).collect(),
        }
    }

    /// Whether `replica` has acknowledged an entry since this replica became leader.
    #[must_use]
    pub fn has_answered(&self, replica: ReplicaId) -> bool {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        metrics.replication.as_ref().is_some_and(|all| all.get(&replica.get()).is_some_and(Option::is_some))
    }

    /// This replica's log positions and state counters.
    #[must_use]
    pub fn marks(&self) -> Marks {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let id = |id: &Option<LogId>| id.as_ref().map(codec::log_id_to_entry_id);
        let Progress { applied_index, end, bytes, appended_bytes, open_since_ms, .. } =
            *self.inner.published.progress.borrow();
        Marks {
            term: metrics.current_term,
            leads: metrics.state == openraft::ServerState::Leader,
            last_index: metrics.last_log_index,
            committed: id(&metrics.local_committed),
            applied: id(&metrics.last_applied),
            snapshot: id(&metrics.snapshot),
            purged: id(&metrics.purged),
            counts: Counts { applied_index, end, bytes, appended_bytes, open_since_ms },
        }
    }

    pub(crate) fn raft(&self) -> Raft {
        self.running().raft.clone()
    }

    pub(crate) fn running(&self) -> Arc<Running> {
        Arc::clone(&self.inner.running.read())
    }

    pub(crate) fn replace_running(&self, running: Running) {
        *self.inner.running.write() = Arc::new(running);
    }

    pub(crate) fn published(&self) -> &Arc<Published> {
        &self.inner.published
    }

    /// Why openraft's core ended, once it has.
    pub(crate) fn stop_reason(&self) -> Option<Fatal<Types>> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        metrics.running_state.clone().err()
    }

    fn not_leader(&self, forward: &ForwardToLeader<Types>) -> ProposeError {
        let Leadership { leader, term, .. } = self.leadership();
        // openraft reports only leaders that are members, and a new replica learns its leader before the membership.
        let named = forward.leader_id.map(ReplicaId::new).or(leader.map(|leader| leader.id));
        let hint = named.filter(|id| *id != self.inner.replica);
        let hint = hint.and_then(|id| Some(Replica { id, node: self.node_of(id)? }));
        ProposeError::NotLeader { leader: hint, term }
    }
}

fn role(state: openraft::ServerState) -> &'static str {
    match state {
        openraft::ServerState::Leader => "leader",
        openraft::ServerState::Follower => "follower",
        openraft::ServerState::Candidate => "candidate",
        openraft::ServerState::Learner => "learner",
        openraft::ServerState::Shutdown => "shutdown",
    }
}
