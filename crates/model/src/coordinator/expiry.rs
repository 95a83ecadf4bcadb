//! Decides which offsets and consumer groups have expired. Only the leader runs these rules, and proposes their result.
//! So they may change without a new feature level.

use std::collections::BTreeSet;

use super::{Group, GroupCommand, Membership};
use crate::ids::{PartitionId, TopicId};
use crate::meta::ClusterMap;

/// How long a group without members and offsets is kept.
pub const EMPTY_GROUP_KEPT_MS: u64 = 10 * 60_000;

impl Group {
    /// Takes topics as pairs of a key and a name, and returns the keys of those that a member subscribes to. `None` if
    /// the subscriptions are unknown, because the members aren't consumers or their metadata is malformed.
    pub fn subscribed_among<'a, T: Ord>(&self, topics: impl IntoIterator<Item = (T, &'a str)>) -> Option<BTreeSet<T>> {
        let topics = topics.into_iter();
        Some(match &self.membership {
            Membership::Classic(group) => {
                let subscribed = group.subscribed_topics()?;
                topics.filter(|(_, name)| subscribed.contains(*name)).map(|(key, _)| key).collect()
            }
            Membership::Consumer(group) => {
                topics.filter(|(_, name)| group.subscribes_to(name)).map(|(key, _)| key).collect()
            }
        })
    }

    /// The command that removes what has expired in the group with this id, if anything has.
    ///
    /// `map` must know all topics that existed at log index `through_index`. `now_ms` is `None` while the time is
    /// uncertain: then only the offsets of deleted topics are removed. An offset is kept for `kept_ms` after its
    /// commit, and after its group lost the last member.
    pub fn expiry(
        &self,
        id: &str,
        map: &ClusterMap,
        through_index: u64,
        now_ms: Option<u64>,
        kept_ms: u64,
    ) -> Option<GroupCommand> {
        let is_older = |time_ms: u64, age_ms| now_ms.is_some_and(|now_ms| now_ms.saturating_sub(time_ms) >= age_ms);
        if self.offsets.is_empty() {
            let is_unused = self.pending.is_empty() && is_older(self.empty_since_ms?, EMPTY_GROUP_KEPT_MS);
            return is_unused.then(|| GroupCommand::Delete { group: id.to_owned(), with_offsets: false });
        }
        let mut partitions = Vec::new();
        let mut old = Vec::<(PartitionId, &str)>::new();
        for (partition, offset) in self.offsets.iter().filter(|(_, offset)| offset.index <= through_index) {
            let used_ms = offset.time_ms.max(self.empty_since_ms.unwrap_or(0));
            match map.topic_by_id(partition.topic) {
                None => partitions.push(*partition),
                Some(topic) if map.is_importing(topic.id) || self.is_pending(*partition) => {}
                Some(topic) if is_older(used_ms, kept_ms) => old.push((*partition, topic.name.as_str())),
                Some(_) => {}
            }
        }
        let topics = old.iter().map(|(partition, name)| (partition.topic, *name));
        if !old.is_empty()
            && let Some(subscribed) = self.subscribed_among::<TopicId>(topics)
        {
            partitions.extend(old.iter().map(|(it, _)| *it).filter(|it| !subscribed.contains(&it.topic)));
        }
        (!partitions.is_empty()).then(|| GroupCommand::RemoveOffsets {
            group: id.to_owned(),
            partitions,
            through_index,
        })
    }
}
