//! Errors of subscription commands. A rejected command changes nothing.

use serde::{Deserialize, Serialize};

use crate::ids::{SubscriptionId, TopicId};
use crate::limits::{
    ACK_DEADLINE_MS_MAX, ACK_DEADLINE_MS_MIN, DELIVERY_ATTEMPTS_MAX, FILTER_BYTES_MAX, ROUTE_BYTES_MAX,
    ROUTE_DESTINATIONS_MAX, ROUTE_WEIGHT_MAX,
};
use crate::meta::caller_limits::SharedLimit;
use crate::names::{SubscriptionName, TopicName};
use crate::period::Period;
use crate::policy::PolicyError;
use crate::reason::Reason;

/// Why a subscription command was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SubscriptionRejected {
    /// The name is taken.
    #[error("subscription {name} exists already")]
    Exists {
        /// The name.
        name: SubscriptionName,
    },
    /// No such subscription.
    #[error("subscription {name} does not exist")]
    NotFound {
        /// The name.
        name: SubscriptionName,
    },
    /// An earlier attempt of this request succeeded, but its resource has since been deleted.
    #[error("subscription {name} with id {id}, which this request was about, was deleted since")]
    Gone {
        /// The name.
        name: SubscriptionName,
        /// The id of the deleted subscription.
        id: SubscriptionId,
    },
    /// The subscription has changed since the caller read it.
    #[error("subscription {name} has changed since it was read: its etag is {current}, not {presented}")]
    EtagMismatch {
        /// The subscription.
        name: SubscriptionName,
        /// The current etag.
        current: u64,
        /// The etag of the update.
        presented: u64,
    },
    /// The topic was deleted before the command was applied.
    #[error("topic: the one with id {topic} does not exist")]
    TopicMissing {
        /// The topic.
        topic: TopicId,
    },
    /// There are more start offsets than partitions.
    #[error("start has {starts} offsets, and the topic {partitions} partitions")]
    TooManyStarts {
        /// Offsets given.
        starts: u64,
        /// The current number of partitions.
        partitions: u32,
    },
    /// The ack deadline is out of range.
    #[error(
        "ack_deadline is {}; it may be {} to {}",
        Period(*.asked_ms),
        Period(ACK_DEADLINE_MS_MIN),
        Period(ACK_DEADLINE_MS_MAX)
    )]
    AckDeadline {
        /// Time asked for.
        asked_ms: u64,
    },
    /// A retry policy field is out of range.
    #[error(transparent)]
    RetryPolicy(PolicyError),
    /// The maximum of delivery attempts is out of range.
    #[error("dead_letter_policy.max_delivery_attempts is {asked}; it may be 1 to {DELIVERY_ATTEMPTS_MAX}")]
    DeliveryAttempts {
        /// The requested number.
        asked: u32,
    },
    /// The dead-letter topic is the subscription's own topic, which would loop forever.
    #[error("dead_letter_policy.topic is the subscription's own topic; dead letters need another one")]
    DeadLettersToOwnTopic,
    /// The topic for dead letters doesn't exist.
    #[error("dead_letter_policy.topic: the one with id {topic} does not exist")]
    DeadLetterTopicMissing {
        /// The topic.
        topic: TopicId,
    },
    /// Too many subscriptions of one topic.
    #[error("the topic has {limit} subscriptions, which is the limit")]
    TooManyOfTopic {
        /// Number allowed.
        limit: u64,
    },
    /// Too many subscriptions.
    #[error("the cluster has {limit} subscriptions, which is the limit")]
    TooMany {
        /// Number allowed.
        limit: u64,
    },
    /// All subscriptions together would exceed their size limit.
    #[error("the subscription takes up {bytes} bytes, and the limit of all subscriptions leaves room for {room}")]
    NoRoom {
        /// The size of this subscription.
        bytes: u64,
        /// The bytes still available.
        room: u64,
    },
    /// A filter that is too long.
    #[error("filter has {bytes} bytes, the limit is {FILTER_BYTES_MAX}")]
    FilterTooLong {
        /// Length of the filter.
        bytes: u64,
    },
    /// The route has no destination, or too many.
    #[error("route.to has {count} topics; it may have 1 to {ROUTE_DESTINATIONS_MAX}")]
    RouteDestinations {
        /// Number given.
        count: u64,
    },
    /// A destination's weight is out of range.
    #[error("route.to.weight is {weight}; it may be 1 to {ROUTE_WEIGHT_MAX}")]
    RouteWeight {
        /// Weight given.
        weight: u32,
    },
    /// The route's expressions are too long.
    #[error("the expressions of the route have {bytes} bytes together, the limit is {ROUTE_BYTES_MAX}")]
    RouteTooLong {
        /// Total length of the expressions.
        bytes: u64,
    },
    /// A topic that a route leads to doesn't exist.
    #[error("route.to: the topic with id {topic} does not exist")]
    RouteTopicMissing {
        /// The topic.
        topic: TopicId,
    },
    /// Routes would form a cycle.
    #[error("messages that go to topic {topic} would come back by a route, again and again")]
    RouteLoop {
        /// The topic.
        topic: TopicName,
    },
    /// A route that names a topic twice.
    #[error("route.to: topic {topic} is named twice")]
    RouteTwice {
        /// The topic.
        topic: TopicName,
    },
    /// The subscription isn't a route.
    #[error("subscription {name} is no route")]
    NoRoute {
        /// The subscription's name.
        name: SubscriptionName,
    },
    /// A field of the circuit breaker or of the push destination is out of range.
    #[error("{field} {text}")]
    Control {
        /// The field's path.
        field: String,
        /// The value and the range, with their units.
        text: String,
        /// The field's value, or its length.
        value: u64,
        /// The violated limit.
        limit: u64,
    },
    /// A route can't have a circuit breaker or a push destination.
    #[error("{field} can't be set for a route: the broker itself takes a route's messages")]
    NotForRoutes {
        /// The field.
        field: String,
    },
    /// All push destinations together would exceed their size limit.
    #[error("the URLs and secrets of all push subscriptions would have {bytes} bytes, the limit is {}", SharedLimit::PushBytes.total_below(*.bytes))]
    PushFull {
        /// The size of all push destinations, including the new one.
        bytes: u64,
    },
}

