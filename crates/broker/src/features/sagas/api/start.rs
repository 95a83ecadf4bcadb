//! Starts sagas, and creates the subscriptions that their steps lack.
//!
//! A *bus* is the part of an SDK that offers events, tasks, requests and sagas. Its sagas are stored in the topic
//! `BUS.sagas`, where `BUS` is the name of the bus.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_model::bus::BusTopic;
use quorate_model::limits::{ATTRIBUTE_VALUE_BYTES_MAX, TIME_MS_MAX};
use quorate_model::partition::streams::NO_VERSION;
use quorate_model::period::duration_text;
use quorate_model::saga::{self, DEADLINE, NEXT, STEPS_MAX, SagaError, SagaState};
use quorate_model::{Offset, Reason, SubscriptionInfo, SubscriptionName, TopicName, TopicState};
use quorate_proto::v1;
use quorate_proto::v1::position::Position;
use quorate_proto::v1::retry_policy::{Backoff, Exponential};

use super::store::{TRACE, append_request, message};
use super::{invalid_name, subscription_of, topic_of};
use crate::features::sagas;
use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// The first and the longest pause before a step is delivered again, if its delivery was lost.
const REDELIVERY_PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(60)];

unary_operations! {
    /// Starts a saga, unless one with its id exists.
    start_saga(StartSagaRequest) -> StartSagaResponse = handle_start_saga;
}

/// Turns the `refusal` of a saga's timer, whose delay exceeds the retention, into an error about the request's field.
fn deadline_beyond_retention(topic: &TopicName, after_ms: u64, refusal: &ApiError) -> ApiError {
    let value = duration_text(Duration::from_millis(after_ms));
    let limit = refusal.fact("limit").unwrap_or_default();
    let text = format!(
        "deadline: {value} is longer than the retention of topic {topic}, which is {limit}, so the deadline would \
         never be enforced; lengthen the retention, or shorten the deadline"
    );
    ApiError::new(Reason::InvalidArgument, text).with("field", &"deadline").with("value", &value).with("limit", &limit)
}

impl Session {
    async fn handle_start_saga(
        &self,
        request: v1::StartSagaRequest,
        deadline: Deadline,
    ) -> Result<v1::StartSagaResponse, ApiError> {
        let v1::StartSagaRequest { bus, id, name, steps, input, deadline: after, traceparent, tracestate } = request;
        topic_of(&bus)?;
        if steps.len() > STEPS_MAX {
            return Err(SagaError::StepCount(steps.len()).into());
        }
        let steps = steps.into_iter().enumerate().map(|(position, step)| sagas::convert::parse_step(position, step));
        let steps = steps.collect::<Result<_, _>>()?;
        let now_ms = self.now_ms();
        let after_ms = after.map(|after| convert::duration_ms(after, "deadline", 0..=u64::MAX)).transpose()?;
        let deadline_ms = after_ms.map(|after_ms| now_ms.saturating_add(after_ms).min(TIME_MS_MAX));
        let state =
            SagaState::start(id, name, steps, sagas::convert::parse_json("input", &input)?, now_ms, deadline_ms)?;
        let trace = trace([traceparent, tracestate])?;
        let subscriptions = subscriptions(&bus, &state)?;

        let topic = self.ensure_bus_topic(&bus, BusTopic::Sagas, &v1::BusDefaults::default()).await?;
        for (subscription, next) in &subscriptions {
            self.ensure_saga_subscription(&topic, subscription, next).await?;
        }
        let timer = deadline_ms.map(|deadline_ms| v1::Message {
            attributes: BTreeMap::from([(NEXT.to_owned(), DEADLINE.to_owned())]),
            deliver_at: Some(convert::timestamp(deadline_ms)),
            ..v1::Message::default()
        });
        let events = timer.into_iter().chain([message(&state, &trace)]).collect();
        let request = append_request(topic.name.as_str(), &state.id, NO_VERSION, events);
        let created = match self.append_states(request, deadline).await {
            // The timer's delay is checked before the stream's version, so the saga may exist. A repeated start must
            // succeed even if the topic's retention no longer allows the deadline.
            Err(error) if error.fact("latest_ms").is_some() => {
                let found = self.find_saga(topic.name.as_str(), &state.id, deadline).await?;
                found.ok_or_else(|| deadline_beyond_retention(&topic.name, after_ms.unwrap_or(0), &error))?;
                false
            }
            appended => appended?.is_some(),
        };
        Ok(v1::StartSagaResponse { created })
    }

