//! [`LedCoordinator`]: one partition of `_quorate.groups`, for as long as this node leads it in one term.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_consensus::RaftGroup;
use quorate_model::coordinator::{
    COMMAND_BYTES_MAX, Coordinator, CoordinatorCommand, CoordinatorEntry, CoordinatorReply, GroupCommand, GroupRejected,
};
use quorate_model::{PartitionCommand, Reason, Reply};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::groups::GroupError;
use super::{classic, consumer, share_groups};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::REQUEST_TIME_MAX;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::router::Routing;

/// Waiting commands are added to an entry until it has this size.
const ENTRY_BYTES: usize = 1 << 20;

/// Commands are refused while those that wait in one partition have this size.
const WAITING_BYTES_MAX: usize = 16 << 20;

/// The log is *cut* (trimmed behind a new checkpoint) when it has grown by this many bytes, plus twice the size of the
/// state. The state's size counts, because each cut stores the whole state.
const CUT_BYTES: usize = 1 << 20;

/// The bytes that each log entry counts for, besides its commands. The commands that other nodes have proposed aren't
/// measured, so their entries count for only this much.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// How often an idle leader checks whether the log must be trimmed because of other nodes' entries.
const CUT_CHECK_PERIOD: Duration = Duration::from_secs(10);

/// The coordinator of one partition. It starts after a read barrier, so its state has everything that earlier leaders
/// have committed.
pub(crate) struct LedCoordinator {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) partition: Partition,
    pub(crate) group: RaftGroup,
    pub(crate) classic: classic::SoftState,
    pub(crate) consumer: consumer::SoftState,
    pub(crate) share_groups: share_groups::SoftState,
    /// Cancelled when the coordinator has stopped.
    pub(crate) ended: CancellationToken,
    pub(super) caller_limits: super::caller_limits::CoordinatorLimits,
    term: u64,
    queue: mpsc::UnboundedSender<Proposal>,
    /// The size of the commands in `queue`, and in the entry that is being committed.
    waiting_bytes: AtomicUsize,
}

struct Proposal {
    command: CoordinatorCommand,
    bytes: usize,
    reply: oneshot::Sender<Result<CoordinatorReply, ApiError>>,
}

/// The commands that wait for the next entry.
pub(super) struct Proposals(mpsc::UnboundedReceiver<Proposal>);

impl LedCoordinator {
    pub(super) fn new(cluster: Arc<Cluster>, partition: Partition, group: RaftGroup) -> (Arc<Self>, Proposals) {
        let (queue, proposals) = mpsc::unbounded_channel();
        let led = Self {
            term: group.leadership().term,
            share_groups: share_groups::SoftState::new(cluster.env.wall_clock_ms()),
            cluster,
            partition,
            group,
            classic: classic::SoftState::default(),
            consumer: consumer::SoftState::default(),
            ended: CancellationToken::new(),
            caller_limits: super::caller_limits::CoordinatorLimits::default(),
            queue,
            waiting_bytes: AtomicUsize::new(0),
        };
        (Arc::new(led), Proposals(proposals))
    }

    /// Whether this node still leads in the same term, and reaches a majority.
    pub(super) fn is_current(&self) -> bool {
        let now = self.group.leadership();
        let is_open = self.cluster.router.groups().get(self.group.id()).is_some();
        now.is_self && now.term == self.term && is_open && self.has_quorum()
    }

    /// Whether this node reaches a majority of the partition's replicas.
    pub(crate) fn has_quorum(&self) -> bool {
        self.group.has_working_leader()
    }

    /// Calls `at` with the applied state. Nothing is applied meanwhile, so `at` must be brief.
    pub(crate) fn look<T>(&self, at: impl FnOnce(&Coordinator) -> T) -> T {
        self.group.look(|machine| at(machine.coordinator())).expect("a coordinator's group is a partition")
    }

