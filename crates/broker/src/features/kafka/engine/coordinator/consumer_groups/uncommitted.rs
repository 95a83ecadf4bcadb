//! Finds the messages that a coordinator's groups hold against retention.

use std::collections::BTreeMap;

use quorate_model::access::AccessMode;
use quorate_model::coordinator::{Group, Groups, Membership};
use quorate_model::{ClusterMap, Executed, PartitionId, TopicId};
use quorate_proto::internal::QueryGroupsRequest;
use quorate_proto::internal::query_groups_request::Query;
use quorate_proto::v1;

use super::added_partitions::START_EPOCH;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::{Cluster, Leader};
use crate::routing::router::Routing;

/// Asks the leader of a coordinator partition for [`first_offsets`].
pub(crate) async fn ask(
    cluster: &Cluster,
    partition: &Partition,
    deadline: Deadline,
) -> Result<Vec<v1::ExportedGroupOffsets>, ApiError> {
    let ask = |leader| async move {
        match leader {
            Leader::Local(group) => {
                group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &partition.label()))?;
                let map = cluster.map.current();
                let offsets = group.look(|machine| first_offsets(machine.coordinator().groups(), &map));
                offsets.ok_or_else(ApiError::unexpected_reply)
            }
            Leader::Remote(leader, mut client) => {
                let query = Some(Query::FirstUncommitted(true));
                let response = client.query_groups(QueryGroupsRequest { partition: partition.id.index, query }).await;
                Ok(response.map_err(|status| ApiError::from_peer(leader.node, &status))?.into_inner().offsets)
            }
        }
    };
    cluster.ask_leader(partition, Routing::Forward, deadline, Executed::No, ask).await
}

/// For each partition that a group with members consumes, the lowest offset that such a group hasn't committed. A group
/// that has never committed in a partition may be stuck at its first message, so it holds all of them.
pub(super) fn first_offsets(groups: &Groups, map: &ClusterMap) -> Vec<v1::ExportedGroupOffsets> {
    let mut lowest = BTreeMap::<PartitionId, (i64, &str)>::new();
    for (name, group) in groups.iter() {
        for partition in consumed_partitions(group, map) {
            let offset = group.offsets.get(&partition).map_or(0, |committed| committed.offset.max(0));
            let held = lowest.entry(partition).or_insert((offset, name));
            *held = (offset, name).min(*held);
        }
    }

    let mut by_group = BTreeMap::<&str, Vec<v1::ExportedOffset>>::new();
    for (id, (offset, name)) in lowest {
        let held = v1::ExportedOffset { topic_id: id.topic.get(), partition: id.index, offset, ..Default::default() };
        by_group.entry(name).or_default().push(held);
    }
    by_group.into_iter().map(|(name, offsets)| v1::ExportedGroupOffsets { group: name.to_owned(), offsets }).collect()
}

/// The partitions of the topics to which the members subscribe. An old offset in another topic holds nothing, unless
/// the subscriptions are unknown.
fn consumed_partitions(group: &Group, map: &ClusterMap) -> Vec<PartitionId> {
    if group.is_empty() {
        // The members of a mirrored group are in the source cluster, and will need these messages after a promotion.
        return group.offsets.keys().copied().filter(|partition| map.is_importing(partition.topic)).collect();
    }
    // Subscribing needs no permission on the topic. Only a commit proves that the group may read it.
    let may_read = |topic: TopicId| map.access.mode == AccessMode::Open || has_committed_in(group, topic);
    let Some(mut topics) = subscribed_topics(group, map) else {
        let mut topics = Vec::from_iter(group.offsets.keys().map(|partition| partition.topic));
        topics.dedup();
        topics.retain(|topic| may_read(*topic));
        return group.offsets.keys().copied().filter(|id| topics.binary_search(&id.topic).is_ok()).collect();
    };
    topics.retain(|(topic, _)| may_read(*topic));
    topics.into_iter().flat_map(|(topic, count)| (0..count).map(move |index| PartitionId::new(topic, index))).collect()
}

/// The topics to which the members subscribe, each with its number of partitions. `None` if they are unknown.
pub(super) fn subscribed_topics(group: &Group, map: &ClusterMap) -> Option<Vec<(TopicId, u32)>> {
    Some(match &group.membership {
        Membership::Consumer(consumers) => consumers.topics().values().copied().collect(),
        Membership::Classic(classic) => {
            let names = classic.subscribed_topics()?;
            names.iter().filter_map(|name| map.topic(name)).map(|topic| (topic.id, topic.partition_count())).collect()
        }
    })
}

/// Whether a group has an offset in the topic, other than those that it was given in added partitions.
fn has_committed_in(group: &Group, topic: TopicId) -> bool {
    let mut offsets = group.offsets.range(PartitionId::new(topic, 0)..=PartitionId::new(topic, u32::MAX));
    offsets.any(|(_, offset)| offset.leader_epoch != START_EPOCH)
}

#[cfg(test)]
mod tests {
    use quorate_model::coordinator::{Coordinator, CoordinatorCommand, CoordinatorEntry, GroupCommand, NewOffset};

    use super::*;

    #[test]
    fn the_offset_that_a_group_is_given_in_an_added_partition_is_no_commit() {
        let at_start = |topic, leader_epoch| {
            let partition = PartitionId::new(TopicId::new(topic), 2);
            NewOffset { partition, offset: 0, leader_epoch, metadata: String::new() }
        };
        let offsets = vec![at_start(1, START_EPOCH), at_start(2, -1)];
        let import = GroupCommand::Import { group: "billing".to_owned(), offsets, removed: Vec::new() };
        let mut coordinator = Coordinator::default();
        let commands = [CoordinatorCommand::Group(import)].into();
        coordinator.apply(1, CoordinatorEntry { time_ms: 1, cut: false, commands });

        let group = coordinator.groups().get("billing").expect("the group exists");
        assert_eq!([1, 2].map(|topic| has_committed_in(group, TopicId::new(topic))), [false, true]);
    }
}
