//! Middleware: functions that run around every handler of a bus.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};

use super::handler::{Handler, HandlerKind};
use super::{Bus, lock};
use crate::{HandlerError, MessageId};

/// A call of any handler, as middleware sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HandlerCall {
    /// The kind of the handler.
    pub kind: HandlerKind,
    /// The name of the request, event, task, action or compensation.
    pub name: Arc<str>,
    /// The id of an event or a task.
    pub message_id: Option<MessageId>,
    /// The number of this attempt, starting at 1.
    pub attempt: u32,
    /// The sender's attributes.
    pub attributes: BTreeMap<String, String>,
}

/// The output of a handler, which middleware gets from [`Proceed`] and returns.
#[derive(Debug)]
pub struct Handled(Bytes);

/// Runs the remaining middleware and the handler when it is awaited.
pub type Proceed = BoxFuture<'static, Result<Handled, HandlerError>>;

type Middleware = Arc<dyn Fn(HandlerCall, Proceed) -> Proceed + Send + Sync>;

/// The middleware of a bus, from the outermost to the innermost.
#[derive(Clone, Default)]
pub(super) struct MiddlewareChain(Arc<Mutex<Vec<Middleware>>>);

impl Bus {
    /// Runs `middleware` around every handler of this bus. The one that is added first is the outermost.
    ///
    /// ```no_run
    /// # fn example(bus: quorate_client::Bus) {
    /// bus.add_middleware(|call, proceed| async move {
    ///     println!("starting {} for {:?}", call.name, call.attributes.get("tenant"));
    ///     proceed.await
    /// });
    /// # }
    /// ```
    pub fn add_middleware<F>(&self, middleware: impl Fn(HandlerCall, Proceed) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<Handled, HandlerError>> + Send + 'static,
    {
        lock(&self.0.middleware.0).push(Arc::new(move |call, proceed| middleware(call, proceed).boxed()));
    }
}

impl MiddlewareChain {
    /// Returns `handler` within this chain, including the middleware that is added later.
    pub(super) fn around<I: Send + 'static>(
        &self,
        handler: Handler<I>,
        describe: impl Fn(&I) -> HandlerCall + Send + Sync + 'static,
    ) -> Handler<I> {
        let chain = self.clone();
        Arc::new(move |input| {
            let chain = lock(&chain.0).clone();
            if chain.is_empty() {
                return handler(input);
            }
            let call = describe(&input);
            let handler = Arc::clone(&handler);
            // Each function is called inside a future, so that none begins before its caller awaits it.
            let mut proceed: Proceed = async move { handler(input).await.map(Handled) }.boxed();
            for middleware in chain.into_iter().rev() {
                let call = call.clone();
                proceed = async move { middleware(call, proceed).await }.boxed();
            }
            proceed.map_ok(|handled| handled.0).boxed()
        })
    }
}
