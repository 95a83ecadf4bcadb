//! Converts the settings of a subscription from and to Google's, with Google's defaults and ranges.

use quorate_broker::convert::wire_duration;
use quorate_broker::{ApiError, convert};
use quorate_model::meta::catalog::Kind;
use quorate_model::{ClusterMap, DeadLetterPolicy, Reason, RetryPolicy};

use super::documents::Stored;
use super::fields::{self, DAY_MS, RETENTION_MS, millis, number};
use super::{Result, push, topics};
use crate::names::Project;
use crate::stored::SubscriptionSettings;
use crate::{filter, google as g};

/// Google's default of a subscription's `message_retention_duration`. The stored settings don't say whether it was
/// chosen, so this value expires no message.
pub(super) const RETENTION_MS_DEFAULT: u64 = 7 * DAY_MS;

/// Google's default of `expiration_policy.ttl`. This value deletes no subscription that has a backlog.
pub(super) const TTL_MS_DEFAULT: u64 = 31 * DAY_MS;

pub(super) fn check_supported(given: &g::Subscription) -> Result<()> {
    fields::refuse_unless_empty(&[
        ("bigquery_config", given.bigquery_config.is_empty()),
        ("cloud_storage_config", given.cloud_storage_config.is_empty()),
        ("bigtable_config", given.bigtable_config.is_empty()),
        ("message_transforms", given.message_transforms.is_empty()),
        ("tags", given.tags.is_empty()),
    ])
}

pub(super) fn ack_deadline_ms(given: &g::Subscription) -> Result<u64> {
    match given.ack_deadline_seconds {
        0 if given.enable_exactly_once_delivery => Ok(60_000),
        0 => Ok(10_000),
        seconds => Ok(u64::from(number("ack_deadline_seconds", seconds, 10..=600)?) * 1_000),
    }
}

pub(super) fn retention_ms(given: &g::Subscription) -> Result<u64> {
    millis("message_retention_duration", given.message_retention_duration, RETENTION_MS, RETENTION_MS_DEFAULT)
}

/// How long the subscription may be unused before it expires. 0 means that it never expires.
pub(super) fn ttl_ms(given: &g::Subscription) -> Result<u64> {
    given
        .expiration_policy
        .map_or(Ok(TTL_MS_DEFAULT), |policy| millis("expiration_policy.ttl", policy.ttl, DAY_MS..=u64::MAX, 0))
}

/// Refuses a subscription that would expire before its messages do.
pub(super) fn check_ttl(SubscriptionSettings { ttl_ms, retention_ms, .. }: &SubscriptionSettings) -> Result<()> {
    if (1..*retention_ms).contains(ttl_ms) {
        let expected = format!("at least message_retention_duration, {} s", retention_ms / 1_000);
        return Err(fields::invalid("expiration_policy.ttl", &format!("{} s", ttl_ms / 1_000), &expected));
    }
    Ok(())
}

pub(super) fn retry(policy: Option<g::RetryPolicy>) -> Result<RetryPolicy> {
    let Some(policy) = policy else { return Ok(RetryPolicy::Immediate) };
    let maximum_ms = millis("retry_policy.maximum_backoff", policy.maximum_backoff, 0..=600_000, 600_000)?;
    let minimum_ms =
        millis("retry_policy.minimum_backoff", policy.minimum_backoff, 0..=maximum_ms, maximum_ms.min(10_000))?;
    Ok(match maximum_ms {
        0 => RetryPolicy::Immediate,
        // An exponential backoff that starts at 0 would never grow.
        _ => RetryPolicy::Exponential { minimum_ms: minimum_ms.max(1), maximum_ms, jitter_percent: 0 },
    })
}

