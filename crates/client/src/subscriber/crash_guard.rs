//! [`CrashGuard`]: when a message crashes the process, makes the broker count a failed attempt for that message, and
//! not for the other messages in flight.
//!
//! After a crash, the broker counts an attempt for every delivery that was reported as taken and isn't settled. Those
//! reports and the acks normally lag behind the handlers, because waiting for them would cost a round trip per message.
//! After a sign of a crash, a handler starts only once the node has received them. A message that may have caused the
//! crash also runs alone, so that no other message loses an attempt with it. The broker marks such a delivery with
//! `run_alone`, which is the *sign of a crash*.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::running::{HandlerRun, Running};
use super::{Delivery, SubscriberControl};

const ISOLATION_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct CrashGuard {
    isolation_timeout: Duration,
    /// Whether a message's last retry runs alone even if there is no sign of a crash.
    isolates_last_retries: bool,
    /// The handler call that runs alone, and the end of its isolation timeout. No other handler starts until that time,
    /// or until the node has confirmed the call's ack or nack.
    isolated: Option<(Arc<HandlerRun>, Instant)>,
}

impl Delivery {
    /// Whether the handler may start only after the node has learned that this delivery is taken. That applies to
    /// retries, and to the deliveries that follow a sign of a crash.
    pub(super) fn needs_announcement(&self, running: &Running) -> bool {
        self.attempt > 1 || self.number.0 < running.suspect_until.load(Ordering::Relaxed)
    }
}

impl CrashGuard {
    pub(super) fn new(isolation_timeout: Option<Duration>) -> Self {
        Self {
            isolation_timeout: isolation_timeout.unwrap_or(ISOLATION_TIMEOUT_DEFAULT),
            isolates_last_retries: isolation_timeout.is_some(),
            isolated: None,
        }
    }

    pub(super) fn set_isolation_timeout(&mut self, timeout: Duration) {
        self.isolation_timeout = timeout;
        self.isolates_last_retries = true;
    }

    pub(super) fn runs_alone(&self, delivery: &Delivery) -> bool {
        // Without a limit on attempts, it does no harm to lose one.
        let Some(attempts_left) = delivery.attempts_left else { return false };
        let is_last_retry = delivery.attempt > 1 && attempts_left == 0;
        (delivery.run_alone || (self.isolates_last_retries && is_last_retry)) && !self.isolation_timeout.is_zero()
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
