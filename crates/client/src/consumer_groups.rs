//! [`ConsumerGroups`]: lists, shows, moves and deletes the consumer groups of Kafka clients, and shows their share
//! groups.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_proto::v1::consumer_group_service_client::ConsumerGroupServiceClient;
use quorate_types::forecast::BacklogForecast;
use quorate_types::{NodeId, Reason};

use crate::call::{TimedChannel, call};
use crate::diagnosis::backlog_forecast;
use crate::wire::duration;
use crate::{ANSWER_BYTES_MAX, Cause, Client, ClientError, Start};

/// The consumer groups of Kafka clients; from [`Client::consumer_groups`].
#[derive(Debug, Clone)]
pub struct ConsumerGroups(Client);

/// A consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerGroup {
    /// Kafka's `group.id`.
    pub name: String,
    /// Kafka's `group.protocol`: `classic` or `consumer`.
    pub protocol: String,
    /// The members' protocol type, such as `consumer` or `connect`. Empty if the group has only ever had offsets.
    pub protocol_type: String,
    /// As Kafka names it: `Empty`, `Stable`, `PreparingRebalance`, `CompletingRebalance` or `Reconciling`.
    pub state: String,
    /// The assignor, such as `range`. Empty without members.
    pub assignor: String,
    /// The generation of a classic group, or the group's epoch.
    pub generation: i32,
    /// The node that coordinates the group.
    pub coordinator: NodeId,
    /// Number of members.
    pub member_count: u32,
    /// The sum of the partitions' known lags.
    pub lag: u64,
    /// The number of partitions with a committed offset whose leader didn't answer. `lag` doesn't include them.
    pub unreachable_partitions: u32,
    /// The topics with a committed offset or an assigned partition. [`ConsumerGroups::list`] returns only the
    /// first 100.
    pub topics: Vec<String>,
    /// The members. [`ConsumerGroups::list`] leaves this empty.
    pub members: Vec<GroupMember>,
    /// The partitions with a committed offset or an owner. [`ConsumerGroups::list`] leaves this empty.
    pub partitions: Vec<GroupPartition>,
    /// The known lag in each of `topics`.
    pub topic_lags: BTreeMap<String, u64>,
    /// The age of the oldest record that the group has yet to commit; `None` if there is none, or that is unknown.
    pub oldest_age: Option<Duration>,
    /// The number of offsets that retention has removed before the group committed them.
    pub lost_offsets: u64,
    /// The forecast of when the group will have caught up, or will lose records to retention.
    pub forecast: BacklogForecast,
}

/// A share group. Its positions and its backlog are those of its subscriptions.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShareGroup {
    /// Kafka's `group.id`.
    pub name: String,
    /// As Kafka names it: `Stable` with members, otherwise `Empty`.
    pub state: String,
    /// Number of members.
    pub member_count: u32,
    /// The members. [`ConsumerGroups::list`] leaves this empty.
    pub members: Vec<GroupMember>,
    /// The subscriptions through which the group consumes, as far as the caller may see them. A list of groups has
    /// only the first 100 for each group.
    pub subscriptions: Vec<String>,
}

/// A member of a consumer group or of a share group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupMember {
    /// Its id in the group.
    pub member_id: String,
    /// Kafka's `group.instance.id`, if the member is static.
    pub instance_id: Option<String>,
    /// The name that the client gives itself.
    pub client_id: String,
    /// The client's address.
    pub client_host: String,
}

/// A group's progress in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupPartition {
    /// The topic.
    pub topic: String,
    /// The partition's index.
    pub partition: u32,
    /// The offset at which the group continues; `None`: it has committed none.
    pub committed_offset: Option<u64>,
    /// The end of the log; `None`: the partition's leader didn't answer.
    pub end_offset: Option<u64>,
    /// The number of offsets from the committed offset, or from the log start if that is later, to the end of the log.
    pub lag: Option<u64>,
    /// The member that owns the partition.
    pub member_id: Option<String>,
    /// The age of the oldest record that the group has yet to commit; `None` if there is none, or that is unknown.
    pub oldest_age: Option<Duration>,
}

