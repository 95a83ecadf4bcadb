//! `quorate bench sub`: the throughput of reading or consuming a whole topic.

use super::consume::{Consumers, DeliveryRecorder, consume};
use super::load;
use super::options::{Files, Load, SIZE_MAX, Target};
use super::payload::Payload;
use super::publish::{TopicRow, check_any_succeeded, stop_on_ctrl_c};
use super::report::{self, Observer, ThroughputRow, cpu_seconds};
use super::tally::SharedTally;
use super::topic::BenchTopic;
use crate::commands::publish::Codec;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, split_lines};
use crate::values::{counted, counted_as, size_up_to};
use clap::Args;
use futures::StreamExt;
use quorate_client::{ClientError, Reader, ReceivedMessage, Start, Topic};
use serde::Serialize;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Interval between checks whether all messages are acknowledged.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A reader adds up to this many messages that have arrived to the tally at once, so that it takes the lock less often.
const CHUNK: usize = 1024;

/// Measure the throughput of reading a topic, or of consuming and acknowledging its messages
///
/// Without --topic, a new topic is created and filled first. Every reader reads all messages that are in the topic at
/// the start. Subscribers share one temporary subscription and acknowledge each message; only confirmed
/// acknowledgements count.
#[derive(Debug, Args)]
pub(crate) struct SubBench {
    #[command(flatten)]
    target: Target,
    /// Number of concurrent readers
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    readers: u32,
    /// Number of concurrent subscribers, instead of readers
    #[arg(long, value_name = "COUNT", conflicts_with = "readers", value_parser = clap::value_parser!(u32).range(1..=1000))]
    subscribers: Option<u32>,
    /// Number of messages in the new topic
    #[arg(long, value_name = "COUNT", default_value_t = 100_000, conflicts_with = "topic",
          value_parser = clap::value_parser!(u64).range(1..))]
    messages: u64,
    /// Payload size of messages in the new topic, such as 1KiB
    #[arg(long, value_name = "SIZE", default_value_t = 1024, conflicts_with = "topic",
          value_parser = size_up_to::<u32>(SIZE_MAX))]
    size: u32,
    /// Content of messages in the new topic, which decides how well they compress
    #[arg(long, value_enum, default_value_t = Payload::Hex, conflicts_with = "topic")]
    payload: Payload,
    /// Compression of batches
    #[arg(long, value_enum, default_value_t = Codec::Auto, conflicts_with = "topic")]
    compression: Codec,
    #[command(flatten)]
    files: CsvFile,
}

/// Only `--csv`: this benchmark measures no latency, so it has no `--hdr`.
#[derive(Debug, Args)]
struct CsvFile {
    /// Write counts and throughput of every second to this CSV file
    #[arg(long, value_name = "FILE")]
    csv: Option<std::path::PathBuf>,
}

#[derive(Serialize)]
struct Summary {
    bench: &'static str,
    #[serde(flatten)]
    topic: TopicRow,
    /// The number of readers, which is 0 if the run uses subscribers.
    readers: u32,
    /// The number of subscribers, which share one subscription.
    subscribers: u32,
    /// Messages read by all readers together, or acknowledged by the subscribers.
    read: u64,
    /// Acknowledgements that didn't count, because their message was redelivered.
    acknowledgements_lost: u64,
    payload_bytes: u64,
    #[serde(flatten)]
    throughput: ThroughputRow,
    /// Time from the start of reading to the first message of any reader.
    first_message_ms: f64,
    client_cpu_seconds: f64,
}

impl SubBench {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let files = Files { csv: self.files.csv.clone(), hdr: None };
        report::check_files(&files)?;
        let client = connect.client()?;
        let load = Load::filling(self.messages, self.size, self.payload, self.compression);
        let topic = BenchTopic::prepare(&client, &self.target, &load).await?;
        let measured = self.measure(connect, output, &topic.topic, &load, &files).await;
        let removed = topic.remove(&client).await;
        measured.and(removed)
    }

    async fn measure(
        &self,
        connect: &Connect,
        output: Output,
        topic: &Topic,
        load: &Load,
        files: &Files,
    ) -> Result<(), Failure> {
        let stop = stop_on_ctrl_c();
        if self.target.topic.is_none() {
            fill(connect, topic, load, &stop).await?;
        }

        let tally = SharedTally::new();
        let cpu = cpu_seconds();
        let from = Instant::now();
        let observer = Observer::start(&tally, from, "reading")?;
        let (first, lost) = match self.subscribers {
            None => (self.read_all(connect, topic, &tally, &stop).await?, 0),
            Some(count) => consume_all(connect, topic, &tally, &stop, count).await?,
        };
        let seconds = observer.end().await?;

        let tally = tally.lock();
        let readers = if self.subscribers.is_some() { 0 } else { self.readers };
        let summary = Summary {
            bench: "sub",
            topic: TopicRow::of(topic),
            readers,
            subscribers: self.subscribers.unwrap_or(0),
            read: tally.messages,
            acknowledgements_lost: lost,
            payload_bytes: tally.bytes,
            throughput: ThroughputRow::of(&tally, from),
            first_message_ms: first.map_or(0.0, |first| first.saturating_duration_since(from).as_secs_f64() * 1000.0),
            client_cpu_seconds: cpu_seconds() - cpu,
        };

        report::write_files(files, &seconds, &tally.latency)?;
        output.lines(&summary, || {
            let what = if self.subscribers.is_some() { "acknowledged" } else { "read" };
            let table = report::outcomes(&[(what, &tally, from)], &[]);
            let first = summary.first_message_ms;
            let cpu = summary.client_cpu_seconds;
            let who = describe_consumers(readers, self.subscribers, lost);
            let remarks = format!("{who}; first message after {first:.1} ms; client CPU {cpu:.2} s");
            split_lines(&format!("{}\n\n{table}\n\n{remarks}", summary.topic.text()))
        })?;
        check_any_succeeded(&tally)
    }

    /// Runs the readers to the end of the topic. Returns the time at which the first message arrived.
    async fn read_all(
        &self,
        connect: &Connect,
        topic: &Topic,
        tally: &SharedTally,
        stop: &Arc<AtomicBool>,
    ) -> Result<Option<Instant>, Failure> {
        let mut running = JoinSet::new();
        for _ in 0..self.readers {
            let reader = connect.client()?.reader(&topic.name).from(Start::Earliest).stop_at_end();
            let reader = reader.patience(connect.timeout()).build().await?;
            running.spawn(drain(reader, tally.clone(), Arc::clone(stop)));
        }
        let mut first = None;
        while let Some(ended) = running.join_next().await {
            let begun = ended.map_err(|error| Failure::new(error.to_string()))??;
            first = [first, begun].into_iter().flatten().min();
        }
        Ok(first)
    }
}

