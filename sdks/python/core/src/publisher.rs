//! [`Publisher`]: builds the Rust SDK's publisher with the first message, and again if its topic is recreated.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pyo3::prelude::*;
use quorate_client::{PublishError, Published, PublisherBuilder};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};

use crate::call::Call;
use crate::client::{Client, Link};
use crate::duration;
use crate::envelope::Sealer;
use crate::error::Failure;
use crate::message::Outgoing;
use crate::receipts::Receipt;
use crate::runtime::{PerProcess, locked};

/// Lets a lookup that ends at the same deadline report its own error, which names the cause.
const LOOKUP_GRACE: Duration = Duration::from_millis(100);

/// Becomes the arguments of Python's `Published`.
#[derive(IntoPyObject)]
pub(crate) struct Stored(u64, u32, u64, bool);

impl From<Published> for Stored {
    fn from(Published { message_id, partition, offset, duplicate }: Published) -> Self {
        Self(message_id.topic.get(), partition, offset, duplicate)
    }
}

/// The messages and bytes of a batch, the bytes of the buffer, and the timeout.
#[derive(Clone, Copy, FromPyObject)]
struct Limits(usize, usize, u64, f64);

struct Settings {
    link: Link,
    topic: String,
    timeout: Duration,
    configure: Box<dyn Fn(PublisherBuilder) -> PublisherBuilder + Send + Sync>,
}

#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Publisher {
    settings: Arc<Settings>,
    outbox: PerProcess<Outbox>,
}

struct Outbox {
    settings: Arc<Settings>,
    /// This lock is fair, so calls keep their order while one of them waits for the topic, a key or the buffer.
    turn: Mutex<Turn>,
    built: std::sync::Mutex<Option<quorate_client::Publisher>>,
    /// Whether `Turn::unreported` stands for a failure that no future has shown.
    has_unseen_earlier_failure: AtomicBool,
}

#[derive(Default)]
struct Turn {
    failed_lookup: Option<(Instant, Failure)>,
    /// The failure of a publisher that was replaced since the last flush.
    unreported: Option<PublishError>,
    is_closed: bool,
}

impl Outbox {
    fn built(&self) -> Option<quorate_client::Publisher> {
        locked(&self.built).clone()
    }

    fn has_unseen_failure(&self) -> bool {
        self.has_unseen_earlier_failure.load(Ordering::Relaxed)
            || self.built().is_some_and(|publisher| publisher.has_unseen_failure())
    }

    /// Waits for the earlier calls. The later ones wait until the guard is dropped.
    async fn next_turn(&self) -> Result<(MutexGuard<'_, Turn>, quorate_client::Publisher), Failure> {
        let began = Instant::now();
        let mut turn = self.turn.lock().await;
        if turn.is_closed || self.settings.link.is_closed() {
            return Err(Failure::closed("the publisher is closed"));
        }
        let publisher = match self.built() {
            Some(publisher) if !publisher.is_topic_deleted() => publisher,
            _ => Box::pin(self.build(&mut turn, began)).await?,
        };
        Ok((turn, publisher))
    }

    async fn build(&self, turn: &mut Turn, began: Instant) -> Result<quorate_client::Publisher, Failure> {
        if let Some((_, failure)) = turn.failed_lookup.as_ref().filter(|(ended, _)| *ended > began) {
            // This call waited behind the lookup. Repeating it for each call would add up their timeouts.
            return Err(failure.clone());
        }
        if let Some(outdated) = self.built() {
            outdated.flush().await;
            self.has_unseen_earlier_failure.fetch_or(outdated.has_unseen_failure(), Ordering::Relaxed);
            turn.unreported = turn.unreported.take().or_else(|| outdated.take_failure());
        }
        let Settings { link, topic, timeout, configure } = &*self.settings;
        let builder = configure(link.client()?.publisher(topic));
        let not_published = |error| Failure::from(PublishError::Failed { error });
        match self.within(*timeout, async { builder.build().await.map_err(not_published) }).await {
            Ok(publisher) => Ok(locked(&self.built).insert(publisher).clone()),
            Err(failure) => Err(turn.failed_lookup.insert((Instant::now(), failure)).1.clone()),
        }
    }

    async fn within<T>(&self, time: Duration, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        timeout(time + LOOKUP_GRACE, work).await.unwrap_or_else(|_| {
            let text = format!("the message for {} wasn't queued within {time:?}", self.settings.topic);
            Err(Failure::known("DEADLINE_EXCEEDED", text))
        })
    }

