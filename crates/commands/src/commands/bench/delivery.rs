//! `quorate bench e2e`: the latency from publishing a message to receiving it.

use super::consume::{Consumer, Consumers, DeliveryRecorder, consume};
use super::load;
use super::options::{Files, Load, LoadRow, Target};
use super::publish::{PublishedRow, TopicRow, check_any_succeeded, stop_on_ctrl_c};
use super::report::{self, LatencyRow, Observer, cpu_seconds};
use super::tally::{Sent, SharedTally, Tally};
use super::topic::BenchTopic;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, split_lines};
use crate::values::{counted, counted_as};
use bytes::{BufMut, Bytes, BytesMut};
use clap::Args;
use futures::StreamExt;
use quorate_client::{ClientError, Reader, ReceivedMessage, Start, Topic};
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Size of the payload's prefix: the run id and the scheduled send time.
const STAMP_BYTES: u32 = 16;

/// Time for all published messages to reach the readers, from the last publish acknowledgement.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// Interval between checks whether all messages have arrived.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The instant from which the send times in payloads are counted.
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// A random id that distinguishes this run's messages from others in the topic.
static RUN: LazyLock<u64> = LazyLock::new(|| fastrand::u64(..));

/// Measure end-to-end latency: from publishing a message to receiving it
///
/// Publishers and readers run in this process, so that one clock measures both ends. With --rate, latency is measured
/// from the time at which a message was scheduled. Every reader reads all messages; subscribers share one temporary
/// subscription and acknowledge each message.
#[derive(Debug, Args)]
pub(crate) struct E2eBench {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    load: Load,
    /// Number of readers, each of which reads all messages
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    readers: u32,
    /// Number of subscribers, instead of readers
    #[arg(long, value_name = "COUNT", conflicts_with = "readers", value_parser = clap::value_parser!(u32).range(1..=1000))]
    subscribers: Option<u32>,
    #[command(flatten)]
    files: Files,
}

#[derive(Serialize)]
struct Summary {
    bench: &'static str,
    #[serde(flatten)]
    topic: TopicRow,
    #[serde(flatten)]
    load: LoadRow,
    /// The number of readers, which is 0 if the run uses subscribers.
    readers: u32,
    /// The number of subscribers, which share one subscription.
    subscribers: u32,
    #[serde(flatten)]
    published: PublishedRow,
    /// Messages received by all readers or subscribers together, without the warm-up.
    read: u64,
    /// Published messages that weren't read, or acknowledged by a subscriber, in time; summed over all readers.
    missing: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_to_end_ms: Option<LatencyRow>,
    client_cpu_seconds: f64,
}