impl SubscriptionRejected {
    /// The [`Reason`] that callers see for this error.
    pub fn reason(&self) -> Reason {
        match self {
            SubscriptionRejected::Exists { .. } => Reason::SubscriptionExists,
            SubscriptionRejected::NotFound { .. } | SubscriptionRejected::Gone { .. } => Reason::SubscriptionNotFound,
            SubscriptionRejected::EtagMismatch { .. } => Reason::EtagMismatch,
            SubscriptionRejected::TopicMissing { .. } | SubscriptionRejected::DeadLetterTopicMissing { .. } => {
                Reason::TopicNotFound
            }
            SubscriptionRejected::TooManyOfTopic { .. }
            | SubscriptionRejected::TooMany { .. }
            | SubscriptionRejected::PushFull { .. }
            | SubscriptionRejected::NoRoom { .. } => Reason::TooManySubscriptions,
            SubscriptionRejected::FilterTooLong { .. } => Reason::InvalidFilter,
            SubscriptionRejected::RouteTopicMissing { .. } => Reason::TopicNotFound,
            SubscriptionRejected::RouteLoop { .. } => Reason::RouteLoop,
            SubscriptionRejected::RouteDestinations { .. }
            | SubscriptionRejected::RouteTwice { .. }
            | SubscriptionRejected::RouteWeight { .. }
            | SubscriptionRejected::RouteTooLong { .. }
            | SubscriptionRejected::NoRoute { .. }
            | SubscriptionRejected::Control { .. }
            | SubscriptionRejected::NotForRoutes { .. }
            | SubscriptionRejected::TooManyStarts { .. }
            | SubscriptionRejected::AckDeadline { .. }
            | SubscriptionRejected::RetryPolicy(_)
            | SubscriptionRejected::DeliveryAttempts { .. }
            | SubscriptionRejected::DeadLettersToOwnTopic => Reason::InvalidArgument,
        }
    }