    async fn flush(&self, closes: bool) -> Result<(), Failure> {
        let mut turn = self.turn.lock().await;
        turn.is_closed |= closes;
        let Some(publisher) = self.built() else { return Ok(()) };
        let earlier = turn.unreported.take();
        self.has_unseen_earlier_failure.store(false, Ordering::Relaxed);
        drop(turn);
        if !publisher.is_idle() {
            publisher.flush().await;
        }
        if closes {
            // Its streams would keep the connections of a closed client open.
            *locked(&self.built) = None;
        }
        earlier.or(publisher.take_failure()).map_or(Ok(()), |failure| Err(failure.into()))
    }
}

impl Publisher {
    fn outbox(&self) -> Arc<Outbox> {
        self.outbox.get_or_init(|| Outbox {
            settings: Arc::clone(&self.settings),
            turn: Mutex::default(),
            built: Default::default(),
            has_unseen_earlier_failure: AtomicBool::new(false),
        })
    }
}

#[pymethods]
impl Publisher {
    #[new]
    fn new(
        client: &Client,
        topic: String,
        limits: Limits,
        sealer: Option<&Sealer>,
        pauses_keys: bool,
    ) -> PyResult<Self> {
        let Limits(batch_messages, batch_bytes, buffer_bytes, timeout) = limits;
        let timeout = duration("timeout", timeout)?;
        let sealer = sealer.map(|sealer| sealer.inner.clone());
        let configure = Box::new(move |builder: PublisherBuilder| {
            let mut builder = builder.batch_records(batch_messages).batch_bytes(batch_bytes).delivery_timeout(timeout);
            if let Some(sealer) = &sealer {
                builder = builder.keyring(sealer.clone());
            }
            builder = if pauses_keys { builder.pause_keys_on_failure() } else { builder };
            builder.buffer_bytes(u32::try_from(buffer_bytes).unwrap_or(u32::MAX))
        });
        let settings = Settings { link: client.link.clone(), topic, timeout, configure };
        Ok(Self { settings: Arc::new(settings), outbox: PerProcess::new() })
    }

    fn send(&self, message: Outgoing) -> Call {
        let outbox = self.outbox();
        self.settings.link.call(async move {
            let (_turn, publisher) = outbox.next_turn().await?;
            Ok(Receipt::new(publisher.send(message.0).await?))
        })
    }

    fn publish(&self, message: Outgoing, timeout: f64) -> PyResult<Call> {
        let outbox = self.outbox();
        let timeout = duration("timeout", timeout)?;
        Ok(self.settings.link.call(async move {
            let began = Instant::now();
            let (turn, publisher) = outbox.within(timeout, outbox.next_turn()).await?;
            let outcome = publisher.send_within(message.0, timeout.saturating_sub(began.elapsed())).await?;
            drop(turn);
            Ok(Stored::from(outcome.await?))
        }))
    }

    fn flush(&self, closes: bool) -> Call {
        let outbox = self.outbox();
        self.settings.link.call(async move { outbox.flush(closes).await })
    }

    /// Unlike `flush`, this waits for no other call. At the exit, the task of such a call may never run again.
    fn flush_at_exit(&self) -> Call {
        let outbox = self.outbox();
        Call::new(true, async move {
            if let Some(publisher) = outbox.built() {
                publisher.flush_receipts().await;
            }
            Ok(())
        })
    }

    /// Raises the first failure since the last flush.
    fn report_failure(&self) -> Result<(), Failure> {
        let outbox = self.outbox();
        let earlier = outbox.turn.try_lock().ok().and_then(|mut turn| turn.unreported.take());
        earlier.or_else(|| outbox.built()?.take_failure()).map_or(Ok(()), |failure| Err(failure.into()))
    }

    fn has_unseen_failure(&self) -> bool {
        self.outbox().has_unseen_failure()
    }

    fn resume_keys(&self, keys: Vec<String>) {
        let Some(publisher) = self.outbox().built() else { return };
        if keys.is_empty() {
            publisher.resume_all_keys();
        }
        keys.into_iter().for_each(|key| publisher.resume_key(key));
    }

    fn is_idle(&self) -> bool {
        self.outbox().built().is_none_or(|publisher| publisher.is_idle())
    }
}
