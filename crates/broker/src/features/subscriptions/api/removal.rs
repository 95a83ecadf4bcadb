//! Counts the messages that a change would remove, and refuses the deletion of a subscription that would drop jobs
//! (docs/design/retention.md).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{self, StreamExt};
use quorate_consensus::RaftGroup;
use quorate_model::access::is_redrive;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::subscription::{OwedOffsets, SubscriptionState};
use quorate_model::{ClusterMap, Executed, Offset, Reason, SubscriptionInfo, SubscriptionName, TopicName, TopicState};
use quorate_proto::v1::preview_removal_request::Target;
use quorate_proto::{internal as wire, v1};

use crate::delivery::dispatch::Dispatch;
use crate::log::convert;
use crate::log::convert::positions::targets;
use crate::log::led_partition::LedPartition;
use crate::log::read::Start;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::platform::partition::Partition;
use crate::routing::cluster::Leader;
use crate::routing::router::Routing;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// How long a preview waits for one partition. A person waits for the answer, and can decide without that partition.
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(3);

/// The list of consumer groups names at most this many topics for each group. A group with so many may read others.
const LISTED_TOPICS: usize = 100;

unary_operations! {
    /// Counts the messages that a deletion, a purge, a seek or a shorter retention would remove.
    preview_removal(PreviewRemovalRequest) -> PreviewRemovalResponse = handle_preview_removal;
}

impl Session {
    /// Fails if deleting a subscription would drop jobs. A queue frees a job once one subscription has handled it, so
    /// the jobs of a deleted subscription stay only if the queue has no other.
    pub(crate) async fn check_subscription_deletion(
        &self,
        name: &SubscriptionName,
        force: bool,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let map = self.cluster.known_map(deadline).await?;
        let Some(info) = map.subscription(name.as_str()).filter(|info| shares_queue(&map, info)) else { return Ok(()) };
        if force {
            return self.audit("subscriptions.force_delete", name.as_str(), String::new(), deadline).await;
        }

        let all = self.subscription_status(info, deadline).await?;
        let backlog: u64 = all.iter().map(|status| status.backlog_messages + status.dead_letters_waiting).sum();
        let is_unknown = |status: &&v1::SubscriptionPartitionStatus| {
            status.unavailable || matches!(status.accuracy(), v1::Accuracy::AtLeast | v1::Accuracy::Estimate)
        };
        let why = match all.iter().find(is_unknown) {
            _ if backlog > 0 => format!("has a backlog of {backlog}"),
            Some(status) => format!("has an unknown backlog in partition {}", status.partition),
            None => return Ok(()),
        };
        let text = format!("subscription {name} {why}, and deleting it would drop those jobs of its queue");
        Err(ApiError::new(Reason::WouldDropMessages, text).with("subscription", name).with("backlog", &backlog))
    }

    async fn handle_preview_removal(
        &self,
        request: v1::PreviewRemovalRequest,
        deadline: Deadline,
    ) -> Result<v1::PreviewRemovalResponse, ApiError> {
        let v1::PreviewRemovalRequest { target, before, partitions, retention } = request;
        let has_position = before.is_some() || !partitions.is_empty();
        let whole = before.map_or(Ok(Start::Latest), |before| convert::start(before, "before"))?;
        let map = self.cluster.known_map(deadline).await?;

        match target.ok_or_else(|| ApiError::missing("topic or subscription"))? {
            Target::Topic(name) if !(has_position && retention.is_some()) => {
                let topic = self.cluster.topic(TopicName::parse(&name)?.as_str()).await?;
                let cuts = match retention {
                    Some(_) if map.cleanup(topic.id).is_queue => Vec::new(),
                    Some(limits) => self.beyond_limits(&topic, limits).await?,
                    None => targets(Partition::all(&topic)?, Some(whole), partitions, "before")?,
                };
                let (mut preview, ends) = self.count_before(cuts, "", deadline).await?;
                if preview.messages > 0 && self.add_consumer_groups(&mut preview, &name, &ends).await.is_err() {
                    preview.incomplete = true;
                }
                Ok(preview)
            }
            Target::Subscription(name) if retention.is_none() => {
                let info = self.cluster.subscription(SubscriptionName::parse(&name)?.as_str()).await?;
                if !has_position && map.cleanup(info.topic).is_queue && !shares_queue(&map, &info) {
                    return Ok(v1::PreviewRemovalResponse::default());
                }
                let cuts = targets(self.partitions_of(&info).await?, Some(whole), partitions, "before")?;
                let (preview, _) = self.count_before(cuts, &name, deadline).await?;
                Ok(v1::PreviewRemovalResponse { messages: 0, ..preview })
            }
            _ => Err(ApiError::invalid(Reason::InvalidArgument, "retention", &"<limits>", "a topic, and no position")),
        }
    }

