//! Heartbeats and descriptions of groups that use Kafka's consumer protocol (KIP-848).

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_model::access::Permission;
use quorate_model::coordinator::Group;
use quorate_model::coordinator::consumer::{ConsumerGroup, Heartbeat, JOIN_EPOCH, Progress, RESTART_EPOCH};
use quorate_model::limits::{NAME_BYTES_MAX, TOPICS_MAX};
use quorate_model::{ClusterMap, Reason};
use regex::bytes::{Regex, RegexBuilder};

use crate::features::kafka::engine::coordinator::consumer::{HeartbeatError, group_in};
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::session::Session;

/// The most bytes of a member id, an instance id, a rack, a client id or a regular expression.
const TEXT_BYTES_MAX: usize = 1_024;

/// The largest size of a compiled regular expression, which limits the time that a match takes.
const REGEX_BYTES_MAX: usize = 64 << 10;

impl Session {
    /// Serves a member's heartbeat at the group's coordinator. Gives a joining member an id if it has none.
    ///
    /// # Errors
    /// If this node isn't the coordinator, the caller lacks a permission, a field is invalid or the member is fenced.
    pub fn consumer_heartbeat<'a>(
        &'a self,
        group: &'a str,
        beat: &'a mut Heartbeat,
    ) -> BoxFuture<'a, Result<Progress, HeartbeatError>> {
        Box::pin(async move {
            let served = self.deadline.limit(self.serve_heartbeat(group, beat)).await;
            served.unwrap_or_else(|_| Err(ApiError::expired().into()))
        })
    }

    /// Returns a group at its coordinator; `None` if it doesn't exist or uses the classic protocol.
    ///
    /// # Errors
    /// If this node isn't the coordinator, or the caller may not see the group.
    pub fn describe_consumer_group<'a>(
        &'a self,
        id: &'a str,
    ) -> BoxFuture<'a, Result<Option<ConsumerGroup>, ApiError>> {
        Box::pin(async move {
            let led = self.coordinator_for(Permission::SubscriptionsGet, id).await?;
            led.read(|coordinator| coordinator.groups().get(id).and_then(Group::consumer).cloned()).await
        })
    }

    async fn serve_heartbeat(&self, id: &str, beat: &mut Heartbeat) -> Result<Progress, HeartbeatError> {
        let led = self.group_coordinator(id).await?;
        validate(beat)?;
        if beat.member_id.is_empty() {
            beat.member_id = format!("{:032x}", fastrand::u128(..));
        }
        // The read barrier fails at a former leader. With its outdated state, it would fence members that have got a
        // newer epoch from its successor.
        let group = led.read(|coordinator| group_in(coordinator, id)).await?;
        if group.member(&beat.member_id).is_none() && beat.epoch == JOIN_EPOCH {
            let names = beat.names.iter().flatten().map(String::len).sum::<usize>();
            led.check_caller_limit(&self.caller, |_| id.len() + beat.member_id.len() + names)?;
        }

        let map = self.map_for(&group, beat).await?;
        if let Some(name) = beat.names.iter().flatten().find(|name| beat.epoch >= JOIN_EPOCH && !self.sees_name(name)) {
            return Err(HeartbeatError::TopicDenied(name.clone()));
        }

        // A regular expression is matched again if it has changed, or if the cluster map has since the member's last
        // heartbeat.
        let stored = group.member(&beat.member_id).filter(|_| beat.epoch > JOIN_EPOCH).map(|it| &it.subscription.regex);
        let regex = beat.regex.as_ref().or(stored);
        let is_current = regex == stored && led.consumer.map_version_of(id, &beat.member_id) == Some(map.version);
        if let Some(regex) = regex.filter(|_| !is_current && beat.epoch >= JOIN_EPOCH) {
            beat.matched = Some(self.matching_topics(&map, regex).await?);
            let is_outdated =
                |other: &&str| *other != beat.member_id && led.consumer.map_version_of(id, other) < Some(map.version);
            beat.outdated_members = group.members().map(|(id, _)| id).filter(is_outdated).map(str::to_owned).collect();
        }
        led.consumer_heartbeat(id, beat, &map).await
    }

    /// Returns a cluster map that is no older than the map of the group's last change. For a joining member, it also
    /// has the topics and grants that were just created at other nodes.
    async fn map_for(&self, group: &ConsumerGroup, beat: &Heartbeat) -> Result<Arc<ClusterMap>, ApiError> {
        if beat.epoch == JOIN_EPOCH {
            self.cluster.fresh_map(self.deadline).await;
        }
        let map = self.cluster.map.reaching(group.map_version(), self.deadline.within(PEER_CALL_TIMEOUT)).await;
        map.ok_or_else(|| self.cluster.no_metadata_leader())
    }

    /// The topics whose whole name matches, and that the caller may read. The empty expression matches none.
    async fn matching_topics(&self, map: &ClusterMap, regex: &str) -> Result<BTreeSet<String>, HeartbeatError> {
        let mut matched = BTreeSet::new();
        if regex.is_empty() {
            return Ok(matched);
        }
        let regex = compile(regex).map_err(HeartbeatError::InvalidRegex)?;
        for topic in map.topics.values().filter(|it| !it.name.is_of_system() && !map.catalog.is_retired(it.id)) {
            let name = topic.name.as_str();
            if regex.is_match(name.as_bytes()) && self.may(Permission::TopicsRead, name) {
                matched.insert(name.to_owned());
            }
            tokio::task::consume_budget().await;
        }
        Ok(matched)
    }
}

