//! Lists pending transactions for operators: half messages, and committed messages that aren't in their topics yet.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use quorate_model::limits::STALLED_MS;
use quorate_model::partition::commit::HalfMessage;
use quorate_model::partition::{OutboxEntry, Payload};
use quorate_model::{ClusterMap, NodeId, PartitionId, Reason, TopicId, TopicName};
use quorate_proto::internal::{ListPendingRequest, ListPendingResponse};
use quorate_proto::v1;

use super::{named_blobs, named_topics};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{PEER_CALL_TIMEOUT, PENDING_DESTINATIONS_LISTED, PENDING_LISTED};
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::peers::Traffic;

pub(super) async fn list(
    cluster: &Cluster,
    request: v1::ListTransactionsRequest,
    deadline: Deadline,
) -> Result<v1::ListTransactionsResponse, ApiError> {
    let topic = match request.topic.as_str() {
        "" => None,
        name => Some(cluster.topic(TopicName::parse(name)?.as_str()).await?.id),
    };
    let map = cluster.known_map(deadline).await?;
    Ok(of_cluster(cluster, &map, topic, deadline).await)
}

/// Fails if deleting a topic would break a transaction's atomicity: a half message names the topic, or the topic's
/// outbox holds committed messages for another topic that is stalled. The topic's partitions whose leader doesn't
/// answer are ignored, so that a broken topic can be deleted.
pub(crate) async fn check_deletable(cluster: &Cluster, name: &TopicName, deadline: Deadline) -> Result<(), ApiError> {
    let Some(topic) = cluster.find(|map| map.topic(name.as_str()).cloned()).await? else { return Ok(()) };
    named_topics::check_unnamed(cluster, &topic, deadline).await?;
    let map = cluster.map.current();
    let listed = of_cluster(cluster, &map, Some(topic.id), deadline).await;
    let own = format!("{name}/");
    let stalled =
        listed.transactions.iter().filter(|it| it.handle.is_empty() && age(it) >= Duration::from_millis(STALLED_MS));
    let Some(to) = stalled.flat_map(|it| &it.to).find(|to| !to.starts_with(&own)) else { return Ok(()) };
    let text = format!(
        "topic {name} stores committed messages for {to}: bring that partition back, or delete its topic first"
    );
    Err(ApiError::new(Reason::TopicInUse, text).with("topic", name))
}

async fn of_cluster(
    cluster: &Cluster,
    map: &ClusterMap,
    topic: Option<TopicId>,
    deadline: Deadline,
) -> v1::ListTransactionsResponse {
    let request = ListPendingRequest { topic_id: topic.map(TopicId::get), ..Default::default() };
    let deadline = deadline.within(PEER_CALL_TIMEOUT.min(deadline.remaining() / 2));
    let request = &request;
    let ask = |node: NodeId| async move {
        if node == cluster.node {
            return Some(of_node(cluster, request));
        }
        let mut client = cluster.peers.client(node, Traffic::Control)?;
        Some(deadline.limit(client.list_pending(request.clone())).await.ok()?.ok()?.into_inner())
    };
    let topics = map.topics.values().filter(|it| topic.is_none_or(|topic| topic == it.id));
    let partitions: Vec<Partition> = topics.flat_map(|topic| Partition::all(topic).unwrap_or_default()).collect();
    let leaders: BTreeSet<NodeId> =
        partitions.iter().filter_map(|it| Some(cluster.router.leader(it.group)?.node)).collect();
    let mut listed = v1::ListTransactionsResponse::default();
    let mut covered = BTreeSet::new();
    for answer in join_all(leaders.into_iter().map(ask)).await.into_iter().flatten() {
        listed.transactions.extend(answer.transactions);
        listed.omitted += answer.omitted;
        covered.extend(answer.group_ids);
    }
    listed.omitted += keep_oldest(&mut listed.transactions);
    let unavailable = partitions.iter().filter(|partition| !covered.contains(&partition.group.get())).count();
    v1::ListTransactionsResponse { unavailable_partitions: u32::try_from(unavailable).unwrap_or(u32::MAX), ..listed }
}

/// Answers another node's request.
pub(crate) async fn answer(cluster: &Cluster, request: ListPendingRequest) -> ListPendingResponse {
    if request.blobs.is_empty() {
        of_node(cluster, &request)
    } else {
        named_blobs::find_on_node(cluster, &request.blobs).await
    }
}

