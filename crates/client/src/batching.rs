//! Batches concurrent calls to the same node into one call. Each still succeeds or fails independently.
//!
//! The first call for a node starts a task. That task yields once, and then sends all calls that were queued meanwhile.
//! No call waits for a timer.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use prost::Message;
use quorate_types::Executed;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tonic::Status;

use crate::call::TimedChannel;
use crate::error::{Cause, ClientError};

/// The largest request that joins a batch. Larger requests gain nothing by sharing a call.
const BATCHED_BYTES_MAX: usize = 16 << 10;

/// The limit on the total size of the requests in one batch. Nodes accept at least this much in one call.
const BATCH_BYTES_MAX: usize = 1 << 20;

pub(crate) type Outcome<Q> = Result<<Q as Batched>::Response, ClientError>;

/// The stream of responses to a batch. Each response has the outcomes of some requests, each outcome with the position
/// of its request in the batch.
pub(crate) type Outcomes<Q> = BoxStream<'static, Result<Vec<(u32, Outcome<Q>)>, Status>>;

/// The request of an RPC that has a variant for batches.
pub(crate) trait Batched: Message + Clone + 'static {
    type Response: Send + 'static;
    /// The name of the RPC that sends one request alone, for error messages.
    const RPC: &'static str;
    const BATCH_MAX: usize;
    /// How much longer than its timeout a batch waits, so that the node's own report of a timeout can still arrive.
    const GRACE: Duration;

    fn send(channel: TimedChannel, batch: Vec<Self>) -> BoxFuture<'static, Result<Outcomes<Self>, Status>>;
}

/// A node's address and a timeout. Calls can share a batch only if both are equal.
type Destination = (Arc<str>, Duration);

/// A client's calls that wait to be sent.
pub(crate) struct Batches<Q: Batched> {
    /// The runtime that built the client, on which batches are sent. The runtime of one caller could shut down while
    /// the batch still holds the calls of other callers.
    runtime: Handle,
    queues: Mutex<BTreeMap<Destination, Vec<Queued<Q>>>>,
    in_progress: AtomicUsize,
}

/// Counts a call as in progress until it is dropped.
pub(crate) struct InProgress<'a> {
    count: &'a AtomicUsize,
    /// Whether other calls were in progress when this call began. If none was, the call is sent without a batch.
    pub(crate) is_concurrent: bool,
}

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}

struct Queued<Q: Batched> {
    request: Q,
    /// The channel for the outcome. It is dropped unused only if the request wasn't executed.
    outcome: oneshot::Sender<Outcome<Q>>,
}

impl<Q: Batched> Batches<Q> {
    pub(crate) fn new() -> Self {
        Self { runtime: Handle::current(), queues: Mutex::default(), in_progress: AtomicUsize::new(0) }
    }

    pub(crate) fn begin(&self) -> InProgress<'_> {
        InProgress { count: &self.in_progress, is_concurrent: self.in_progress.fetch_add(1, Ordering::Relaxed) > 0 }
    }

    /// Makes a call in a batch. Returns `None` if it wasn't executed, and the caller must send it alone.
    pub(crate) async fn call(
        self: &Arc<Self>,
        address: &Arc<str>,
        timeout: Duration,
        channel: impl FnOnce() -> TimedChannel,
        request: &Q,
    ) -> Option<Outcome<Q>> {
        if request.encoded_len() > BATCHED_BYTES_MAX {
            return None;
        }
        let (outcome, answered) = oneshot::channel();
        let queued = Queued { request: request.clone(), outcome };
        // A separate task sends the queue, because this caller may stop polling its call while other calls are queued
        // behind it.
        let start = || {
            self.runtime.spawn(Arc::clone(self).flush((Arc::clone(address), timeout), channel()));
            Vec::new()
        };
        self.queues().entry((Arc::clone(address), timeout)).or_insert_with(start).push(queued);
        answered.await.ok()
    }

    /// Sends a queue, after yielding once so that other ready tasks can add to it.
    async fn flush(self: Arc<Self>, destination: Destination, channel: TimedChannel) {
        tokio::task::yield_now().await;
        let mut queue = self.queues().remove(&destination).unwrap_or_default();
        queue.retain(|queued| !queued.outcome.is_closed());
        while queue.len() > 1 {
            let mut bytes = 0;
            let fits = |queued: &&Queued<Q>| {
                bytes += queued.request.encoded_len();
                bytes <= BATCH_BYTES_MAX
            };
            let count = queue.iter().take(Q::BATCH_MAX).take_while(fits).count();
            let batch: Vec<_> = queue.drain(..count).collect();
            tokio::spawn(send(Arc::clone(&destination.0), channel.clone(), batch));
        }
    }

    fn queues(&self) -> MutexGuard<'_, BTreeMap<Destination, Vec<Queued<Q>>>> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The callers of a batch that have no outcome yet. They get `error` when this is dropped, even if its task is aborted.
struct UnansweredCallers<Q: Batched> {
    callers: Vec<Option<oneshot::Sender<Outcome<Q>>>>,
    error: Option<ClientError>,
}

impl<Q: Batched> Drop for UnansweredCallers<Q> {
    fn drop(&mut self) {
        for caller in self.callers.drain(..).flatten() {
            let lost = || ClientError::new(Cause::ConnectionLost, format!("{} got no answer", Q::RPC));
            let _ = caller.send(Err(self.error.get_or_insert_with(lost).clone().with_executed(Executed::Maybe)));
        }
    }
}

/// Sends one batch, and passes each outcome to its caller as it arrives.
async fn send<Q: Batched>(address: Arc<str>, channel: TimedChannel, batch: Vec<Queued<Q>>) {
    let (requests, callers) = batch.into_iter().map(|queued| (queued.request, Some(queued.outcome))).unzip();
    let mut waiting = UnansweredCallers::<Q> { callers, error: None };
    let timeout = channel.attempt_timeout() + Q::GRACE;
    let mut is_accepted = false;
    let call = async {
        let mut responses = Q::send(channel, requests).await?;
        is_accepted = true;
        while let Some(outcomes) = responses.next().await {
            for (index, outcome) in outcomes? {
                let Some(caller) = waiting.callers.get_mut(index as usize).and_then(Option::take) else { continue };
                // The caller may have given up.
                let _ = caller.send(outcome);
            }
        }
        Ok::<(), Status>(())
    };
    let error = match tokio::time::timeout(timeout, call).await {
        Ok(Ok(())) => return,
        Ok(Err(status)) => ClientError::from_status(&status),
        Err(_) => ClientError::new(Cause::ConnectionLost, format!("{address} didn't answer {} in time", Q::RPC)),
    };
    // The node refused the whole batch, which may be due to a single request. Dropping the channels makes each caller
    // send its request alone.
    if !is_accepted && error.executed() == Executed::No {
        waiting.callers.clear();
    }
    waiting.error = Some(error);
}
