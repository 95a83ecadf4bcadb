//! Compares the replicas of a group: first the digests of their log entries, then those of their states
//! (docs/design/repair.md).
//!
//! Any replica can run a comparison, one step at a time. Nothing is kept between two steps, and nothing is computed
//! when entries are written.

mod digests;

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use quorate_model::{GroupId, Replica};
use quorate_proto::internal::{self as wire, Comparison, ComparisonResult, envelope::Body};
use tokio::time::timeout;

use self::digests::StateCopy;
pub(crate) use self::digests::digest;
use crate::group::RaftGroup;
use crate::groups::RaftGroups;
use crate::network::{Class, refusal};

/// Timeout for a replica's digests.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a step, which calls the replicas for their digests and with the result.
const STEP_TIMEOUT: Duration = Duration::from_secs(7);

/// Answers a request of a comparison. Boxed, because a step calls its own replica too.
pub(crate) fn answer(groups: RaftGroups, group: RaftGroup, request: Body) -> BoxFuture<'static, Body> {
    let answer = async move {
        match request {
            _ if group.running().is_rebuilding() => None,
            Body::DigestLog(asked) => {
                digests::of_log(&group, asked.start_index..asked.end_index).await.map(Body::LogDigests)
            }
            Body::DigestState(asked) => Some(Body::StateDigest(StateCopy::after(&group, asked.index).await?.digest())),
            Body::Comparison(so_far) => Step::new(&groups, &group, so_far).take().await.map(Body::Comparison),
            Body::ComparisonResult(result) => {
                record(&groups, group, result);
                Some(request)
            }
            _ => None,
        }
    };
    answer.map(|answer| answer.unwrap_or_else(|| refusal(&"the replica is behind, damaged or stopped"))).boxed()
}

impl RaftGroups {
    /// Has a replica on any node take the next step of a comparison. `None` if it can't.
    pub async fn compare(&self, group: GroupId, by: Replica, so_far: Comparison) -> Option<Comparison> {
        match self.ask(group, by, Body::Comparison(so_far), STEP_TIMEOUT).await? {
            Body::Comparison(next) => Some(next),
            _ => None,
        }
    }

    async fn ask(&self, group: GroupId, replica: Replica, request: Body, limit: Duration) -> Option<Body> {
        if !self.reachable(replica.node) || self.has_slow_disk(replica.node) {
            return None;
        }
        if let Some(own) = self.get(group).filter(|own| own.replica() == replica.id) {
            return timeout(limit, answer(self.clone(), own, request)).await.ok();
        }
        let link = self.peers().link(replica.node.get(), Class::Data);
        timeout(limit, link.call(group.get(), replica.id.get(), request)).await.ok()?.ok()
    }
}

/// Stores the result of a comparison. If a majority has another entry than this replica, begins this replica's rebuild.
fn record(
    groups: &RaftGroups,
    group: RaftGroup,
    ComparisonResult { differs, majority_digest, index }: ComparisonResult,
) {
    let running = group.running();
    if running.differs.swap(differs, Ordering::Relaxed) != differs {
        groups.storage().set_differs(group.replica(), differs);
    }
    let Some(expected) = majority_digest else { return };
    groups.tasks().spawn("raft_divergence", async move {
        // Compare the entry again, because the replica may have been rebuilt since the result was computed.
        let own = running.log.read(index..index + 1, 1).await.unwrap_or_default();
        if own.first().is_some_and(|own| digest(own) != expected) {
            // If the transfer fails, the followers notice that their leader has stopped.
            let _ = group.transfer_leader(None).await;
            group.stop_diverged(&running, None, &format!("a majority has another entry {index}")).await;
        }
    });
}

/// One step of a comparison.
struct Step<'a> {
    groups: &'a RaftGroups,
    group: &'a RaftGroup,
    voters: Vec<Replica>,
    comparison: Comparison,
}

impl<'a> Step<'a> {
    fn new(groups: &'a RaftGroups, group: &'a RaftGroup, comparison: Comparison) -> Self {
        Self { groups, group, voters: group.members(), comparison: Comparison { step_bytes: 0, ..comparison } }
    }

    async fn take(mut self) -> Option<Comparison> {
        if self.comparison.end_index == 0 {
            self.comparison.end_index = self.group.progress().borrow().applied_index? + 1;
        }
        if self.voters.len() == 1 {
            self.finish(Vec::new(), None).await;
        } else if self.comparison.next_index < self.comparison.end_index {
            self.compare_logs().await;
        } else {
            self.compare_states().await?;
        }
        Some(self.comparison)
    }

