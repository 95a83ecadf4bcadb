//! Serves the heartbeats of a share group's members, and describes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_model::access::Permission;
use quorate_model::limits::{NAME_BYTES_MAX, TOPICS_MAX};
use quorate_model::{ClusterMap, Reason, RetryAdvice, TopicId, TopicState};

use super::{ShareError, ShareMember, ShareMembers, check_length};
use crate::features::kafka::engine::coordinator::{GroupKind, LedCoordinator};
use crate::platform::error::ApiError;
use crate::platform::limits::CONSUMER_NAME_BYTES_MAX;
use crate::routing::retained::Retained;
use crate::session::{Admission, Session};

/// The epoch of a member that joins, and of one that leaves.
const JOIN_EPOCH: i32 = 0;
const LEAVE_EPOCH: i32 = -1;

/// For how long one heartbeat may create subscriptions. librdkafka gives up on a response when its next heartbeat is
/// due.
const LINKING_TIME: Duration = Duration::from_secs(4);

/// A rack and a client id are cut to this many characters.
const TEXT_CHARS_MAX: usize = 255;

/// The heartbeat of a member.
#[derive(Clone, Debug)]
pub struct ShareHeartbeat {
    /// The id that the member has given itself.
    pub member_id: String,
    /// The epoch of the last response that the member has received; 0 when it joins, and -1 when it leaves.
    pub epoch: i32,
    /// The member's rack, if that has changed.
    pub rack_id: Option<String>,
    /// The name that the client gives itself.
    pub client_id: String,
    /// The client's address.
    pub client_host: String,
    /// The names of the member's topics, if they have changed.
    pub topics: Option<BTreeSet<String>>,
}

/// The response to a heartbeat.
#[derive(Clone, Debug)]
pub struct ShareAssignment {
    /// The member's epoch.
    pub epoch: i32,
    /// The member's topics, each with its number of partitions. `None` if the heartbeat's epoch shows that the member
    /// already has this assignment.
    pub assigned: Option<BTreeMap<TopicId, u32>>,
    /// Whether a topic is missing from the assignment only until its subscription is ready.
    pub is_incomplete: bool,
}