    /// Like [`LedCoordinator::look`], but the state includes every change that was acknowledged before the call.
    pub(crate) async fn read<T>(&self, at: impl FnOnce(&Coordinator) -> T) -> Result<T, ApiError> {
        self.group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &self.partition.label()))?;
        Ok(self.look(at))
    }

    /// Queues a command before it returns, so commands are applied in the order of the calls. Dropping the returned
    /// future doesn't withdraw the command.
    pub(crate) fn propose(
        &self,
        command: CoordinatorCommand,
    ) -> impl Future<Output = Result<CoordinatorReply, ApiError>> + Send + use<> {
        let queued = self.enqueue(command);
        async move {
            queued?.await.unwrap_or_else(|_| {
                Err(ApiError::new(Reason::CommitUnknown, "the coordinator has changed before the commit"))
            })
        }
    }

    /// Like [`LedCoordinator::propose`], for offsets and classic groups.
    pub(crate) fn change_group(
        &self,
        command: GroupCommand,
    ) -> impl Future<Output = Result<(), GroupError>> + Send + use<> {
        let fits = command.bytes() <= COMMAND_BYTES_MAX;
        let reply = fits.then(|| self.propose(CoordinatorCommand::Group(command)));
        async move {
            match reply.ok_or(GroupRejected::TooLarge)?.await? {
                CoordinatorReply::Group(outcome) => Ok(outcome?),
                _ => Err(ApiError::unexpected_reply().into()),
            }
        }
    }

    fn enqueue(
        &self,
        command: CoordinatorCommand,
    ) -> Result<oneshot::Receiver<Result<CoordinatorReply, ApiError>>, ApiError> {
        let bytes = command.bytes();
        check_size(bytes)?;
        if self.waiting_bytes.load(Ordering::Relaxed) >= WAITING_BYTES_MAX {
            let text = format!("{WAITING_BYTES_MAX} bytes of changes wait for {}", self.partition.label());
            return Err(ApiError::new(Reason::Overloaded, text).with("limit", &WAITING_BYTES_MAX));
        }

        let (reply, replied) = oneshot::channel();
        if let Some(refusal) = self.refusal_for_kind(&command) {
            // The receiver is still here, so the reply can't be lost.
            let _ = reply.send(Ok(refusal));
            return Ok(replied);
        }

        self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.queue.send(Proposal { command, bytes, reply }).map_err(|_| self.gone())?;
        Ok(replied)
    }

    pub(super) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes.load(Ordering::Relaxed)
    }

    /// The error for a request that the coordinator can't serve any more.
    pub(crate) fn gone(&self) -> ApiError {
        ApiError::no_leader(&self.partition.label())
    }

    /// Whether the log should be cut, if this leader has proposed `proposed_bytes` since the last cut.
    fn is_cut_due(&self, proposed_bytes: usize) -> bool {
        let applied = self.group.progress().borrow().applied_index.unwrap_or(0);
        let (cut_index, state_bytes) = self.look(|state| (state.cut_index(), state.bytes()));
        let entries = usize::try_from(applied.saturating_sub(cut_index)).unwrap_or(usize::MAX);
        entries.saturating_mul(ENTRY_OVERHEAD_BYTES).saturating_add(proposed_bytes) >= CUT_BYTES + 2 * state_bytes
    }

    /// Commits an entry. It has no timeout: a later entry must not be built while this one's outcome is unknown.
    async fn commit(&self, encoded: bytes::Bytes) -> Result<Vec<CoordinatorReply>, ApiError> {
        let router = &self.cluster.router;
        let deadline = Deadline::after(REQUEST_TIME_MAX);
        let failed = |error| self.cluster.route_error(error, &self.partition, Routing::Direct);
        let pending =
            router.submit(self.partition.target(), encoded, Routing::Direct, deadline).await.map_err(failed)?;
        replies(router.outcome(self.partition.group, pending).await.map_err(failed)?)
    }
}

impl Proposals {
    /// Commits one entry at a time, with the commands that have arrived during the previous commit. Returns if the
    /// outcome of an entry is unknown. The coordinator must then start over, because its memory may differ from the
    /// replicated state.
    pub(super) async fn run(mut self, led: &LedCoordinator) {
        let mut proposed_bytes = 0;
        loop {
            let mut next = tokio::time::timeout(CUT_CHECK_PERIOD, self.0.recv()).await.ok().flatten();
            let mut commands = Vec::new();
            let mut senders = Vec::new();
            let mut bytes = 0;
            while let Some(proposal) = next {
                commands.push(proposal.command);
                senders.push(proposal.reply);
                bytes += proposal.bytes;
                next = if bytes < ENTRY_BYTES { self.0.try_recv().ok() } else { None };
            }
            let cut = led.is_cut_due(proposed_bytes);
            if commands.is_empty() && !cut {
                continue;
            }
            let entry = CoordinatorEntry { time_ms: led.cluster.env.wall_clock_ms(), cut, commands };
            let encoded = PartitionCommand::Coordinate(entry).encode();
            let grown = if cut { 0 } else { proposed_bytes + encoded.len() };
            let committed = led.commit(encoded).await;
            led.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
            match committed {
                Ok(replies) => {
                    proposed_bytes = grown;
                    senders.into_iter().zip(replies).for_each(|(sender, reply)| _ = sender.send(Ok(reply)));
                }
                Err(error) if error.may_be_executed() => return,
                Err(error) => senders.into_iter().for_each(|sender| _ = sender.send(Err(error.clone()))),
            }
        }
    }
}

/// Refuses a command that would not fit into an entry.
pub(super) fn check_size(bytes: usize) -> Result<(), ApiError> {
    if bytes > COMMAND_BYTES_MAX {
        let expected = format!("at most {COMMAND_BYTES_MAX} bytes");
        return Err(ApiError::invalid(Reason::InvalidArgument, "size of the change", &bytes, &expected));
    }
    Ok(())
}

pub(super) fn replies(reply: Reply) -> Result<Vec<CoordinatorReply>, ApiError> {
    match reply {
        Reply::Coordinated(replies) => Ok(replies),
        other => Err(ApiError::internal(format!("unexpected reply from a coordinator's partition: {other:?}"))),
    }
}
