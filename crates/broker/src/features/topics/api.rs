//! `TopicService`: sends commands to the metadata group, and collects status from the partitions.

use futures::stream::{self, StreamExt};
use quorate_model::access::Permission;
use quorate_model::diagnosis::TWO_REPLICAS_WARNING;
use quorate_model::limits::{DEDUPLICATION_MS, REPLICATION_FACTOR_DEFAULT};
use quorate_model::meta::cleanup::Cleanup;
use quorate_model::meta::deduplication::TopicCommand;
use quorate_model::meta::kafka_settings::KafkaSettings;
use quorate_model::meta::kept_time::has_former_default;
use quorate_model::meta::topic_options::TopicOptions;
use quorate_model::{
    ClusterMap, Executed, MetaCommand, MetaReply, NewTopic, Reason, Retention, TopicChange, TopicName, TopicSettings,
    TopicState,
};
use quorate_proto::internal::{GetOffsetsRequest, GetOffsetsResponse};
use quorate_proto::v1;

use super::added_partitions::MovedKeys;
use super::convert::{max_message_bytes, new_cleanup, partitioner, to_wire, window_ms, with_compaction};
use super::defaults::{limits_after, mark_as_chosen};
use crate::features::topics;
use crate::features::transactions::api::pending::check_deletable;
use crate::log::convert;
use crate::log::convert::paging::Paging;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{CREATE_POLL, CREATE_WAIT_MAX, MAP_CATCH_UP, PEER_CALL_TIMEOUT, PEER_CALLS_AT_ONCE};
use crate::platform::partition::Partition;
use crate::routing::cluster::Leader;
use crate::routing::router::Routing;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Creates a topic, and waits for its leaders.
    create_topic(CreateTopicRequest) -> CreateTopicResponse = handle_create_topic;
    /// Returns a topic with the status of its partitions.
    get_topic(GetTopicRequest) -> GetTopicResponse = handle_get_topic;
    /// Returns a page of the topics that the caller may see.
    list_topics(ListTopicsRequest) -> ListTopicsResponse = handle_list_topics;
    /// Changes a topic.
    update_topic(UpdateTopicRequest) -> UpdateTopicResponse = handle_update_topic;
    /// Deletes a topic.
    delete_topic(DeleteTopicRequest) -> DeleteTopicResponse = handle_delete_topic;
}

impl Session {
    /// The replication factor for a request that doesn't set one. Voters count even before they have registered, so
    /// that a topic created during startup isn't left with one replica. If they don't register in time, the creation is
    /// refused. `None`: use the number of registered nodes.
    async fn default_replication_factor(&self, soon: Deadline) -> Option<u32> {
        let wanted = REPLICATION_FACTOR_DEFAULT as usize;
        if self.cluster.map.metadata_replicas().len() < wanted {
            return None;
        }
        if self.cluster.metadata_quorum().missing().is_some() {
            // The metadata's Raft group has no quorum, so no node can register, and waiting is pointless.
            return Some(REPLICATION_FACTOR_DEFAULT);
        }
        let mut map = self.cluster.map.watch();
        let registered = map.wait_for(|map| map.nodes.len() >= wanted);
        // A timeout is ignored: the metadata group checks that enough nodes have registered.
        let _ = soon.limit(registered).await;
        Some(REPLICATION_FACTOR_DEFAULT)
    }

    /// Waits until the cluster has an id, which it gets just after its initial voters have registered. Topics created
    /// earlier have ids that may collide with another cluster's.
    pub(crate) async fn wait_for_cluster_id(&self, soon: Deadline) {
        if self.cluster.metadata_quorum().missing().is_some() {
            return;
        }
        let mut map = self.cluster.map.watch();
        let _ = soon.limit(map.wait_for(|map| map.id.is_some())).await;
    }

    /// Checks a topic that is to be created, and fills in the defaults.
    pub(super) async fn new_topic(
        &self,
        topic: v1::Topic,
        request_id: String,
        deadline: Deadline,
    ) -> Result<NewTopic, ApiError> {
        let soon = deadline.for_election();
        self.wait_for_cluster_id(soon).await;
        let replication_factor = match topic.replication_factor {
            Some(asked) => Some(asked),
            None => self.default_replication_factor(soon).await,
        };
        let retention = self.new_retention(&topic)?;
        Ok(NewTopic {
            time_ms: self.cluster.env.wall_clock_ms(),
            request_id,
            name: TopicName::parse(&topic.name)?,
            partitions: topic.partitions.unwrap_or(1),
            replication_factor,
            retention,
            max_message_bytes: max_message_bytes(&topic),
            labels: topic.labels,
        })
    }