    /// Returns the subscription for the messages whose attribute `next` has this value, and creates it if it is
    /// missing.
    ///
    /// A new subscription starts before all such messages, so that unfinished sagas continue after their subscription
    /// was deleted. It also delivers states that have been superseded, which are acknowledged without any effect.
    pub(crate) async fn ensure_saga_subscription(
        &self,
        topic: &TopicState,
        name: &SubscriptionName,
        next: &str,
    ) -> Result<Arc<SubscriptionInfo>, ApiError> {
        if self.cluster.find(|map| map.subscription(name.as_str()).map(drop)).await?.is_none() {
            let [minimum, maximum] = REDELIVERY_PAUSES.map(sagas::convert::duration);
            let redelivery = Exponential { minimum, maximum, jitter_percent: None };
            let subscription = v1::Subscription {
                name: name.to_string(),
                topic: topic.name.to_string(),
                filter: saga::filter(next),
                ack_deadline: sagas::convert::duration(saga::ACK_DEADLINE),
                retry_policy: Some(v1::RetryPolicy { backoff: Some(Backoff::Exponential(redelivery)) }),
                ..v1::Subscription::default()
            };

            // The cluster map may know an offset before which no state names this step. Starting there saves filtering
            // the earlier states.
            let first = self.cluster.map.current().first_possible_use(topic.id, next);
            let earliest = Default::default();
            let is_later = first > Offset::ZERO && topic.partition_count() == 1;
            let mut start = if is_later { Position::Offset(first.get()) } else { Position::Earliest(earliest) };
            loop {
                match self.create_bus_subscription(subscription.clone(), Some(start)).await {
                    Err(error)
                        if error.reason() == Reason::OffsetOutOfRange && matches!(start, Position::Offset(_)) =>
                    {
                        start = Position::Earliest(earliest);
                    }
                    created => break created?,
                }
            }
        }
        self.bus_subscription(name.as_str(), topic.name.as_str()).await
    }
}

/// The subscriptions that a saga needs, each with the attribute `next` of its messages.
fn subscriptions(bus: &str, state: &SagaState) -> Result<BTreeMap<SubscriptionName, String>, ApiError> {
    let mut all = BTreeMap::new();
    for step in &state.steps {
        let undo = step.compensation.as_ref().map(|name| format!("undo:{name}"));
        for next in undo.into_iter().chain([format!("do:{}", step.action)]) {
            all.insert(subscription_of(bus, &next)?, next);
        }
    }
    if state.deadline_ms.is_some() {
        let name = SubscriptionName::parse(&saga::deadlines_subscription(bus));
        all.insert(name.map_err(|error| invalid_name("bus", &error))?, DEADLINE.to_owned());
    }
    Ok(all)
}

/// Builds the attributes named in [`TRACE`] from their values. Empty values are left out.
fn trace(values: [String; 2]) -> Result<BTreeMap<String, String>, ApiError> {
    let attribute = |(name, value): (&str, String)| {
        if value.len() > ATTRIBUTE_VALUE_BYTES_MAX {
            let expected = format!("at most {ATTRIBUTE_VALUE_BYTES_MAX} bytes");
            return Err(ApiError::invalid_length(Reason::InvalidArgument, name, value.len(), &expected));
        }
        Ok((name.to_owned(), value))
    };
    TRACE.into_iter().zip(values).filter(|(_, value)| !value.is_empty()).map(attribute).collect()
}
