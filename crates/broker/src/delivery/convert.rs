//! Converts deliveries, acks and ack results between `quorate.v1` and the broker's types. The nodes use the same
//! protobuf messages when they forward deliveries and acks to each other.

pub(crate) mod controls;

use quorate_model::limits::{ACK_DEADLINE_MS_MAX, ACK_DEADLINE_MS_MIN, RETRY_PAUSE_MS_MAX, RETURN_ERROR_BYTES_MAX};
use quorate_model::partition::subscription::deliver::{BreakerState, ConsumerState, KeyOrder, Return};
use quorate_model::{AckId, Reason};
use quorate_proto::v1;

use super::dispatch::{AckAction, AckKind, AckOutcome, AckResult, Connected, Delivery, PartitionStatus, PriorityDepth};
use crate::log::convert;
use crate::platform::error::ApiError;
use crate::platform::forecasts;
use crate::platform::limits::{ACK_IDS_MAX, CONSUMERS_LISTED_MAX};

/// Converts a delivery of a subscription to `topic` to protobuf.
#[must_use]
pub fn to_wire(topic: &str, delivery: Delivery) -> v1::Delivery {
    let Delivery { ack_id, attempt, last_error, run_alone, attempts_left, key_order, record, .. } = delivery;
    v1::Delivery {
        message: Some(convert::received_message(topic, ack_id.partition, ack_id.position.offset(), record)),
        ack_id: ack_id.to_string(),
        delivery_attempt: attempt,
        last_error,
        key_order: self::key_order(key_order).into(),
        run_alone,
        attempts_left,
    }
}

/// Converts a delivery's place among those of its ordering key to protobuf.
#[must_use]
pub fn key_order(order: KeyOrder) -> v1::KeyOrder {
    match order {
        KeyOrder::None => v1::KeyOrder::Unspecified,
        KeyOrder::First => v1::KeyOrder::First,
        KeyOrder::Next => v1::KeyOrder::Next,
    }
}

/// Reads a delivery that another node has sent.
pub(crate) fn from_wire(wire: v1::Delivery) -> Result<Delivery, ApiError> {
    let key_order = match wire.key_order() {
        v1::KeyOrder::Unspecified => KeyOrder::None,
        v1::KeyOrder::First => KeyOrder::First,
        v1::KeyOrder::Next => KeyOrder::Next,
    };
    let unreadable = |error| ApiError::internal(format!("a leader sent an ack id that this node can't read: {error}"));
    let ack_id = AckId::parse(&wire.ack_id).map_err(unreadable)?;
    let received = wire.message.unwrap_or_default();
    let published_ms = convert::time_ms(received.publish_time.unwrap_or_default(), Reason::Internal, "publish_time")?;
    let mut record = convert::record(received.message.unwrap_or_default(), published_ms)?;
    record.publisher = (!received.publisher_id.is_empty()).then(|| received.publisher_id.into());
    Ok(Delivery {
        ack_id,
        attempt: wire.delivery_attempt,
        last_error: wire.last_error,
        run_alone: wire.run_alone,
        attempts_left: wire.attempts_left,
        key_order,
        record,
        memory: Default::default(),
    })
}

/// Builds the protobuf result of an action on the delivery `ack_id`.
#[must_use]
pub fn settlement_of(ack_id: String, action: AckKind, outcome: AckOutcome) -> v1::Settlement {
    let action = match action {
        AckKind::Ack => v1::Action::Ack,
        AckKind::Nack => v1::Action::Nack,
        AckKind::Extend => v1::Action::Extend,
    };
    let outcome = match outcome {
        AckOutcome::Done => v1::Outcome::Done,
        AckOutcome::AlreadySettled => v1::Outcome::AlreadySettled,
        AckOutcome::LeaseLost => v1::Outcome::LeaseLost,
        AckOutcome::Seeked => v1::Outcome::Seeked,
        AckOutcome::Invalid => v1::Outcome::Invalid,
        AckOutcome::Unknown => v1::Outcome::Unknown,
        AckOutcome::Deferred => v1::Outcome::Deferred,
    };
    v1::Settlement { ack_id, action: action.into(), outcome: outcome.into() }
}

/// Converts an ack result to protobuf.
#[must_use]
pub fn settlement(answered: &AckResult) -> v1::Settlement {
    settlement_of(answered.delivery.to_string(), answered.action, answered.outcome)
}

/// Reads the result of `action` that another node has sent.
pub(crate) fn result_from_wire(settlement: &v1::Settlement, action: AckKind) -> Option<AckResult> {
    let outcome = match settlement.outcome() {
        v1::Outcome::Done => AckOutcome::Done,
        v1::Outcome::AlreadySettled => AckOutcome::AlreadySettled,
        v1::Outcome::LeaseLost => AckOutcome::LeaseLost,
        v1::Outcome::Seeked => AckOutcome::Seeked,
        v1::Outcome::Invalid => AckOutcome::Invalid,
        v1::Outcome::Unknown | v1::Outcome::Unspecified => AckOutcome::Unknown,
        v1::Outcome::Deferred => AckOutcome::Deferred,
    };
    Some(AckResult { delivery: AckId::parse(&settlement.ack_id).ok()?, action, outcome })
}

