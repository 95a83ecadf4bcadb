//! Calls handlers for requests, messages and steps of sagas, until the bus stops.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tracing::warn;

use super::attempts::take_attempts;
use super::handler::{Handler, Kind, MessageHandler, StepHandler, deliver, limited};
use super::{Bus, Parts};
use crate::{ClientError, Executed, Reason, Reply, Request};

/// Messages prefetched per concurrent handler call. More would withhold work from idle processes.
const PREFETCH: u32 = 4;

/// Pause before a handler is restarted after its subscription or replier has failed.
const PAUSE: Duration = Duration::from_secs(1);

/// How long a start waits for a node to accept a request handler, beyond the client's deadline for reaching one.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts answering requests with a handler, and returns once they reach it. After an error, nothing has started.
pub(super) async fn answer(
    parts: &Arc<Parts>,
    name: &str,
    handler: &Handler<Request, Reply>,
) -> Result<(), ClientError> {
    let replier = parts.client.replier(format!("{}.{name}", parts.name)).wait_out_later_outages();
    let replier = replier.concurrency(parts.concurrency_of(Kind::Request, name));
    let handler = limited(Arc::clone(handler), parts.options_of(Kind::Request, name).timeout);
    let running = replier.clone();
    let run = move || {
        let replier = running.clone();
        let handler = Arc::clone(&handler);
        async move { replier.run(|request| handler(request)).await }.boxed()
    };

    let mut serving = run();
    tokio::select! {
        ended = &mut serving => return ended,
        () = replier.ready() => {}
        () = sleep(parts.client.router().retry().total + ACCEPT_TIMEOUT) => {
            return Err(ClientError::deadline("no node takes the handler's offer", Executed::Maybe));
        }
    }

    let stopping = parts.stopping.clone();
    parts.work.spawn(async move {
        let close = async {
            stopping.cancelled().await;
            replier.close();
        };
        let serve = async move {
            while let Err(error) = serving.await {
                warn!(%error, "requests can't be taken");
                sleep(PAUSE).await;
                serving = run();
            }
        };
        tokio::join!(close, serve);
    });
    Ok(())
}

/// Starts calling a handler for events or tasks.
pub(super) fn handle(bus: &Bus, kind: Kind, name: String, handler: MessageHandler) {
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
async fn take_until_stopped(bus: &Bus, kind: Kind, name: &str, handler: &MessageHandler) -> Result<(), ClientError> {
    let parts = &bus.0;
    let subscription = bus.ensure(kind, name).await?;
    let options = parts.options_of(kind, name);
    let concurrency = parts.concurrency_of(kind, name);
    let builder = parts.client.subscriber(subscription).outstanding_messages(PREFETCH * concurrency);
    let mut builder = builder.spare_slots(options.spare_slots);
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
    let taken = subscriber.run(concurrency as usize, |delivery| deliver(handler, delivery));
    if let Some(ended) = parts.stopping.run_until_cancelled(taken).await {
        return ended;
    }
    subscriber.shut_down(parts.settings.stop_patience).await;
    Ok(())
}
