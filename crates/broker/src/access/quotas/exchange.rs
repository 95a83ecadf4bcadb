//! Updates this node's quota shares: reports local usage to the leader of the metadata group every second, and applies
//! the shares that it returns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_model::access::{QuotaScope, Resource};
use quorate_model::{ClusterMap, GroupId, NodeId, Reason};
use quorate_proto::internal::{ShareQuotasRequest, ShareQuotasResponse};
use tokio::time::Instant;
use tonic::Status;

use crate::access::control::AccessControl;
use crate::platform::background::{Background, Next, is_failure, report};
use crate::platform::error::{ApiError, reason_of};
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::routing::cluster::{Cluster, METADATA_GROUP};
use crate::routing::peers::Traffic;

/// How often the shares are recomputed.
const EXCHANGE_PERIOD: Duration = Duration::from_secs(1);

/// How long the last shares stay valid without an answer. After that, every node falls back to an equal share.
const SHARES_VALID_FOR: Duration = Duration::from_secs(5);

/// The times of this node's last exchanges.
struct Exchanges {
    /// When the node last sent its usage.
    sent_at: Instant,
    /// When the node last got its shares from the metadata leader.
    answered_at: Instant,
    /// Since when each exchange has failed for another reason than a change of leader.
    failing_since: Option<Instant>,
}

impl Default for Exchanges {
    fn default() -> Self {
        Self { sent_at: Instant::now(), answered_at: Instant::now(), failing_since: None }
    }
}

impl Exchanges {
    /// Reports the result of an exchange. A failure counts only once it has lasted for [`SHARES_VALID_FOR`]: until then
    /// the last shares are valid, and a leader that has just died may not have been noticed yet.
    fn note<T>(&mut self, result: &Result<T, ApiError>) {
        if !result.as_ref().is_err_and(is_failure) {
            self.failing_since = None;
        } else if self.failing_since.get_or_insert_with(Instant::now).elapsed() < SHARES_VALID_FOR {
            return;
        }
        report("", result);
    }
}

pub(crate) fn start(tasks: &Background, cluster: &Arc<Cluster>, access: &Arc<AccessControl>) {
    let context = (Arc::clone(cluster), Arc::clone(access));
    tasks.repeat("quota_shares", EXCHANGE_PERIOD, context, |(cluster, access), exchanges| {
        Box::pin(exchange(cluster, access, exchanges))
    });
}

/// Sends this node's usage, and applies the shares in the answer.
async fn exchange(cluster: &Cluster, access: &AccessControl, exchanges: &mut Exchanges) -> Next {
    let map = cluster.map.current();
    if map.access.quotas.is_empty() {
        exchanges.note(&Ok(()));
        return Next::after(EXCHANGE_PERIOD);
    }

    let stored = stored(cluster, &map);
    let usage = access.quotas.report(&map, cluster.node, exchanges.sent_at.elapsed(), &stored);
    exchanges.sent_at = Instant::now();
    let answer = ask(cluster, access, &map, usage).await;
    exchanges.note(&answer);

    match answer {
        Ok(shares) => {
            access.quotas.take(&map, &shares);
            exchanges.answered_at = Instant::now();
        }
        Err(_) if exchanges.answered_at.elapsed() > SHARES_VALID_FOR => access.quotas.share_equally(&map),
        Err(_) => {}
    }
    Next::after(EXCHANGE_PERIOD)
}

async fn ask(
    cluster: &Cluster,
    access: &AccessControl,
    map: &ClusterMap,
    usage: ShareQuotasRequest,
) -> Result<ShareQuotasResponse, ApiError> {
    let leader = cluster.router.leader(GroupId::METADATA).ok_or_else(|| ApiError::no_leader(METADATA_GROUP))?.node;
    if leader == cluster.node {
        return Ok(access.quotas.share(map, &usage, |node| cluster.is_up(node)));
    }

    let status = match cluster.peers.client(leader, Traffic::Control) {
        Some(mut client) => match tokio::time::timeout(PEER_CALL_TIMEOUT, client.share_quotas(usage)).await {
            Ok(Ok(shares)) => return Ok(shares.into_inner()),
            Ok(Err(status)) => status,
            Err(_) => Status::deadline_exceeded(format!("no answer within {PEER_CALL_TIMEOUT:?}")),
        },
        None => Status::unavailable("no usable address"),
    };
    Err(exchange_error(leader, cluster.is_up(leader), &status))
}

