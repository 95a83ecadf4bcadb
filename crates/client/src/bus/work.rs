//! Calls handlers for requests, messages and steps of sagas, until the bus stops.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, TryFutureExt as _};
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tracing::warn;

use super::attempts::take_attempts;
use super::handler::{Handler, HandlerKind, MessageHandler, StepHandler, limited};
use super::{Bus, HandlerCall, MessageCall, Parts, RawAttempt};
use crate::{ClientError, Delivery, Executed, HandlerError, Reason, Reply, Request};

/// Pause before a handler is restarted after its subscription or replier has failed.
const PAUSE: Duration = Duration::from_secs(1);

/// How long a start waits for a node to accept a request handler, beyond the client's deadline for reaching one.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts answering requests with a handler, and returns once they reach it. After an error, nothing has started.
pub(super) async fn answer(parts: &Arc<Parts>, name: &str, handler: &Handler<Request>) -> Result<(), ClientError> {
    let replier = parts.client.replier(format!("{}.{name}", parts.name));
    let replier = replier.concurrency(parts.concurrency_of(HandlerKind::Request, name));
    let call = first_call(HandlerKind::Request, name);
    let describe = move |request: &Request| HandlerCall { attributes: request.attributes.clone(), ..call.clone() };
    let handler = parts.middleware.around(Arc::clone(handler), describe);
    let handler = limited(handler, parts.options_of(HandlerKind::Request, name).timeout);
    let running = replier.clone();
    let run = move || {
        let replier = running.clone();
        let handler = Arc::clone(&handler);
        let reply = move |request| handler(request).map_ok(|data| Reply { data, ..Reply::default() });
        async move { replier.run(|request| reply(request).map_err(|error| error.text)).await }.boxed()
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
pub(super) fn handle(bus: &Bus, kind: HandlerKind, name: &str, subscription: String, handler: MessageHandler) {
    let call = first_call(kind, name);
    let name = Arc::clone(&call.name);
    let handler = bus.0.middleware.around(handler, move |(_, message): &(Bytes, MessageCall)| HandlerCall {
        message_id: Some(message.message_id),
        attempt: message.attempt,
        attributes: message.attributes.clone(),
        ..call.clone()
    });
    let bus_of_task = bus.clone();
    bus.0.work.spawn(async move {
        let bus = bus_of_task;
        while !bus.0.stopping.is_cancelled() {
            let Err(error) = take_until_stopped(&bus, kind, &name, &subscription, &handler).await else { return };
            recover(&bus, kind, &name, &error).await;
        }
    });
}

/// Starts calling a handler for steps of sagas.
pub(super) fn take_steps(bus: &Bus, kind: HandlerKind, name: &str, handler: StepHandler) {
    let call = first_call(kind, name);
    let name = Arc::clone(&call.name);
    let describe = move |raw: &RawAttempt| HandlerCall { attempt: raw.attempt.attempt, ..call.clone() };
    let handler = limited(bus.0.middleware.around(handler, describe), bus.0.options_of(kind, &name).timeout);
    let step = format!("{}:{name}", if kind == HandlerKind::Action { "do" } else { "undo" });
    let bus_of_task = bus.clone();
    bus.0.work.spawn(async move {
        let bus = bus_of_task;
        let permits = Arc::new(Semaphore::new(bus.0.concurrency_of(kind, &name) as usize));
        while let Err(error) = take_attempts(&bus.0, &step, &handler, &permits).await {
            recover(&bus, kind, &name, &error).await;
        }
    });
}

fn first_call(kind: HandlerKind, name: &str) -> HandlerCall {
    HandlerCall { kind, name: name.into(), message_id: None, attempt: 1, attributes: BTreeMap::new() }
}

/// Prepares the restart of a handler after `error`: joins the bus again if the handler's topic or subscription was
/// deleted, and then pauses.
async fn recover(bus: &Bus, kind: HandlerKind, name: &str, error: &ClientError) {
    warn!(handler = name, %error, "a handler gets nothing from its subscription");
    let was_deleted = error.is(Reason::SubscriptionNotFound) || error.is(Reason::TopicNotFound);
    let recovery = async {
        if was_deleted && let Err(error) = bus.join_as_handler(kind, name).await {
            warn!(handler = name, %error, "the handler's subscription can't be created again");
        }
        sleep(PAUSE).await;
    };
    bus.0.stopping.run_until_cancelled(recovery).await;
}

/// Calls `handler` for each delivery of its subscription until the bus stops.
async fn take_until_stopped(
    bus: &Bus,
    kind: HandlerKind,
    name: &Arc<str>,
    subscription: &str,
    handler: &MessageHandler,
) -> Result<(), ClientError> {
    let parts = &bus.0;
    let options = parts.options_of(kind, name);
    let mut builder = parts.client.subscriber(subscription).label(name.to_string()).spare_slots(options.spare_slots);
    if let Some(timeout) = options.timeout {
        builder = builder.handler_timeout(timeout);
    }
    if let Some(timeout) = options.isolation_timeout {
        builder = builder.isolation_timeout(timeout);
    }
    let built = parts.stopping.run_until_cancelled(builder.build());
    let Some(mut subscriber) = built.await.transpose()? else { return Ok(()) };
    let concurrency = parts.concurrency_of(kind, name) as usize;
    let taken = subscriber.run(concurrency, |delivery| deliver(bus, name, options.has_result, handler, delivery));
    if let Some(ended) = parts.stopping.run_until_cancelled(taken).await {
        return ended;
    }
    subscriber.shut_down(parts.settings.stop_patience).await;
    Ok(())
}

/// Calls the handler of an event or a task. A result is stored before the future ends, and so before the ack.
fn deliver(
    bus: &Bus,
    name: &Arc<str>,
    has_result: bool,
    handler: &MessageHandler,
    delivery: Delivery,
) -> impl Future<Output = Result<(), HandlerError>> + use<> {
    let call = MessageCall::of(&delivery);
    let owner = has_result.then(|| (bus.clone(), Arc::clone(name), call.lease.clone()));
    let handled = handler((delivery.message.data.clone(), call));
    async move {
        let json = handled.await?;
        match owner {
            // The attempt of a handler that was told to stop doesn't count, and its output may be incomplete.
            Some((bus, name, lease)) if !lease.may_have_quit() => {
                lease.lift_time_limit();
                let message = &delivery.message;
                Box::pin(bus.store_result(&name, message.message_id, message.publish_time(), json)).await
            }
            _ => Ok(()),
        }
    }
}