pub(super) fn dead_letter(map: &ClusterMap, policy: Option<&g::DeadLetterPolicy>) -> Result<Option<DeadLetterPolicy>> {
    let Some(policy) = policy.filter(|policy| **policy != g::DeadLetterPolicy::default()) else { return Ok(None) };
    let name = fields::name(Kind::Topic, "dead_letter_policy.dead_letter_topic", &policy.dead_letter_topic)?;
    let max_attempts = match policy.max_delivery_attempts {
        0 => 5,
        attempts => number("dead_letter_policy.max_delivery_attempts", attempts, 5..=100)?,
    };
    Ok(Some(DeadLetterPolicy { topic: topics::find(map, &name.local)?.id, max_attempts }))
}

pub(super) fn cel(text: &str) -> Result<String> {
    let cel =
        filter::to_cel(text).map_err(|expected| ApiError::invalid(Reason::InvalidFilter, "filter", text, &expected));
    convert::subscription::filter(cel?, &[])
}

/// The settings of a subscription. One that was created through `quorate.v1` never expires, and replays acknowledged
/// messages.
pub(super) fn of(map: &ClusterMap, name: &str) -> Result<SubscriptionSettings> {
    let native = || map.subscription(name).map(|_| SubscriptionSettings { retain_acked: true, ..Default::default() });
    SubscriptionSettings::load(map, name)?.or_else(native).ok_or_else(|| ApiError::subscription_not_found(name))
}

pub(super) fn shown(
    session: &quorate_broker::Session,
    map: &ClusterMap,
    project: &Project,
    name: &str,
) -> Result<g::Subscription> {
    let settings = of(map, name)?;
    let unless_zero = |ms| wire_duration(ms).filter(|_| ms > 0);
    let common = g::Subscription {
        name: project.full(Kind::Subscription, name),
        push_config: Some(g::PushConfig::default()),
        retain_acked_messages: settings.retain_acked,
        message_retention_duration: unless_zero(settings.retention_ms),
        expiration_policy: Some(g::ExpirationPolicy { ttl: unless_zero(settings.ttl_ms) }),
        enable_exactly_once_delivery: settings.exactly_once,
        state: g::State::Active.into(),
        ..g::Subscription::default()
    };

    let Some(info) = map.subscription(name) else {
        return Ok(g::Subscription {
            topic: project.full(Kind::Topic, &settings.detached_from),
            detached: true,
            ..common
        });
    };

    let backoffs = match &info.retry {
        RetryPolicy::Immediate => None,
        RetryPolicy::Exponential { minimum_ms, maximum_ms, .. } => Some((*minimum_ms, *maximum_ms)),
        other => Some((other.pause_ms(1, 0), other.pause_ms(u32::MAX, 0))),
    };
    let topic = map.topic_by_id(info.topic).filter(|topic| !map.catalog.is_retired(topic.id));
    // A filter that was set through `quorate.v1` is shown in CEL.
    let is_translated = filter::to_cel(&settings.filter).is_ok_and(|cel| cel == info.filter);

    Ok(g::Subscription {
        topic: fields::topic_name(map, project, info.topic),
        ack_deadline_seconds: (info.ack_deadline_ms / 1_000).try_into().unwrap_or(i32::MAX),
        message_retention_duration: unless_zero(
            settings.retention_ms.min(topic.and_then(|it| it.retention.age_ms).unwrap_or(u64::MAX)),
        ),
        labels: info.labels.clone(),
        push_config: Some(push::shown(session, name, map.controls(info.id).push.as_ref())),
        enable_message_ordering: info.ordered,
        filter: if is_translated { settings.filter } else { info.filter.clone() },
        dead_letter_policy: info.dead_letter.as_ref().map(|policy| g::DeadLetterPolicy {
            dead_letter_topic: fields::topic_name(map, project, policy.topic),
            max_delivery_attempts: policy.max_attempts.cast_signed(),
        }),
        retry_policy: backoffs.map(|(first, last)| g::RetryPolicy {
            minimum_backoff: wire_duration(first),
            maximum_backoff: wire_duration(last),
        }),
        topic_message_retention_duration: topic.map(|topic| topics::retention_of(map, topic)).transpose()?.flatten(),
        ..common
    })
}
