//! [`Subscriber::run`]: a handler for every message, several at a time.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::in_flight::SubscriberCommand;
use super::key_queues::{KeyGuard, KeyQueues};
use super::running::HandlerRun;
use super::slot::Occupancy;
use super::{Delivery, HandlerError, Settled, Subscriber};
use crate::error::ClientError;

impl Subscriber {
    /// Calls `handler` for every message, at most `concurrency` at a time, each in its own task. `Ok` acknowledges the
    /// message. An error or a panic nacks it with the error's text, as [`Delivery::nack`] does. A [`HandlerError`] can
    /// choose the retry. If the handler settles the delivery itself, its result is ignored.
    ///
    /// In an ordered subscription, the next message of a key is handled only after the previous one succeeded. If that
    /// one fails, both are redelivered.
    ///
    /// A subscriber never runs one message twice at once: a redelivery after a change of leader gets the result of the
    /// handler that still runs. Another subscriber may get that redelivery instead, so handlers must be idempotent.
    ///
    /// Dropping the future stops taking messages. Running handlers finish, and [`Subscriber::close`] waits for them:
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use quorate_client::{ClientError, Delivery, Subscriber};
    /// async fn handle(job: Delivery) -> Result<(), std::str::Utf8Error> {
    ///     println!("{}", std::str::from_utf8(&job.message.data)?);
    ///     Ok(())
    /// }
    ///
    /// # async fn example(mut jobs: Subscriber) -> Result<(), ClientError> {
    /// tokio::select! {
    ///     ended = jobs.run(8, handle) => ended?,
    ///     _ = tokio::signal::ctrl_c() => {}
    /// }
    /// jobs.close(Duration::from_secs(10)).await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The error that ends the subscriber's stream; `INVALID_SETTING` if `concurrency` is 0.
    pub async fn run<H, F, E>(&mut self, concurrency: usize, mut handler: H) -> Result<(), ClientError>
    where
        H: FnMut(Delivery) -> F,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        if concurrency == 0 {
            return Err(ClientError::invalid_setting("concurrency is 0; it must be at least 1"));
        }

        self.running.has_handlers.store(true, Ordering::Relaxed);
        self.running.concurrency.store(concurrency, Ordering::Relaxed);
        // Sending fails only if the worker has ended, which the first delivery reports.
        let _ = self.control.send(SubscriberCommand::Resize);

        let key_queues = KeyQueues::new();
        let limit = self.handler_timeout;
        let mut dispatcher = Dispatcher { subscriber: self, concurrency, key_queues, candidate: None };
        // The deliveries whose handlers wait until the node knows that they start; see `crash_guard`.
        let mut announcements = FuturesUnordered::new();
        loop {
            let next = if announcements.is_empty() {
                dispatcher.next().await
            } else {
                tokio::select! {
                    biased;
                    announced = announcements.next() => {
                        if let Some(Some((delivery, work))) = announced {
                            Work::start(work, delivery, &mut handler, limit);
                        }
                        continue;
                    }
                    next = dispatcher.next() => next,
                }
            };

            let Some((delivery, work)) = next? else { return Ok(()) };
            if delivery.needs_announcement(&work.place.running) {
                announcements.push(announce(delivery, work));
            } else {
                work.start(delivery, &mut handler, limit);
            }
        }
    }
}

/// Decides when the next delivery may start.
struct Dispatcher<'a> {
    subscriber: &'a mut Subscriber,
    concurrency: usize,
    key_queues: KeyQueues,
    /// The next delivery, while it waits to run alone.
    candidate: Option<(Delivery, KeyGuard)>,
}

