//! The leader's task for the group commits of one partition. A group commit is one Raft log entry that carries out
//! several requests.
//!
//! One entry is in flight at a time, and the requests that arrive meanwhile share the next entry. The task exists only
//! while there are requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use futures::future::try_join;
use parking_lot::{Mutex, MutexGuard};
use quorate_consensus::{Env, Permit, RaftGroup};
use quorate_model::partition::commit::{Decision, GroupCommit, Lookup, MessageLocation, Plan, Request, Verdict};
use quorate_model::partition::{Acknowledged, MergeBudget, TransactionRejected};
use quorate_model::{Executed, GroupId, Offset, PartitionCommand, PartitionMachine, Reply, TopicId};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::versions::Versions;
use crate::features::transactions::engine::Transactions;
use crate::features::transactions::engine::outbox::Arrivals;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{CLOCK_SYNC_TIMEOUT, GROUP_COMMIT_REQUESTS, SETTLEMENT_TIMEOUT, TIME_POLL};
use crate::platform::partition::Partition;
use crate::routing::router::Routing;

/// The group commits of a node.
#[derive(Default)]
pub(crate) struct Commits {
    pub(crate) versions: Versions,
    /// The requests that wait for a group commit, by their partition's Raft group. A group is listed while its task
    /// runs.
    queues: Mutex<BTreeMap<GroupId, VecDeque<PendingCommit>>>,
    /// When a commit first found the clock uncertain; `None` while it is trusted.
    uncertain_since: Mutex<Option<Instant>>,
}

struct PendingCommit {
    request: Arc<Request>,
    answer: oneshot::Sender<Result<Answer, ApiError>>,
    /// Limits the size of the queues.
    _permit: Permit,
}

/// The answer to a request that wasn't refused.
pub(super) enum Answer {
    Accepted(Arc<Entry>, Vec<MessageLocation>),
    /// The request repeats an earlier one, which has already been carried out.
    Repeated,
}

/// An applied group commit.
pub(super) struct Entry {
    /// The offset of the first message that it appended to its own partition.
    pub(super) base: Offset,
    pub(super) arrivals: Arrivals,
}

/// Adds a request to the next group commit, and waits for its answer.
pub(super) async fn submit(
    transactions: &Arc<Transactions>,
    group: &RaftGroup,
    request: Arc<Request>,
) -> Result<Answer, ApiError> {
    let (answer, answered) = oneshot::channel();
    let waiting = PendingCommit { _permit: transactions.cluster.admission.admit(request.bytes())?, request, answer };
    let start = || {
        let committer = Committer { transactions: Arc::clone(transactions), group: group.clone() };
        transactions.cluster.background.spawn("group_commit", committer, Committer::run);
        VecDeque::new()
    };
    transactions.commits.queues().entry(group.id()).or_insert_with(start).push_back(waiting);
    answered.await.map_err(|_| ApiError::unanswered(Executed::Maybe))?
}

impl Commits {
    fn queues(&self) -> MutexGuard<'_, BTreeMap<GroupId, VecDeque<PendingCommit>>> {
        self.queues.lock()
    }

    /// Whether to wait for the clocks of other nodes: a wrong clock would expire ids and half messages early. After a
    /// timeout, the local clock is used.
    fn waits_for_time(&self, env: &dyn Env) -> bool {
        let mut since = self.uncertain_since.lock();
        *since = env.is_time_uncertain().then(|| since.unwrap_or_else(Instant::now));
        since.is_some_and(|since| since.elapsed() < CLOCK_SYNC_TIMEOUT)
    }

    /// Takes the requests for the next entry, `deferred` first. `None`: there are none, and the task must end.
    fn next(&self, group: GroupId, deferred: Vec<PendingCommit>) -> Option<Vec<PendingCommit>> {
        let mut queues = self.queues();
        let queue = queues.get_mut(&group)?;
        deferred.into_iter().rev().for_each(|waiting| queue.push_front(waiting));
        queue.retain(|waiting| !waiting.answer.is_closed());
        if queue.is_empty() {
            queues.remove(&group);
            return None;
        }
        let mut budget = MergeBudget::default();
        let fitting =
            queue.iter().take(GROUP_COMMIT_REQUESTS).take_while(|waiting| budget.take(waiting.request.batches()));
        let count = fitting.count();
        Some(queue.drain(..count).collect())
    }
}

