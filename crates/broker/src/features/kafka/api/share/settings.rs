//! The settings of a share group: their names and values, and their effect on its subscriptions.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::future::BoxFuture;
use quorate_model::access::Permission;
use quorate_model::limits::{ACK_DEADLINE_MS_MAX, ACK_DEADLINE_MS_MIN, DELIVERY_ATTEMPTS_MAX};
use quorate_model::meta::kafka_settings::table::{Kind, quoted};
use quorate_model::meta::share_groups::{ShareChange, ShareSettings};
use quorate_model::{ClusterMap, Reason, SubscriptionInfo};
use quorate_proto::v1;
use quorate_proto::v1::position::Position;

use super::linking::default_dead_letter_topic;
use crate::platform::error::ApiError;
use crate::session::Session;

const LOCK_DURATION: &str = "share.record.lock.duration.ms";
const DELIVERY_LIMIT: &str = "share.delivery.count.limit";
const OFFSET_RESET: &str = "share.auto.offset.reset";
const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

/// The setting with which a topic agrees to take the dead letters of share groups.
const TAKES_DEAD_LETTERS: &str = "errors.deadletterqueue.group.enable";

/// The most bytes of a value of `share.auto.offset.reset`.
const START_BYTES_MAX: usize = 64;

/// The delivery limit that Kafka's tools are shown for a subscription without a dead-letter policy. It is the highest
/// value of Kafka's type.
const NO_DELIVERY_LIMIT: u32 = i32::MAX.unsigned_abs();

/// A setting of share groups.
pub struct ShareSetting {
    /// The setting's name in Kafka.
    pub name: &'static str,
    /// The type of its values.
    pub kind: Kind,
    /// The value that applies unless the setting is set.
    pub default: &'static str,
    /// The description of the setting's effect, for Kafka's tools.
    pub documentation: &'static str,
}

const fn setting(name: &'static str, kind: Kind, default: &'static str, documentation: &'static str) -> ShareSetting {
    ShareSetting { name, kind, default, documentation }
}

const FIXED: &str = "It can't have another value.";

/// All settings of share groups, sorted by name.
pub const SHARE_SETTINGS: &[ShareSetting] = &[
    setting("errors.deadletterqueue.copy.record.enable", Kind::Boolean, "true", FIXED),
    setting(DEAD_LETTER_TOPIC, Kind::Text, "", "The dead-letter topic. Empty: SUBSCRIPTION.dlq, which is created."),
    setting(
        OFFSET_RESET,
        Kind::Text,
        "latest",
        "Where a new subscription starts: latest, earliest or by_duration:PT1H.",
    ),
    setting(DELIVERY_LIMIT, Kind::Int(1), "5", "The attempts after which a record becomes a dead letter."),
    setting("share.heartbeat.interval.ms", Kind::Int(1), "5000", FIXED),
    setting("share.isolation.level", Kind::Text, "read_committed", FIXED),
    setting(LOCK_DURATION, Kind::Int(1), "30000", "The ack deadline of the group's subscriptions."),
    setting("share.renew.acknowledge.enable", Kind::Boolean, "true", FIXED),
    setting("share.session.timeout.ms", Kind::Int(1), "45000", FIXED),
];

/// The stored settings of one group.
#[derive(Default)]
pub(super) struct GroupSettings(ShareSettings);

impl GroupSettings {
    pub(super) fn of(map: &ClusterMap, group: &str) -> Self {
        Self(map.share_groups().get(group).map(|group| group.settings.clone()).unwrap_or_default())
    }