    /// The positions before which each limit that `new` lowers would remove messages. A partition may have several.
    async fn beyond_limits(&self, topic: &TopicState, new: v1::Retention) -> Result<Vec<(Partition, Start)>, ApiError> {
        let lowered = |old: Option<u64>, new: Option<u64>| new.filter(|new| old.is_none_or(|old| *new < old));
        let new = crate::features::topics::convert::retention(new)?;
        let old = &topic.retention;
        let by_age = lowered(old.age_ms, new.age_ms).map(|age_ms| Start::Time(self.now_ms().saturating_sub(age_ms)));
        let by_count = lowered(old.messages, new.messages).map(Start::Last);
        let shown = self.fork().get_topic(v1::GetTopicRequest { name: topic.name.to_string() }).await?;

        let mut cuts = Vec::new();
        for (partition, log) in Partition::all(topic)?.iter().zip(shown.topic.unwrap_or_default().partition_status) {
            let stored = log.end_offset.saturating_sub(log.log_start_offset);
            let fitting = |bytes: u64| Start::Last(bytes.saturating_mul(stored) / log.bytes.max(1));
            let by_size = lowered(old.bytes, new.bytes).map(fitting);
            cuts.extend([by_age, by_count, by_size].into_iter().flatten().map(|start| (partition.clone(), start)));
        }
        Ok(cuts)
    }

    /// Counts the messages before the last position that `cuts` has for each partition. Also returns those offsets.
    async fn count_before(
        &self,
        cuts: Vec<(Partition, Start)>,
        subscription: &str,
        deadline: Deadline,
    ) -> Result<(v1::PreviewRemovalResponse, BTreeMap<u32, u64>), ApiError> {
        let by_partition: Vec<_> = cuts.chunk_by(|left, right| left.0.id == right.0.id).map(<[_]>::to_vec).collect();
        let count = |cuts: Vec<(Partition, Start)>| async move {
            let deadline = deadline.within(PREVIEW_TIMEOUT);
            let mut end = Offset::ZERO;
            for (partition, start) in &cuts {
                end = end.max(self.cluster.offset_within(partition, *start, "before", true, deadline).await?);
            }
            let (partition, _) = cuts.first().ok_or_else(ApiError::unexpected_reply)?;
            let counted = self.count_owed_in(partition, subscription, end, false, deadline).await?;
            Ok::<_, ApiError>((partition.id.index, end, counted))
        };
        let answers: Vec<_> = stream::iter(by_partition).map(count).buffered(PEER_CALLS_AT_ONCE).collect().await;

        let mut preview = v1::PreviewRemovalResponse::default();
        let mut ends = BTreeMap::new();
        for answer in answers {
            match answer {
                Ok((index, end, counted)) => {
                    ends.insert(index, end.get());
                    preview.messages += counted.messages;
                    preview.owed_messages += counted.owed_messages;
                    preview.estimated |= counted.estimated;
                    for (name, owed) in counted.subscriptions {
                        *preview.subscriptions.entry(name).or_default() += owed;
                    }
                }
                Err(error) if error.reason() == Reason::OffsetOutOfRange => return Err(error),
                Err(_) => preview.incomplete = true,
            }
        }
        let map = self.cluster.map.current();
        let is_seen = |name: &str| map.subscription(name).is_some_and(|info| self.caller.sees_subscription(&map, info));
        preview.subscriptions.retain(|name, _| is_seen(name));
        Ok((preview, ends))
    }