    /// Checks the fields of a new topic that are stored as Kafka settings.
    async fn new_kafka_settings(&self, topic: &v1::Topic) -> Result<KafkaSettings, ApiError> {
        let retention = self.new_retention(topic)?;
        let kafka = with_compaction(&KafkaSettings::default(), topic.compaction, retention != Retention::UNLIMITED)?;
        let kafka = topics::convert::with_local_retention(kafka, topic.local_retention, topic.keyed)?;
        let mut kafka = topics::convert::with_given_settings(kafka, topic)?;

        let names_age = topic.retention.is_some() && !topic.default_limits.iter().any(|limit| limit == "age");
        if names_age || self.broker.is_retention_age_set {
            mark_as_chosen(retention, topic.keyed, &mut kafka);
        }
        if topic.local_retention.is_some() {
            let mut limits = retention;
            if self.default_kept_ms().is_some() && has_former_default(retention, topic.keyed, &kafka) {
                limits.age_ms = limits.age_ms.max(topics::convert::acknowledged_ms(topic)?);
            }
            self.check_local_retention(&kafka, limits).await?;
        }
        Ok(kafka)
    }

    async fn handle_create_topic(
        &self,
        request: v1::CreateTopicRequest,
        deadline: Deadline,
    ) -> Result<v1::CreateTopicResponse, ApiError> {
        let v1::CreateTopicRequest { topic, request_id } = request;
        let topic = topic.ok_or_else(|| ApiError::missing("topic"))?;
        let create = if topic.keyed { TopicCommand::CreateKeyed } else { TopicCommand::Create };
        let window_ms = window_ms(&topic)?;
        let cleanup = new_cleanup(&topic)?;
        let kafka = self.new_kafka_settings(&topic).await?;
        let options = TopicOptions {
            window_ms: Some(window_ms).filter(|ms| *ms != DEDUPLICATION_MS),
            partitioner: partitioner(&topic)?.unwrap_or_default(),
            kafka: Some(kafka.clone()).filter(|it| !it.0.is_empty()),
            cleanup: cleanup.map(|it| it.as_change_of(Cleanup::default())),
        };
        let command = create(self.new_topic(topic, request_id, deadline).await?).with_options(options);
        let MetaReply::TopicCreated { topic: created, .. } = self.change(&command, deadline).await? else {
            return Err(ApiError::unexpected_reply());
        };

        let leaderless = self.wait_for_leaders(&created, deadline).await?;
        // The reply may be ahead of this node's map.
        let reached = self.cluster.map.reaching(created.etag, deadline.within(MAP_CATCH_UP)).await;
        let map = reached.unwrap_or_else(|| self.cluster.map.current());
        let mut warnings = Vec::from_iter(replicas_warning(&map, &created));
        if !leaderless.is_empty() {
            warnings.push(format!("the topic exists, but has no leader yet in partitions {leaderless:?}"));
        }
        let mut settings = map.topic_settings(&created);
        if map.topic_by_id(created.id).is_none() {
            let cleanup = cleanup.unwrap_or_default();
            settings = TopicSettings { deduplication_window_ms: window_ms, kafka, cleanup, ..settings };
        }
        Ok(v1::CreateTopicResponse { topic: Some(to_wire(&created, settings, &map)), warnings })
    }

    async fn handle_get_topic(
        &self,
        request: v1::GetTopicRequest,
        deadline: Deadline,
    ) -> Result<v1::GetTopicResponse, ApiError> {
        let name = TopicName::parse_existing(&request.name)?;
        self.cluster.known_map(deadline).await?;
        let state = self.cluster.topic(name.as_str()).await?;
        self.check_audit(&state.name)?;
        let map = self.cluster.map.current();
        let topic = to_wire(&state, map.topic_settings(&state), &map);
        let status = stream::iter(Partition::all(&state)?)
            .map(|partition| async move { self.partition_status(&partition, deadline).await })
            .buffered(PEER_CALLS_AT_ONCE)
            .collect()
            .await;
        Ok(v1::GetTopicResponse { topic: Some(v1::Topic { partition_status: status, ..topic }) })
    }

    async fn handle_list_topics(
        &self,
        request: v1::ListTopicsRequest,
        deadline: Deadline,
    ) -> Result<v1::ListTopicsResponse, ApiError> {
        let caller = &self.caller;
        let v1::ListTopicsRequest { page_size, page_token } = request;
        let asked = Paging::<TopicName>::of(page_size, &page_token)?;
        let map = self.cluster.known_map(deadline).await?;
        let rest = map.topics.starting_at(asked.from()).map(|(_, topic)| topic);
        let rest = rest.filter(|topic| caller.may(&map, Permission::TopicsGet, topic.name.as_str()));
        let (page, next_page_token) = asked.cut(rest, |topic| topic.name.clone());
        let topics = page.into_iter().map(|topic| to_wire(topic, map.topic_settings(topic), &map)).collect();
        Ok(v1::ListTopicsResponse { topics, next_page_token })
    }

