//! `TakeSagaStep`: claims an attempt of a step for a worker.
//!
//! A response can be lost with its node. A repeated request recognises its own claim and renews it, so that a failover
//! costs no saga an attempt.

use quorate_model::limits::{ACK_DEADLINE_MS_MAX, ACK_DEADLINE_MS_MIN};
use quorate_model::saga::{CLAIM_TIME, SagaEvent};
use quorate_proto::v1;

use super::poll::postpone;
use super::store::{StoredState, TRACE};
use super::token::CLAIMED;
use super::{millis, topic_of};
use crate::delivery::dispatch::AckAction;
use crate::features::sagas::convert;
use crate::features::sagas::engine::CLAIM_GRACE;
use crate::features::sagas::engine::token::Token;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Claims an attempt of an action or compensation.
    take_saga_step(TakeSagaStepRequest) -> TakeSagaStepResponse = handle_take_saga_step;
}

impl Session {
    async fn handle_take_saga_step(
        &self,
        request: v1::TakeSagaStepRequest,
        deadline: Deadline,
    ) -> Result<v1::TakeSagaStepResponse, ApiError> {
        let topic = topic_of(&request.bus)?;
        let token = Token::of_request(&request.bus, &request.token)?;
        let (attempt, action) = self.claim_step(&topic, &token, deadline).await?;
        self.settle_token(&request.bus, &token, &action, deadline).await;
        Ok(v1::TakeSagaStepResponse { attempt })
    }

    /// Returns the claimed attempt, if there is one, and how to settle the token's delivery.
    async fn claim_step(
        &self,
        topic: &str,
        token: &Token<'_>,
        deadline: Deadline,
    ) -> Result<(Option<v1::SagaAttempt>, AckAction), ApiError> {
        let ack_id = token.ack_id.to_string();
        while let Some(stored) = self.find_saga(topic, token.saga_id, deadline).await? {
            let state = &stored.state;
            let event = if !token.is_current(state) {
                break;
            } else if token.has_claimed(&stored) {
                SagaEvent::Claimed
            } else if let Some(left) = self.claim_time(&stored, deadline).await? {
                return Ok((None, postpone(left, "an attempt of another worker may be running")));
            } else if state.claimed {
                SagaEvent::Abandoned
            } else if state.is_overdue(self.now_ms()) && !self.is_time_uncertain() {
                SagaEvent::DeadlinePassed
            } else {
                SagaEvent::Claimed
            };
            let note = (event == SagaEvent::Claimed).then_some((CLAIMED, ack_id.as_str()));
            let change = self.saga_change(stored, event, note)?;
            self.admit(&change.request).await?;
            match self.change_saga(change, deadline).await? {
                Some(claim) if claim.state.claimed => {
                    let for_ms = millis(claim.state.timeout() + CLAIM_GRACE);
                    let extend = AckAction::Extend { for_ms: for_ms.clamp(ACK_DEADLINE_MS_MIN, ACK_DEADLINE_MS_MAX) };
                    return Ok((Some(attempt(claim)), extend));
                }
                Some(_) => break,
                None => {}
            }
        }
        Ok((None, AckAction::Dismiss))
    }
}

fn attempt(claim: StoredState) -> v1::SagaAttempt {
    let StoredState { state, mut trace, .. } = claim;
    let [traceparent, tracestate] = TRACE.map(|name| trace.remove(name).unwrap_or_default());
    v1::SagaAttempt {
        key: state.key(),
        attempt: state.failed_attempts.saturating_add(1),
        input: state.input.to_string(),
        results: convert::texts(&state.results),
        timeout: convert::duration(state.timeout()),
        lease: convert::duration(state.timeout() + CLAIM_TIME),
        traceparent,
        tracestate,
        saga_id: state.id,
        saga_name: state.name,
    }
}