/// The error of a failed call to the metadata leader. A leader that is down counts as a change of leader, because a
/// node that is down has a finding of its own.
fn exchange_error(leader: NodeId, is_up: bool, status: &Status) -> ApiError {
    if !is_up || reason_of(status).is_some() {
        return ApiError::from_peer(leader, status);
    }
    let why = status.message();
    let text = format!("node {leader} doesn't divide the quotas, so this node uses an equal share of each: {why}");
    ApiError::new(Reason::Unreachable, text)
}

/// Bytes stored in the partitions led here, and in the blobs counted here, for each quota that covers their topics.
fn stored(cluster: &Cluster, map: &ClusterMap) -> BTreeMap<QuotaScope, u64> {
    let mut stored = BTreeMap::new();
    if map.access.quotas.values().all(|quota| quota.get(Resource::Storage) == 0) {
        return stored;
    }
    let blobs = cluster.blobs.usage.by_topic(cluster.env.wall_clock_ms());
    for topic in map.topics.values() {
        let groups = topic.partition_ids().filter_map(|(_, state)| cluster.router.groups().get(state.group));
        let led = groups.filter(|group| group.leadership().is_self).map(|group| group.progress().borrow().bytes);
        let bytes = led.fold(blobs.get(&topic.id).copied().unwrap_or(0), u64::saturating_add);
        for scope in map.access.quotas_on(&[], [topic.name.as_str()]).into_keys().filter(|_| bytes > 0) {
            let sum: &mut u64 = stored.entry(scope.clone()).or_default();
            *sum = sum.saturating_add(bytes);
        }
    }
    stored
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::time::sleep;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::platform::failure::FailureSignal;
    use crate::platform::metrics::Metrics;

    /// Returns the result of the exchange with the given number.
    type Answers = fn(u32) -> Result<(), ApiError>;

    fn timed_out(is_leader_up: bool) -> Result<(), ApiError> {
        Err(exchange_error(NodeId::new(2), is_leader_up, &Status::deadline_exceeded("planted")))
    }

    /// Exchanges for a minute. Returns the number of counted failures, and the causes of the lasting ones.
    async fn failures_after_a_minute(answers: Answers) -> (u64, Vec<String>) {
        let metrics = Metrics::new().unwrap().tasks.clone();
        let tasks = Background::new(metrics.clone(), FailureSignal::new(), CancellationToken::new());
        tasks.spawn_once("quota_shares", async move {
            let mut exchanges = Exchanges::default();
            for number in 0..60 {
                exchanges.note(&answers(number));
                sleep(EXCHANGE_PERIOD).await;
            }
        });
        tasks.ended().await;

        let causes = tasks.failures().current().into_iter().map(|failure| failure.cause).collect();
        (metrics.failures.with_label_values(&["quota_shares"]).get(), causes)
    }

    #[tokio::test(start_paused = true)]
    async fn exchanges_that_keep_failing_with_a_running_leader_are_reported_until_one_succeeds() {
        let (counted, causes) = failures_after_a_minute(|_| timed_out(true)).await;
        assert_eq!(counted, 55);
        assert_eq!(causes, ["node 2 doesn't divide the quotas, so this node uses an equal share of each: planted"]);

        let (_, causes) = failures_after_a_minute(|number| if number < 59 { timed_out(true) } else { Ok(()) }).await;
        assert!(causes.is_empty(), "{causes:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn elections_and_single_timeouts_do_not_count_as_a_failure_to_update_the_nodes_quota_shares() {
        let passing: [Answers; 3] = [
            // The leader dies, which this node notices after four exchanges.
            |number| timed_out(number < 4),
            |_| Err(ApiError::no_leader(METADATA_GROUP)),
            |number| if number % 4 == 3 { Ok(()) } else { timed_out(true) },
        ];
        for answers in passing {
            assert_eq!(failures_after_a_minute(answers).await, (0, Vec::new()));
        }
    }
}
