//! Converts subscriptions between protobuf types and model types.

use quorate_filter::{Filter, Template};
use quorate_model::limits::ACK_DEADLINE_MS_DEFAULT;
use quorate_model::meta::numbered::Setting;
use quorate_model::{
    ClusterMap, DeadLetterPolicy, Destination, Reason, Record, RetryPolicy, Route, Strategy, SubscriptionInfo, TopicId,
};
use quorate_proto::v1;
use quorate_proto::v1::retry_policy::{Backoff, Explicit, Exponential, Fixed, Immediate, Linear};

use crate::delivery::convert::controls;
use crate::log::convert::{duration_ms, timestamp, wire_duration};
use crate::log::read::Start;
use crate::platform::error::ApiError;

/// Jitter of a retry policy that doesn't set one.
const JITTER_PERCENT_DEFAULT: u32 = 20;

/// Converts a subscription to protobuf, without the status of its partitions. `None` if its topics aren't in the map.
pub(crate) fn subscription(info: &SubscriptionInfo, map: &ClusterMap) -> Option<v1::Subscription> {
    let topic_name = |id: TopicId| Some(map.topic_by_id(id)?.name.to_string());
    let dead_letters = |policy: &DeadLetterPolicy| {
        let max_delivery_attempts = Some(policy.max_attempts);
        Some(v1::DeadLetterPolicy { topic: topic_name(policy.topic)?, max_delivery_attempts })
    };
    let owners: Vec<_> = map.uses_of(info).map(|used| map.owner_of(info.id, used)).collect();
    let names: std::collections::BTreeSet<String> =
        owners.iter().flatten().map(|owner| owner.caller.to_string()).collect();
    let setting = |setting| map.setting(info.id, setting);
    let max_backlog_age = setting(Setting::MaxBacklogAgeMs).and_then(wire_duration);
    let skip_unhealthy = setting(Setting::SkipUnhealthy).map(|_| v1::SkipUnhealthy { max_backlog_age });

    Some(v1::Subscription {
        max_deliveries_per_second: setting(Setting::MaxDeliveriesPerSecond)
            .and_then(|it| it.try_into().ok())
            .unwrap_or(0),
        retries_steps: setting(Setting::RetriesSteps).is_some(),
        owners: names.into_iter().collect(),
        paused: map.controls(info.id).paused,
        circuit_breaker: map.controls(info.id).breaker.map(controls::wire_breaker),
        push: map.controls(info.id).push.as_ref().map(controls::wire_push),
        create_time: Some(timestamp(info.created_ms)),
        update_time: Some(timestamp(map.subscription_updated_ms(info))),
        lacks_owner: owners.contains(&None),
        stopped: map.any_revoked(info).map(|revoked| revoked.to_string()).unwrap_or_default(),
        name: info.name.to_string(),
        subscription_id: info.id.get(),
        topic: topic_name(info.topic)?,
        ack_deadline: wire_duration(info.ack_deadline_ms),
        retry_policy: Some(wire_retry_policy(&info.retry)),
        dead_letter_policy: match &info.dead_letter {
            Some(policy) => Some(dead_letters(policy)?),
            None => None,
        },
        ordered: info.ordered,
        labels: info.labels.clone(),
        etag: info.etag.to_string(),
        partition_status: Vec::new(),
        share_group: String::new(),
        filter: info.filter.clone(),
        route: match map.routes.get(&info.id) {
            Some(route) => Some(v1::Route { skip_unhealthy, ..wire_route(route, topic_name)? }),
            None => None,
        },
    })
}

fn wire_route(route: &Route, topic_name: impl Fn(TopicId) -> Option<String>) -> Option<v1::Route> {
    let to = route.to.iter().map(|to| Some(v1::RouteDestination { topic: topic_name(to.topic)?, weight: to.weight }));
    let strategy = match route.strategy {
        Strategy::First => v1::RouteStrategy::First,
        Strategy::Turns => v1::RouteStrategy::Turns,
        Strategy::Weight => v1::RouteStrategy::Weight,
        Strategy::Key => v1::RouteStrategy::Key,
        Strategy::All => v1::RouteStrategy::All,
    };
    Some(v1::Route {
        to: to.collect::<Option<_>>()?,
        strategy: strategy.into(),
        set_attributes: route.set.clone(),
        remove_attributes: route.remove.iter().cloned().collect(),
        ordering_key: route.ordering_key.clone(),
        data: route.data.clone(),
        skip_unhealthy: None,
    })
}

