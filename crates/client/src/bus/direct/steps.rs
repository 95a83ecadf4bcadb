//! Advances a saga when one of its states, or its deadline, is delivered.
//!
//! A delivery is acknowledged only once the saga has a later state. So an unfinished saga always has an unsettled
//! message, which the broker keeps delivering to workers.

use std::time::Duration;

use quorate_types::saga::{SagaEvent, SagaState, SagaStatus, failed_topic};
use tokio::time::{Instant, sleep};

use super::claims::time_for_attempt;
use super::state_of;
use crate::bus::Parts;
use crate::bus::attempts::{OUTAGE_PAUSE, StepHandler, call_handler};
use crate::bus::saga::SagaCall;
use crate::{ClientError, Delivery, Version};

/// An attempt counts as failed after this many of its claims were stored so slowly that too little time remained for
/// the handler.
const LATE_CLAIMS_MAX: u32 = 5;

/// Makes one attempt of the action or compensation that the delivered state names, unless another worker has already
/// made that attempt.
pub(in crate::bus) async fn take_step(
    parts: &Parts,
    handler: &StepHandler,
    delivery: Delivery,
) -> Result<(), ClientError> {
    let delivered = match state_of(&delivery.message) {
        Ok(state) => state,
        Err(why) => return dead_letter(parts, delivery, &why).await,
    };
    let direct = &parts.sagas.direct;
    let id = delivered.id.clone();
    let turn = delivered.turn;
    let mut current = Some((delivered, Version::from(delivery.message.message_id)));
    while let Some((state, version)) = current.filter(|(state, _)| state.turn == turn && !state.status.is_over()) {
        if let Some(pause) = direct.seen_claims.wait(&state, version) {
            return postpone(delivery, pause).await;
        }
        let advanced = if state.claimed {
            direct.advance(state, version, SagaEvent::Abandoned).await?
        } else if state.is_overdue(parts.client.now_ms()) {
            direct.advance(state, version, SagaEvent::DeadlinePassed).await?
        } else {
            attempt(parts, handler, state, version).await?
        };
        current = if advanced.is_some() { None } else { direct.current(&id).await? };
    }
    Ok(())
}

/// Starts the compensation of a saga whose deadline has passed, if it is still running.
pub(in crate::bus) async fn take_deadline(parts: &Parts, delivery: Delivery) -> Result<(), ClientError> {
    let direct = &parts.sagas.direct;
    let id = delivery.message.ordering_key();
    while let Some((state, version)) = direct.current(id).await?.filter(|(it, _)| it.status == SagaStatus::Running) {
        if let Some(pause) = direct.seen_claims.wait(&state, version) {
            return postpone(delivery, pause).await;
        }
        let event = if state.claimed { SagaEvent::Abandoned } else { SagaEvent::DeadlinePassed };
        direct.advance(state, version, event).await?;
    }
    Ok(())
}

/// Claims the step, calls the handler, and stores the outcome. Returns `None` if another process has changed the saga.
async fn attempt(
    parts: &Parts,
    handler: &StepHandler,
    state: SagaState,
    mut version: Version,
) -> Result<Option<Version>, ClientError> {
    let direct = &parts.sagas.direct;
    // Claim the step again and again, until a claim is stored fast enough to leave time for the handler.
    let mut late_claims = 0;
    let limit = loop {
        let sent = Instant::now();
        let Some(claim) = direct.advance(state.clone(), version, SagaEvent::Claimed).await? else { return Ok(None) };
        version = claim;
        if state.is_overdue(parts.client.now_ms()) {
            return direct.advance(state, version, SagaEvent::DeadlinePassed).await;
        }
        if let Some(limit) = time_for_attempt(&state, sent) {
            break limit;
        }
        late_claims += 1;
        if late_claims == LATE_CLAIMS_MAX {
            let error = "the cluster stores claims too slowly for the step's timeout".to_owned();
            return direct.advance(state, version, SagaEvent::Failed(error)).await;
        }
    };

    let saga_id = state.id.clone();
    let attempt = state.failed_attempts.saturating_add(1);
    let call = SagaCall { saga_id, key: state.key(), attempt, results: state.results.clone() };
    let outcome = call_handler(handler, state.input.clone(), call, limit).await;
    let event = match outcome {
        Ok(result) => SagaEvent::Succeeded(result),
        Err(error) if error.is_permanent => SagaEvent::FailedPermanently(error.text),
        Err(error) => SagaEvent::Failed(error.text),
    };

    loop {
        match direct.advance(state.clone(), version, event.clone()).await {
            // Keep retrying through an outage: if the outcome is lost, a step that succeeded counts as failed.
            Err(error) if error.retryable() && !parts.stopping.is_cancelled() => sleep(OUTAGE_PAUSE).await,
            advanced => return advanced,
        }
    }
}

async fn postpone(delivery: Delivery, pause: Duration) -> Result<(), ClientError> {
    delivery.nack_after(pause, "an attempt of another worker may be running").await.map(drop)
}

/// Moves a message that isn't a saga's state to the bus's dead letters.
async fn dead_letter(parts: &Parts, delivery: Delivery, why: &str) -> Result<(), ClientError> {
    let letter = delivery.message.to_message().attribute("quorate.source_topic", parts.sagas.topic());
    let mut transaction = parts.client.transaction();
    transaction.publish(failed_topic(&parts.name), letter.attribute("quorate.last_error", why));
    transaction.ack(delivery);
    transaction.commit().await.map(drop)
}