impl E2eBench {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        if let Some(size) = self.load.size.iter().find(|size| **size < STAMP_BYTES) {
            let what = format!("--size {size} is too small for the timestamp, which takes {STAMP_BYTES} bytes");
            return Err(Failure::usage(what).advise(format!("choose at least {STAMP_BYTES}")));
        }
        report::check_files(&self.files)?;
        let client = connect.client()?;
        let topic = BenchTopic::prepare(&client, &self.target, &self.load).await?;
        let measured = match topic.ends(&client).await {
            Ok(starts) => self.measure(connect, output, &topic.topic, &starts).await,
            Err(failure) => Err(failure),
        };
        let removed = topic.remove(&client).await;
        measured.and(removed)
    }

    async fn measure(
        &self,
        connect: &Connect,
        output: Output,
        topic: &Topic,
        starts: &BTreeMap<u32, Start>,
    ) -> Result<(), Failure> {
        LazyLock::force(&EPOCH);
        let acknowledged = SharedTally::new();
        let cpu = cpu_seconds();

        let mut subscribers = Vec::new();
        let mut subscription = None;
        if let Some(count) = self.subscribers {
            let consumers = Consumers::prepare(connect, &topic.name, Start::Latest, count).await?;
            subscription = Some(consumers.name());
            subscribers = consumers.subscribers;
        }
        let readers = self.open_readers(connect, topic, starts).await?;

        let stop = stop_on_ctrl_c();
        let running = load::start(connect, &topic.name, &self.load, &acknowledged, &stop, Some(stamped)).await?;
        let from = running.measured_from;
        let mut receivers = Receivers::start(readers, subscribers, from);
        let observer = Observer::start(&receivers.delivered, from, "publishing and reading")?;
        let ended = running.end().await?;
        let expected = {
            let tally = acknowledged.lock();
            (tally.messages + tally.warm_up) * u64::from(self.readers().max(1))
        };

        receivers.wait_for(expected).await;
        let seconds = observer.end().await?;
        receivers.stop(&topic.name).await?;
        let missing = expected.saturating_sub(receivers.arrived());
        if let Some(subscription) = subscription {
            Consumers::remove(subscription, &connect.client()?).await?;
        }

        let acknowledged = acknowledged.lock();
        let delivered = receivers.delivered.lock();
        let summary = Summary {
            bench: "e2e",
            topic: TopicRow::of(topic),
            load: self.load.row(),
            readers: self.readers(),
            subscribers: self.subscribers.unwrap_or(0),
            published: PublishedRow::of(&acknowledged, ended, from),
            read: delivered.messages,
            missing,
            end_to_end_ms: LatencyRow::of(&delivered.latency),
            client_cpu_seconds: cpu_seconds() - cpu,
        };
        report::write_files(&self.files, &seconds, &delivered.latency)?;
        output.lines(&summary, || self.lines(&summary, &acknowledged, &delivered, from))?;
        check_none_missing(missing)?;
        check_any_succeeded(&delivered)
    }

    /// Opens the readers at the offsets in `starts`, each with its own connections.
    async fn open_readers(
        &self,
        connect: &Connect,
        topic: &Topic,
        starts: &BTreeMap<u32, Start>,
    ) -> Result<Vec<Reader>, Failure> {
        let mut readers = Vec::new();
        for _ in 0..self.readers() {
            let builder = connect.client()?.reader(&topic.name).patience(connect.timeout());
            let builder =
                starts.iter().fold(builder, |builder, (partition, start)| builder.partition(*partition, *start));
            readers.push(builder.build().await?);
        }
        Ok(readers)
    }

    fn lines(&self, summary: &Summary, acknowledged: &Tally, delivered: &Tally, from: Instant) -> Vec<String> {
        let good = [("published", acknowledged, from), ("read", delivered, from)];
        let table = report::outcomes(&good, summary.published.errors());
        let who = match self.subscribers {
            Some(count) => counted(count, "subscriber"),
            None => counted(self.readers, "reader"),
        };
        let head = format!("{}\n{}, {who}", summary.topic.text(), summary.load.text());
        split_lines(&format!("{head}\n\n{table}\n\n{}", summary.published.remarks(summary.client_cpu_seconds)))
    }

    fn readers(&self) -> u32 {
        if self.subscribers.is_some() { 0 } else { self.readers }
    }
}

fn check_none_missing(missing: u64) -> Result<(), Failure> {
    if missing == 0 {
        return Ok(());
    }
    let time_limit = ARRIVAL_TIMEOUT.as_secs();
    let messages = counted_as(missing, "acknowledged message was", "acknowledged messages were");
    Err(Failure::new(format!("{messages} not read within {time_limit} s")).advise("see `quorate cluster health`"))
}

/// The tasks of the readers or of the subscribers, and what they have received.
struct Receivers {
    tasks: JoinSet<Result<(), ClientError>>,
    delivered: SharedTally,
    /// The number of messages that the subscribers have acknowledged.
    settled: Arc<AtomicU64>,
    has_subscribers: bool,
}

impl Receivers {
    fn start(readers: Vec<Reader>, subscribers: Vec<Consumer>, measured_from: Instant) -> Self {
        let mut tasks = JoinSet::new();
        let delivered = SharedTally::new();
        let settled = Arc::new(AtomicU64::new(0));
        let has_subscribers = !subscribers.is_empty();

        for reader in readers {
            tasks.spawn(receive(reader, delivered.clone(), measured_from));
        }
        for subscriber in subscribers {
            let recorder = LatencyRecorder { tally: delivered.clone(), settled: Arc::clone(&settled), measured_from };
            tasks.spawn(consume(subscriber, recorder));
        }
        Self { tasks, delivered, settled, has_subscribers }
    }