/// Lists the half messages and the outbox entries in the partitions that this node leads.
fn of_node(cluster: &Cluster, request: &ListPendingRequest) -> ListPendingResponse {
    if let Some(topic) = request.topic_id.filter(|_| request.finds_naming) {
        let naming_handle = named_topics::find_on_node(cluster, TopicId::new(topic)).unwrap_or_default();
        return ListPendingResponse { naming_handle, ..ListPendingResponse::default() };
    }
    let map = cluster.map.current();
    let lister = Lister { cluster, map: &map, now_ms: cluster.env.wall_clock_ms() };
    let mut listed = ListPendingResponse::default();
    let groups = cluster.router.groups().list();
    for group in groups.into_iter().filter(|group| group.leadership().is_self && group.has_working_leader()) {
        let primary = map.partition(group.id()).and_then(|(primary, _)| lister.partition(primary));
        let Some(primary) = primary.filter(|primary| request.topic_id.is_none_or(|id| id == primary.id.topic.get()))
        else {
            continue;
        };
        let mut staged: BTreeMap<PartitionId, Vec<OutboxEntry>> = BTreeMap::new();
        let held = group.look(|machine| {
            machine.outgoing().staged().for_each(|(_, batch)| staged.entry(batch.to).or_default().push(batch.clone()));
            machine.commits().held().clone()
        });
        listed.group_ids.push(group.id().get());
        listed.transactions.extend(held.iter().flatten().map(|(id, held)| lister.held(&primary, *id, held)));
        listed.transactions.extend(staged.values().filter_map(|batches| lister.staged(&primary, batches)));
        listed.omitted += keep_oldest(&mut listed.transactions);
    }
    listed
}

/// Sorts committed messages before half messages, the oldest first, and cuts the list. Returns how many were cut.
fn keep_oldest(all: &mut Vec<v1::PendingTransaction>) -> u64 {
    all.sort_by_key(|it| (!it.handle.is_empty(), Reverse(age(it))));
    all.drain(all.len().min(PENDING_LISTED)..).count() as u64
}

fn age(pending: &v1::PendingTransaction) -> Duration {
    pending.age.and_then(|age| age.try_into().ok()).unwrap_or_default()
}

struct Lister<'a> {
    cluster: &'a Cluster,
    map: &'a ClusterMap,
    now_ms: u64,
}

impl Lister<'_> {
    fn partition(&self, id: PartitionId) -> Option<Partition> {
        Partition::of(self.map.topic_by_id(id.topic)?, id.index).ok()
    }

    fn held(&self, primary: &Partition, id: u128, held: &HalfMessage) -> v1::PendingTransaction {
        let to = held.batches.iter().filter_map(|(to, _)| Some(self.partition(*to)?.label()));
        let deleted = held.destinations().find(|(topic, _)| self.map.topic_by_id(*topic).is_none());
        let waits_for = match (deleted, held.check.map(|check| self.map.topic_by_id(check.topic))) {
            (Some((_, name)), _) => format!("being discarded; its topic {name} was deleted"),
            (None, None) => "a decision".to_owned(),
            (None, Some(None)) => "a decision; its check topic was deleted".to_owned(),
            (None, Some(Some(topic))) => format!("a decision; checks go to {}", topic.name),
        };
        v1::PendingTransaction {
            handle: held.handle(primary.id, id).to_string(),
            transaction_id: held.name.clone(),
            to: to.take(PENDING_DESTINATIONS_LISTED).collect(),
            waits_for,
            ..self.totals(primary, held.time_ms, held.batches.iter().map(|(_, batch)| batch))
        }
    }

    /// Summarizes the outbox entries for one destination.
    fn staged(&self, primary: &Partition, batches: &[OutboxEntry]) -> Option<v1::PendingTransaction> {
        let oldest = batches.first()?;
        let to = self.partition(oldest.to)?;
        let wanted = if self.cluster.has_working_leader(&to) { "an acknowledgement" } else { "a leader" };
        Some(v1::PendingTransaction {
            to: vec![to.label()],
            waits_for: format!("{wanted} of {}", to.label()),
            ..self.totals(primary, oldest.time_ms, batches.iter().map(|staged| &staged.batch))
        })
    }

    fn totals<'b>(
        &self,
        primary: &Partition,
        time_ms: u64,
        batches: impl Iterator<Item = &'b Payload> + Clone,
    ) -> v1::PendingTransaction {
        v1::PendingTransaction {
            home: primary.label(),
            messages: batches.clone().map(|batch| u64::from(batch.count())).sum(),
            bytes: batches.map(|batch| batch.0.len() as u64).sum(),
            age: Duration::from_millis(self.now_ms.saturating_sub(time_ms)).try_into().ok(),
            ..Default::default()
        }
    }
}
