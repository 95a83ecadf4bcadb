//! The Raft groups that were deleted. A node may remove a group's data only if the group is listed here, and never just
//! because the cluster map doesn't mention it.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::GroupId;

/// A set of deleted groups, stored as ranges of consecutive ids.
///
/// Group ids are allocated in sequence and a topic's groups are consecutive. So there is at most one range more than
/// there are topics, however many were deleted, and no tombstone needs to expire.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstones {
    /// Maps the first group id of each range to its exclusive end.
    runs: Arc<BTreeMap<GroupId, GroupId>>,
}

impl Tombstones {
    /// Whether the group was deleted.
    pub fn contains(&self, group: &GroupId) -> bool {
        self.runs.range(..=group).next_back().is_some_and(|(_, end)| group < end)
    }

    /// All deleted groups, in order.
    pub fn iter(&self) -> impl Iterator<Item = GroupId> {
        self.runs.iter().flat_map(|(first, end)| (first.get()..end.get()).map(GroupId::new))
    }

    /// Whether nothing was ever deleted.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Marks a group as deleted.
    pub(super) fn insert(&mut self, group: GroupId) {
        if self.contains(&group) {
            return;
        }
        let after = GroupId::new(group.get() + 1);
        let runs = Arc::make_mut(&mut self.runs);
        let end = runs.remove(&after).unwrap_or(after);
        match runs.range_mut(..group).next_back() {
            Some((_, previous_end)) if *previous_end == group => *previous_end = end,
            _ => {
                runs.insert(group, end);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::Tombstones;
    use crate::ids::GroupId;
    use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

    proptest! {
        #[test]
        fn tombstone_ranges_behave_like_a_plain_set(groups in proptest::collection::vec(0u64..40, 0..60)) {
            let mut runs = Tombstones::default();
            let mut plain = BTreeSet::new();
            for group in groups.into_iter().map(GroupId::new) {
                runs.insert(group);
                plain.insert(group);
                prop_assert!(runs.iter().eq(plain.iter().copied()));
            }
            for group in (0..42).map(GroupId::new) {
                prop_assert_eq!(runs.contains(&group), plain.contains(&group));
            }
            // Adjacent ranges must have been merged.
            let ends: Vec<_> = runs.runs.values().collect();
            prop_assert!(ends.iter().all(|end| !runs.runs.contains_key(end)));
        }
    }
}