/// Converts a subscription's status in one partition to protobuf.
pub(crate) fn status(status: PartitionStatus) -> v1::SubscriptionPartitionStatus {
    let bucket = |(attempts_max, messages)| v1::AttemptsBucket { attempts_max, messages };
    let depth =
        |PriorityDepth { priority, ready, waiting }| v1::PriorityDepth { priority: priority.into(), ready, waiting };
    let (breaker, open_ms) = match status.breaker {
        BreakerState::None => (v1::BreakerState::Unspecified, None),
        BreakerState::Closed => (v1::BreakerState::Closed, None),
        BreakerState::Open { since_ms, is_probing: false } => (v1::BreakerState::Open, Some(since_ms)),
        BreakerState::Open { since_ms, is_probing: true } => (v1::BreakerState::Probing, Some(since_ms)),
    };
    let consumers = status.consumers.iter().take(CONSUMERS_LISTED_MAX).map(consumer_status);

    v1::SubscriptionPartitionStatus {
        position_offset: Some(status.position_offset),
        lowest_owed_offset: Some(status.lowest_owed_offset),
        end_offset: status.end_offset,
        consumers: consumers.collect(),
        consumer_count: u32::try_from(status.consumers.len()).unwrap_or(u32::MAX),
        has_native_consumers: status.has_native_consumers,
        breaker_state: breaker.into(),
        breaker_open_time: open_ms.map(convert::timestamp),
        last_error: status.last_error,
        partition: status.partition,
        backlog_messages: status.backlog_messages,
        oldest_unacknowledged_age: status.oldest_unacknowledged_age.and_then(|age| age.try_into().ok()),
        in_flight_messages: status.in_flight_messages,
        longest_in_flight: status.longest_in_flight.and_then(|time| time.try_into().ok()),
        waiting_for_key_messages: status.waiting_for_key,
        delayed_messages: status.delayed_messages,
        acknowledged_total: status.acknowledged_total,
        redelivered_total: status.redelivered_total,
        dead_lettered_total: status.dead_lettered_total,
        unavailable: false,
        lost_total: status.lost_total,
        filtered_total: status.filtered_total,
        filter_failed_message_id: status.filter_failed_message.map(|id| id.to_string()).unwrap_or_default(),
        expired_total: status.expired_total,
        cancelled_total: status.cancelled_total,
        dead_letters_waiting: status.dead_letters_waiting,
        subscribers: status.subscribers,
        attempts: status.attempts.into_iter().map(bucket).collect(),
        depths: status.depths.into_iter().map(depth).collect(),
        depths_partial: status.depths_partial,
        accuracy: forecasts::wire::encode_accuracy(status.accuracy).into(),
        reached_limit: status.reached_limit.map(|(it, value)| v1::ReachedLimit { name: it.name().to_owned(), value }),
        recently_lost_messages: status.recently_lost,
        caught_up_in: status.forecast.caught_up_in.map(forecasts::wire::encode),
        loses_messages_in: status.forecast.loses_messages_in.map(forecasts::wire::encode),
    }
}

fn consumer_status(consumer: &Connected) -> v1::Consumer {
    v1::Consumer {
        connect_time: Some(convert::timestamp(consumer.since_ms)),
        acknowledged_total: consumer.figures.acknowledged,
        failed_total: consumer.figures.failed,
        acknowledged_per_second: consumer.figures.per_second,
        in_flight_messages: consumer.figures.in_flight,
        state: match consumer.figures.state {
            ConsumerState::Healthy => v1::ConsumerState::Healthy.into(),
            ConsumerState::Slow => v1::ConsumerState::Slow.into(),
            ConsumerState::Failing => v1::ConsumerState::Failing.into(),
        },
        ..controls::wire_consumer(&consumer.identity)
    }
}

/// An ack, a nack or an extension as a client has sent it.
pub enum AckRequest {
    /// An acknowledgement.
    Ack(v1::Ack),
    /// A negative acknowledgement.
    Nack(v1::Nack),
    /// An extension of the ack deadline.
    Extend(v1::Extend),
}

impl AckRequest {
    /// Validates the request, and returns its action and ack ids.
    pub fn check(self) -> Result<(AckAction, Vec<String>), ApiError> {
        match self {
            Self::Ack(ack) => Ok((AckAction::Ack, ack.ack_ids)),
            Self::Nack(nack) if nack.untouched && nack.dead_letter => {
                let expected = "false together with `untouched`";
                Err(ApiError::invalid(Reason::InvalidArgument, "nack.dead_letter", &true, expected))
            }
            Self::Nack(nack) if nack.untouched => Ok((AckAction::Nack(Return::Untouched), nack.ack_ids)),
            Self::Nack(nack) => {
                let bytes = nack.error.len();
                if bytes > RETURN_ERROR_BYTES_MAX {
                    let expected = format!("at most {RETURN_ERROR_BYTES_MAX} bytes");
                    return Err(ApiError::invalid_length(Reason::InvalidArgument, "nack.error", bytes, &expected));
                }
                if nack.dead_letter {
                    return Ok((AckAction::Nack(Return::DeadLetter { error: nack.error }), nack.ack_ids));
                }
                let pause_ms = |pause| convert::duration_ms(pause, "nack.pause", 0..=RETRY_PAUSE_MS_MAX);
                let pause_ms = nack.pause.map(pause_ms).transpose()?;
                Ok((AckAction::Nack(Return::Failed { pause_ms, error: nack.error }), nack.ack_ids))
            }
            Self::Extend(extend) => {
                let field = "extend.ack_deadline";
                let deadline = extend.ack_deadline.ok_or_else(|| ApiError::missing(field))?;
                let for_ms = convert::duration_ms(deadline, field, ACK_DEADLINE_MS_MIN..=ACK_DEADLINE_MS_MAX)?;
                Ok((AckAction::Extend { for_ms }, extend.ack_ids))
            }
        }
    }
}

/// Refuses a request with no ack ids, or too many.
pub fn check_count(ack_ids: &[String]) -> Result<(), ApiError> {
    if ack_ids.is_empty() || ack_ids.len() > ACK_IDS_MAX {
        let expected = format!("1 to {ACK_IDS_MAX} of them");
        return Err(ApiError::invalid_length(Reason::InvalidArgument, "ack_ids", ack_ids.len(), &expected));
    }
    Ok(())
}