    /// The names of the settings in which two versions differ.
    pub(super) fn differing(&self, other: &Self) -> Vec<&'static str> {
        SHARE_SETTINGS.iter().map(|it| it.name).filter(|name| self.0.get(*name) != other.0.get(*name)).collect()
    }

    fn number(&self, name: &str) -> u32 {
        let default = SHARE_SETTINGS.iter().find(|it| it.name == name).map(|it| it.default);
        let mut values = self.0.get(name).map(String::as_str).into_iter().chain(default);
        values.find_map(|value| value.parse().ok()).unwrap_or_default()
    }

    pub(super) fn lock_duration(&self) -> prost_types::Duration {
        Duration::from_millis(self.number(LOCK_DURATION).into()).try_into().unwrap_or_default()
    }

    pub(super) fn delivery_limit(&self) -> u32 {
        self.number(DELIVERY_LIMIT)
    }

    pub(super) fn dead_letter_topic(&self) -> Option<&str> {
        self.0.get(DEAD_LETTER_TOPIC).map(String::as_str).filter(|name| !name.is_empty())
    }

    /// The start of a new subscription; `None` without the setting. A subscription without a start gets a queue's
    /// unhandled jobs.
    pub(super) fn start(&self, now_ms: u64) -> Option<v1::Position> {
        Some(v1::Position { position: Some(parse_start(self.0.get(OFFSET_RESET)?, now_ms)?) })
    }

    /// Replaces the settings by the values that these subscriptions have. If the subscriptions differ, the result has
    /// the shortest lock duration, the lowest delivery limit, and no dead-letter topic.
    fn with_values_of(mut self, map: &ClusterMap, subscriptions: &[Arc<SubscriptionInfo>]) -> Self {
        let limit_of = |subscription: &Arc<SubscriptionInfo>| {
            subscription.dead_letter.as_ref().map_or(NO_DELIVERY_LIMIT, |policy| policy.max_attempts)
        };
        let Some(lock_ms) = subscriptions.iter().map(|it| it.ack_deadline_ms).min() else { return self };
        let limit = subscriptions.iter().map(limit_of).min().unwrap_or(NO_DELIVERY_LIMIT);
        let mut topics = BTreeSet::from_iter(subscriptions.iter().map(|it| self.dead_letter_value_of(map, it)));
        let topic = if topics.len() == 1 { topics.pop_first().unwrap_or_default() } else { String::new() };

        let values =
            [(LOCK_DURATION, lock_ms.to_string()), (DELIVERY_LIMIT, limit.to_string()), (DEAD_LETTER_TOPIC, topic)];
        for (name, value) in values {
            let is_default = SHARE_SETTINGS.iter().any(|setting| setting.name == name && setting.default == value);
            if !is_default || self.0.contains_key(name) {
                self.0.insert(name.to_owned(), value);
            }
        }
        self
    }

    /// The name of a subscription's dead-letter topic. It is empty if there is none, or if the broker has chosen it.
    fn dead_letter_value_of(&self, map: &ClusterMap, subscription: &SubscriptionInfo) -> String {
        let topic = subscription.dead_letter.as_ref().and_then(|policy| map.topic_by_id(policy.topic));
        let name = topic.map(|topic| topic.name.to_string()).unwrap_or_default();
        let is_automatic = name == default_dead_letter_topic(subscription.name.as_str())
            && self.dead_letter_topic() != Some(name.as_str());

        if is_automatic { String::new() } else { name }
    }
}

fn parse_start(text: &str, now_ms: u64) -> Option<Position> {
    match text.split_once(':') {
        None if text == "earliest" => Some(Position::Earliest(v1::position::Earliest {})),
        None if text == "latest" => Some(Position::Latest(v1::position::Latest {})),
        Some(("by_duration", duration)) if text.len() <= START_BYTES_MAX => {
            let span = jiff::fmt::temporal::SpanParser::new().parse_span(duration).ok()?;
            let age = Duration::try_from(span.to_duration(jiff::SpanRelativeTo::days_are_24_hours()).ok()?).ok()?;
            Some(Position::Time((UNIX_EPOCH + Duration::from_millis(now_ms).saturating_sub(age)).into()))
        }
        _ => None,
    }
}

/// Checks a setting's name, and its value unless it is removed.
fn check(name: &str, value: Option<&str>) -> Result<(), ApiError> {
    let Some(setting) = SHARE_SETTINGS.iter().find(|it| it.name == name) else {
        let text = format!(
            "{} is not a setting that a group can have here; those are {LOCK_DURATION}, {DELIVERY_LIMIT}, {OFFSET_RESET} \
             and {DEAD_LETTER_TOPIC}",
            quoted(name)
        );
        return Err(ApiError::new(Reason::InvalidArgument, text));
    };
    let Some(value) = value else { return Ok(()) };
    let within = |range: RangeInclusive<u64>| {
        let is_valid = value.parse().is_ok_and(|number| range.contains(&number));
        (is_valid, format!("{} to {}", range.start(), range.end()))
    };
    let (is_valid, expected) = match name {
        LOCK_DURATION => within(ACK_DEADLINE_MS_MIN..=ACK_DEADLINE_MS_MAX),
        DELIVERY_LIMIT => within(1..=DELIVERY_ATTEMPTS_MAX.into()),
        OFFSET_RESET => (parse_start(value, 0).is_some(), "latest, earliest, or by_duration:PnDTnHnMnS".to_owned()),
        // `check_dead_letter_topic` checks this value, because that needs the cluster map.
        DEAD_LETTER_TOPIC => return Ok(()),
        _ => (value.eq_ignore_ascii_case(setting.default), format!("{}, which always applies", setting.default)),
    };
    if is_valid { Ok(()) } else { Err(ApiError::invalid(Reason::InvalidArgument, name, value, &expected)) }
}