    /// The number of messages that the subscribers have acknowledged, or that all readers together have read.
    fn arrived(&self) -> u64 {
        if self.has_subscribers {
            return self.settled.load(Ordering::Relaxed);
        }
        let tally = self.delivered.lock();
        tally.messages + tally.warm_up
    }

    /// Waits until `expected` messages have arrived, for at most [`ARRIVAL_TIMEOUT`].
    async fn wait_for(&self, expected: u64) {
        let all = async {
            while self.arrived() < expected && !self.tasks.is_empty() {
                sleep(POLL_INTERVAL).await;
            }
        };
        // The caller reports a timeout as missing messages.
        _ = timeout(ARRIVAL_TIMEOUT, all).await;
    }

    /// Aborts the tasks. Fails if one of them had ended with an error of its own before.
    async fn stop(&mut self, topic: &str) -> Result<(), Failure> {
        self.tasks.abort_all();
        while let Some(ended) = self.tasks.join_next().await {
            if let Ok(Err(error)) = ended {
                return Err(Failure::from(error).during(format!("reading {topic}")));
            }
        }
        Ok(())
    }
}

/// Records the latencies and acknowledgements of one subscriber.
struct LatencyRecorder {
    tally: SharedTally,
    settled: Arc<AtomicU64>,
    measured_from: Instant,
}

impl DeliveryRecorder for LatencyRecorder {
    fn delivered(&self, message: &ReceivedMessage, now: Instant) {
        count(&self.tally, message, self.measured_from, now);
    }

    fn settled(&self, _: u64, _: Instant) {
        self.settled.fetch_add(1, Ordering::Relaxed);
    }

    /// Does nothing: the message is counted when it is redelivered.
    fn lost(&self) {}
}

/// Overwrites the start of a payload with the run id and the scheduled send time.
fn stamped(due: Instant, text: &Bytes) -> Bytes {
    let nanos = due.saturating_duration_since(*EPOCH).as_nanos();
    let mut payload = BytesMut::with_capacity(text.len());
    payload.put_u64(*RUN);
    payload.put_u64(u64::try_from(nanos).unwrap_or(u64::MAX));
    payload.put_slice(&text[STAMP_BYTES as usize..]);
    payload.freeze()
}

/// Reads the scheduled send time from a payload; `None` for a message of another run.
fn due(payload: &[u8]) -> Option<Instant> {
    let (run, rest) = payload.split_first_chunk()?;
    let (nanos, _) = rest.split_first_chunk()?;
    (u64::from_be_bytes(*run) == *RUN).then(|| *EPOCH + Duration::from_nanos(u64::from_be_bytes(*nanos)))
}

/// Reads until the task is aborted or the reader fails.
async fn receive(mut reader: Reader, tally: SharedTally, measured_from: Instant) -> Result<(), ClientError> {
    while let Some(message) = reader.next().await {
        count(&tally, &message?, measured_from, Instant::now());
    }
    Ok(())
}

/// Records the latency of a message, if it belongs to this run.
fn count(tally: &SharedTally, message: &ReceivedMessage, measured_from: Instant, now: Instant) {
    if let Some(since) = due(&message.data) {
        let sent = Sent { since, bytes: message.data.len() as u64, measured: since >= measured_from };
        tally.lock().arrived(sent, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_timestamps_round_trip_and_other_runs_are_ignored() {
        LazyLock::force(&EPOCH);
        let now = Instant::now();
        let payload = stamped(now, &Bytes::from(vec![b'x'; 20]));
        assert_eq!(payload.len(), 20);
        assert_eq!(due(&payload), Some(now));
        let mut foreign = payload.to_vec();
        foreign[0] ^= 1;
        assert_eq!(due(&foreign), None);
        assert_eq!(due(b"short"), None);
    }
}