/// Describes the readers, or the subscribers and their `lost` acknowledgements.
fn describe_consumers(readers: u32, subscribers: Option<u32>, lost: u64) -> String {
    match subscribers {
        None => counted_as(readers.into(), "reader, reading all messages", "readers, each reading all messages"),
        Some(count) => {
            format!("{} of one subscription, {} lost", counted(count, "subscriber"), counted(lost, "acknowledgement"))
        }
    }
}

/// Consumes the whole backlog. Returns the time of the first message and the number of lost acknowledgements.
async fn consume_all(
    connect: &Connect,
    topic: &Topic,
    tally: &SharedTally,
    stop: &Arc<AtomicBool>,
    count: u32,
) -> Result<(Option<Instant>, u64), Failure> {
    let client = connect.client()?;
    let consumers = Consumers::prepare(connect, &topic.name, Start::Earliest, count).await?;
    let subscription = consumers.name();
    let backlog = client.subscriptions().get(&subscription).await?.numbers().backlog_messages;
    let recorder = AckCounter { tally: tally.clone(), first: Arc::default(), lost: Arc::default() };
    let mut running = JoinSet::new();
    for subscriber in consumers.subscribers {
        running.spawn(consume(subscriber, recorder.clone()));
    }
    while tally.lock().messages < backlog && !stop.load(Ordering::Relaxed) {
        tokio::select! {
            ended = running.join_next() => {
                if let Some(Ok(Err(error))) = ended {
                    return Err(error.into());
                }
            }
            () = sleep(POLL_INTERVAL) => {}
        }
    }
    running.shutdown().await;
    Consumers::remove(subscription, &client).await?;
    Ok((recorder.first.get().copied(), recorder.lost.load(Ordering::Relaxed)))
}

/// Counts the acknowledgements of all subscribers.
#[derive(Clone)]
struct AckCounter {
    tally: SharedTally,
    first: Arc<OnceLock<Instant>>,
    lost: Arc<AtomicU64>,
}

impl DeliveryRecorder for AckCounter {
    fn delivered(&self, _: &ReceivedMessage, now: Instant) {
        self.first.get_or_init(|| now);
    }

    fn settled(&self, bytes: u64, now: Instant) {
        self.tally.lock().counted(1, bytes, now);
    }

    fn lost(&self) {
        self.lost.fetch_add(1, Ordering::Relaxed);
    }
}

/// Publishes the messages that the benchmark then reads.
async fn fill(connect: &Connect, topic: &Topic, load: &Load, stop: &Arc<AtomicBool>) -> Result<(), Failure> {
    let tally = SharedTally::new();
    let running = load::start(connect, &topic.name, load, &tally, stop, None).await?;
    let observer = Observer::start(&tally, running.measured_from, "filling the topic")?;
    running.end().await?;
    observer.end().await?;
    let tally = tally.lock();
    match tally.problems() {
        0 => Ok(()),
        problems => {
            Err(Failure::new(format!("{problems} of {} messages could not be published", load.messages.unwrap_or(0)))
                .advise("see `quorate cluster health`, then try again"))
        }
    }
}

/// Reads to the end of the topic. Returns the time of the first message.
async fn drain(reader: Reader, tally: SharedTally, stop: Arc<AtomicBool>) -> Result<Option<Instant>, ClientError> {
    let mut chunks = reader.ready_chunks(CHUNK);
    let mut first = None;
    while let Some(chunk) = chunks.next().await {
        let now = Instant::now();
        first.get_or_insert(now);
        let mut messages = 0;
        let mut bytes = 0;
        for message in chunk {
            messages += 1;
            bytes += message?.data.len() as u64;
        }
        tally.lock().counted(messages, bytes, now);
        if stop.load(Ordering::Relaxed) {
            break;
        }
    }
    Ok(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_reader_or_subscriber_is_described_in_the_singular() {
        assert_eq!(describe_consumers(1, None, 0), "1 reader, reading all messages");
        assert_eq!(describe_consumers(0, Some(1), 1), "1 subscriber of one subscription, 1 acknowledgement lost");
    }
}