#[derive(Clone)]
struct Committer {
    transactions: Arc<Transactions>,
    group: RaftGroup,
}

impl Committer {
    async fn run(self) {
        let mut deferred = Vec::new();
        while let Some(all) = self.transactions.commits.next(self.group.id(), deferred) {
            let requests: Vec<&Request> = all.iter().map(|waiting| &*waiting.request).collect();
            deferred = match self.commit(&requests).await {
                Ok(Some((entry, verdicts))) => self.answer(all, Arc::new(entry), verdicts).await,
                Ok(None) => all,
                Err(error) => {
                    all.into_iter().for_each(|waiting| drop(waiting.answer.send(Err(error.clone()))));
                    Vec::new()
                }
            };
        }
    }

    /// Plans and proposes one entry. Returns `None` if the partition's state has changed meanwhile, so that nothing was
    /// done and the requests must be planned again.
    async fn commit(&self, requests: &[&Request]) -> Result<Option<(Entry, Vec<Verdict>)>, ApiError> {
        let primary = self.group.look(PartitionMachine::partition).ok_or_else(ApiError::unexpected_reply)?;
        let primary = self.transactions.cluster.partition(primary.topic, primary.index).await?;
        while self.transactions.commits.waits_for_time(&*self.transactions.cluster.env) {
            sleep(TIME_POLL).await;
        }
        let mut plan = self.plan(&primary, requests).await?;
        if plan.as_ref().is_some_and(Plan::refuses) {
            // Replicas don't verify refusals, and a new or deposed leader may have stale state. Plan again after a
            // barrier.
            self.group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &primary.label()))?;
            plan = self.plan(&primary, requests).await?;
        }
        let Some(plan) = plan else { return Ok(None) };
        let id = fastrand::u128(..);
        let (commit, verdicts) = plan.finish(id)?;
        let arrivals = self.transactions.arrivals(&self.group, primary.id, id);
        let base = match commit {
            Some(commit) => self.propose(&primary, commit).await?,
            None => Some(Offset::ZERO),
        };
        arrivals.wake();
        Ok(base.map(|base| (Entry { base, arrivals }, verdicts)))
    }

    /// Looks up ids and stream versions, and plans an entry. `None`: another group commit was applied during the
    /// lookup.
    async fn plan(&self, primary: &Partition, requests: &[&Request]) -> Result<Option<Plan>, ApiError> {
        let ids: BTreeSet<u128> = requests.iter().flat_map(|request| request.ids()).collect();
        let streams: BTreeSet<_> = requests.iter().filter_map(|request| request.stream()).collect();
        // Take the scope, which fixes the streams' versions, before the ids are looked up. If a retry's first attempt
        // has changed a version, its id is then found too, so the retry counts as a repeat and not as a version
        // mismatch.
        let scope = self.group.index_scope();
        let versions = async {
            if !streams.is_empty() && self.transactions.cluster.map.current().is_store(primary.id.topic) {
                return Box::pin(super::versions::revisions(&self.group, &streams, &scope)).await;
            }
            self.transactions.commits.versions.find(&self.group, &streams, &scope).await
        };
        let found = try_join(self.group.find_ids(&ids), versions).await;
        let ((seen, ids), versions) = found.map_err(|error| ApiError::from_read(error, &primary.label()))?;
        let deleted_topics = self.deleted_destinations(requests).await;
        let deduplication = self.transactions.cluster.map.current().deduplication(primary.id.topic);
        let known = Lookup { ids, versions, end: scope.offsets.end, deduplication, deleted_topics };
        let now_ms = self.transactions.cluster.env.wall_clock_ms();
        let plan = |machine: &PartitionMachine| {
            (machine.commits().count() == seen).then(|| Plan::new(machine, known, requests, now_ms))
        };
        Ok(self.group.look(plan).flatten())
    }

    /// Finds the deleted topics among the destinations of the half messages that the requests publish.
    async fn deleted_destinations(&self, requests: &[&Request]) -> BTreeSet<TopicId> {
        let mut destinations = BTreeSet::new();
        for request in requests {
            if let Request::Decide { id, decision: Decision::Publish, .. } = request {
                let _ = self.group.look(|machine| {
                    let batches = machine.commits().held().get(id).into_iter().flat_map(|held| &held.batches);
                    destinations.extend(batches.map(|(to, _)| to.topic));
                });
            }
        }
        let mut deleted = BTreeSet::new();
        for topic in destinations {
            // Without a metadata leader, a missing topic may be newer than this node's map. The outbox waits for it.
            if let Ok(None) = self.transactions.cluster.find(|map| map.topic_by_id(topic).map(drop)).await {
                deleted.insert(topic);
            }
        }
        deleted
    }

    /// Proposes an entry, and returns the offset of its first message in this partition. Returns `None` if the state
    /// machine has refused the entry, because an entry that was applied after the planning has outdated it.
    async fn propose(&self, primary: &Partition, commit: GroupCommit) -> Result<Option<Offset>, ApiError> {
        let here = commit.here.as_ref().map(|here| here.batch()).transpose()?;
        let command = PartitionCommand::GroupCommit(commit).encode();
        let reply = self.transactions.cluster.router.execute(
            primary.target(),
            command,
            Routing::Direct,
            Deadline::after(SETTLEMENT_TIMEOUT),
        );
        match reply.await.map_err(|error| self.transactions.cluster.route_error(error, primary, Routing::Direct))? {
            Reply::GroupCommitted(Ok(base)) => {
                if let Some(here) = here {
                    self.transactions.cluster.metrics.topic_in(primary.topic.as_str(), here.header());
                }
                Ok(Some(base))
            }
            Reply::GroupCommitted(Err(TransactionRejected::Append(rejected))) => Err(rejected.into()),
            Reply::GroupCommitted(Err(_)) => Ok(None),
            other => Err(ApiError::internal(format!("{} answered a group commit with {other:?}", primary.label()))),
        }
    }

    /// Answers the requests of an applied entry. Returns the requests that were deferred to the next entry.
    async fn answer(&self, all: Vec<PendingCommit>, entry: Arc<Entry>, verdicts: Vec<Verdict>) -> Vec<PendingCommit> {
        let mut deferred = Vec::new();
        for (waiting, verdict) in all.into_iter().zip(verdicts) {
            self.transactions.cluster.metrics.transactions.count(&waiting.request, &verdict);
            let answer = match verdict {
                Verdict::Accepted(places) => Ok(Answer::Accepted(Arc::clone(&entry), places)),
                Verdict::Repeated => Ok(Answer::Repeated),
                Verdict::Refused(rejected) => Err(rejected.into()),
                Verdict::Deferred => {
                    deferred.push(waiting);
                    continue;
                }
            };
            if let Request::Commit { acknowledged: Some(acknowledged), .. } = &*waiting.request {
                self.end_leases(acknowledged).await;
            }
            // The client may have gone.
            let _ = waiting.answer.send(answer);
        }
        deferred
    }

    /// Reports settled deliveries to the dispatcher. This also runs for repeats and refusals, because an entry that was
    /// applied after its proposal timed out was never reported.
    async fn end_leases(&self, Acknowledged { subscription, generation, positions }: &Acknowledged) {
        let settled = self.group.look(|machine| {
            let state = machine.subscriptions().get(*subscription).filter(|state| state.generation() == *generation)?;
            Some(positions.iter().copied().filter(|position| state.is_settled(*position)).collect())
        });
        if let Some(settled) = settled.flatten() {
            self.transactions.dispatch.settled_by_transaction(&self.group, *subscription, settled).await;
        }
    }
}