    /// Refuses an update of the settings that are chosen at creation.
    async fn check_fixed_settings(&self, topic: &v1::Topic) -> Result<(), ApiError> {
        if topic.keyed && !self.cluster.topic(&topic.name).await?.id.is_keyed() {
            let expected = "false: only a new topic can be keyed";
            return Err(ApiError::invalid(Reason::InvalidArgument, "topic.keyed", &true, expected));
        }
        if let Some(asked) = partitioner(topic)? {
            let present = self.cluster.topic(&topic.name).await?.id.partitioner();
            if asked != present {
                let expected = format!("{present}: the partitioner is chosen at creation");
                return Err(ApiError::invalid(Reason::InvalidArgument, "topic.partitioner", &asked, &expected));
            }
        }
        Ok(())
    }

    async fn handle_update_topic(
        &self,
        request: v1::UpdateTopicRequest,
        deadline: Deadline,
    ) -> Result<v1::UpdateTopicResponse, ApiError> {
        let v1::UpdateTopicRequest { topic, update_mask, request_id, force } = request;
        let topic = topic.ok_or_else(|| ApiError::missing("topic"))?;
        self.check_fixed_settings(&topic).await?;

        // Queue and compaction settings are changed relative to the present ones.
        let map = self.cluster.fresh_map(deadline).await;
        let present = map.topic(&topic.name).map(|it| map.topic_settings(it)).unwrap_or_default();
        let mut change = topics::convert::change(&topic, update_mask.as_ref(), &present)?;
        self.lift_default_limit_if_compacted(&present, &mut change);
        let name = TopicName::parse(&topic.name)?;
        let etag = convert::etag(&topic.etag, "topic.etag")?;
        let window_ms = change.deduplication_window_ms;

        self.check_compaction_of_tier(&name, change.kafka.as_ref())?;
        self.check_compaction_of_dead_letters(&name, change.cleanup).await?;
        if let Some(kafka) =
            change.kafka.as_ref().filter(|it| topic.local_retention.is_some() && it.local_retention(false).is_ok())
        {
            self.check_local_retention(kafka, limits_after(&present, &change)).await?;
        }
        let is_queue = change.cleanup.and_then(|it| it.is_queue);
        if let Some(state) = map.topic(&topic.name).filter(|_| is_queue.is_some()) {
            self.check_empty(state, deadline).await?;
        }

        let (change, options) = change.into_stored(name);
        let change = TopicChange { request_id, etag, ..change };
        let moved_keys = if force { MovedKeys::Accepted } else { MovedKeys::Refused };
        if let Some(added) = self.check_added_partitions(&change, options.kafka.as_ref(), moved_keys, deadline).await? {
            self.start_groups_in(added, deadline).await?;
        }
        let command = TopicCommand::Update(change).with_options(options);
        let MetaReply::TopicUpdated { topic } = self.change(&command, deadline).await? else {
            return Err(ApiError::unexpected_reply());
        };

        // The reply may be ahead of this node's map.
        let reached = self.cluster.map.reaching(topic.etag, deadline.within(MAP_CATCH_UP)).await;
        if is_queue == Some(true) {
            self.begin_recording_jobs(&topic, deadline).await;
        }
        let map = reached.unwrap_or_else(|| self.cluster.map.current());
        let mut settings = map.topic_settings(&topic);
        settings.deduplication_window_ms = window_ms.unwrap_or(settings.deduplication_window_ms);
        Ok(v1::UpdateTopicResponse { topic: Some(to_wire(&topic, settings, &map)) })
    }

    async fn handle_delete_topic(
        &self,
        request: v1::DeleteTopicRequest,
        deadline: Deadline,
    ) -> Result<v1::DeleteTopicResponse, ApiError> {
        let v1::DeleteTopicRequest { name, request_id } = request;
        let name = TopicName::parse(&name)?;
        check_deletable(&self.cluster, &name, deadline).await?;
        let map = self.cluster.fresh_map(deadline).await;
        let mut deleted = v1::DeleteTopicResponse::default();
        let subscriptions = map.topic(name.as_str()).into_iter().flat_map(|topic| map.consumers_of(topic.id));
        for it in subscriptions.filter(|it| self.caller.sees_subscription(&map, it)) {
            let names = if map.routes.contains_key(&it.id) { &mut deleted.routes } else { &mut deleted.subscriptions };
            names.push(it.name.to_string());
        }
        let command = MetaCommand::DeleteTopic { request_id, name };
        let MetaReply::TopicDeleted { .. } = self.change(&command, deadline).await? else {
            return Err(ApiError::unexpected_reply());
        };
        // Wait until all nodes know of the deletion, because a node with an older cluster map would acknowledge later
        // publishes to the topic.
        self.cluster.wait_for_all_maps(deadline).await;
        Ok(deleted)
    }

