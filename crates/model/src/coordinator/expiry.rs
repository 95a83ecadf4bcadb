//! Decides which offsets and consumer groups have expired. Only the leader runs these rules, and proposes their result.
//! So they may change without a new feature level.
//!
//! A consumer without an offset starts at the end by default. So an idle offset stays for as long as a consumer could
//! continue from it, unless its coordinator needs the space.

use std::collections::{BTreeMap, BTreeSet};

use super::{Coordinator, Group, GroupCommand, Membership, STATE_BYTES_MAX};
use crate::ids::{PartitionId, TopicId};
use crate::meta::ClusterMap;

/// How long a group without members and offsets is kept.
pub const EMPTY_GROUP_KEPT_MS: u64 = 10 * 60_000;

/// The size beyond which a coordinator evicts idle groups. It is well below the three quarters of the limit at which a
/// caller of a secured cluster is refused.
pub(super) const CROWDED_BYTES: usize = STATE_BYTES_MAX / 2;

/// The facts from which the expiry of a coordinator's groups is decided.
pub struct OffsetExpiry<'a> {
    /// It must know all topics that existed at log index `through_index`.
    pub map: &'a ClusterMap,
    /// Offsets that were committed after this log index are kept.
    pub through_index: u64,
    /// `None` while the time is uncertain: then only the offsets of deleted topics are removed.
    pub now_ms: Option<u64>,
    /// The time for which an offset is kept in any case, after its commit and after its group lost the last member.
    pub kept_ms: u64,
    /// The first offset of each log, where it is known.
    pub log_starts: BTreeMap<PartitionId, u64>,
    /// The result of [`Coordinator::evicted_until_ms`].
    pub evicted_until_ms: Option<u64>,
}

impl OffsetExpiry<'_> {
    fn has_passed(&self, since_ms: u64, duration_ms: u64) -> bool {
        self.now_ms.is_some_and(|now_ms| now_ms.saturating_sub(since_ms) >= duration_ms)
    }

    /// Whether the log no longer has this position. An offset at the end of an empty log is still valid.
    fn is_before_log(&self, partition: PartitionId, offset: i64) -> bool {
        let Ok(offset) = u64::try_from(offset) else { return true };
        self.log_starts.get(&partition).is_some_and(|start| offset < *start)
    }
}

impl Coordinator {
    /// If the coordinator is crowded, the time of the last use up to which groups must go, the longest unused first.
    pub fn evicted_until_ms(&self) -> Option<u64> {
        let mut excess = self.bytes().checked_sub(CROWDED_BYTES).filter(|bytes| *bytes > 0)?;
        let unused =
            self.groups().iter().filter_map(|(id, group)| Some((group.unused_since_ms()?, group.row_bytes(id))));
        let mut unused = Vec::from_iter(unused);
        unused.sort_unstable();

        let mut until_ms = None;
        for (since_ms, bytes) in unused {
            until_ms = Some(since_ms);
            excess = excess.saturating_sub(bytes);
            if excess == 0 {
                break;
            }
        }
        until_ms
    }
}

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

    /// When the group last had a member or a commit; `None` while it has members.
    fn unused_since_ms(&self) -> Option<u64> {
        Some(self.offsets.values().map(|offset| offset.time_ms).fold(self.empty_since_ms?, u64::max))
    }

    /// The offsets that nobody has used for [`OffsetExpiry::kept_ms`]. Their expiry depends on where their logs start.
    pub fn idle_offsets(&self, expiry: &OffsetExpiry<'_>) -> Vec<(PartitionId, i64)> {
        let mut idle = Vec::new();
        let mut topics = BTreeMap::<TopicId, &str>::new();
        for (partition, offset) in &self.offsets {
            let Some(topic) = expiry.map.topic_by_id(partition.topic) else { continue };
            let used_ms = offset.time_ms.max(self.empty_since_ms.unwrap_or(0));
            if offset.index <= expiry.through_index
                && expiry.has_passed(used_ms, expiry.kept_ms)
                && !expiry.map.is_importing(topic.id)
                && !self.is_pending(*partition)
            {
                idle.push((*partition, offset.offset));
                topics.insert(topic.id, topic.name.as_str());
            }
        }
        if !idle.is_empty() {
            let Some(subscribed) = self.subscribed_among(topics) else { return Vec::new() };
            idle.retain(|(partition, _)| !subscribed.contains(&partition.topic));
        }
        idle
    }

    /// The command that removes what has expired in the group with this id, if anything has.
    pub fn expiry(&self, id: &str, expiry: &OffsetExpiry<'_>) -> Option<GroupCommand> {
        if self.offsets.is_empty() {
            let is_unused = self.pending.is_empty() && expiry.has_passed(self.empty_since_ms?, EMPTY_GROUP_KEPT_MS);
            return is_unused.then(|| GroupCommand::Delete { group: id.to_owned(), with_offsets: false });
        }

        let through_index = expiry.through_index;
        let mut partitions = Vec::new();
        for (partition, offset) in &self.offsets {
            if offset.index <= through_index && expiry.map.topic_by_id(partition.topic).is_none() {
                partitions.push(*partition);
            }
        }
        let is_evicted = self.unused_since_ms().is_some_and(|since_ms| Some(since_ms) <= expiry.evicted_until_ms);
        for (partition, offset) in self.idle_offsets(expiry) {
            if is_evicted || expiry.is_before_log(partition, offset) {
                partitions.push(partition);
            }
        }
        (!partitions.is_empty()).then(|| GroupCommand::RemoveOffsets {
            group: id.to_owned(),
            partitions,
            through_index,
        })
    }
}