impl Session {
    /// Serves a heartbeat at the group's coordinator. Creates the subscriptions that the member's topics lack.
    ///
    /// # Errors
    /// If this node isn't the coordinator, the caller lacks a permission, or a subscription can't be created.
    pub fn share_heartbeat<'a>(
        &'a self,
        group: &'a str,
        beat: ShareHeartbeat,
    ) -> BoxFuture<'a, Result<ShareAssignment, ShareError>> {
        Box::pin(async move {
            let led = self.share_coordinator(Permission::SubscriptionsConsume, group).await?;
            validate(&beat)?;
            let ShareHeartbeat { member_id, epoch, rack_id, client_id, client_host, topics } = beat;
            if epoch == LEAVE_EPOCH {
                led.share_groups.leave(group, &member_id);
                return Ok(ShareAssignment { epoch, assigned: None, is_incomplete: false });
            }
            led.admit_share_group(group).await?;
            // Members aren't replicated, so a new coordinator knows none. It accepts an unknown member whose heartbeat
            // names its topics.
            let is_complete = topics.is_some();
            let topics = topics.map(Arc::new).or_else(|| led.share_groups.topics_of(group, &member_id));
            let topics = topics.ok_or(ShareError::UnknownMember)?;
            if is_complete {
                // Another node may have just created a topic or a grant.
                self.cluster.fresh_map(self.deadline.for_election()).await;
            }
            let (assigned, is_incomplete) = self.assign(&led, group, &topics).await?;
            let cut = |text: String| text.chars().take(TEXT_CHARS_MAX).collect();
            let rack_id = rack_id.map(cut);
            let client_id = cut(client_id);
            let member = ShareMember { epoch, rack_id, client_id, client_host, topics, assigned: assigned.clone() };
            let memory = Retained::new(&self.cluster.reads, &self.caller_limit());
            let current = led.share_groups.heartbeat(group, &member_id, member, memory)?;
            let assigned = (is_complete || current != epoch).then_some(assigned);
            Ok(ShareAssignment { epoch: current, assigned, is_incomplete })
        })
    }

    /// Returns the members of a share group, at its coordinator.
    ///
    /// # Errors
    /// If there is no such group, the caller may not see it, or this node isn't the coordinator.
    pub fn describe_share_group<'a>(&'a self, group: &'a str) -> BoxFuture<'a, Result<ShareMembers, ShareError>> {
        Box::pin(async move {
            let led = self.share_coordinator(Permission::SubscriptionsGet, group).await?;
            if !led.has_group(group, GroupKind::Share) {
                return Err(ShareError::NotFound);
            }
            Ok(led.share_groups.members(group))
        })
    }

    /// Creates missing subscriptions for a member's topics. Returns the topics that the member may fetch now, and
    /// whether further topics still wait for their subscriptions.
    async fn assign(
        &self,
        led: &LedCoordinator,
        group: &str,
        names: &BTreeSet<String>,
    ) -> Result<(BTreeMap<TopicId, u32>, bool), ShareError> {
        let topics = self.visible_topics(&self.cluster.map.current(), names)?;
        let is_unlinked = |topic: &&Arc<TopicState>| {
            let map = self.cluster.map.current();
            // A topic that is being imported gets its share groups and subscriptions from its source.
            map.share_subscription(group, topic.id).is_none() && !map.is_importing(topic.id)
        };
        if let Some(_linking) = led.share_groups.try_link(group) {
            let session = self.with_deadline(self.deadline.within(LINKING_TIME));
            for topic in topics.iter().filter(is_unlinked) {
                match session.deadline.limit(session.link_topic(group, topic)).await {
                    Ok(Ok(_)) => {}
                    Ok(Err(error)) if is_lasting(&error) => return Err(error.into()),
                    // After a timeout or a passing error, the next heartbeat links the remaining topics.
                    Ok(Err(_)) | Err(_) => break,
                }
            }
        }
        let map = self.cluster.map.current();
        let linked = || topics.iter().filter_map(|topic| Some((topic, map.share_subscription(group, topic.id)?)));
        let admission = Admission { exempt: true, ..Admission::default() };
        let consume = Permission::SubscriptionsConsume;
        self.fork().enter(admission, &|needs| linked().for_each(|(_, it)| needs.on(consume, it.name.as_str()))).await?;
        let assigned = linked().map(|(topic, _)| (topic.id, topic.partition_count())).collect();
        Ok((assigned, topics.iter().any(|topic| is_unlinked(&topic))))
    }

    /// The existing topics among these names. Fails for a name that the caller may not see, whether or not it exists.
    fn visible_topics(&self, map: &ClusterMap, names: &BTreeSet<String>) -> Result<Vec<Arc<TopicState>>, ShareError> {
        let mut topics = Vec::new();
        for name in names {
            match map.topic(name).filter(|topic| topic.name.counts_against_limits()) {
                Some(topic) if self.sees(topic) => topics.push(Arc::clone(topic)),
                None if self.sees_name(name) => {}
                _ => return Err(ShareError::TopicDenied(name.clone())),
            }
        }
        Ok(topics)
    }
}

/// Whether another attempt to link a topic would fail too. A topic that was deleted meanwhile is simply not assigned.
fn is_lasting(error: &ApiError) -> bool {
    let is_of_race =
        matches!(error.reason(), Reason::TopicNotFound | Reason::EtagMismatch | Reason::SubscriptionExists);
    error.reason().retry() == RetryAdvice::Surface && !is_of_race
}

fn validate(beat: &ShareHeartbeat) -> Result<(), ApiError> {
    check_length("length of the member id", &beat.member_id, CONSUMER_NAME_BYTES_MAX)?;
    if beat.epoch < LEAVE_EPOCH {
        return Err(ApiError::invalid(Reason::InvalidArgument, "member_epoch", &beat.epoch, "-1 or more"));
    }
    match &beat.topics {
        Some(topics) if topics.len() > TOPICS_MAX => {
            let expected = format!("at most {TOPICS_MAX}");
            Err(ApiError::invalid(Reason::InvalidArgument, "number of topics", &topics.len(), &expected))
        }
        Some(topics) => {
            topics.iter().try_for_each(|name| check_length("length of a topic's name", name, NAME_BYTES_MAX))
        }
        None if beat.epoch == JOIN_EPOCH => Err(ApiError::missing("subscribed_topic_names")),
        None => Ok(()),
    }
}
