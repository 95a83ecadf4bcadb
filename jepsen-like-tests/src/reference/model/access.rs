//! The rules of access control, quotas and the names of groups.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Answer, ConsumerGroup, Model, Outcome, Rejection, Sender, Subscription, WEEK_MS, refuse_if, unspecified_if,
};
use crate::reference::operations::{Caller, Consumer, Name, Resource, Role, TopicName};

/// The team begins with both roles on every topic.
pub(super) fn initial_grants() -> BTreeSet<(TopicName, Role)> {
    TopicName::ALL.iter().flat_map(|topic| Role::ALL.iter().map(|role| (*topic, *role))).collect()
}

impl Model {
    pub(super) fn set_mode(&mut self, is_closed: bool) -> Outcome {
        unspecified_if(is_closed == self.is_closed)?;
        // A change of the mode may end a consumer's connection, and with it the consumer's leases.
        self.check_planned_change(|_| false)?;
        self.change_access(|model| {
            model.is_closed = is_closed;
            model.has_been_closed = true;
        })
    }

    pub(super) fn grant(&mut self, topic: TopicName, role: Role) -> Outcome {
        unspecified_if(!self.has_been_closed)?;
        self.grants.insert((topic, role));
        Ok(Answer::Done)
    }

    pub(super) fn revoke(&mut self, topic: TopicName, role: Role) -> Outcome {
        unspecified_if(!self.has_been_closed)?;
        refuse_if(!self.grants.contains(&(topic, role)), "GRANT_NOT_FOUND")?;
        self.change_access(|model| _ = model.grants.remove(&(topic, role)))
    }

    /// The manual doesn't say what a stop does to messages in flight, or to an occurrence that waits for room.
    fn change_access(&mut self, change: impl Fn(&mut Self)) -> Outcome {
        let mut incoming = self.topics.values().flat_map(|topic| &topic.incoming);
        unspecified_if(incoming.any(|(sender, _)| matches!(sender, Sender::Schedule(_))))?;
        let mut changed = self.clone();
        change(&mut changed);
        unspecified_if(
            changed.subscriptions.values().any(|it| !changed.is_permitted(it) && !it.held(None).is_empty()),
        )?;
        *self = changed;
        Ok(Answer::Done)
    }

    pub(super) fn set_quota(&mut self, resource: Resource, limit: u32) -> Outcome {
        // Topics and their partitions have one name pattern, and so one quota. The subscriptions have another.
        let has_same_pattern =
            |other: &Resource| (*other == Resource::Subscriptions) == (resource == Resource::Subscriptions);
        refuse_if(limit == 0 && !self.quotas.keys().any(has_same_pattern), "QUOTA_NOT_FOUND")?;

        match limit {
            0 => self.quotas.remove(&resource),
            _ => self.quotas.insert(resource, limit),
        };
        Ok(Answer::Done)
    }

    /// Law 10: no operation exceeds a quota. `count` is the number of those resources after the operation.
    pub(super) fn check_quota(&self, resource: Resource, count: usize) -> Result<(), Rejection> {
        refuse_if(self.quotas.get(&resource).is_some_and(|limit| count > *limit as usize), "QUOTA_EXCEEDED")
    }

    /// Subscriptions, routes and schedules share one quota.
    pub(super) fn check_room_for_subscription(&self) -> Result<(), Rejection> {
        self.check_quota(Resource::Subscriptions, self.subscriptions.len() + self.schedules.len() + 1)
    }

    /// A subscription, route or schedule has no owner if its creator had no key, or lacked the permission.
    pub(super) fn owner_for(&self, caller: Caller, topic: TopicName, role: Role) -> Option<Caller> {
        let has_permission = caller == Caller::Admin || self.grants.contains(&(topic, role));
        (self.has_been_closed && has_permission).then_some(caller)
    }

    /// Whether the broker may act on a topic for an owner. No revocation stops what has no owner.
    pub(super) fn may_act(&self, owner: Option<Caller>, topic: TopicName, role: Role) -> bool {
        !self.is_closed || owner != Some(Caller::Team) || self.grants.contains(&(topic, role))
    }

