//! The attempts of sagas' steps during an outage of the service that they call.

use std::time::Duration;

use futures::future::join_all;
use quorate_client::{
    Bus, CircuitBreaker, HandlerError, HandlerOptions, RetryPolicy, SagaStatus, SubscriptionUpdate, step,
};
use tokio::time::Instant;

use crate::scenario::{SECOND, Scenario, simulate};

const SAGAS: usize = 30;

/// Returns how many sagas complete if their step fails for the first seconds.
async fn completed(scenario: &Scenario, bus: &str, outage: u32, options: HandlerOptions, has_breaker: bool) -> usize {
    let name = format!("{bus}.do.charge");
    let bus = Bus::open(scenario.client.clone(), bus, "orders").await.unwrap();
    let (end, ended) = tokio::sync::watch::channel(Instant::now());
    let charge = move |(): (), _| {
        let is_down = Instant::now() < *ended.borrow();
        async move { if is_down { Err(HandlerError::from("down")) } else { Ok(()) } }
    };
    bus.register_action_handler_with("charge", options, charge).unwrap();
    bus.start().await.unwrap();
    if has_breaker {
        let guarded = scenario.client.subscriptions().with_circuit_breaker(Some(CircuitBreaker::default()));
        guarded.update(name, SubscriptionUpdate::default()).await.unwrap();
    }
    let saga = bus.create_saga("order", [step("charge")]).unwrap();
    let ids = Vec::from_iter((0..SAGAS).map(|it| it.to_string()));
    end.send_replace(Instant::now() + outage * SECOND);
    let states = join_all(ids.iter().map(|id| bus.execute_saga(&saga, id, &()))).await;
    bus.stop().await;
    states.into_iter().filter(|state| state.as_ref().unwrap().status == SagaStatus::Completed).count()
}

#[test]
fn sagas_outlast_three_seconds_by_default_and_a_minute_with_a_retry_policy_or_a_breaker() {
    simulate(10, async |scenario| {
        let plain = HandlerOptions::default;
        assert_eq!(completed(&scenario, "short", 3, plain(), false).await, SAGAS);
        assert_eq!(completed(&scenario, "long", 60, plain(), false).await, 0);
        let patient = plain().retry_policy(RetryPolicy::Explicit { pauses: vec![Duration::from_secs(35)] });
        assert_eq!(completed(&scenario, "patient", 60, patient, false).await, SAGAS);
        assert_eq!(completed(&scenario, "guarded", 60, plain(), true).await, SAGAS);
    });
}