/// Whether a setting applies to existing subscriptions too.
fn changes_subscriptions(name: &str) -> bool {
    [LOCK_DURATION, DELIVERY_LIMIT, DEAD_LETTER_TOPIC].contains(&name)
}

impl Session {
    /// The settings that are set for a group, which needn't exist.
    ///
    /// # Errors
    /// If the caller may not see the group.
    pub fn share_settings<'a>(&'a self, group: &'a str) -> BoxFuture<'a, Result<ShareSettings, ApiError>> {
        Box::pin(async move {
            super::check_group_id(group)?;
            self.require_on(Permission::SubscriptionsGet, group).await?;
            Ok(GroupSettings::of(&self.cluster.map.current(), group).0)
        })
    }

    /// Like [`Session::share_settings`], but with the values that the group's subscriptions really have, as far as the
    /// caller may see them. They can differ, because a subscription can be older than its group, and the native API can
    /// change it.
    ///
    /// # Errors
    /// If the caller may not see the group.
    pub fn effective_share_settings<'a>(&'a self, group: &'a str) -> BoxFuture<'a, Result<ShareSettings, ApiError>> {
        Box::pin(async move {
            let stored = GroupSettings(self.share_settings(group).await?);

            let map = self.cluster.map.current();
            let mut subscriptions = map.share_subscriptions(group);
            subscriptions.retain(|it| self.may(Permission::SubscriptionsGet, it.name.as_str()));
            Ok(stored.with_values_of(&map, &subscriptions).0)
        })
    }

    /// Sets or removes settings of a group, which needn't exist, and applies them to its subscriptions. Repeating a
    /// request that has failed halfway completes it.
    ///
    /// # Errors
    /// If a setting is invalid, or the caller may not change the group or one of its subscriptions.
    pub fn configure_share_group<'a>(
        &'a self,
        group: &'a str,
        mut changes: BTreeMap<String, Option<String>>,
        validate_only: bool,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            super::check_group_id(group)?;
            self.require_on(Permission::SubscriptionsUpdate, group).await?;

            // Tools write back all values that they have read. A value that only came from a subscription is no change,
            // and may not even be valid for a group, so it is dropped.
            let stored = GroupSettings::of(&self.cluster.map.current(), group).0;
            let described = self.effective_share_settings(group).await.unwrap_or_default();
            let is_of_subscription = |name: &String, value: Option<&String>| {
                value.is_some() && value == described.get(name) && value != stored.get(name)
            };
            changes.retain(|name, value| !is_of_subscription(name, value.as_ref()));

