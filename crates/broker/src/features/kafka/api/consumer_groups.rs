//! `ConsumerGroupService`: any node serves it, and asks the groups' coordinators.

mod archive;
mod set_offsets;
mod share_groups;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use futures::future::join_all;
use quorate_model::access::Permission;
use quorate_model::coordinator::{
    CoordinatorCommand, CoordinatorReply, GROUP_ID_BYTES_MAX, GROUPS_TOPIC, GroupCommand, GroupRejected, partition_of,
};
use quorate_model::{AUDIT_TOPIC, Reason, TopicName};
use quorate_proto::internal::query_groups_request::Query;
use quorate_proto::internal::{GroupNames, QueryGroupsResponse};
use quorate_proto::v1;

use self::share_groups::not_a_consumer_group;
use crate::features::kafka::engine::coordinator::consumer_groups::{self, is_unreachable};
use crate::log::convert::paging::{self, Paging};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::forecasts::wire::HasForecast;
use crate::platform::partition::Partition;
use crate::routing::router::Routing;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// How long a list waits for a coordinator, once for the names of its groups and once for their summaries.
const LIST_WAIT: Duration = Duration::from_secs(2);

/// The most topics that a list shows for a consumer group, and the most subscriptions for a share group.
const LISTED_TOPICS_MAX: usize = 100;

/// The groups with a given name. A consumer group and a share group can have the same name after an import.
struct FoundGroups {
    consumer: Option<v1::ConsumerGroup>,
    /// The share group, with only the subscriptions that the caller may see.
    share: Option<v1::ShareGroup>,
}

impl FoundGroups {
    /// Returns the consumer group, or fails with `reason` if only a share group has the name.
    fn into_consumer_group(self, reason: Reason) -> Result<Option<v1::ConsumerGroup>, ApiError> {
        match (self.consumer, self.share) {
            (None, Some(share)) => Err(not_a_consumer_group(reason, &share)),
            (consumer, _) => Ok(consumer),
        }
    }
}

unary_operations! {
    /// Returns a page of the consumer groups that the caller may see.
    list_consumer_groups(ListConsumerGroupsRequest) -> ListConsumerGroupsResponse = handle_list_consumer_groups;
    /// Returns a consumer group with its members, offsets and lag.
    get_consumer_group(GetConsumerGroupRequest) -> GetConsumerGroupResponse = handle_get_consumer_group;
    /// Deletes a consumer group that has no members.
    delete_consumer_group(DeleteConsumerGroupRequest) -> DeleteConsumerGroupResponse = handle_delete_consumer_group;
}

impl Session {
    /// Collects the names for the page from all coordinators. Then asks each coordinator for the summaries of its
    /// groups among those names.
    async fn handle_list_consumer_groups(
        &self,
        request: v1::ListConsumerGroupsRequest,
        deadline: Deadline,
    ) -> Result<v1::ListConsumerGroupsResponse, ApiError> {
        let paging = Paging::<String>::of(request.page_size, &request.page_token)?;
        let size = paging::size_of(request.page_size)?;
        let after = if let Bound::Excluded(name) = paging.from() { name.as_str() } else { "" };
        let partitions = self.group_partitions().await?;
        let mut response = v1::ListConsumerGroupsResponse::default();
        let mut warn = |partition: &Partition, error: ApiError| {
            response.warnings.push(format!("the groups of {} are missing: {}", partition.label(), error.message()));
        };
        let soon = deadline.within(LIST_WAIT);
        let listed = join_all(partitions.iter().map(|it| self.visible_groups(it, after, size + 1, soon))).await;
        let mut names = Vec::new();
        for (partition, listed) in partitions.iter().zip(listed) {
            match listed {
                Ok(listed) => names.extend(listed),
                Err(error) => warn(partition, error),
            }
        }
        if request.include_share_groups {
            names.extend(self.visible_share_groups(after, size + 1));
        }
        names.sort();
        names.dedup();

        let (page, next_page_token) = paging.cut(names.iter(), String::clone);
        let mut share_groups = Vec::new();
        if partitions.is_empty() {
            share_groups.extend(page.iter().filter_map(|name| self.share_group_without_coordinator(name)));
        }
        let mut wanted = BTreeMap::<u32, GroupNames>::new();
        page.into_iter().for_each(|name| wanted.entry(partition_of(name)).or_default().names.push(name.clone()));
        let soon = deadline.within(LIST_WAIT);
        let queries = partitions.iter().filter_map(|partition| {
            let query = Query::Summaries(wanted.remove(&partition.id.index)?);
            Some(async move { (partition, self.query_groups(partition, query, soon).await) })
        });
        let mut groups = Vec::new();
        for (partition, answer) in join_all(queries.collect::<Vec<_>>()).await {
            match answer {
                Ok(answer) => {
                    groups.extend(answer.groups.into_iter().map(|group| self.as_listed(group)));
                    share_groups.extend(answer.share_groups.into_iter().filter(|_| request.include_share_groups));
                }
                Err(error) => warn(partition, error),
            }
        }

        groups.sort_by(|one, other| one.name.cmp(&other.name));
        let share_groups = self.share_groups_as_listed(share_groups);
        Ok(v1::ListConsumerGroupsResponse { groups, share_groups, next_page_token, ..response })
    }