    /// Sends a request to the voters that have answered every step so far. A voter whose reply `pick` doesn't accept is
    /// recorded as unchecked.
    async fn ask_all<T>(&mut self, request: Body, pick: impl Fn(Body) -> Option<T>) -> Vec<(Replica, T)> {
        let mut asked = self.voters.clone();
        asked.retain(|voter| !self.comparison.unchecked_node_ids.contains(&voter.node.get()));
        let calls = asked.iter().map(|voter| self.groups.ask(self.group.id(), *voter, request.clone(), CALL_TIMEOUT));
        let replies = join_all(calls).await;
        let mut answers = Vec::new();
        for (voter, reply) in asked.into_iter().zip(replies) {
            match reply.and_then(&pick) {
                Some(answer) => answers.push((voter, answer)),
                None => self.comparison.unchecked_node_ids.push(voter.node.get()),
            }
        }
        answers
    }

    /// Compares the digests of the next entries, and finishes the comparison at the first one that differs.
    async fn compare_logs(&mut self) {
        let Comparison { next_index: start_index, end_index, .. } = self.comparison;
        let request = Body::DigestLog(wire::DigestLog { start_index, end_index });
        let logs =
            self.ask_all(request, |reply| if let Body::LogDigests(log) = reply { Some(log) } else { None }).await;
        if logs.len() < 2 {
            return self.finish(Vec::new(), None).await;
        }
        let start = logs.iter().map(|(_, log)| log.first_index).min().unwrap_or(end_index);
        let end = logs.iter().map(|(_, log)| log.first_index + log.digests.len() as u64).min().unwrap_or(end_index);
        self.comparison.next_index = end;
        self.comparison.step_bytes = logs.iter().map(|(_, log)| log.bytes).max().unwrap_or_default();
        for index in start..end {
            let at = |log: &wire::LogDigests| {
                log.digests.get(usize::try_from(index.checked_sub(log.first_index)?).ok()?).copied()
            };
            let found: Vec<(Replica, u64)> = logs.iter().filter_map(|(voter, log)| Some((*voter, at(log)?))).collect();
            let count = |digest: u64| found.iter().filter(|it| it.1 == digest).count();
            if found.iter().any(|it| it.1 != found[0].1) {
                let majority = found.iter().map(|it| it.1).find(|digest| count(*digest) * 2 > self.voters.len());
                let differing = found.iter().filter(|it| Some(it.1) != majority).map(|it| it.0).collect();
                self.comparison.differing_index = Some(index);
                return self.finish(differing, majority).await;
            }
        }
    }

    /// Compares the digests of the replicas' states. The replicas keep applying entries, so each reports its state at
    /// another log index. A copy of this replica's state is advanced to each of those indexes, and compared there.
    async fn compare_states(&mut self) -> Option<()> {
        let mut own = StateCopy::after(self.group, 0).await?;
        let request = Body::DigestState(wire::DigestState { index: own.applied_index() });
        let same_version = |reply| match reply {
            Body::StateDigest(state) if state.version == digests::VERSION => Some(state),
            _ => None,
        };
        let mut states = self.ask_all(request, same_version).await;
        states.sort_by_key(|(_, state)| state.applied_index);
        let mut equal = Vec::new();
        let mut other = Vec::new();
        for (voter, state) in states {
            own.advance_to(self.group, state.applied_index).await?;
            if own.digest() == state { &mut equal } else { &mut other }.push(voter);
        }
        let is_majority = |side: &[Replica]| side.len() * 2 > self.voters.len();
        let differing = if other.is_empty() || is_majority(&equal) {
            other
        } else if is_majority(&other) && !equal.is_empty() {
            equal
        } else {
            [equal, other].concat()
        };
        self.finish(differing, None).await;
        Some(())
    }

    /// Ends the comparison, and sends the result to the differing replicas. If all replicas were checked and none
    /// differs, all get the result, which clears an earlier finding.
    async fn finish(&mut self, differing: Vec<Replica>, majority_digest: Option<u64>) {
        let comparison = &mut self.comparison;
        let group = self.group.id();
        let differs = !differing.is_empty();
        comparison.is_finished = true;
        comparison.is_rebuilt = majority_digest.is_some();
        comparison.differing_node_ids = differing.iter().map(|voter| voter.node.get()).collect();
        if differs {
            let nodes = &comparison.differing_node_ids;
            let log_index = comparison.differing_index;
            tracing::error!(%group, ?nodes, log_index, "replicas differ");
        }
        let result =
            ComparisonResult { differs, majority_digest, index: comparison.differing_index.unwrap_or_default() };
        let told = if !differs && comparison.unchecked_node_ids.is_empty() { &self.voters } else { &differing };
        let tell = |voter: &Replica| self.groups.ask(group, *voter, Body::ComparisonResult(result), CALL_TIMEOUT);
        join_all(told.iter().map(tell)).await;
    }
}
