//! [`CrashGuard`]: when a message crashes the process, makes the broker count a failed attempt for that message, and
//! not for the other messages in flight.
//!
//! After a crash, the broker counts an attempt for every delivery that was reported as taken and isn't settled. Those
//! reports and the acks normally lag behind the handlers, because waiting for them would cost a round trip per message.
//! After a sign of a crash, a handler starts only once the node has received them. A message that may have caused the
//! crash also runs alone, so that no other message loses an attempt with it.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_types::MessageId;
use rustc_hash::FxHashMap;
use tokio::time::{Instant, sleep, timeout_at};

use super::running::{HandlerRun, Running};
use super::{Delivery, SubscriberControl};
use crate::{Client, Subscription};

/// The time between reads of the subscription's dead-letter policy.
const POLICY_INTERVAL: Duration = Duration::from_secs(30);

const ISOLATION_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

const SILENT_NACKS_MAX: usize = 10_000;

#[derive(Debug)]
pub(super) struct CrashGuard {
    client: Client,
    subscription: String,
    /// The most attempts that the subscription's dead-letter policy allows; 0 without such a policy.
    pub(super) attempts_max: Arc<AtomicU32>,
    isolation_timeout: Duration,
    /// Whether a message's last retry runs alone even if there is no sign of a crash.
    isolates_last_retries: bool,
    /// The handler call that runs alone, and the end of its isolation timeout. No other handler starts until that time,
    /// or until the node has confirmed the call's ack or nack.
    isolated: Option<(Arc<HandlerRun>, Instant)>,
}

/// The attempts that this subscriber has nacked without an error text, by message.
#[derive(Debug, Default)]
pub(super) struct SilentNacks(Mutex<FxHashMap<MessageId, u32>>);

impl SilentNacks {
    pub(super) fn note(&self, message_id: MessageId, attempt: u32) {
        let mut attempts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Forgetting a nack only makes its retry take needless precautions.
        if attempts.len() >= SILENT_NACKS_MAX {
            attempts.clear();
        }
        attempts.insert(message_id, attempt);
    }

    /// Whether the attempt before `attempt` may have ended in a crash. Unlike most nacks, a crash leaves no error text.
    /// Such a delivery is what this file calls a *sign of a crash*.
    pub(super) fn may_have_crashed(&self, message_id: MessageId, attempt: u32, last_error: &str) -> bool {
        let own_nack = || self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&message_id).copied();
        attempt > 1 && last_error.is_empty() && own_nack() != Some(attempt - 1)
    }
}

impl Delivery {
    /// Whether the handler may start only after the node has learned that this delivery is taken. That applies to
    /// retries, and to the deliveries that follow a sign of a crash.
    pub(super) fn needs_announcement(&self, running: &Running) -> bool {
        self.attempt > 1 || self.number.0 < running.suspect_until.load(Ordering::Relaxed)
    }
}

impl CrashGuard {
    pub(super) fn new(client: Client, subscription: &Subscription, isolation_timeout: Option<Duration>) -> Self {
        Self {
            client,
            subscription: subscription.name.clone(),
            attempts_max: Arc::new(attempts_max(subscription).into()),
            isolation_timeout: isolation_timeout.unwrap_or(ISOLATION_TIMEOUT_DEFAULT),
            isolates_last_retries: isolation_timeout.is_some(),
            isolated: None,
        }
    }

    pub(super) fn set_isolation_timeout(&mut self, timeout: Duration) {
        self.isolation_timeout = timeout;
        self.isolates_last_retries = true;
    }

    /// Returns a future that keeps `attempts_max` up to date with the dead-letter policy, and never ends. It ignores
    /// failed lookups, because the subscriber's streams report a lasting error anyway.
    pub(super) fn follow_policy(&self) -> impl Future<Output = ()> + use<> {
        let subscriptions = self.client.subscriptions();
        let name = self.subscription.clone();
        let known = Arc::clone(&self.attempts_max);
        async move {
            loop {
                sleep(POLICY_INTERVAL).await;
                if let Ok(subscription) = subscriptions.look_up(name.clone(), true).await {
                    known.store(attempts_max(&subscription), Ordering::Relaxed);
                }
            }
        }
    }

    pub(super) fn runs_alone(&self, delivery: &Delivery) -> bool {
        if delivery.attempt <= 1 {
            return false;
        }
        let attempts_max = self.attempts_max.load(Ordering::Relaxed);
        let is_at_risk = delivery.may_have_crashed || (self.isolates_last_retries && delivery.attempt >= attempts_max);
        is_at_risk && attempts_max > 0 && !self.isolation_timeout.is_zero()
    }

    /// Waits until each running handler has ended, or has run for the isolation timeout.
    pub(super) async fn others_ended(&self, running: &Running) {
        let waiting_since = Instant::now();
        let start = |run: &Arc<HandlerRun>| run.task.get().map_or(waiting_since, |(_, start)| *start);
        while let Some(latest) = running.all().iter().map(start).max()
            && timeout_at(latest + self.isolation_timeout, running.ended.notified()).await.is_ok()
        {}
    }

    pub(super) fn isolate(&mut self, run: &Arc<HandlerRun>) {
        self.isolated = Some((Arc::clone(run), Instant::now() + self.isolation_timeout));
    }

    /// Waits until the handler that runs alone, if there is one, has its ack or nack confirmed, or has used up the
    /// isolation timeout.
    pub(super) async fn isolation_ended(&mut self, running: &Running, control: &SubscriberControl) {
        let Some((run, until)) = &self.isolated else { return };
        let confirmed = async {
            loop {
                match run.settled() {
                    Some(number) => return control.caught_up(Some(number)).await,
                    None => running.ended.notified().await,
                }
            }
        };
        let _ = timeout_at(*until, confirmed).await;
        self.isolated = None;
    }
}

fn attempts_max(subscription: &Subscription) -> u32 {
    subscription.dead_letter_policy.as_ref().and_then(|policy| policy.max_delivery_attempts).unwrap_or(0)
}
