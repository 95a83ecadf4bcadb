//! Administration of topics for the front ends of other protocols.
//!
//! A Kafka request can name many topics, and may ask for validation only. Here each topic counts as a request of its
//! own. Front ends with their own resource model, such as Google's Pub/Sub API, also prepare and change topics here.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_model::access::{Permission, Permission as P};
use quorate_model::meta::assigned::Assignment;
use quorate_model::meta::deduplication::TopicCommand;
use quorate_model::meta::kafka_settings::KafkaSettings;
use quorate_model::meta::kafka_settings::tier::{ENABLE, is_beyond_retention};
use quorate_model::meta::topic_options::TopicOptions;
use quorate_model::period::duration_text;
use quorate_model::{
    ClusterMap, MetaCommand, MetaReply, NewTopic, PartitionId, Reason, Retention, TopicChange, TopicName, TopicState,
};
use quorate_proto::v1;

use super::added_partitions::MovedKeys;
use super::defaults::mark_as_chosen;
use crate::access::needs::Needs;
use crate::platform::error::ApiError;
use crate::platform::kept_times::KeptTimes as _;
use crate::session::Session;

/// A topic that is to be created.
#[derive(Clone, Debug)]
pub struct TopicPlan {
    /// The topic's name.
    pub name: TopicName,
    /// Number of partitions.
    pub partitions: u32,
    /// Replicas of each partition; `None`: the default.
    pub replication_factor: Option<u32>,
    /// The retention limits.
    pub retention: Retention,
    /// Maximum size of a message's data.
    pub max_message_bytes: u64,
    /// The partitioner and the Kafka settings.
    pub options: TopicOptions,
    /// The nodes of each partition; empty: the cluster chooses. It applies only if the caller may operate the cluster.
    pub assignment: Assignment,
}

/// The data directory of this node.
#[derive(Clone, Debug)]
pub struct LocalLogs {
    /// The directory's path.
    pub directory: String,
    /// The size of its file system, and the free space there; `None` if they can't be read.
    pub total_and_free_bytes: Option<(u64, u64)>,
    /// The size of the retained records in each replica.
    pub replicas: Vec<(PartitionId, u64)>,
}