/// Parses a route. `topics` are the ids of its destinations, in request order. Its expressions are validated here,
/// because the metadata group only checks their length.
pub(crate) fn route(wire: v1::Route, topics: Vec<TopicId>, stored: &[String]) -> Result<Route, ApiError> {
    let strategy = match v1::RouteStrategy::try_from(wire.strategy) {
        Ok(v1::RouteStrategy::Unspecified | v1::RouteStrategy::First) => Strategy::First,
        Ok(v1::RouteStrategy::Turns) => Strategy::Turns,
        Ok(v1::RouteStrategy::Weight) => Strategy::Weight,
        Ok(v1::RouteStrategy::Key) => Strategy::Key,
        Ok(v1::RouteStrategy::All) => Strategy::All,
        Err(_) => {
            let expected = "a strategy that this version knows";
            return Err(ApiError::invalid(Reason::InvalidArgument, "route.strategy", &wire.strategy, expected));
        }
    };
    let attributes = wire.set_attributes.iter().map(|(name, text)| (format!("route.set_attributes.{name}"), text));
    let others = [("route.ordering_key", &wire.ordering_key), ("route.data", &wire.data)];
    let others = others.into_iter().filter(|(_, text)| !text.is_empty()).map(|(field, text)| (field.to_owned(), text));
    for (field, text) in attributes.chain(others) {
        let compile = if stored.contains(text) { Template::compile } else { Template::compile_new };
        compile(text).map_err(|error| ApiError::from(error.of(field)))?;
    }
    // The names must be valid as message attributes.
    let names = wire.set_attributes.keys().map(|name| (name.clone(), String::new()));
    let sample = Record::new(0, "", names.collect::<Vec<_>>(), "");
    sample.validate(1).map_err(|error| ApiError::from(error).with("field", &"route.set_attributes"))?;
    let weights = wire.to.iter().map(|to| to.weight.max(1));
    Ok(Route {
        to: topics.into_iter().zip(weights).map(|(topic, weight)| Destination { topic, weight }).collect(),
        strategy,
        set: wire.set_attributes,
        remove: wire.remove_attributes.into_iter().collect(),
        ordering_key: wire.ordering_key,
        data: wire.data,
    })
}

/// Parses a subscription's start position. The default is the end of the log.
pub(crate) fn start(position: Option<v1::Position>) -> Result<Start, ApiError> {
    position.map_or(Ok(Start::Latest), |position| crate::log::convert::start(position, "start"))
}

/// Parses the ack deadline. The default is 30 s.
pub(crate) fn ack_deadline_ms(wire: Option<prost_types::Duration>) -> Result<u64, ApiError> {
    wire.map_or(Ok(ACK_DEADLINE_MS_DEFAULT), |duration| milliseconds(duration, "ack_deadline"))
}

/// The expressions that a subscription or route has. They are exempt from the rules for new ones, so that a client can
/// send its definition again unchanged.
pub(crate) fn stored_expressions(map: &ClusterMap, name: &str) -> Vec<String> {
    let Some(subscription) = map.subscription(name) else { return Vec::new() };
    let mut texts = vec![subscription.filter.clone()];
    if let Some(route) = map.routes.get(&subscription.id) {
        texts.extend(route.set.values().chain([&route.ordering_key, &route.data]).cloned());
    }
    texts
}

/// Validates a filter. This happens here because the metadata group only checks its length.
pub fn filter(text: String, stored: &[String]) -> Result<String, ApiError> {
    if !text.is_empty() {
        let compile = if stored.contains(&text) { Filter::compile } else { Filter::compile_new };
        compile(&text)?;
    }
    Ok(text)
}

/// Parses a retry policy, or returns the default if it is absent. The model checks its limits.
pub(crate) fn retry_policy(wire: Option<v1::RetryPolicy>) -> Result<RetryPolicy, ApiError> {
    let Some(policy) = wire else { return Ok(RetryPolicy::default()) };
    let backoff = policy.backoff.ok_or_else(|| ApiError::missing("retry_policy.backoff"))?;
    Ok(match backoff {
        Backoff::Immediate(Immediate {}) => RetryPolicy::Immediate,
        Backoff::Fixed(Fixed { pause }) => RetryPolicy::Fixed { pause_ms: needed(pause, "retry_policy.fixed.pause")? },
        Backoff::Linear(Linear { first, step, maximum }) => RetryPolicy::Linear {
            first_ms: needed(first, "retry_policy.linear.first")?,
            step_ms: needed(step, "retry_policy.linear.step")?,
            maximum_ms: needed(maximum, "retry_policy.linear.maximum")?,
        },
        Backoff::Exponential(Exponential { minimum, maximum, jitter_percent }) => RetryPolicy::Exponential {
            minimum_ms: needed(minimum, "retry_policy.exponential.minimum")?,
            maximum_ms: needed(maximum, "retry_policy.exponential.maximum")?,
            jitter_percent: jitter_percent.unwrap_or(JITTER_PERCENT_DEFAULT),
        },
        Backoff::Explicit(Explicit { pauses }) => {
            let pauses = pauses.into_iter().map(|pause| milliseconds(pause, "retry_policy.explicit.pauses"));
            RetryPolicy::Explicit { pauses_ms: pauses.collect::<Result<_, _>>()? }
        }
    })
}

