//! [`Waits`]: limits the calls that a client's waits for the end of messages make, so that its other calls aren't held
//! up.
//!
//! Each of the first waits makes a call of its own, which reports a message's end soonest. All further waits share a
//! `WatchMessages` stream. If the stream can't report an end, the wait polls for the status, with the same retries and
//! errors as any other call.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::channel::mpsc;
use quorate_proto::v1 as pb;
use quorate_proto::v1::message_service_client::MessageServiceClient;
use quorate_proto::v1::message_watch_result::Outcome;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use crate::error::ClientError;
use crate::retry::Deadline;
use crate::routing::Router;

/// The most waits that have a call of their own at the same time.
const OWN_CALLS_MAX: usize = 32;

/// The most polls at the same time, by the waits that have no call of their own.
const POLLS_MAX: usize = 16;

/// The pause after a poll, and between a stream's failure and the next stream.
pub(super) const POLL_PAUSE: Duration = Duration::from_secs(1);

/// The waits of one client.
pub(crate) struct Waits {
    pub(super) own_calls: Semaphore,
    pub(super) polls: Semaphore,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_id: u64,
    /// The shared stream. It is open only while some wait uses it.
    stream: Option<WatchStream>,
    failed_at: Option<Instant>,
}

struct WatchStream {
    /// The requests that are yet to be sent. Each wait queues at most two: one adds its watch, and one removes it.
    requests: mpsc::UnboundedSender<pb::WatchMessagesRequest>,
    ends: BTreeMap<u64, oneshot::Sender<pb::MessageStatus>>,
    _task: AbortOnDropHandle<()>,
}

/// Removes a watch when its wait ends or is dropped.
struct WatchGuard<'a> {
    waits: &'a Waits,
    watch_id: u64,
}

impl Waits {
    pub(crate) fn new() -> Self {
        Self { own_calls: Semaphore::new(OWN_CALLS_MAX), polls: Semaphore::new(POLLS_MAX), state: Mutex::default() }
    }

    /// Waits on the stream for a message's end. Returns `None` if the watch or the stream has failed.
    pub(super) async fn watch(
        self: &Arc<Self>,
        router: &Arc<Router>,
        subscription: &str,
        message_id: &str,
    ) -> Option<pb::MessageStatus> {
        let (watch_id, ended) = self.add(router, subscription, message_id)?;
        let _guard = WatchGuard { waits: self, watch_id };
        ended.await.ok()
    }

    fn add(
        self: &Arc<Self>,
        router: &Arc<Router>,
        subscription: &str,
        message_id: &str,
    ) -> Option<(u64, oneshot::Receiver<pb::MessageStatus>)> {
        let mut state = self.state();
        if state.failed_at.is_some_and(|failed_at| failed_at.elapsed() < POLL_PAUSE) {
            return None;
        }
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
        Some((watch_id, ended))
    }

    async fn run(self: Arc<Self>, router: Arc<Router>, requests: mpsc::UnboundedReceiver<pb::WatchMessagesRequest>) {
        if let Err(error) = self.follow(&router, requests).await {
            debug!(%error, "the stream for waits failed, polling instead");
        }

        let mut state = self.state();
        state.failed_at = Some(Instant::now());
        state.stream = None;
    }

    async fn follow(
        &self,
        router: &Router,
        requests: mpsc::UnboundedReceiver<pb::WatchMessagesRequest>,
    ) -> Result<(), ClientError> {
        let route = router.any_by(Deadline::after(router.retry().total)).await?;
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
        let Some(stream) = &mut state.stream else { return };
        for result in results {
            if let (Some(end), Some(Outcome::Status(status))) = (stream.ends.remove(&result.watch_id), result.outcome) {
                let _ = end.send(status);
            }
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
