//! Finds the messages that a coordinator's groups hold against retention.

use std::collections::BTreeMap;

use quorate_model::access::AccessMode;
use quorate_model::coordinator::{Group, Groups, Membership};
use quorate_model::{ClusterMap, Executed, PartitionId, TopicId};
use quorate_proto::internal::QueryGroupsRequest;
use quorate_proto::internal::query_groups_request::Query;
use quorate_proto::v1;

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
pub(super) fn consumed_partitions(group: &Group, map: &ClusterMap) -> Vec<PartitionId> {
    if group.is_empty() {
        // The members of a mirrored group are in the source cluster, and will need these messages after a promotion.
        return group.offsets.keys().copied().filter(|partition| map.is_importing(partition.topic)).collect();
    }
    let mut topics: Vec<(TopicId, u32)> = match &group.membership {
        Membership::Consumer(consumers) => consumers.topics().values().copied().collect(),
        Membership::Classic(classic) => {
            let Some(names) = classic.subscribed_topics() else { return group.offsets.keys().copied().collect() };
            names.iter().filter_map(|name| map.topic(name)).map(|topic| (topic.id, topic.partition_count())).collect()
        }
    };
    if map.access.mode != AccessMode::Open {
        // Subscribing needs no permission on the topic. Only a commit proves that the group may read it.
        topics.retain(|(topic, _)| {
            group.offsets.range(PartitionId::new(*topic, 0)..).next().is_some_and(|(next, _)| next.topic == *topic)
        });
    }
    topics.into_iter().flat_map(|(topic, count)| (0..count).map(move |index| PartitionId::new(topic, index))).collect()
}