            changes.iter().try_for_each(|(name, value)| check(name, value.as_deref()))?;
            let applied: Vec<&str> =
                changes.keys().map(String::as_str).filter(|it| changes_subscriptions(it)).collect();
            let subscriptions =
                |map: &ClusterMap| if applied.is_empty() { Vec::new() } else { map.share_subscriptions(group) };
            let present = subscriptions(&self.cluster.map.current());
            for subscription in &present {
                self.require_on(Permission::SubscriptionsUpdate, subscription.name.as_str()).await?;
            }
            if let Some(name) = changes.get(DEAD_LETTER_TOPIC).and_then(Option::as_deref).filter(|it| !it.is_empty()) {
                self.check_dead_letter_topic(group, name, &present).await?;
            }
            if validate_only {
                return Ok(());
            }
            let map = self.change_share_group(group, ShareChange::Configure(changes.clone())).await?;
            for subscription in subscriptions(&map) {
                self.apply_settings(&subscription, &GroupSettings::of(&map, group), &applied).await?;
            }
            self.cluster.wait_for_all_maps(self.deadline).await;
            Ok(())
        })
    }

    async fn check_dead_letter_topic(
        &self,
        group: &str,
        name: &str,
        subscriptions: &[Arc<SubscriptionInfo>],
    ) -> Result<(), ApiError> {
        let invalid =
            |expected: &str| Err(ApiError::invalid(Reason::InvalidArgument, DEAD_LETTER_TOPIC, name, expected));
        self.require_on(Permission::TopicsPublish, name).await?;
        let map = self.cluster.map.current();
        let is_enabled = |id| map.kafka_settings(id).0.get(TAKES_DEAD_LETTERS).is_some_and(|it| it == "true");
        let is_stored = GroupSettings::of(&map, group).dead_letter_topic() == Some(name);
        match map.topic(name).filter(|topic| is_enabled(topic.id)) {
            None => invalid(&format!("an existing topic with {TAKES_DEAD_LETTERS}=true")),
            Some(topic) if subscriptions.iter().any(|it| it.topic == topic.id) => {
                invalid("a topic that the group doesn't consume")
            }
            Some(_) if is_stored => Ok(()),
            Some(topic) if map.cleanup(topic.id).compacts => invalid("a topic that isn't compacted"),
            Some(topic) => {
                for subscription in subscriptions {
                    self.check_changed_dead_letter_topic(&subscription.name, topic.id).await?;
                }
                Ok(())
            }
        }
    }

    /// Applies the settings with these names to a subscription. All other properties of the subscription stay.
    pub(super) async fn apply_settings(
        &self,
        subscription: &SubscriptionInfo,
        settings: &GroupSettings,
        names: &[&str],
    ) -> Result<(), ApiError> {
        let map = self.cluster.map.current();
        let mut change = v1::Subscription { name: subscription.name.to_string(), ..v1::Subscription::default() };
        change.ack_deadline = names.contains(&LOCK_DURATION).then(|| settings.lock_duration());
        if names.contains(&DELIVERY_LIMIT) || names.contains(&DEAD_LETTER_TOPIC) {
            let kept = |name| subscription.dead_letter.as_ref().filter(|_| !names.contains(&name));
            let topic = kept(DEAD_LETTER_TOPIC).and_then(|policy| map.topic_by_id(policy.topic));
            let topic = topic.map(|topic| topic.name.as_str()).or(settings.dead_letter_topic());
            let topic = topic.map_or_else(|| default_dead_letter_topic(&change.name), str::to_owned);
            let source =
                map.topic_by_id(subscription.topic).ok_or_else(|| ApiError::topic_not_found(&subscription.topic))?;
            self.prepare_dead_letter_topic(&topic, source, settings).await?;
            let attempts = kept(DELIVERY_LIMIT).map_or(settings.delivery_limit(), |policy| policy.max_attempts);
            change.dead_letter_policy = Some(v1::DeadLetterPolicy { topic, max_delivery_attempts: Some(attempts) });
        }
        if change.ack_deadline.is_some() || change.dead_letter_policy.is_some() {
            let request = v1::UpdateSubscriptionRequest { subscription: Some(change), ..Default::default() };
            self.fork().update_with_stored_policy(request).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::limits::{SHARE_HEARTBEAT, SHARE_MEMBER_TIMEOUT};

    #[test]
    fn default_share_settings_are_valid_and_match_the_coordinators_heartbeat_and_timeout() {
        SHARE_SETTINGS.iter().for_each(|it| assert!(check(it.name, Some(it.default)).is_ok(), "{}", it.name));
        let fixed = ["share.heartbeat.interval.ms", "share.session.timeout.ms"];
        let times = fixed.map(|name| Duration::from_millis(GroupSettings::default().number(name).into()));
        assert_eq!(times, [SHARE_HEARTBEAT, SHARE_MEMBER_TIMEOUT]);
    }

    #[test]
    fn offset_reset_by_duration_starts_that_long_before_now() {
        let seconds = |text| match parse_start(text, 200_000_000) {
            Some(Position::Time(time)) => Some(time.seconds),
            _ => None,
        };
        let texts =
            ["by_duration:PT1H", "by_duration:P1DT1S", "by_duration:P9999D", "by_duration:-PT1H", "by_duration:1h"];
        assert_eq!(texts.map(seconds), [Some(196_400), Some(113_599), Some(0), None, None]);
    }
}
