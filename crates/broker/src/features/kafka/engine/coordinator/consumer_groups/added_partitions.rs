//! Starts groups at 0 in the partitions that a topic is about to get (docs/design/kafka-groups.md).
//!
//! A consumer without an offset starts at the end by default, and finds a new partition only minutes after the
//! producers. The offsets are committed before the partitions exist, so no consumer can ask too early.

use quorate_model::coordinator::{Group, GroupCommand, GroupRejected, NewOffset};
use quorate_model::{ClusterMap, PartitionId, Reason, TopicId};
use quorate_proto::internal::AddedPartitions;

use super::uncommitted::subscribed_topics;
use crate::features::kafka::engine::coordinator::LedCoordinator;
use crate::features::kafka::engine::coordinator::groups::GroupError;
use crate::platform::error::ApiError;

/// The leader epoch that marks these offsets. Unlike a commit, they don't prove that a group may read the topic.
/// Clients are told -1 for it.
pub(super) const START_EPOCH: i32 = -2;

/// Commits 0 in the added partitions for each group of this coordinator that consumes the topic. A repetition skips the
/// offsets that are there, so it continues where an interrupted call has stopped.
pub(super) async fn start_groups(led: &LedCoordinator, added: &AddedPartitions) -> Result<(), ApiError> {
    let topic = TopicId::new(added.topic_id);
    let map = led.cluster.map.current();
    let names = led.read(|coordinator| {
        let consumers = coordinator.groups().iter().filter(|(_, group)| consumes(group, topic, &map));
        Vec::from_iter(consumers.map(|(name, _)| name.to_owned()))
    });

    for name in names.await? {
        let offsets = led.look(|coordinator| {
            let Some(group) = coordinator.groups().get(&name) else { return Vec::new() };
            let partitions = (added.present..added.wanted).map(|index| PartitionId::new(topic, index));
            let at_start =
                |partition| NewOffset { partition, offset: 0, leader_epoch: START_EPOCH, metadata: String::new() };
            partitions.filter(|partition| !group.offsets.contains_key(partition)).map(at_start).collect()
        });
        if offsets.is_empty() {
            continue;
        }
        // Unlike a commit, an import is accepted while the group has members.
        match led.change_group(GroupCommand::Import { group: name, offsets, removed: Vec::new() }).await {
            Ok(()) => {}
            Err(GroupError::Api(error)) => return Err(error),
            Err(GroupError::Rejected(full @ GroupRejected::Full)) => {
                let text = format!("a consumer group needs offsets in the new partitions, but {full}");
                return Err(ApiError::new(Reason::CatalogFull, format!("{text}; delete unused groups")));
            }
            Err(other) => return Err(ApiError::internal(other.to_string())),
        }
    }
    Ok(())
}

/// Whether a group has an offset in the topic, or a member that subscribes to it.
fn consumes(group: &Group, topic: TopicId, map: &ClusterMap) -> bool {
    let next = group.offsets.range(PartitionId::new(topic, 0)..).next();
    let subscribes = || subscribed_topics(group, map).into_iter().flatten().any(|(id, _)| id == topic);
    next.is_some_and(|(partition, _)| partition.topic == topic) || (!group.is_empty() && subscribes())
}
