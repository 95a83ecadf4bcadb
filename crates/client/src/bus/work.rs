//! Calls handlers for requests, messages and steps of sagas, until the bus stops.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::sleep;
use tracing::warn;

use super::attempts::{StepHandler, take_attempts};
use super::handler::{Handler, Kind, limited};
use super::{Bus, Parts};
use crate::{ClientError, Delivery, Reason, Replier, Reply, Request};

/// Messages prefetched per concurrent handler call. More would withhold work from idle processes.
const PREFETCH: u32 = 4;

/// Pause before a handler is restarted after its subscription or replier has failed.
const PAUSE: Duration = Duration::from_secs(1);

/// Starts answering requests with a handler. Returns the replier, so that the caller can wait until it is ready.
pub(super) fn answer(parts: &Arc<Parts>, name: &str, handler: &Handler<Request, Reply>) -> Replier {
    let replier = parts.client.replier(format!("{}.{name}", parts.name)).wait_out_outages();
    let replier = replier.concurrency(parts.concurrency_of(Kind::Request, name));
    let handler = limited(Arc::clone(handler), parts.options_of(Kind::Request, name).timeout);
    let parts_of_task = Arc::clone(parts);
    let answering = replier.clone();
    parts.work.spawn(async move {
        let parts = parts_of_task;
        let closing = parts.stopping.clone();
        let closer = replier.clone();
        let close = async {
            closing.cancelled().await;
            closer.close();
            std::future::pending().await
        };
        let serve = async {
            while let Err(error) = replier.clone().run(|request| handler(request)).await {
                warn!(%error, "requests can't be taken");
                sleep(PAUSE).await;
            }
        };
        tokio::select! {
            () = close => {}
            () = serve => {}
        }
    });
    answering
}

/// Starts calling a handler for events or tasks.
pub(super) fn handle(bus: &Bus, kind: Kind, name: String, handler: Handler<Delivery, ()>) {
    let bus_of_task = bus.clone();
    bus.0.work.spawn(async move {
        let bus = bus_of_task;
        while !bus.0.stopping.is_cancelled() {
            let Err(error) = take_until_stopped(&bus, kind, &name, &handler).await else { return };
            recover(&bus, &name, &error).await;
        }
    });
}

/// Starts calling a handler for steps of sagas.
pub(super) fn take_steps(bus: &Bus, kind: Kind, name: String, handler: StepHandler) {
    let handler = limited(handler, bus.0.options_of(kind, &name).timeout);
    let step = format!("{}:{name}", if kind == Kind::Action { "do" } else { "undo" });
    let bus_of_task = bus.clone();
    bus.0.work.spawn(async move {
        let bus = bus_of_task;
        let permits = Arc::new(Semaphore::new(bus.0.concurrency_of(kind, &name) as usize));
        while let Err(error) = take_attempts(&bus.0, &step, &handler, &permits).await {
            recover(&bus, &name, &error).await;
        }
    });
}

/// Prepares the restart of a handler after `error`: creates the bus's topics and subscriptions again if one was
/// deleted, and then pauses.
async fn recover(bus: &Bus, name: &str, error: &ClientError) {
    warn!(handler = name, %error, "a handler gets nothing from its subscription");
    let was_deleted = error.is(Reason::SubscriptionNotFound) || error.is(Reason::TopicNotFound);
    if was_deleted && let Err(error) = bus.restore().await {
        warn!(%error, "the topics of the bus can't be created again");
    }
    bus.0.stopping.run_until_cancelled(sleep(PAUSE)).await;
}

/// Calls `handler` for each delivery of its subscription until the bus stops.
async fn take_until_stopped(
    bus: &Bus,
    kind: Kind,
    name: &str,
    handler: &Handler<Delivery, ()>,
) -> Result<(), ClientError> {
    let parts = &bus.0;
    let subscription = bus.ensure(kind, name).await?;
    let options = parts.options_of(kind, name);
    let concurrency = parts.concurrency_of(kind, name);
    let mut builder = parts.client.subscriber(subscription).outstanding_messages(PREFETCH * concurrency);
    if let Some(timeout) = options.timeout {
        builder = builder.handler_timeout(timeout);
    }
    if let Some(timeout) = options.isolation_timeout {
        builder = builder.isolation_timeout(timeout);
    }
    // The same subscriber must last through an outage, because a new subscriber wouldn't know which messages still have
    // a running handler.
    let built = parts.stopping.run_until_cancelled(builder.wait_out_outages().build());
    let Some(mut subscriber) = built.await.transpose()? else { return Ok(()) };
    let taken = subscriber.run(concurrency as usize, |delivery| handler(delivery));
    if let Some(ended) = parts.stopping.run_until_cancelled(taken).await {
        return ended;
    }
    subscriber.close(parts.settings.stop_patience).await;
    Ok(())
}