    /// Sorts share groups by name, and reduces each to the first subscriptions that the caller may see.
    fn share_groups_as_listed(&self, share_groups: Vec<v1::ShareGroup>) -> Vec<v1::ShareGroup> {
        let mut share_groups = Vec::from_iter(share_groups.into_iter().map(|group| self.share_group_as_seen(group)));
        share_groups.iter_mut().for_each(|group| group.subscriptions.truncate(LISTED_TOPICS_MAX));
        share_groups.sort_by(|one, other| one.name.cmp(&other.name));
        share_groups
    }

    /// Reduces a group to the summary that a list shows: the topics that the caller may see, without their partitions.
    fn as_listed(&self, group: v1::ConsumerGroup) -> v1::ConsumerGroup {
        let mut group = self.as_seen(group);
        group.topics.truncate(LISTED_TOPICS_MAX);
        group.topic_lags.retain(|topic, _| group.topics.binary_search(topic).is_ok());
        v1::ConsumerGroup { partitions: Vec::new(), ..group }
    }

    async fn handle_get_consumer_group(
        &self,
        request: v1::GetConsumerGroupRequest,
        deadline: Deadline,
    ) -> Result<v1::GetConsumerGroupResponse, ApiError> {
        let mut found = self.find_groups(&request.name, deadline).await?;
        let share_group = found.share.take_if(|_| request.include_share_groups);
        let group = found.into_consumer_group(Reason::GroupNotFound)?;
        if group.is_none() && share_group.is_none() {
            return Err(not_found(&request.name));
        }
        Ok(v1::GetConsumerGroupResponse { group: group.map(|group| self.as_seen(group)), share_group })
    }

    async fn handle_delete_consumer_group(
        &self,
        request: v1::DeleteConsumerGroupRequest,
        deadline: Deadline,
    ) -> Result<v1::DeleteConsumerGroupResponse, ApiError> {
        let name = &request.name;
        let group = self.find_groups(name, deadline).await?.into_consumer_group(Reason::GroupNotFound)?;
        check_empty(&group.ok_or_else(|| not_found(name))?)?;
        self.audit("group.delete", name, String::new(), deadline).await?;
        self.change_group(name, GroupCommand::Delete { group: name.clone(), with_offsets: true }, deadline).await?;
        Ok(v1::DeleteConsumerGroupResponse {})
    }

    /// Removes the partitions of topics that the caller may not see, and sums up the remaining partitions. A permission
    /// on the group isn't enough, because the members of a classic group can assign themselves any topic.
    pub(crate) fn as_seen(&self, mut group: v1::ConsumerGroup) -> v1::ConsumerGroup {
        group.topics = group.partitions.iter().map(|it| it.topic.clone()).collect();
        group.topics.dedup();
        group.topics.retain(|topic| match topic.as_str() {
            AUDIT_TOPIC => self.check_audit(&TopicName::audit()).is_ok(),
            topic => self.may(Permission::TopicsGet, topic),
        });
        group.partitions.retain(|it| group.topics.binary_search(&it.topic).is_ok());
        let mut sum = v1::ConsumerGroupPartition::default();
        for partition in &group.partitions {
            consumer_groups::merge(&mut sum, partition);
            let lag = group.topic_lags.entry(partition.topic.clone()).or_default();
            *lag = lag.saturating_add(partition.lag.unwrap_or(0));
        }
        group.lag = sum.lag.unwrap_or(0);
        group.oldest_age = sum.oldest_age;
        group.lost_offsets = sum.lost_offsets;
        group.set_forecast(sum.forecast());
        let unreachable = group.partitions.iter().filter(|it| is_unreachable(it)).count();
        group.unreachable_partitions = u32::try_from(unreachable).unwrap_or(u32::MAX);
        group
    }

