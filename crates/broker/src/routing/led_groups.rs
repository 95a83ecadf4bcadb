//! [`LedGroups`]: the Raft groups that one node leads. Both ends of a `WatchLeaders` stream keep a copy, so that only
//! differences are sent.

use std::collections::BTreeMap;

use quorate_consensus::RaftGroups;
use quorate_model::GroupId;
use quorate_proto::internal::{LedGroup, WatchLeadersResponse};

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LedGroups(BTreeMap<u64, LedGroup>);

impl LedGroups {
    /// The groups that this node leads.
    pub(crate) fn of(groups: &RaftGroups) -> Self {
        let led = groups.list().into_iter().filter_map(|group| {
            let now = group.leadership();
            let group_id = group.id().get();
            now.is_self.then(|| (group_id, LedGroup { group_id, replica_id: group.replica().get(), term: now.term }))
        });
        Self(led.collect())
    }

    /// Builds the `WatchLeaders` response that brings the receiver's list of led groups up to date. `sent` is the list
    /// that the receiver has, and the response then names only the groups that were gained, changed or lost since. With
    /// `None`, the response has the complete list.
    pub(crate) fn response(&self, sent: Option<&Self>, map_version: u64) -> WatchLeadersResponse {
        let is_new = |group: &&LedGroup| sent.is_none_or(|sent| sent.0.get(&group.group_id) != Some(*group));
        let lost = sent.into_iter().flat_map(|sent| sent.0.keys()).filter(|group| !self.0.contains_key(*group));
        WatchLeadersResponse {
            groups: self.0.values().filter(is_new).copied().collect(),
            is_change: sent.is_some(),
            lost_group_ids: lost.copied().collect(),
            map_version,
        }
    }

    pub(crate) fn apply(&mut self, response: &WatchLeadersResponse) {
        if !response.is_change {
            self.0.clear();
        }
        response.lost_group_ids.iter().for_each(|group| _ = self.0.remove(group));
        self.0.extend(response.groups.iter().map(|group| (group.group_id, *group)));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (GroupId, &LedGroup)> {
        self.0.iter().map(|(id, group)| (GroupId::new(*id), group))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn led(terms: &[(u64, u64)]) -> LedGroups {
        let group = |&(group_id, term): &(u64, u64)| (group_id, LedGroup { group_id, replica_id: 1, term });
        LedGroups(terms.iter().map(group).collect())
    }

    #[test]
    fn a_watch_leaders_update_lists_only_changed_groups_and_has_the_same_effect_as_the_full_list() {
        let before = led(&[(1, 1), (2, 1), (3, 1)]);
        let after = led(&[(1, 1), (3, 2), (4, 1)]);
        let difference = after.response(Some(&before), 7);
        assert_eq!(difference.groups.iter().map(|group| group.group_id).collect::<Vec<_>>(), [3, 4]);
        assert_eq!(difference.lost_group_ids, [2]);
        for response in [difference, after.response(None, 7)] {
            let mut copy = before.clone();
            copy.apply(&response);
            assert_eq!(copy, after);
        }
    }
}