    /// Machine-readable error details, such as the field, its value and its limit.
    #[expect(clippy::too_many_lines, reason = "a flat table of errors")]
    pub fn metadata(&self) -> Vec<(&'static str, String)> {
        let field = |name: &str| ("field", name.to_owned());
        let bounded = |name: &str, value: u64, limit: u64| {
            vec![field(name), ("value", value.to_string()), ("limit", limit.to_string())]
        };
        match self {
            SubscriptionRejected::Exists { name }
            | SubscriptionRejected::NotFound { name }
            | SubscriptionRejected::Gone { name, .. } => vec![("subscription", name.to_string())],
            SubscriptionRejected::EtagMismatch { name, current, presented } => vec![
                ("subscription", name.to_string()),
                ("current_etag", current.to_string()),
                ("etag", presented.to_string()),
            ],
            SubscriptionRejected::TopicMissing { topic } => vec![field("topic"), ("topic_id", topic.to_string())],
            SubscriptionRejected::TooManyStarts { starts, partitions } => {
                bounded("start", *starts, (*partitions).into())
            }
            SubscriptionRejected::AckDeadline { asked_ms } => {
                let limit = if *asked_ms < ACK_DEADLINE_MS_MIN { ACK_DEADLINE_MS_MIN } else { ACK_DEADLINE_MS_MAX };
                bounded("ack_deadline", *asked_ms, limit)
            }
            SubscriptionRejected::RetryPolicy(error) => {
                bounded(&format!("retry_policy.{}", error.field), error.value, error.limit)
            }
            SubscriptionRejected::DeliveryAttempts { asked } => {
                let limit = if *asked == 0 { 1 } else { DELIVERY_ATTEMPTS_MAX };
                bounded("dead_letter_policy.max_delivery_attempts", (*asked).into(), limit.into())
            }
            SubscriptionRejected::DeadLettersToOwnTopic => vec![field("dead_letter_policy.topic")],
            SubscriptionRejected::DeadLetterTopicMissing { topic } => {
                vec![field("dead_letter_policy.topic"), ("topic_id", topic.to_string())]
            }
            SubscriptionRejected::TooManyOfTopic { limit } => bounded("subscriptions of the topic", *limit, *limit),
            SubscriptionRejected::TooMany { limit } => bounded("subscriptions", *limit, *limit),
            SubscriptionRejected::NoRoom { bytes, room } => bounded("bytes of subscriptions", *bytes, *room),
            SubscriptionRejected::FilterTooLong { bytes } => bounded("filter", *bytes, FILTER_BYTES_MAX as u64),
            SubscriptionRejected::RouteDestinations { count } => {
                bounded("route.to", *count, ROUTE_DESTINATIONS_MAX as u64)
            }
            SubscriptionRejected::RouteWeight { weight } => {
                bounded("route.to.weight", (*weight).into(), ROUTE_WEIGHT_MAX.into())
            }
            SubscriptionRejected::RouteTooLong { bytes } => bounded("route", *bytes, ROUTE_BYTES_MAX),
            SubscriptionRejected::RouteTopicMissing { topic } => {
                vec![field("route.to"), ("topic_id", topic.to_string())]
            }
            SubscriptionRejected::RouteLoop { topic } | SubscriptionRejected::RouteTwice { topic } => {
                vec![field("route.to"), ("topic", topic.to_string())]
            }
            SubscriptionRejected::NoRoute { name } => vec![("subscription", name.to_string())],
            SubscriptionRejected::Control { field, value, limit, .. } => bounded(field, *value, *limit),
            SubscriptionRejected::NotForRoutes { field: name } => vec![field(name)],
            SubscriptionRejected::PushFull { bytes } => {
                bounded("push", *bytes, SharedLimit::PushBytes.total_below(*bytes))
            }
        }
    }
}
