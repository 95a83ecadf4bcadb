//! [`Reader`]: a reader whose messages Python takes from a buffer, so that most of them need no call.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use pyo3::prelude::*;
use quorate_client::{ClientError, ReceivedMessage, Start};
use tokio_util::sync::CancellationToken;

use crate::call::Call;
use crate::client::{Client, Link};
use crate::duration;
use crate::envelope::Opener;
use crate::error::Failure;
use crate::message::Received;
use crate::runtime::{PerProcess, locked};

/// The limits of the buffer, which doesn't count towards the Rust reader's prefetch.
const BUFFERED_MESSAGES_MAX: usize = 512;
const BUFFERED_BYTES_MAX: usize = 1 << 20;

/// With `stop_at_end`, the Rust reader's patience also limits the wait for an answer of a healthy node.
const ANSWER_TIMEOUT_MIN: Duration = Duration::from_secs(5);

#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Reader {
    plan: Arc<ReadPlan>,
    source: PerProcess<Source>,
}

/// The result of Python's `start_of`.
#[derive(Clone, Copy)]
pub(crate) struct Position(pub(crate) Start);

impl FromPyObject<'_, '_> for Position {
    type Error = PyErr;

    fn extract(source: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let (kind, number): (String, u64) = source.extract()?;
        Ok(Self(match kind.as_str() {
            "offset" => Start::Offset(number),
            "time" => Start::Time(number),
            "latest" => Start::Latest,
            _ => Start::Earliest,
        }))
    }
}

/// The settings of Python's `AsyncReader`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct ReaderSettings {
    topic: String,
    start: Position,
    partitions: Option<Vec<u32>>,
    filter: String,
    stop_at_end: bool,
    reconnect_timeout: f64,
    zone: Option<String>,
}

/// The part of a reader that a forked child keeps. The child goes on at the positions.
struct ReadPlan {
    link: Link,
    settings: ReaderSettings,
    opener: Option<quorate_client::Opener>,
    progress: Mutex<ReadProgress>,
}

struct ReadProgress {
    /// The messages with their partitions and offsets.
    buffer: VecDeque<(u32, u64, Received)>,
    positions: BTreeMap<u32, u64>,
    end: Option<Result<(), ClientError>>,
}

#[derive(Default)]
struct Source {
    stream: tokio::sync::Mutex<SourceStream>,
    closing: CancellationToken,
}

#[derive(Default)]
struct SourceStream {
    reader: Option<quorate_client::Reader>,
    /// Keeps a message while it waits for its key, in case that call is cancelled.
    unopened: Option<ReceivedMessage>,
}

impl ReadPlan {
    async fn build(&self) -> Result<quorate_client::Reader, Failure> {
        let settings = &self.settings;
        let positions = locked(&self.progress).positions.clone();
        let start = match settings.start.0 {
            // A reader from "latest" has a position for each partition of its time, so the others were added since.
            Start::Latest if settings.partitions.is_none() && positions.contains_key(&0) => Start::Earliest,
            start => start,
        };
        let least = if settings.stop_at_end { ANSWER_TIMEOUT_MIN } else { Duration::ZERO };
        let patience = duration("reconnect_timeout", settings.reconnect_timeout)?.max(least);
        let mut builder = self.link.client()?.reader(settings.topic.clone()).from(start).offsets(positions);
        builder = builder.filter(settings.filter.clone()).patience(patience).wait_for_ends();
        for partition in settings.partitions.iter().flatten() {
            builder = builder.partition(*partition, start);
        }
        if settings.stop_at_end {
            builder = builder.stop_at_end();
        }
        if let Some(zone) = &settings.zone {
            builder = builder.in_zone(zone);
        }
        let reader = builder.build().await?;
        let mut progress = locked(&self.progress);
        progress.buffer.clear();
        progress.positions.extend(reader.resume_positions());
        Ok(reader)
    }

    /// Starts the reader if necessary. With `fills`, then waits until the buffer has a message or the reader has ended.
    async fn advance(&self, source: &Source, fills: bool) -> Result<(), Failure> {
        let mut stream = source.stream.lock().await;
        let SourceStream { reader, unopened } = &mut *stream;
        if locked(&self.progress).end.is_some() {
            return Ok(());
        }
        let reader = match reader {
            Some(reader) => reader,
            None => reader.insert(Box::pin(self.build()).await?),
        };
        if !fills || !locked(&self.progress).buffer.is_empty() {
            return Ok(());
        }

        let mut next = Some(if let Some(message) = unopened.take() { Some(Ok(message)) } else { reader.next().await });
        let mut bytes = 0;
        for _ in 0..BUFFERED_MESSAGES_MAX {
            let message = match next.take().or_else(|| reader.next().now_or_never()) {
                Some(Some(Ok(message))) => message,
                Some(end) => {
                    locked(&self.progress).end = Some(end.transpose().map(drop));
                    break;
                }
                None => break,
            };
            bytes += message.data.len();
            let place = (message.partition, message.offset);
            *unopened = self.opener.is_some().then(|| message.clone());
            let received = Received::opened(message, self.opener.as_ref()).await;
            *unopened = None;
            locked(&self.progress).buffer.push_back((place.0, place.1, received));
            // A message is opened only on demand, so that it gets the keys of that moment.
            if bytes >= BUFFERED_BYTES_MAX || self.opener.is_some() {
                break;
            }
        }
        Ok(())
    }
}

impl Reader {
    /// The call gives false if the reader has ended.
    fn advance(&self, fills: bool) -> Call {
        let plan = Arc::clone(&self.plan);
        let source = self.source.get_or_init(Source::default);
        Call::new(plan.link.is_blocking(), async move {
            // A call that waits for messages holds the lock, and has started the reader or is doing so.
            if fills || source.stream.try_lock().is_ok() {
                source.closing.run_until_cancelled(plan.advance(&source, fills)).await.transpose()?;
            }
            let progress = locked(&plan.progress);
            match &progress.end {
                Some(end) if fills && progress.buffer.is_empty() => Ok(end.clone().map(|()| false)?),
                _ => Ok(true),
            }
        })
    }
}

#[pymethods]
impl Reader {
    #[new]
    fn new(client: &Client, settings: ReaderSettings, positions: BTreeMap<u32, u64>, opener: Option<&Opener>) -> Self {
        let end = settings.partitions.as_ref().is_some_and(Vec::is_empty).then_some(Ok(()));
        let progress = Mutex::new(ReadProgress { buffer: VecDeque::new(), positions, end });
        let opener = opener.map(|opener| opener.inner.clone());
        let plan = ReadPlan { link: client.link.clone(), settings, opener, progress };
        Self { plan: Arc::new(plan), source: PerProcess::new() }
    }

    #[getter]
    fn positions(&self) -> BTreeMap<u32, u64> {
        locked(&self.plan.progress).positions.clone()
    }

    fn start(&self) -> Call {
        self.advance(false)
    }

    fn fill(&self) -> Call {
        self.advance(true)
    }

    /// Returns the next buffered message.
    fn take(&self) -> Option<Received> {
        let mut progress = locked(&self.plan.progress);
        let (partition, offset, message) = progress.buffer.pop_front()?;
        progress.positions.insert(partition, offset + 1);
        Some(message)
    }

    fn close(&self) {
        let mut progress = locked(&self.plan.progress);
        progress.buffer.clear();
        progress.end.get_or_insert(Ok(()));
        drop(progress);
        if let Some(source) = self.source.take() {
            source.closing.cancel();
        }
    }
}