    pub(super) fn check_permission(&self, caller: Caller, topic: TopicName, role: Role) -> Result<(), Rejection> {
        refuse_if(!self.may_act(Some(caller), topic, role), "PERMISSION_DENIED")
    }

    /// A subscription stops if its owner may not read its topic, and a route also if it may not publish.
    pub(crate) fn is_permitted(&self, subscription: &Subscription) -> bool {
        self.may_act(subscription.owner, subscription.topic, Role::Reader)
            && subscription.route.is_none_or(|route| self.may_act(route.owner, route.to, Role::Publisher))
    }

    /// Dead letters stop with their subscription, and also if their owner may not publish them.
    pub(crate) fn may_send_letters(&self, subscription: &Subscription) -> bool {
        self.is_permitted(subscription)
            && subscription.dead_letters.is_none_or(|policy| self.may_act(policy.owner, policy.topic, Role::Publisher))
    }

    /// Makes the administrator the only owner.
    pub(super) fn adopt_subscription(&mut self, name: Name) -> Outcome {
        unspecified_if(!self.is_closed)?;
        let owner = Some(Caller::Admin);
        let (subscription, _) = self.subscription_with_topic(name)?;
        subscription.owner = owner;
        subscription.route.iter_mut().for_each(|route| route.owner = owner);
        subscription.dead_letters.iter_mut().for_each(|policy| policy.owner = owner);
        Ok(Answer::Done)
    }

    /// Sets the offsets of a consumer group to the end of a topic. A share group's name is refused.
    pub(super) fn set_group_offsets(&mut self, name: Name, topic_name: TopicName) -> Outcome {
        let is_share_group = self.subscriptions.get(&name).is_some_and(|it| it.consumer == Consumer::ShareGroup);
        unspecified_if(self.used_group_names.contains(&name) && !is_share_group)?;
        let topic = self.topic(topic_name)?;
        refuse_if(is_share_group, "INVALID_ARGUMENT")?;

        let ends = (0..).zip(&topic.partitions).map(|(index, partition)| ((topic_name, index), partition.end_offset));
        let ends = Vec::from_iter(ends);
        let new = ConsumerGroup { offsets: BTreeMap::new(), created_ms: self.now_ms };
        self.consumer_groups.entry(name).or_insert(new).offsets.extend(ends);
        Ok(Answer::Done)
    }

    /// A group that has offsets in a topic starts at 0 in the partitions that the topic gets.
    pub(super) fn start_groups_in(&mut self, topic: TopicName, added: std::ops::Range<u32>) {
        for group in self.consumer_groups.values_mut() {
            if group.offsets.keys().any(|(name, _)| *name == topic) {
                group.offsets.extend(added.clone().map(|partition| ((topic, partition), 0)));
            }
        }
    }

    /// The offsets of a group without members may expire after seven days.
    pub(super) fn expire_groups(&mut self) {
        let expired = self.consumer_groups.extract_if(.., |_, group| group.created_ms + WEEK_MS <= self.now_ms);
        self.used_group_names.extend(expired.map(|(name, _)| name));
    }

    pub(super) fn delete_group(&mut self, name: Name) -> Outcome {
        // A share group isn't empty while a native worker uses its subscription. The driver has just pulled as one.
        if let Some(subscription) = self.subscriptions.get(&name).filter(|it| it.consumer == Consumer::ShareGroup) {
            unspecified_if(!self.is_running(subscription))?;
            return Err(Rejection::Refused("NON_EMPTY_GROUP"));
        }

        // A group whose topics are all deleted may have gone with them.
        let is_empty = self.consumer_groups.get(&name).is_some_and(|group| group.offsets.is_empty());
        unspecified_if(self.used_group_names.contains(&name) || is_empty)?;
        self.consumer_groups.remove(&name).ok_or(Rejection::Refused("GROUP_NOT_FOUND"))?;
        Ok(Answer::Done)
    }
}

impl Subscription {
    /// Whether one of the subscription's topics was attached without an owner.
    pub(crate) fn lacks_owner(&self) -> bool {
        self.owner.is_none()
            || self.route.is_some_and(|route| route.owner.is_none())
            || self.dead_letters.is_some_and(|policy| policy.owner.is_none())
    }
}