impl Dispatcher<'_> {
    /// Waits until fewer than `concurrency` handlers run, and a delivery may start. Cancel-safe.
    async fn next(&mut self) -> Result<Option<(Delivery, Work)>, ClientError> {
        let subscriber = &mut *self.subscriber;
        loop {
            // Wait for a free slot before taking a message. Until then the message stays prefetched, and can still go
            // to another subscriber without costing an attempt.
            while subscriber.running.slots_in_use() >= self.concurrency {
                subscriber.running.ended.notified().await;
            }
            subscriber.crash_guard.isolation_ended(&subscriber.running, &subscriber.control).await;
            if self.candidate.is_none() {
                self.candidate = self.key_queues.next(subscriber).await.transpose()?;
            }
            let Subscriber { running, crash_guard, control, .. } = subscriber;
            let runs_alone = self.candidate.as_ref().is_some_and(|(delivery, _)| crash_guard.runs_alone(delivery));
            if runs_alone {
                crash_guard.others_ended(running).await;
            }
            let Some((delivery, _key_guard)) = self.candidate.take() else { return Ok(None) };
            if !delivery.is_deliverable(control) {
                delivery.release();
            } else if let Some((delivery, run)) = running.begin(delivery) {
                if runs_alone {
                    crash_guard.isolate(&run);
                }
                let place = Arc::new(Occupancy { run, running: Arc::clone(running), _key_guard });
                let work = Work { place, stage: Stage::Waiting };
                return Ok(Some((delivery, work)));
            }
        }
    }
}

impl Drop for Dispatcher<'_> {
    fn drop(&mut self) {
        if let Some((delivery, _key_guard)) = self.candidate.take() {
            delivery.release();
        }
    }
}

/// Waits until the node knows that a handler starts. Releases the delivery if it must not start any more.
async fn announce(delivery: Delivery, work: Work) -> Option<(Delivery, Work)> {
    let control = delivery.control.as_ref()?;
    let (answer, answered) = oneshot::channel();
    control.send(SubscriberCommand::Announce { number: delivery.number, answer }).ok()?;
    let may_start = answered.await == Ok(Ok(Settled::Done)) && delivery.is_valid() && !control.is_paused();
    may_start.then_some((delivery, work))
}

/// One call of the handler, which counts towards the concurrency. Dropping this value settles the message, and only
/// then lets the key's next message start.
struct Work {
    place: Arc<Occupancy>,
    stage: Stage,
}

enum Stage {
    Waiting,
    Started,
    Ended(Result<(), HandlerError>),
}

impl Work {
    fn start<F, E>(mut self, delivery: Delivery, handler: &mut impl FnMut(Delivery) -> F, limit: Option<Duration>)
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        self.stage = Stage::Started;
        #[cfg(feature = "otel")]
        let span = crate::otel::process(&delivery.message, &self.place.run.attempt);
        let handled = handler(delivery);
        let handled = async move { handled.await.map_err(E::into) };
        let handled = match limit {
            None => handled.left_future(),
            Some(limit) => run_within(Arc::clone(&self.place.run), limit, handled).boxed().right_future(),
        };
        #[cfg(feature = "otel")]
        let handled = crate::otel::within(span, handled);
        let handled = self.place.scope(handled);
        let run = Arc::clone(&self.place.run);
        let task = tokio::spawn(async move {
            let outcome = handled.await;
            self.end(outcome);
        });
        run.task.get_or_init(|| (task.abort_handle(), Instant::now()));
    }

    fn end(mut self, outcome: Result<(), HandlerError>) {
        self.stage = Stage::Ended(outcome);
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        let run = &self.place.run;
        let number = run.number;
        match std::mem::replace(&mut self.stage, Stage::Started) {
            Stage::Waiting => run.settle(SubscriberCommand::Release { number, answer: None }),
            Stage::Started if std::thread::panicking() => run.fail("the handler panicked"),
            Stage::Started => run.fail("the handler was stopped"),
            Stage::Ended(Ok(())) if run.slot.may_have_quit() => run.fail("the handler outlasted its lease"),
            Stage::Ended(Ok(())) => run.settle(SubscriberCommand::Ack { number, answer: None }),
            Stage::Ended(Err(error)) => run.fail(error),
        }
    }
}

/// Like [`within`], but a run that is finishing has no limit.
async fn run_within(
    run: Arc<HandlerRun>,
    limit: Duration,
    handled: impl Future<Output = Result<(), HandlerError>>,
) -> Result<(), HandlerError> {
    let mut handled = pin!(handled);
    match timeout(limit, &mut handled).await {
        Ok(outcome) => outcome,
        Err(_) if run.slot.is_finishing() => handled.await,
        Err(_) => Err(cancelled(limit).into()),
    }
}

/// Drops a handler's future at its time limit.
pub(crate) async fn within<T, E: From<String>>(
    limit: Duration,
    handled: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    timeout(limit, handled).await.unwrap_or_else(|_| Err(cancelled(limit).into()))
}

pub(super) fn cancelled(limit: Duration) -> String {
    format!("the handler was cancelled after {limit:?}")
}
