//! [`Waits`]: limits the calls that a client's waits for the end of messages make, so that its other calls aren't held
//! up.
//!
//! Each of the first waits makes a call of its own, which reports a message's end soonest. All further waits share a
//! `WatchMessages` stream. When that stream fails, its waits move to a new one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::channel::mpsc;
use quorate_proto::v1 as pb;
use quorate_proto::v1::message_service_client::MessageServiceClient;
use quorate_proto::v1::message_watch_result::Outcome;
use tokio::sync::{Semaphore, oneshot};
use tokio_util::task::AbortOnDropHandle;

use crate::error::{Cause, ClientError};
use crate::outage::{OutageLog, is_outage};
use crate::retry::{Backoff, Deadline};
use crate::routing::{Route, Router};

/// The most waits that have a call of their own at the same time.
const OWN_CALLS_MAX: usize = 32;

/// The most calls at the same time with which waits on the stream ask for the status at their timeouts.
const FINAL_CALLS_MAX: usize = 16;

/// The pause before a wait tries again after the failure of its own call, or of its own watch.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The number of streams that fail in a row before a warning is logged.
const FAILURES_UNTIL_WARNING: u32 = 5;

const LOG_NAME: &str = "waits for messages";

/// The result of a watch. `None`: its stream has failed in an outage, and the watch can be added to the next.
type WatchOutcome = Option<Result<pb::MessageStatus, ClientError>>;

/// The waits of one client.
pub(crate) struct Waits {
    pub(super) own_calls: Semaphore,
    pub(super) final_calls: Semaphore,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_id: u64,
    /// The shared stream. It is open only while some wait uses it.
    stream: Option<WatchStream>,
    /// The backoff between streams. `None` once a stream has reported a result.
    backoff: Option<Backoff>,
    /// How long the next stream waits before it opens.
    pause: Duration,
    log: OutageLog,
}

struct WatchStream {
    /// The requests that are yet to be sent. Each wait queues at most two: one adds its watch, and one removes it.
    requests: mpsc::UnboundedSender<pb::WatchMessagesRequest>,
    ends: BTreeMap<u64, oneshot::Sender<Result<pb::MessageStatus, ClientError>>>,
    _task: AbortOnDropHandle<()>,
}

/// Removes a watch when its wait ends or is dropped.
struct WatchGuard<'a> {
    waits: &'a Waits,
    watch_id: u64,
}

impl Waits {
    pub(crate) fn new() -> Self {
        let final_calls = Semaphore::new(FINAL_CALLS_MAX);
        Self { own_calls: Semaphore::new(OWN_CALLS_MAX), final_calls, state: Mutex::default() }
    }

    /// Waits on the stream for a message's end.
    pub(super) async fn watch(
        self: &Arc<Self>,
        router: &Arc<Router>,
        subscription: &str,
        message_id: &str,
    ) -> WatchOutcome {
        let (watch_id, ended) = self.add(router, subscription, message_id);
        let _guard = WatchGuard { waits: self, watch_id };
        ended.await.ok()
    }

    /// Logs an outage once for all waits.
    pub(super) fn warn(&self, error: &ClientError) {
        self.state().log.warn(LOG_NAME, error);
    }

    fn add(
        self: &Arc<Self>,
        router: &Arc<Router>,
        subscription: &str,
        message_id: &str,
    ) -> (u64, oneshot::Receiver<Result<pb::MessageStatus, ClientError>>) {
        let mut state = self.state();
        state.last_id += 1;
        let watch_id = state.last_id;

        let stream = state.stream.get_or_insert_with(|| {
            let (requests, unsent) = mpsc::unbounded();
            let task = tokio::spawn(Arc::clone(self).run(Arc::clone(router), unsent));
            WatchStream { requests, ends: BTreeMap::new(), _task: AbortOnDropHandle::new(task) }
        });
        let (end, ended) = oneshot::channel();
        stream.ends.insert(watch_id, end);

        // Sending fails only if the stream has failed. Its task is then about to end all watches, including this one.
        let watch =
            pb::MessageWatch { watch_id, message_id: message_id.to_owned(), subscription: subscription.to_owned() };
        let _ = stream.requests.unbounded_send(pb::WatchMessagesRequest { add: vec![watch], remove: Vec::new() });
        (watch_id, ended)
    }

    async fn run(self: Arc<Self>, router: Arc<Router>, requests: mpsc::UnboundedReceiver<pb::WatchMessagesRequest>) {
        let pause = std::mem::take(&mut self.state().pause);
        tokio::time::sleep(pause).await;
        let error = match router.any_by(Deadline::after(router.retry().total)).await {
            Ok(route) => {
                let ended = || ClientError::new(Cause::ConnectionLost, "the node ended the stream of the waits");
                let error = self.follow(&route, requests).await.err().unwrap_or_else(ended);
                if error.is_transport() {
                    router.suspect(&route.connection);
                }
                router.classify_refusal(&route.connection, error)
            }
            Err(error) => error,
        };

        let mut state = self.state();
        let ends = state.stream.take().map(|stream| stream.ends).unwrap_or_default();
        if !is_outage(&error) {
            // A wait may have ended meanwhile.
            ends.into_values().for_each(|end| drop(end.send(Err(error.clone()))));
            return;
        }
        let backoff = state.backoff.get_or_insert_with(|| Backoff::new(router.retry()));
        let pause = backoff.after(&error);
        if backoff.failures() >= FAILURES_UNTIL_WARNING || *error.cause() == Cause::Unreachable {
            state.log.warn(LOG_NAME, &error);
        }
        state.pause = pause;
        router.refresh();
    }

    async fn follow(
        &self,
        route: &Route,
        requests: mpsc::UnboundedReceiver<pb::WatchMessagesRequest>,
    ) -> Result<(), ClientError> {
        let mut client = MessageServiceClient::new(route.connection.channel.clone());
        let opened = client.watch_messages(requests).await;
        let mut responses = opened.map_err(|status| ClientError::from_status(&status))?.into_inner();

        while let Some(response) = responses.message().await.map_err(|status| ClientError::from_status(&status))? {
            self.report(response.results);
        }
        Ok(())
    }

    fn report(&self, results: Vec<pb::MessageWatchResult>) {
        let mut state = self.state();
        // The first response is empty, and doesn't show that the stream works.
        if !results.is_empty() {
            state.backoff = None;
        }
        let Some(stream) = &mut state.stream else { return };
        for result in results {
            let Some(end) = stream.ends.remove(&result.watch_id) else { continue };
            // The wait may have ended meanwhile.
            let _ = end.send(match result.outcome {
                Some(Outcome::Status(status)) => Ok(status),
                Some(Outcome::Error(error)) => Err(ClientError::from_publish_error(error)),
                None => Err(ClientError::new(Cause::Protocol, "the result of a watch has no outcome")),
            });
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for WatchGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.waits.state();
        let Some(stream) = &mut state.stream else { return };
        if stream.ends.remove(&self.watch_id).is_some() {
            let request = pb::WatchMessagesRequest { add: Vec::new(), remove: vec![self.watch_id] };
            let _ = stream.requests.unbounded_send(request);
        }
        if stream.ends.is_empty() {
            state.stream = None;
        }
    }
}