/// The result of [`ConsumerGroups::list`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerGroupList {
    /// The groups, by name.
    pub groups: Vec<ConsumerGroup>,
    /// A warning for each coordinator that didn't answer. The groups of that coordinator are missing from the list.
    pub warnings: Vec<String>,
    /// The share groups, by name.
    pub share_groups: Vec<ShareGroup>,
}

/// The position at which a consumer group is to continue, for [`ConsumerGroups::seek`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupPosition {
    topic: String,
    partition: Option<u32>,
    start: Start,
}

impl GroupPosition {
    /// A position in all partitions of a topic.
    pub fn topic(topic: impl Into<String>, start: Start) -> Self {
        Self { topic: topic.into(), partition: None, start }
    }

    /// A position in one partition.
    pub fn partition(topic: impl Into<String>, partition: u32, start: Start) -> Self {
        Self { topic: topic.into(), partition: Some(partition), start }
    }
}

/// The offset that a [`GroupPosition`] has in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupOffset {
    /// The topic.
    pub topic: String,
    /// The partition's index.
    pub partition: u32,
    /// The offset at which the group continues.
    pub offset: u64,
}

impl Client {
    /// The consumer groups of Kafka clients.
    #[must_use]
    pub fn consumer_groups(&self) -> ConsumerGroups {
        ConsumerGroups(self.clone())
    }
}

fn service(channel: TimedChannel) -> ConsumerGroupServiceClient<TimedChannel> {
    ConsumerGroupServiceClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}