impl Session {
    /// Creates a topic, and waits until it has leaders and every reachable node knows it. With `validate_only`, returns
    /// the topic as it would be, with meaningless ids.
    pub fn create_planned_topic(
        &self,
        plan: TopicPlan,
        validate_only: bool,
    ) -> BoxFuture<'_, Result<Arc<TopicState>, ApiError>> {
        Box::pin(async move {
            let TopicPlan {
                name,
                partitions,
                replication_factor,
                retention,
                max_message_bytes,
                mut options,
                assignment,
            } = plan;
            let name = name.to_string();
            let partitions = Some(partitions);
            let asked = v1::Topic { name, partitions, replication_factor, ..v1::Topic::default() };
            let new = NewTopic { retention, max_message_bytes, ..self.fork().prepare_topic(asked).await? };
            if self.broker.is_retention_age_set {
                let mut kafka = options.kafka.unwrap_or_default();
                mark_as_chosen(retention, false, &mut kafka);
                options.kafka = Some(kafka).filter(|kafka| !kafka.0.is_empty());
            }
            self.commit_topic(TopicCommand::Create(new), options, assignment, validate_only).await
        })
    }

    /// Changes a topic, and waits until new partitions have leaders and every reachable node knows the change.
    /// `assignment` is that of the new partitions, as in [`TopicPlan`].
    pub fn change_topic_options(
        &self,
        change: TopicChange,
        options: TopicOptions,
        assignment: Assignment,
        validate_only: bool,
    ) -> BoxFuture<'_, Result<Arc<TopicState>, ApiError>> {
        Box::pin(async move {
            let map = self.metadata();
            let present_ms = map.topic(change.name.as_str()).and_then(|topic| map.lifetime_ms(topic.id));
            let kept_ms = options.cleanup.and_then(|it| it.acknowledged_ms?);
            let needs = |needs: &mut Needs<'_>| {
                topic_change_needs(needs, &map, &change);
                if kept_ms.is_some_and(|kept_ms| kept_ms < present_ms.unwrap_or(u64::MAX)) {
                    needs.on(P::TopicsErase, change.name.as_str());
                }
            };
            self.fork().require(&needs).await?;
            TopicName::parse(change.name.as_str())?;

            // Kafka's request has no field for `force`, and its users expect that keys move.
            let added =
                self.check_added_partitions(&change, options.kafka.as_ref(), MovedKeys::Accepted, self.deadline);
            if let Some(added) = added.await?.filter(|_| !validate_only) {
                self.start_groups_in(added, self.deadline).await?;
            }
            self.commit_topic(TopicCommand::Update(change), options, assignment, validate_only).await
        })
    }

    /// Deletes a topic, like [`Session::delete_topic`].
    pub fn delete_named_topic(&self, name: String) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            self.fork().delete_topic(v1::DeleteTopicRequest { name, request_id: String::new() }).await.map(drop)
        })
    }

    async fn commit_topic(
        &self,
        command: TopicCommand,
        mut options: TopicOptions,
        mut assignment: Assignment,
        validate_only: bool,
    ) -> Result<Arc<TopicState>, ApiError> {
        if let TopicCommand::Update(change) = &command {
            self.check_compaction_of_tier(&change.name, options.kafka.as_ref())?;
        }
        if options.kafka.as_ref().is_some_and(KafkaSettings::is_compacted) && self.starts_compaction(&command) {
            options.cleanup.get_or_insert_default().compacts = Some(true);
        }
        if let TopicCommand::Update(change) = &command {
            self.check_compaction_of_dead_letters(&change.name, options.cleanup).await?;
        }
        if !self.may(Permission::ClusterOperate, "") {
            assignment.clear();
        }
        let adds_partitions = !matches!(command, TopicCommand::Update(TopicChange { partitions: None, .. }));
        let reply = if validate_only {
            let map = self.cluster.known_map(self.deadline).await?;
            self.check_replica_limit(command.requested_size())?;
            map.dry_run(command, options)?
        } else {
            self.change(&command.with_assignment(options, assignment), self.deadline).await?
        };
        let (MetaReply::TopicCreated { topic, .. } | MetaReply::TopicUpdated { topic }) = reply else {
            return Err(ApiError::unexpected_reply());
        };
        if !validate_only {
            self.cluster.wait_for_all_maps(self.deadline).await;
            if adds_partitions {
                self.wait_for_leaders(&topic, self.deadline).await?;
            }
        }
        Ok(topic)
    }

    /// Refuses a change that would make a topic compacted while it still has a local retention.
    pub(super) fn check_compaction_of_tier(
        &self,
        topic: &TopicName,
        new: Option<&KafkaSettings>,
    ) -> Result<(), ApiError> {
        let map = self.cluster.map.current();
        let has_tier = map.topic(topic.as_str()).is_some_and(|topic| self.cluster.has_tier(&map, topic.id));
        if has_tier && new.is_some_and(|it| it.is_compacted() && it.0.get(ENABLE).is_some_and(|it| it == "true")) {
            let text = "the topic has a local retention (remote.storage.enable); remove that first. Compaction then \
                        copies the tier's messages back to the nodes";
            return Err(ApiError::new(Reason::InvalidArgument, text).with("field", &"topic.compaction"));
        }
        Ok(())
    }

    /// Refuses a local retention that would have no effect.
    pub(super) async fn check_local_retention(
        &self,
        kafka: &KafkaSettings,
        retention: Retention,
    ) -> Result<(), ApiError> {
        const FIELD: &str = "topic.local_retention";
        let invalid =
            |why: &str| ApiError::new(Reason::InvalidArgument, format!("{FIELD} {why}")).with("field", &FIELD);
        let local = kafka.local_retention(false).map_err(invalid)?;
        if is_beyond_retention(local, retention) {
            let [local, whole] = [local, retention].map(|it| match local.age_ms.and(it.age_ms) {
                Some(ms) => duration_text(Duration::from_millis(ms)),
                None => format!("{} bytes", it.bytes.unwrap_or_default()),
            });
            return Err(invalid(&format!(
                "is {local}, but retention removes messages at {whole}; raise the retention"
            )));
        }
        let missing = || "this node has no store for older messages: set tier.store on all nodes".to_owned();
        let usable = self.cluster.tier.as_ref().ok_or_else(missing).and_then(|tier| tier.check_key(self.cluster.node));
        usable.map_err(|why| ApiError::new(Reason::Unsupported, format!("{FIELD}: {why}")).with("field", &FIELD))?;
        self.wait_for_cluster_id(self.deadline.for_election()).await;
        Ok(())
    }

    /// Whether a command that sets `cleanup.policy=compact` also starts compaction. Earlier releases stored that policy
    /// without removing anything. So compaction doesn't start for a topic that already had the policy, nor for a caller
    /// who lacks the permission to remove messages.
    fn starts_compaction(&self, command: &TopicCommand) -> bool {
        let TopicCommand::Update(TopicChange { name, .. }) = command else { return true };
        let map = self.metadata();
        map.topic(name.as_str()).is_some_and(|topic| !map.kafka_settings(topic.id).is_compacted())
            && self.may(Permission::TopicsErase, name.as_str())
    }

    /// Admits a request that reads the metadata. Set `is_about_cluster` if the response shows the cluster itself, and
    /// not only resources that [`Session::may`] can filter. The caller then needs `cluster.get`.
    pub fn admit_description(&self, is_about_cluster: bool) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            self.require(&|needs| {
                if is_about_cluster {
                    needs.on(Permission::ClusterGet, "");
                }
            })
            .await
        })
    }

    /// Reserves memory for a part of a response, until the result is dropped.
    ///
    /// # Errors
    /// If the node's memory for requests, or the caller's share of it, is used up.
    pub fn reserve_description(&self, bytes: usize) -> Result<impl Send + use<>, ApiError> {
        self.reserve(bytes)
    }

    /// Describes this node's data directory.
    pub fn local_logs(&self) -> BoxFuture<'_, Result<LocalLogs, ApiError>> {
        Box::pin(async move {
            self.admit_description(true).await?;
            let cluster = &self.cluster;
            let map = self.metadata();
            let groups = cluster.router.groups().list().into_iter();
            let replicas =
                groups.filter_map(|group| Some((map.partition(group.id())?.0, group.progress().borrow().local_bytes)));
            Ok(LocalLogs {
                directory: cluster.config.data_dir.display().to_string(),
                total_and_free_bytes: cluster
                    .env
                    .disk_space(&cluster.config.data_dir)
                    .map(|disk| (disk.total, disk.free)),
                replicas: replicas.collect(),
            })
        })
    }
}

