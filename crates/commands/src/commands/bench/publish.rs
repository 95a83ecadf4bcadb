//! `quorate bench pub`: publish throughput and acknowledgement latency.

use super::load::{self, PublisherTotals};
use super::options::{Files, Load, LoadRow, Target};
use super::report::{self, ErrorRow, LatencyRow, Observer, ThroughputRow, cpu_seconds};
use super::tally::{SharedTally, Tally};
use super::topic::BenchTopic;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, split_lines};
use crate::values::{counted, counted_as};
use clap::Args;
use quorate_client::Topic;
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// Measure publishing: throughput, and latency until the acknowledgement
///
/// With --rate, latency is measured from the time at which a message was scheduled, so that a stall counts for every
/// message that it delays. Ctrl-C stops early and prints the results.
#[derive(Debug, Args)]
pub(crate) struct PubBench {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    load: Load,
    #[command(flatten)]
    files: Files,
}

/// The outcomes of the published messages.
#[derive(Serialize)]
pub(super) struct PublishedRow {
    published: u64,
    warm_up_published: u64,
    /// Messages that were scheduled but never sent, because the cluster didn't keep up.
    unsent: u64,
    failed: u64,
    unknown: u64,
    errors: Vec<ErrorRow>,
    /// Batches that the SDK retried.
    repeated_batches: u64,
    /// Published messages that the broker recognised as duplicates.
    duplicates_recognised: u64,
    #[serde(flatten)]
    throughput: ThroughputRow,
    #[serde(skip_serializing_if = "Option::is_none")]
    latency_ms: Option<LatencyRow>,
}

#[derive(Serialize)]
struct Summary {
    bench: &'static str,
    #[serde(flatten)]
    topic: TopicRow,
    #[serde(flatten)]
    load: LoadRow,
    #[serde(flatten)]
    published: PublishedRow,
    client_cpu_seconds: f64,
}

/// The topic's name and size, as printed with the result.
#[derive(Serialize)]
pub(super) struct TopicRow {
    pub(super) topic: String,
    partitions: u32,
    replication_factor: u32,
}

impl PubBench {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        report::check_files(&self.files)?;
        let client = connect.client()?;
        let topic = BenchTopic::prepare(&client, &self.target, &self.load).await?;
        let measured = self.measure(connect, output, &topic.topic).await;
        // Delete the topic even after a failure, but report the first error.
        let removed = topic.remove(&client).await;
        measured.and(removed)
    }

    async fn measure(&self, connect: &Connect, output: Output, topic: &Topic) -> Result<(), Failure> {
        let tally = SharedTally::new();
        let stop = stop_on_ctrl_c();
        let cpu = cpu_seconds();
        let running = load::start(connect, &topic.name, &self.load, &tally, &stop, None).await?;
        let from = running.measured_from;
        let observer = Observer::start(&tally, from, "publishing")?;
        let ended = running.end().await?;
        let seconds = observer.end().await?;
        let cpu = cpu_seconds() - cpu;

        let tally = tally.lock();
        let summary = Summary {
            bench: "pub",
            topic: TopicRow::of(topic),
            load: self.load.row(),
            published: PublishedRow::of(&tally, ended, from),
            client_cpu_seconds: cpu,
        };
        report::write_files(&self.files, &seconds, &tally.latency)?;
        output.lines(&summary, || {
            let table = report::outcomes(&[("published", &tally, from)], summary.published.errors());
            let head = format!("{}\n{}", summary.topic.text(), summary.load.text());
            split_lines(&format!("{head}\n\n{table}\n\n{}", summary.published.remarks(summary.client_cpu_seconds)))
        })?;
        check_any_succeeded(&tally)
    }
}

impl PublishedRow {
    pub(super) fn of(tally: &Tally, ended: PublisherTotals, from: Instant) -> PublishedRow {
        PublishedRow {
            published: tally.messages,
            warm_up_published: tally.warm_up,
            unsent: ended.unsent,
            failed: tally.failed.values().sum(),
            unknown: tally.unknown.values().sum(),
            errors: ErrorRow::of(tally),
            repeated_batches: ended.repeated_batches,
            duplicates_recognised: tally.duplicates,
            throughput: ThroughputRow::of(tally, from),
            latency_ms: LatencyRow::of(&tally.latency),
        }
    }

    pub(super) fn errors(&self) -> &[ErrorRow] {
        &self.errors
    }

    pub(super) fn remarks(&self, cpu: f64) -> String {
        let warm_up = self.warm_up_published;
        let batches = counted_as(self.repeated_batches, "batch", "batches");
        let repeats =
            counted_as(self.duplicates_recognised, "message recognised as a repeat", "messages recognised as repeats");
        let mut lines =
            vec![format!("{warm_up} published in the warm-up; {batches} sent again, {repeats}; client CPU {cpu:.2} s")];
        if self.unsent > 0 {
            let unsent = counted_as(self.unsent, "due message was", "due messages were");
            lines.push(format!(
                "the cluster did not keep up with --rate: {unsent} never sent, so latencies are lower bounds"
            ));
        }
        lines.join("\n")
    }
}

impl TopicRow {
    pub(super) fn of(topic: &Topic) -> TopicRow {
        TopicRow {
            topic: topic.name.clone(),
            partitions: topic.partitions,
            replication_factor: topic.replication_factor,
        }
    }

    pub(super) fn text(&self) -> String {
        let partitions = counted(self.partitions, "partition");
        let replicas = counted(self.replication_factor, "replica");
        format!("{}: {partitions}, {replicas} each", self.topic)
    }
}

/// Returns a flag that Ctrl-C sets. A second Ctrl-C kills the process.
pub(super) fn stop_on_ctrl_c() -> Arc<AtomicBool> {
    let stop = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&stop);
    tokio::spawn(async move {
        // Without signals the run still ends by itself.
        while tokio::signal::ctrl_c().await.is_ok() {
            if flag.swap(true, Ordering::Relaxed) {
                // The signal handler stays installed, so the process must kill itself.
                _ = nix::sys::signal::raise(nix::sys::signal::Signal::SIGKILL);
            }
        }
    });
    stop
}

/// Fails if no message succeeded.
pub(super) fn check_any_succeeded(tally: &Tally) -> Result<(), Failure> {
    match tally.messages {
        0 => Err(Failure::new(format!("nothing was measured: no message succeeded, {} failed", tally.problems()))
            .advise("see the reasons above with `quorate explain REASON`, and `quorate cluster health`")),
        _ => Ok(()),
    }
}
