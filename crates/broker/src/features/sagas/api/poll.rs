//! Turns the deliveries of a step's subscription into tokens. A token names one delivery of a saga's step, and a worker
//! presents it to claim an attempt of that step.
//!
//! A saga's states are numbered by their `turn`, and each state is a message. A delivery is acknowledged only once the
//! saga has a state with a later turn. So an unfinished saga always has an unsettled message, which reaches a worker.

use std::time::Duration;

use futures::future::join_all;
use quorate_model::bus::BusTopic;
use quorate_model::limits::ACK_DEADLINE_MS_MAX;
use quorate_model::partition::subscription::deliver::Return;
use quorate_model::partition::subscription::limited_error;
use quorate_model::saga::{NEXT, failed_topic};
use quorate_model::{AckId, Reason, SubscriptionInfo};
use quorate_proto::v1;

use super::store::StoredState;
use super::{millis, subscription_of, topic_of, wait_until};
use crate::delivery::consumers::settle::settle_at_leaders;
use crate::delivery::dispatch::{AckAction, AckOutcome, Delivery};
use crate::features::bus::resources::check_keyed;
use crate::features::sagas::engine::token::Token;
use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::session::operations::unary_operations;
use crate::session::{PullOptions, Session};

/// The most tokens that one request can ask for.
const TOKENS_MAX: u32 = 100;

/// How long a request waits for more deliveries after the first. It is short, because it delays each step of a saga.
const LINGER: Duration = Duration::from_millis(2);

/// If an unreadable message can't be moved to the dead letters, it is delivered again after this pause.
const DEAD_LETTER_PAUSE: Duration = Duration::from_secs(60);

/// The step that a request polls.
struct Poll<'a> {
    session: &'a Session,
    bus: &'a str,
    topic: &'a str,
    step: &'a str,
    subscription: &'a SubscriptionInfo,
}

unary_operations! {
    /// Returns tokens of the sagas that wait for an action or compensation.
    poll_saga_steps(PollSagaStepsRequest) -> PollSagaStepsResponse = handle_poll_saga_steps;
}

impl Session {
    async fn handle_poll_saga_steps(
        &self,
        request: v1::PollSagaStepsRequest,
        deadline: Deadline,
    ) -> Result<v1::PollSagaStepsResponse, ApiError> {
        let v1::PollSagaStepsRequest { bus, step, max_tokens, wait, consumer_name } = &request;
        let topic = topic_of(bus)?;
        let name = subscription_of(bus, step)?;
        if *max_tokens > TOKENS_MAX {
            let expected = format!("at most {TOKENS_MAX}");
            return Err(ApiError::invalid(Reason::InvalidArgument, "max_tokens", max_tokens, &expected));
        }
        let until = wait_until(*wait, deadline)?;
        let found = self.cluster.topic(&topic).await?;
        check_keyed(&found, BusTopic::Sagas)?;
        let subscription = self.ensure_saga_subscription(&found, &name, step).await?;
        let consumer_name = &if consumer_name.is_empty() { self.consumer_name_from("") } else { consumer_name.clone() };
        let options =
            PullOptions { linger: LINGER, consumer_name, ..PullOptions::new((*max_tokens).max(1), until.remaining()) };
        let pulled = self.pull(name.as_str(), options).await?;
        let poll = Poll { session: self, bus, topic: &topic, step, subscription: &subscription };
        let tokens = join_all(pulled.deliveries.into_iter().map(|delivery| poll.token(delivery, deadline))).await;
        Ok(v1::PollSagaStepsResponse { tokens: tokens.into_iter().flatten().collect() })
    }

    /// Settles a delivery. If that fails, the message is delivered again, which is harmless.
    pub(in crate::features::sagas) async fn settle_saga_delivery(
        &self,
        subscription: &SubscriptionInfo,
        ack_id: AckId,
        action: &AckAction,
        deadline: Deadline,
    ) -> Option<AckOutcome> {
        let deadline = deadline.within((deadline.remaining() / 2).min(PEER_CALL_TIMEOUT));
        let results = settle_at_leaders(&self.broker.dispatch, subscription, action, vec![ack_id], deadline).await;
        results.first().map(|result| result.outcome)
    }

    /// Settles the delivery that a token names. Does nothing unless the token's ack id belongs to the subscription of
    /// the token's step, because a client can make up a token.
    pub(super) async fn settle_token(
        &self,
        bus: &str,
        token: &Token<'_>,
        action: &AckAction,
        deadline: Deadline,
    ) -> Option<AckOutcome> {
        let name = subscription_of(bus, token.step).ok();
        let subscription = name.and_then(|name| self.cluster.map.current().subscription(name.as_str()).cloned());
        let subscription = subscription.filter(|it| it.owns(&token.ack_id))?;
        self.settle_saga_delivery(&subscription, token.ack_id, action, deadline).await
    }
}

impl Poll<'_> {
    /// Returns the token of a delivery, or settles the delivery if it isn't a state of this step.
    async fn token(&self, delivery: Delivery, deadline: Deadline) -> Option<String> {
        let ack_id = delivery.ack_id;
        let step = self.step;
        let received =
            convert::received_message(self.topic, ack_id.partition, ack_id.position.offset(), delivery.record);
        let next = received.message.as_ref().and_then(|message| message.attributes.get(NEXT));
        let parsed = StoredState::parse(&received).and_then(|StoredState { state, .. }| match state.next() {
            next if next == step => Ok(Token { step, ack_id, turn: state.turn, saga_id: &state.id }.to_string()),
            next => Err(format!("the attribute next is {step}, but the state is at {next:?}")),
        });
        let action = match parsed {
            // The message is for another step. That happens if somebody has created the subscription with another
            // filter.
            _ if next.is_none_or(|next| next != step) => AckAction::Dismiss,
            Ok(token) => return Some(token),
            Err(why) => match self.dead_letter(&received, ack_id, &why).await {
                Ok(()) => return None,
                Err(error) => postpone(DEAD_LETTER_PAUSE, &format!("{}; {why}", error.message())),
            },
        };
        self.session.settle_saga_delivery(self.subscription, ack_id, &action, deadline).await;
        None
    }

    /// Moves a message that isn't a state of this step to the dead letters of the bus, with the caller's permissions.
    async fn dead_letter(&self, received: &v1::ReceivedMessage, ack_id: AckId, why: &str) -> Result<(), ApiError> {
        let topic = failed_topic(self.bus);
        self.session.ensure_bus_topic(self.bus, BusTopic::Failed, &v1::BusDefaults::default()).await?;
        let mut message = received.message.clone().unwrap_or_default();
        message.attributes.insert("quorate.source_topic".to_owned(), self.topic.to_owned());
        message.attributes.insert("quorate.last_error".to_owned(), limited_error(why.to_owned()));
        let request = v1::CommitTransactionRequest {
            messages: vec![v1::TransactionMessage { topic, partition: None, message: Some(message) }],
            subscription: self.subscription.name.to_string(),
            ack_ids: vec![ack_id.to_string()],
            ..v1::CommitTransactionRequest::default()
        };
        self.session.commit_transaction(request).await.map(drop)
    }
}

/// Returns a message, to be delivered again after a pause.
pub(in crate::features::sagas) fn postpone(pause: Duration, why: &str) -> AckAction {
    let pause_ms = millis(pause).min(ACK_DEADLINE_MS_MAX);
    AckAction::Nack(Return::Postponed { pause_ms, error: limited_error(why.to_owned()) })
}