    /// The partitions of the system topic that stores the groups. There are none if no client has used a group yet.
    async fn group_partitions(&self) -> Result<Vec<Partition>, ApiError> {
        let topic = self.cluster.find(|map| map.topic(GROUPS_TOPIC).cloned()).await?;
        topic.map_or(Ok(Vec::new()), |topic| Partition::all(&topic))
    }

    async fn query_groups(
        &self,
        partition: &Partition,
        query: Query,
        deadline: Deadline,
    ) -> Result<QueryGroupsResponse, ApiError> {
        let coordinators = &self.broker.kafka.coordinators;
        consumer_groups::query(&self.cluster, coordinators, partition, &query, Routing::Forward, deadline).await
    }

    /// The first `count` names after `after` that a coordinator has and the caller may see.
    async fn visible_groups(
        &self,
        partition: &Partition,
        after: &str,
        count: usize,
        deadline: Deadline,
    ) -> Result<Vec<String>, ApiError> {
        let mut visible = Vec::new();
        let mut after = after.to_owned();
        loop {
            let page = self.query_groups(partition, Query::NamesAfter(after), deadline).await?;
            after = page.names.last().cloned().unwrap_or_default();
            visible.extend(page.names.into_iter().filter(|name| self.may(Permission::SubscriptionsGet, name)));
            if !page.more || visible.len() >= count {
                visible.truncate(count);
                return Ok(visible);
            }
        }
    }

    /// Asks a name's coordinator for the consumer group and the share group with that name.
    async fn find_groups(&self, name: &str, deadline: Deadline) -> Result<FoundGroups, ApiError> {
        check_name("name", name)?;
        let partitions = self.group_partitions().await?;
        let (consumer, share) = match partitions.get(partition_of(name) as usize) {
            Some(partition) => {
                let mut answer = self.query_groups(partition, Query::Details(name.to_owned()), deadline).await?;
                (answer.groups.pop(), answer.share_groups.pop())
            }
            None => (None, self.share_group_without_coordinator(name)),
        };
        Ok(FoundGroups { consumer, share: share.map(|group| self.share_group_as_seen(group)) })
    }

    /// Commits a command at a group's coordinator.
    async fn change_group(&self, name: &str, command: GroupCommand, deadline: Deadline) -> Result<(), ApiError> {
        let coordinators = &self.broker.kafka.coordinators;
        let partition = coordinators.partition(name, deadline).await?;
        match coordinators.propose_at(&partition, CoordinatorCommand::Group(command), deadline).await? {
            CoordinatorReply::Group(Ok(())) => Ok(()),
            CoordinatorReply::Group(Err(GroupRejected::NotFound)) => Err(not_found(name)),
            CoordinatorReply::Group(Err(full @ GroupRejected::Full)) => {
                Err(ApiError::new(Reason::CatalogFull, format!("group {name:?}: {full}; delete unused groups")))
            }
            // A member has joined since the caller checked that the group is empty.
            CoordinatorReply::Group(Err(_)) => Err(not_empty(name, "members")),
            _ => Err(ApiError::unexpected_reply()),
        }
    }
}

fn check_name(field: &str, name: &str) -> Result<(), ApiError> {
    match name.len() {
        0 => Err(ApiError::missing(field)),
        1..=GROUP_ID_BYTES_MAX => Ok(()),
        bytes => {
            let expected = format!("at most {GROUP_ID_BYTES_MAX}");
            Err(ApiError::invalid(Reason::InvalidArgument, field, &format!("{bytes} bytes"), &expected))
        }
    }
}

fn check_empty(group: &v1::ConsumerGroup) -> Result<(), ApiError> {
    match group.member_count {
        0 => Ok(()),
        1 => Err(not_empty(&group.name, "1 member")),
        count => Err(not_empty(&group.name, &format!("{count} members"))),
    }
}

fn not_found(name: &str) -> ApiError {
    ApiError::new(Reason::GroupNotFound, format!("consumer group {name:?} doesn't exist")).with("group", &name)
}

fn not_empty(name: &str, members: &str) -> ApiError {
    ApiError::new(Reason::GroupNotEmpty, format!("consumer group {name:?} has {members}")).with("group", &name)
}