pub(crate) fn topic_change_needs(needs: &mut Needs<'_>, map: &ClusterMap, change: &TopicChange) {
    needs.on(P::TopicsUpdate, change.name.as_str());
    let limits = |it: Retention| [it.age_ms, it.bytes, it.messages].map(|limit| limit.unwrap_or(u64::MAX));
    // A lower retention limit deletes messages.
    if let (Some(new), Some(topic)) = (change.retention, map.topic(change.name.as_str()))
        && limits(new).into_iter().zip(limits(topic.retention)).any(|(new, present)| new < present)
    {
        needs.on(P::TopicsErase, change.name.as_str());
    }
}

impl Session {
    /// Checks a topic that is to be created with [`Session::change_catalog`], and fills in the defaults.
    pub fn prepare_topic(&self, topic: v1::Topic) -> BoxFuture<'_, Result<NewTopic, ApiError>> {
        Box::pin(async move {
            self.require(&|needs| needs.on(P::TopicsCreate, &topic.name)).await?;
            self.new_topic(topic, String::new(), self.deadline).await
        })
    }

    /// Changes a topic, and leaves its document in the catalog as it is.
    pub fn change_topic(&self, change: TopicChange) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let map = self.metadata();
            self.require(&|needs| topic_change_needs(needs, &map, &change)).await?;
            self.change(&MetaCommand::UpdateTopic(change), self.deadline).await.map(drop)
        })
    }
}