impl ConsumerGroups {
    /// Lists the consumer groups and share groups that the caller may see, without their members and partitions.
    ///
    /// # Errors
    /// If no node answers.
    pub async fn list(&self) -> Result<ConsumerGroupList, ClientError> {
        let mut request = pb::ListConsumerGroupsRequest { include_share_groups: true, ..Default::default() };
        let mut list = ConsumerGroupList::default();
        loop {
            let answered = call(self.0.router(), "ListConsumerGroups", |channel| {
                let request = request.clone();
                Box::pin(async move { service(channel).list_consumer_groups(request).await })
            });
            let page = answered.await.into_result()?;
            list.groups.extend(page.groups.into_iter().map(group_of));
            list.share_groups.extend(page.share_groups.into_iter().map(share_group_of));
            list.warnings.extend(page.warnings);
            if page.next_page_token.is_empty() {
                list.warnings.sort();
                list.warnings.dedup();
                return Ok(list);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Returns a group with its members, committed offsets and lag.
    ///
    /// # Errors
    /// `GROUP_NOT_FOUND`.
    pub async fn get(&self, name: impl Into<String>) -> Result<ConsumerGroup, ClientError> {
        let group = self.find(name.into(), false).await?.group;
        group.map(group_of).ok_or_else(|| ClientError::new(Cause::Protocol, "an answer without a group"))
    }

    /// Returns a share group with its members and subscriptions; `None` if no share group has the name.
    ///
    /// # Errors
    /// If the caller may not see the group, or its coordinator doesn't answer.
    pub async fn share_group(&self, name: impl Into<String>) -> Result<Option<ShareGroup>, ClientError> {
        match self.find(name.into(), true).await {
            Ok(found) => Ok(found.share_group.map(share_group_of)),
            Err(error) if error.is(Reason::GroupNotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn find(
        &self,
        name: String,
        include_share_groups: bool,
    ) -> Result<pb::GetConsumerGroupResponse, ClientError> {
        let request = pb::GetConsumerGroupRequest { name, include_share_groups };
        let answered = call(self.0.router(), "GetConsumerGroup", |channel| {
            let request = request.clone();
            Box::pin(async move { service(channel).get_consumer_group(request).await })
        });
        answered.await.into_result()
    }

    /// Sets the committed offsets of a group without members, all or none, and returns them. Creates the group if it
    /// doesn't exist.
    ///
    /// # Errors
    /// `GROUP_NOT_EMPTY`; `TOPIC_NOT_FOUND`; `PARTITION_NOT_FOUND`; `OFFSET_OUT_OF_RANGE`; `INVALID_ARGUMENT` for the
    /// name of a share group.
    pub async fn seek(&self, name: impl Into<String>, to: &[GroupPosition]) -> Result<Vec<GroupOffset>, ClientError> {
        self.set_offsets(name.into(), to, false).await
    }

    /// Returns the offsets that [`ConsumerGroups::seek`] would set, and changes nothing.
    ///
    /// # Errors
    /// As [`ConsumerGroups::seek`].
    pub async fn test_seek(
        &self,
        name: impl Into<String>,
        to: &[GroupPosition],
    ) -> Result<Vec<GroupOffset>, ClientError> {
        self.set_offsets(name.into(), to, true).await
    }

    /// Deletes a group without members, and its offsets.
    ///
    /// # Errors
    /// `GROUP_NOT_FOUND`; `GROUP_NOT_EMPTY`.
    pub async fn delete(&self, name: impl Into<String>) -> Result<(), ClientError> {
        let request = pb::DeleteConsumerGroupRequest { name: name.into() };
        let answered = call(self.0.router(), "DeleteConsumerGroup", |channel| {
            let request = request.clone();
            Box::pin(async move { service(channel).delete_consumer_group(request).await })
        });
        let answered = answered.await;
        match &answered.outcome {
            // An earlier attempt, whose response was lost, has deleted the group.
            Err(error) if error.is(Reason::GroupNotFound) && answered.earlier_attempt_lost => Ok(()),
            _ => answered.into_result().map(drop),
        }
    }

    async fn set_offsets(
        &self,
        name: String,
        to: &[GroupPosition],
        dry_run: bool,
    ) -> Result<Vec<GroupOffset>, ClientError> {
        let positions = to.iter().map(|it| pb::ConsumerGroupPosition {
            topic: it.topic.clone(),
            partition: it.partition,
            position: Some(it.start.to_wire()),
        });
        let request = pb::SetConsumerGroupOffsetsRequest { name, positions: positions.collect(), dry_run };
        let answered = call(self.0.router(), "SetConsumerGroupOffsets", |channel| {
            let request = request.clone();
            Box::pin(async move { service(channel).set_consumer_group_offsets(request).await })
        });
        let offsets = answered.await.into_result()?.offsets.into_iter();
        Ok(offsets.map(|it| GroupOffset { topic: it.topic, partition: it.partition, offset: it.offset }).collect())
    }
}

fn if_any(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

fn member_of(wire: pb::ConsumerGroupMember) -> GroupMember {
    GroupMember {
        member_id: wire.member_id,
        instance_id: if_any(wire.instance_id),
        client_id: wire.client_id,
        client_host: wire.client_host,
    }
}

fn share_group_of(wire: pb::ShareGroup) -> ShareGroup {
    ShareGroup {
        name: wire.name,
        state: wire.state,
        member_count: wire.member_count,
        members: wire.members.into_iter().map(member_of).collect(),
        subscriptions: wire.subscriptions,
    }
}

fn group_of(wire: pb::ConsumerGroup) -> ConsumerGroup {
    let members = wire.members.into_iter().map(member_of);
    let partitions = wire.partitions.into_iter().map(|it| GroupPartition {
        topic: it.topic,
        partition: it.partition,
        committed_offset: it.committed_offset,
        end_offset: it.end_offset,
        lag: it.lag,
        oldest_age: it.oldest_age.map(duration),
        member_id: if_any(it.member_id),
    });
    ConsumerGroup {
        name: wire.name,
        protocol: wire.protocol,
        protocol_type: wire.protocol_type,
        state: wire.state,
        assignor: wire.assignor,
        generation: wire.generation,
        coordinator: NodeId::new(wire.coordinator_node_id),
        member_count: wire.member_count,
        lag: wire.lag,
        unreachable_partitions: wire.unreachable_partitions,
        topics: wire.topics,
        topic_lags: wire.topic_lags,
        oldest_age: wire.oldest_age.map(duration),
        lost_offsets: wire.lost_offsets,
        forecast: backlog_forecast(wire.caught_up_in, wire.loses_messages_in),
        members: members.collect(),
        partitions: partitions.collect(),
    }
}