    /// Adds the messages before `ends` that each consumer group of a topic hasn't committed.
    async fn add_consumer_groups(
        &self,
        preview: &mut v1::PreviewRemovalResponse,
        topic: &str,
        ends: &BTreeMap<u32, u64>,
    ) -> Result<(), ApiError> {
        let may_read = |group: &v1::ConsumerGroup| {
            group.topics.len() >= LISTED_TOPICS || group.topics.iter().any(|name| name == topic)
        };
        let uncommitted = |place: &v1::ConsumerGroupPartition| {
            let end = ends.get(&place.partition).filter(|_| place.topic == topic)?;
            Some(end.saturating_sub(place.committed_offset.unwrap_or(0) + place.lost_offsets))
        };
        let mut request = v1::ListConsumerGroupsRequest::default();
        loop {
            let page = self.fork().list_consumer_groups(request.clone()).await?;
            preview.incomplete |= !page.warnings.is_empty();
            for v1::ConsumerGroup { name, .. } in page.groups.into_iter().filter(may_read) {
                let question = v1::GetConsumerGroupRequest { name: name.clone(), ..Default::default() };
                let group = self.fork().get_consumer_group(question).await?.group.unwrap_or_default();
                let count = group.partitions.iter().filter_map(uncommitted).sum::<u64>().min(preview.messages);
                if count > 0 {
                    preview.consumer_groups.insert(name, count);
                }
            }
            if page.next_page_token.is_empty() {
                return Ok(());
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Asks a partition's leader what a subscription owes before `end`. An empty name means all subscriptions.
    pub(crate) async fn count_owed_in(
        &self,
        partition: &Partition,
        subscription: &str,
        end: Offset,
        with_offsets: bool,
        deadline: Deadline,
    ) -> Result<wire::CountOwedResponse, ApiError> {
        let group_id = partition.group.get();
        let subscription = subscription.to_owned();
        let request = wire::CountOwedRequest { group_id, before_offset: end.get(), subscription, with_offsets };
        let ask = |leader: Leader| async {
            match leader {
                Leader::Local(group) => count_owed(&self.broker.dispatch, &group, request.clone()).await,
                Leader::Remote(leader, mut client) => match client.count_owed(request.clone()).await {
                    Ok(response) => Ok(response.into_inner()),
                    Err(status) if status.code() == tonic::Code::Unimplemented => {
                        Err(ApiError::new(Reason::NotYetSupported, format!("node {} is too old", leader.node)))
                    }
                    Err(status) => Err(ApiError::from_peer(leader.node, &status)),
                },
            }
        };
        self.cluster.ask_leader(partition, Routing::Forward, deadline, Executed::No, ask).await
    }
}

/// Whether a subscription consumes from a queue that has another consumer.
fn shares_queue(map: &ClusterMap, info: &SubscriptionInfo) -> bool {
    map.cleanup(info.topic).is_queue
        && !is_redrive(info.name.as_str())
        && map.consumers_of(info.topic).any(|other| other.id != info.id)
}

/// Counts the messages before an offset of a partition that this node leads, and those that are owed.
pub(crate) async fn count_owed(
    dispatch: &Dispatch,
    group: &RaftGroup,
    request: wire::CountOwedRequest,
) -> Result<wire::CountOwedResponse, ApiError> {
    let unknown = || ApiError::no_leader(&format!("group {}", group.id()));
    let led = LedPartition::of(&dispatch.cluster, group).ok_or_else(unknown)?;
    led.read_barrier().await?;
    let is_queue = led.map.cleanup(led.id.topic).is_queue;
    let asked: Vec<&Arc<SubscriptionInfo>> = match request.subscription.as_str() {
        "" if is_queue => led.map.consumers_of(led.id.topic).collect(),
        "" => led.map.subscriptions_of(led.id.topic).iter().collect(),
        // This node's map may lack a new subscription for a moment, and the caller retries after this error.
        name => vec![led.map.subscription(name).filter(|info| info.topic == led.id.topic).ok_or_else(unknown)?],
    };

    let before = Offset::ZERO..Offset::new(request.before_offset);
    let stored: OffsetSet =
        led.look(|machine| machine.deleted().kept(machine.first_offset().min(before.end)..before.end).collect());
    // The generation is read first, so that a seek during the search makes the offsets count as outdated.
    let generation = led.look(|machine| {
        let state = asked.first().and_then(|info| machine.subscriptions().get(info.id));
        state.map_or(0, SubscriptionState::generation)
    });

    let has_deduplication_ids = Some(led.has_deduplication_ids());
    let mut response = wire::CountOwedResponse { messages: stored.len(), has_deduplication_ids, ..Default::default() };
    // A queue's unhandled jobs are unfinished work too, even if no subscription takes them.
    let counts_unhandled = is_queue && request.subscription.is_empty() && led.map.keeps_unhandled(led.id.topic);
    let mut offsets = if counts_unhandled { led.unhandled_of(&stored) } else { OffsetSet::default() };
    let searches: Vec<_> = asked.iter().map(|info| dispatch.owed_by(&led, info)).collect();
    for (info, owed) in asked.iter().zip(join_all(searches).await) {
        response.estimated |= owed.offsets.count(&(owed.searched_end..before.end)) > 0;
        let older = owed.offsets.within(&before);
        if !older.is_empty() {
            response.subscriptions.insert(info.name.to_string(), older.len());
            offsets |= &older;
        }
    }
    response.owed_messages = offsets.len();
    if request.with_offsets {
        response.offsets = OwedOffsets { generation, offsets }.encode();
    }
    Ok(response)
}