    /// Waits until every partition of a new topic has a leader, and returns those that don't in time. The topic exists
    /// either way, so a timeout isn't an error.
    pub(crate) async fn wait_for_leaders(&self, topic: &TopicState, deadline: Deadline) -> Result<Vec<u32>, ApiError> {
        let deadline = deadline.within(CREATE_WAIT_MAX);
        let mut waiting = Partition::all(topic)?;
        while !deadline.expired() {
            let led: Vec<bool> = stream::iter(waiting.clone())
                .map(|partition| async move { self.is_led(&partition, deadline).await })
                .buffered(PEER_CALLS_AT_ONCE)
                .collect()
                .await;
            let mut led = led.into_iter();
            waiting.retain(|_| !led.next().unwrap_or(false));
            if waiting.is_empty() {
                break;
            }
            tokio::time::sleep(CREATE_POLL.min(deadline.remaining())).await;
        }
        Ok(waiting.into_iter().map(|partition| partition.id.index).collect())
    }

    async fn is_led(&self, partition: &Partition, deadline: Deadline) -> bool {
        match self.cluster.router.groups().get(partition.group) {
            Some(local) => local.leadership().leader.is_some(),
            // No local replica. Only a leader answers an offsets query, so success shows that there is one.
            None => self.offsets(partition, deadline).await.is_ok(),
        }
    }

    async fn partition_status(&self, partition: &Partition, deadline: Deadline) -> v1::PartitionStatus {
        let offsets = self.offsets(partition, deadline).await;
        let leader = self.cluster.router.leader(partition.group);
        let known = offsets.as_ref().ok().cloned().unwrap_or_default();
        v1::PartitionStatus {
            partition: partition.id.index,
            leader_node_id: leader.map_or(0, |leader| leader.node.get()),
            replica_node_ids: partition.replicas.iter().map(|replica| replica.node.get()).collect(),
            log_start_offset: known.log_start_offset,
            end_offset: known.end_offset,
            bytes: known.bytes,
            unavailable: offsets.is_err(),
            deleted_messages: known.deleted,
            removed_before_offset: known.removed_before_offset,
            cleanup: known.cleanup.map(|status| self.visible_cleanup(partition.topic.as_str(), status)),
        }
    }

    /// Asks the partition's leader for its offsets. Doesn't wait for an election, because they are only informational.
    pub(crate) async fn offsets(
        &self,
        partition: &Partition,
        deadline: Deadline,
    ) -> Result<GetOffsetsResponse, ApiError> {
        let deadline = deadline.within(PEER_CALL_TIMEOUT);
        let ask = |leader: Leader| async {
            match leader {
                Leader::Local(group) => Ok(crate::routing::status::offsets_and_cleanup(&self.cluster, &group)),
                Leader::Remote(leader, mut client) => {
                    let request = GetOffsetsRequest { group_id: partition.group.get() };
                    let answered = client.get_offsets(request).await;
                    let offsets = answered.map_err(|status| ApiError::from_peer(leader.node, &status))?.into_inner();
                    // Only a leader answers, so the response confirms which node leads.
                    self.cluster.router.leaders().heard(partition.group, leader);
                    Ok(offsets)
                }
            }
        };
        self.cluster.ask_leader(partition, Routing::Forward, deadline, Executed::No, ask).await
    }
}

/// The warning for a new topic whose replicas tolerate no failure.
fn replicas_warning(map: &ClusterMap, topic: &TopicState) -> Option<String> {
    const SINGLE: &str = "replication factor 1: when the node of a partition is down, so is the partition";
    match topic.replication_factor {
        1 if map.awaits_nodes(topic.id) => Some(format!(
            "{SINGLE}; it grows to {REPLICATION_FACTOR_DEFAULT} when the cluster has {REPLICATION_FACTOR_DEFAULT} nodes"
        )),
        1 => Some(SINGLE.to_owned()),
        2 => Some(TWO_REPLICAS_WARNING.to_owned()),
        _ => None,
    }
}
