//! A subscription's position, consumers and circuit breaker in one partition.

use std::time::{Duration, SystemTime};

use quorate_proto::v1 as pb;
use quorate_types::forecast::{Accuracy, BacklogForecast};

use crate::diagnosis::backlog_forecast;

/// How far a subscription is in one partition, and who consumes it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionProgress {
    /// The offset of the oldest unsettled message, or `end_offset` if there is no backlog.
    pub position_offset: u64,
    /// The offset that the partition's next message will get.
    pub end_offset: u64,
    /// The attached streams, and the workers that have pulled within the last minute. At most 100.
    pub consumers: Vec<Consumer>,
    /// The number of consumers, listed or not.
    pub consumer_count: u32,
    /// When the circuit breaker opened; `None` unless it is open.
    pub breaker_open_since: Option<SystemTime>,
    /// The error text of the last nack or failed push. Empty unless the caller may consume the subscription.
    pub last_error: String,
    /// The id of a message for which the filter fails, and which holds up the later ones.
    pub filter_failed_message: Option<String>,
    /// For how long the oldest delivery has been in flight; `None` if none is.
    pub longest_in_flight: Option<Duration>,
    /// A lower limit for the messages that wait for an earlier message of their ordering key.
    pub waiting_for_key: u64,
    /// The accuracy of the partition's backlog and its age.
    pub accuracy: Accuracy,
    /// A limit that holds back messages, with its value: `unsettled`, `gaps`, `dead_letters` or `memory`.
    pub reached_limit: Option<(String, u64)>,
    /// The number of messages that retention has recently removed before they were settled.
    pub recently_lost: u64,
    /// The forecast of when the backlog will be gone, or will lose messages to retention.
    pub forecast: BacklogForecast,
}

/// A consumer of one partition.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Consumer {
    /// How it receives messages.
    pub kind: ConsumerKind,
    /// The authenticated caller, such as `key:billing`. Empty for an anonymous caller and for the broker itself.
    pub caller: String,
    /// The client's IP address. Empty for the broker itself.
    pub address: String,
    /// The node that the client is connected to.
    pub node_id: u64,
    /// When it attached to the partition's current leader.
    pub connect_time: Option<SystemTime>,
    /// The [name](crate::ClientBuilder::consumer_name) that its client gave, if any.
    pub name: String,
    /// Acks since `connect_time`.
    pub acknowledged_total: u64,
    /// Nacks and expired leases since `connect_time`.
    pub failed_total: u64,
    /// Acks per second, over about the last ten seconds. Never NaN.
    pub acknowledged_per_second: f64,
    /// Messages that were delivered to it, and aren't settled.
    pub in_flight_messages: u64,
    /// How the partition's leader treats it.
    pub state: ConsumerState,
}

impl Eq for Consumer {}

/// How a partition's leader treats a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConsumerState {
    /// A state that this client is too old to know.
    Unknown,
    /// It gets as many messages as it asks for.
    Healthy,
    /// It is far slower than another consumer, and holds only a few seconds of work.
    Slow,
    /// It fails far more often than another consumer, and gets only occasional messages as probes, until one succeeds.
    Failing,
}

/// How a consumer receives messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConsumerKind {
    /// A kind of consumer that this client is too old to know.
    Unknown,
    /// A subscriber's stream.
    Stream,
    /// A worker that pulls.
    Pull,
    /// The broker, which posts to a URL.
    Push,
    /// The broker, which runs a route.
    Route,
}

impl PartitionProgress {
    /// Converts a partition's status. Returns `None` if the leader didn't answer.
    pub(super) fn from_wire(status: &pb::SubscriptionPartitionStatus) -> Option<Self> {
        Some(Self {
            position_offset: status.position_offset?,
            end_offset: status.end_offset,
            consumers: status.consumers.iter().map(Consumer::from_wire).collect(),
            consumer_count: status.consumer_count,
            breaker_open_since: time(status.breaker_open_time),
            filter_failed_message: Some(status.filter_failed_message_id.clone()).filter(|id| !id.is_empty()),
            last_error: status.last_error.clone(),
            longest_in_flight: status.longest_in_flight.and_then(|time| time.try_into().ok()),
            waiting_for_key: status.waiting_for_key_messages,
            accuracy: match status.accuracy() {
                pb::Accuracy::Exact => Accuracy::default(),
                pb::Accuracy::AtLeast => Accuracy::AT_LEAST,
                pb::Accuracy::AtMost => Accuracy::AT_MOST,
                pb::Accuracy::Estimate => Accuracy::ESTIMATE,
                pb::Accuracy::Unspecified => Accuracy { may_be_more: status.depths_partial, may_be_less: false },
            },
            reached_limit: status.reached_limit.clone().map(|it| (it.name, it.value)),
            recently_lost: status.recently_lost_messages,
            forecast: backlog_forecast(status.caught_up_in, status.loses_messages_in),
        })
    }
}

impl Consumer {
    fn from_wire(wire: &pb::Consumer) -> Self {
        let kind = match wire.kind() {
            pb::ConsumerKind::Unspecified => ConsumerKind::Unknown,
            pb::ConsumerKind::Stream => ConsumerKind::Stream,
            pb::ConsumerKind::Pull => ConsumerKind::Pull,
            pb::ConsumerKind::Push => ConsumerKind::Push,
            pb::ConsumerKind::Route => ConsumerKind::Route,
        };
        let state = match wire.state() {
            pb::ConsumerState::Unspecified => ConsumerState::Unknown,
            pb::ConsumerState::Healthy => ConsumerState::Healthy,
            pb::ConsumerState::Slow => ConsumerState::Slow,
            pb::ConsumerState::Failing => ConsumerState::Failing,
        };
        Self {
            kind,
            caller: wire.caller.clone(),
            address: wire.address.clone(),
            node_id: wire.node_id,
            connect_time: time(wire.connect_time),
            name: wire.name.clone(),
            acknowledged_total: wire.acknowledged_total,
            failed_total: wire.failed_total,
            // `max` replaces NaN, which would break `Eq`.
            acknowledged_per_second: wire.acknowledged_per_second.max(0.0),
            in_flight_messages: wire.in_flight_messages,
            state,
        }
    }
}

pub(super) fn time(wire: Option<prost_types::Timestamp>) -> Option<SystemTime> {
    wire?.try_into().ok()
}