/// Compiles a regular expression that must match a whole name. Its character classes cover only ASCII, as in RE2, which
/// Kafka uses.
fn compile(regex: &str) -> Result<Regex, String> {
    if regex.len() > TEXT_BYTES_MAX {
        return Err(format!("the regular expression has {} bytes, the limit is {TEXT_BYTES_MAX}", regex.len()));
    }
    let build = |text: &str| RegexBuilder::new(text).unicode(false).size_limit(REGEX_BYTES_MAX).build();
    // The expression is first compiled by itself, because an invalid one such as `a)|(b` would be valid inside the
    // added parentheses.
    build(regex).and_then(|_| build(&format!("^(?:{regex})$"))).map_err(|error| {
        let text = error.to_string();
        let cause = text.lines().last().unwrap_or_default().trim_start_matches("error: ");
        format!("the regular expression {regex:?} is invalid: {cause}")
    })
}

fn validate(beat: &Heartbeat) -> Result<(), ApiError> {
    let invalid = |field, value: &dyn ToString, expected: &str| {
        Err(ApiError::invalid(Reason::InvalidArgument, field, value, expected))
    };

    let texts = [
        ("member_id", Some(&beat.member_id)),
        ("instance_id", beat.instance_id.as_ref()),
        ("rack_id", beat.rack_id.as_ref()),
        ("client_id", Some(&beat.client_id)),
    ];
    if let Some((field, Some(text))) = texts.iter().find(|(_, text)| text.is_some_and(|it| it.len() > TEXT_BYTES_MAX)) {
        return invalid(field, &format!("{} bytes", text.len()), &format!("at most {TEXT_BYTES_MAX}"));
    }
    if let Some(names) = beat.names.as_ref().filter(|it| it.len() > TOPICS_MAX) {
        return invalid("subscribed_topic_names", &format!("{} names", names.len()), &format!("at most {TOPICS_MAX}"));
    }
    if let Some(name) = beat.names.iter().flatten().find(|it| it.len() > NAME_BYTES_MAX) {
        let expected = format!("names of at most {NAME_BYTES_MAX}");
        return invalid("subscribed_topic_names", &format!("{} bytes", name.len()), &expected);
    }

    if beat.epoch < RESTART_EPOCH {
        return invalid("member_epoch", &beat.epoch, "-2 or more");
    }
    if beat.instance_id.as_ref().is_some_and(String::is_empty) {
        return invalid("instance_id", &"", "a name, or null");
    }

    let missing = match beat.epoch {
        JOIN_EPOCH if beat.rebalance_timeout_ms.is_none() => "rebalance_timeout_ms",
        JOIN_EPOCH if beat.names.is_none() && beat.regex.is_none() => "subscribed_topic_names",
        JOIN_EPOCH if beat.owned.is_none() => "topic_partitions",
        JOIN_EPOCH if beat.owned.iter().flatten().next().is_some() => {
            return invalid("topic_partitions", &"some partitions", "an empty list from a member that joins");
        }
        JOIN_EPOCH => return Ok(()),
        _ if beat.member_id.is_empty() => "member_id",
        _ => return Ok(()),
    };
    Err(ApiError::missing(missing))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscription_regex_matches_only_whole_topic_names() {
        let regex = compile(r"(^orders-\d+)|audit").expect("valid");
        let names = ["orders-12", "audit", "orders-12x", "audits", "my-audit"];
        assert_eq!(names.map(|name| regex.is_match(name.as_bytes())), [true, true, false, false, false]);
    }

    #[test]
    fn subscription_regex_is_refused_if_it_is_malformed_long_or_costly() {
        assert!(compile(&"a".repeat(TEXT_BYTES_MAX)).is_ok());
        for (regex, cause) in [
            ("a)|(b", "unopened group"),
            ("(?=a)", "look-around"),
            ("(.{200}){200}", "size limit"),
            (&"a".repeat(TEXT_BYTES_MAX + 1), "the limit is 1024"),
        ] {
            let error = compile(regex).expect_err(regex);
            assert!(error.contains(cause), "{error}");
        }
    }
}
