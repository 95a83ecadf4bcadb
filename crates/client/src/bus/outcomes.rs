//! Notifies callers that wait for the end of a saga. One reader per bus serves all of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use tokio::sync::{OnceCell, oneshot};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::debug;

use super::lock;
use super::saga::SagaState;
use crate::client::Client;
use crate::error::ClientError;
use crate::reader::Start;

/// The reader starts this far in the past. Publish times come from the clocks of other machines, which may be behind.
const CLOCK_MARGIN_MS: u64 = 60_000;

/// Pause before a reader that has failed is replaced.
const PAUSE: Duration = Duration::from_secs(1);

type WaitersBySaga = Arc<Mutex<BTreeMap<String, Vec<oneshot::Sender<SagaState>>>>>;

/// Callers that wait for the end of a saga.
#[derive(Default)]
pub(super) struct Outcomes {
    waiting: WaitersBySaga,
    /// The guard of the reader's task, which the first call of `expect` starts. Dropping the guard stops the task.
    reader: OnceCell<DropGuard>,
}

/// A handle on which one caller waits for the end of a saga.
pub(super) struct SagaWaiter {
    id: String,
    waiting: WaitersBySaga,
    state: oneshot::Receiver<SagaState>,
}

impl Outcomes {
    /// Registers a waiter for the end of a saga. Call it before the saga starts.
    pub(super) async fn expect(&self, client: &Client, topic: String, id: &str) -> Result<SagaWaiter, ClientError> {
        let (sender, state) = oneshot::channel();
        lock(&self.waiting).entry(id.to_owned()).or_default().push(sender);
        let ended = SagaWaiter { id: id.to_owned(), waiting: Arc::clone(&self.waiting), state };
        let start = || async {
            let closing = CancellationToken::new();
            let reading = read(client.clone(), topic, Arc::clone(&self.waiting));
            let token = closing.clone();
            tokio::spawn(async move { token.run_until_cancelled(reading).await });
            closing.drop_guard()
        };
        self.reader.get_or_init(start).await;
        Ok(ended)
    }
}

impl SagaWaiter {
    /// Waits for the saga's final state. Returns `None` on timeout.
    pub(super) async fn within(&mut self, limit: Duration) -> Result<Option<SagaState>, ClientError> {
        match timeout(limit, &mut self.state).await {
            Ok(state) => state.map(Some).map_err(|_| ClientError::closed("bus")),
            Err(_) => Ok(None),
        }
    }
}

impl Drop for SagaWaiter {
    fn drop(&mut self) {
        self.state.close();
        let mut waiting = lock(&self.waiting);
        if let Some(senders) = waiting.get_mut(&self.id) {
            senders.retain(|sender| !sender.is_closed());
            if senders.is_empty() {
                waiting.remove(&self.id);
            }
        }
    }
}

/// Reads the final events of sagas and notifies their waiters. If it misses one, the waiter finds it by polling the
/// saga's stream.
async fn read(client: Client, topic: String, waiting: WaitersBySaga) {
    let mut start = Start::Time(client.now_ms().saturating_sub(CLOCK_MARGIN_MS));
    loop {
        let ends = "attributes.status == \"completed\" || attributes.status == \"compensated\"";
        let mut reader = match client.reader(&topic).from(start).filter(ends).build().await {
            Ok(reader) => reader,
            Err(error) => {
                debug!(%topic, %error, "ends of sagas can't be read");
                sleep(PAUSE).await;
                continue;
            }
        };
        while let Some(Ok(message)) = reader.next().await {
            start = Start::Time(message.publish_time_ms.saturating_sub(CLOCK_MARGIN_MS));
            let Ok(state) = message.json::<SagaState>() else { continue };
            for sender in lock(&waiting).remove(&state.id).unwrap_or_default() {
                let _ = sender.send(state.clone());
            }
        }
        sleep(PAUSE).await;
    }
}