fn wire_retry_policy(policy: &RetryPolicy) -> v1::RetryPolicy {
    let backoff = match policy {
        RetryPolicy::Immediate => Backoff::Immediate(Immediate {}),
        RetryPolicy::Fixed { pause_ms } => Backoff::Fixed(Fixed { pause: wire_duration(*pause_ms) }),
        RetryPolicy::Linear { first_ms, step_ms, maximum_ms } => Backoff::Linear(Linear {
            first: wire_duration(*first_ms),
            step: wire_duration(*step_ms),
            maximum: wire_duration(*maximum_ms),
        }),
        RetryPolicy::Exponential { minimum_ms, maximum_ms, jitter_percent } => Backoff::Exponential(Exponential {
            minimum: wire_duration(*minimum_ms),
            maximum: wire_duration(*maximum_ms),
            jitter_percent: Some(*jitter_percent),
        }),
        RetryPolicy::Explicit { pauses_ms } => {
            Backoff::Explicit(Explicit { pauses: pauses_ms.iter().filter_map(|ms| wire_duration(*ms)).collect() })
        }
    };
    v1::RetryPolicy { backoff: Some(backoff) }
}

fn needed(duration: Option<prost_types::Duration>, field: &str) -> Result<u64, ApiError> {
    milliseconds(duration.ok_or_else(|| ApiError::missing(field))?, field)
}

fn milliseconds(duration: prost_types::Duration, field: &str) -> Result<u64, ApiError> {
    duration_ms(duration, field, 0..=u64::MAX)
}

#[cfg(test)]
mod tests {
    use quorate_model::Reason;

    use super::*;

    fn refused(backoff: Option<Backoff>) -> String {
        let refused = retry_policy(Some(v1::RetryPolicy { backoff })).expect_err("refused");
        assert_eq!(refused.reason(), Reason::InvalidArgument);
        refused.message().to_owned()
    }

    #[test]
    fn retry_policies_round_trip() {
        let policies = [
            RetryPolicy::Immediate,
            RetryPolicy::Fixed { pause_ms: 1_500 },
            RetryPolicy::Linear { first_ms: 0, step_ms: 1, maximum_ms: 43_200_000 },
            RetryPolicy::Exponential { minimum_ms: 1, maximum_ms: 2, jitter_percent: 0 },
            RetryPolicy::Explicit { pauses_ms: vec![1, 0, 2_001] },
        ];
        for policy in policies {
            assert_eq!(retry_policy(Some(wire_retry_policy(&policy))).ok(), Some(policy));
        }
        assert_eq!(retry_policy(None).ok(), Some(RetryPolicy::default()));
        let exponential =
            Exponential { minimum: wire_duration(1_000), maximum: wire_duration(600_000), jitter_percent: None };
        let default = v1::RetryPolicy { backoff: Some(Backoff::Exponential(exponential)) };
        assert_eq!(retry_policy(Some(default)).ok(), Some(RetryPolicy::default()));
    }

    #[test]
    fn errors_name_the_missing_or_malformed_field() {
        assert_eq!(refused(None), "retry_policy.backoff: required");
        assert_eq!(refused(Some(Backoff::Fixed(Fixed { pause: None }))), "retry_policy.fixed.pause: required");
        let linear = Linear { first: wire_duration(1), step: None, maximum: wire_duration(1) };
        assert_eq!(refused(Some(Backoff::Linear(linear))), "retry_policy.linear.step: required");
        let pauses = vec![prost_types::Duration { seconds: -1, nanos: 0 }];
        let text = refused(Some(Backoff::Explicit(Explicit { pauses })));
        assert!(text.starts_with("retry_policy.explicit.pauses: \"-1 s 0 ns\""), "{text}");
        let endless = prost_types::Duration { seconds: i64::MAX, nanos: 0 };
        assert!(ack_deadline_ms(Some(endless)).is_err());
    }

    #[test]
    fn start_position_of_unknown_kind_is_rejected() {
        assert_eq!(start(None).ok(), Some(Start::Latest));
        let refused = start(Some(v1::Position { position: None })).expect_err("refused");
        assert_eq!(refused.reason(), Reason::InvalidPosition);
    }

    #[test]
    fn an_unknown_time_zone_is_refused_unless_the_expression_is_stored_already() {
        let text = "publish_time.getHours('Asia/Beijing') == 9".to_owned();
        let wire = || v1::Route { data: text.clone(), ..Default::default() };
        let stored = std::slice::from_ref(&text);
        assert!(filter(text.clone(), &[]).is_err() && route(wire(), Vec::new(), &[]).is_err());
        assert!(filter(text.clone(), stored).is_ok() && route(wire(), Vec::new(), stored).is_ok());
    }
}
