//! Share groups as `ConsumerGroupService` shows them. That service can't change a share group, because the group's
//! state is in its subscriptions.

use std::ops::Bound;

use quorate_model::Reason;
use quorate_model::access::Permission;
use quorate_proto::v1;

use crate::features::kafka::engine::coordinator::consumer_groups::describe_share_group;
use crate::features::kafka::engine::coordinator::share_groups::ShareMembers;
use crate::platform::error::ApiError;
use crate::session::Session;

/// The most subscriptions that an error names.
const NAMED_SUBSCRIPTIONS_MAX: usize = 3;

impl Session {
    /// The first `count` names after `after` of the share groups that the cluster map has and the caller may see.
    pub(super) fn visible_share_groups(&self, after: &str, count: usize) -> Vec<String> {
        let map = self.cluster.map.current();
        let later = map.share_groups().starting_at(Bound::Excluded(&after.to_owned()));
        let visible = later.filter(|(name, group)| group.exists() && self.may(Permission::SubscriptionsGet, name));

        visible.take(count).map(|(name, _)| name.clone()).collect()
    }

    /// Describes a share group in a cluster that has no coordinators yet, and so no members. A restore or a mirror can
    /// add such a group.
    pub(super) fn share_group_without_coordinator(&self, name: &str) -> Option<v1::ShareGroup> {
        let map = self.cluster.map.current();
        map.has_share_group(name).then(|| describe_share_group(&map, name, ShareMembers::default()))
    }

    /// Removes the subscriptions that the caller may not see.
    pub(super) fn share_group_as_seen(&self, mut group: v1::ShareGroup) -> v1::ShareGroup {
        group.subscriptions.retain(|name| self.may(Permission::SubscriptionsGet, name));
        group
    }
}

/// The error for a request that needs a consumer group, and names a share group.
pub(super) fn not_a_consumer_group(reason: Reason, group: &v1::ShareGroup) -> ApiError {
    let v1::ShareGroup { name, subscriptions, .. } = group;
    let text = format!("{name:?} is a share group, not a consumer group");
    let Some(first) = subscriptions.first() else {
        return ApiError::new(reason, text).with("group", name).with("share_group", name);
    };

    let named = &subscriptions[..subscriptions.len().min(NAMED_SUBSCRIPTIONS_MAX)];
    let noun = if subscriptions.len() == 1 { "subscription" } else { "subscriptions" };
    let more = if subscriptions.len() > named.len() { ", and others" } else { "" };
    let text = format!("{text}; its positions are those of the {noun} {}{more}", named.join(", "));
    ApiError::new(reason, text).with("group", name).with("share_group", name).with("subscription", first)
}
