//! Compaction: its time and memory, the latency of publishes beside it, and gets from a large store.

use crate::cluster::{Cluster, build_of};
use crate::failure::Failure;
use crate::figures::{markdown, median, percentile};
use crate::pauses::PauseMeter;
use crate::steal::{self, StealMeter};
use crate::usage::Usage;
use clap::Args;
use quorate_client::{Client, Compaction as Settings, Message, Publisher, TopicSpec, TopicUpdate};
use std::path::Path;
use std::time::{Duration, Instant};

const TOPIC: &str = "table";

/// Messages in flight while the topic is filled.
const IN_FLIGHT: u32 = 20_000;

/// The pause between two sampled publishes.
const PAUSE: Duration = Duration::from_millis(2);

/// The time in which publishes are sampled before and after the rewrite.
const QUIET: Duration = Duration::from_secs(10);

/// Options of the measurement.
#[derive(Debug, Args)]
pub struct Compaction {
    /// Keys in one partition. Each gets two values
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    keys: u32,
    /// Size of a value
    #[arg(long, default_value_t = 32)]
    bytes: usize,
    /// Use a key-value store, and also measure gets
    #[arg(long)]
    store: bool,
}

/// The publish latencies and the leader's memory during a period.
#[derive(Default)]
struct Samples {
    publish_ms: Vec<f64>,
    peak_kib: u64,
    /// The percentage of the time in which the machine was paused.
    paused: f64,
    /// The host's steal time, in percent of a processor.
    steal: f64,
}

impl Compaction {
    /// Measures and prints a table.
    ///
    /// # Errors
    /// If the cluster can't be started, a call fails, or compaction leaves another number of messages than keys.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        println!("{}\n", build_of(quorate)?);
        let cluster = Cluster::start(quorate, 3)?;
        let client = cluster.client()?;
        let mut settings = Settings::default();
        // No compaction may finish while the topic is filled.
        settings.min_lag = Some(Duration::from_hours(24));
        let topics = client.topics().with_compaction(Some(settings));
        let spec = TopicSpec::named(TOPIC);
        if self.store {
            topics.create_store(spec).await?
        } else {
            topics.create(spec).await?
        };
        let publisher = client.publisher(TOPIC).build().await?;
        self.fill(&publisher).await?;
        let leader = topics.get(TOPIC).await?.partition_status[0].leader.unwrap_or_default();
        let pid = cluster.pid(leader)?.ok_or_else(|| Failure::new("the leader doesn't run"))?;
        let quiet = || sample(&publisher, pid, tokio::time::sleep(QUIET));
        // The first period lets the nodes finish flushing.
        quiet().await?;
        let (before, ()) = quiet().await?;
        let begun = Instant::now();
        let bytes = topics.get(TOPIC).await?.partition_status[0].bytes;
        let (during, compacted) = sample(&publisher, pid, compact(&client)).await?;
        let took = compacted.map(|()| begun.elapsed())?;
        let status = topics.get(TOPIC).await?.partition_status.remove(0);
        if status.deleted_messages < u64::from(self.keys) {
            return Err(Failure::new(format!("compaction has removed only {} messages", status.deleted_messages)));
        }
        let (after, ()) = quiet().await?;

        println!("{} keys: {} MiB became {} MiB in {took:.1?}\n", self.keys, bytes >> 20, status.bytes >> 20);
        let rows = [("before", &before), ("during the rewrite", &during), ("after", &after)].map(|(when, it)| {
            let [p50, p99] = [median(&it.publish_ms), percentile(&it.publish_ms, 0.99)].map(|ms| format!("{ms:.2}"));
            let steal = format!("{:.0}", it.steal);
            vec![when.to_owned(), p50, p99, format!("{:.1}", it.paused), steal, (it.peak_kib >> 10).to_string()]
        });
        println!(
            "{}",
            markdown(&["", "publish p50 ms", "p99 ms", "% paused", steal::COLUMN, "leader's peak MiB"], &rows)
        );
        let ratio = percentile(&during.publish_ms, 0.99) / percentile(&before.publish_ms, 0.99);
        match steal::is_similar(before.steal, during.steal) {
            true => println!("p99 during / before: {ratio:.2}"),
            false => println!("p99 during / before: not comparable, because the steal times differ"),
        }
        if self.store { self.measure_gets(&client).await } else { Ok(()) }
    }

    async fn fill(&self, publisher: &Publisher) -> Result<(), Failure> {
        let message = |key: u32| {
            let value: Vec<u8> = std::iter::repeat_with(|| fastrand::u8(..)).take(self.bytes).collect();
            Message::new(value).ordering_key(format!("key-{key}"))
        };
        // Each key's two values are close together, so that every batch is cut into many runs.
        for first in (0..self.keys).step_by(IN_FLIGHT as usize / 2) {
            let keys = first..self.keys.min(first + IN_FLIGHT / 2);
            let mut keys: Vec<u32> = keys.clone().chain(keys).collect();
            fastrand::shuffle(&mut keys);
            for outcome in publisher.publish_all(keys.into_iter().map(message)).await {
                outcome.map_err(|error| error.error().clone())?;
            }
        }
        Ok(())
    }

    async fn measure_gets(&self, client: &Client) -> Result<(), Failure> {
        let store = client.store(TOPIC);
        let mut get_ms = Vec::new();
        for key in std::iter::repeat_with(|| format!("key-{}", fastrand::u32(..self.keys))).take(2_000) {
            let begun = Instant::now();
            store.get(&key).await?.ok_or_else(|| Failure::new(format!("{key} has no value")))?;
            get_ms.push(begun.elapsed().as_secs_f64() * 1000.0);
        }
        println!("get: p50 {:.2} ms, p99 {:.2} ms", median(&get_ms), percentile(&get_ms, 0.99));
        Ok(())
    }
}

/// Compacts everything that is published so far.
async fn compact(client: &Client) -> Result<(), Failure> {
    let topics = client.topics();
    topics.compact(TOPIC).await?;
    topics.clone().with_compaction(Some(Settings::default())).update(TOPIC, TopicUpdate::default()).await?;
    while topics.get(TOPIC).await?.cleanup.get(&0).is_none_or(|status| status.requested) {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

/// Publishes one message at a time until `work` is done.
async fn sample<T>(publisher: &Publisher, pid: i32, work: impl Future<Output = T>) -> Result<(Samples, T), Failure> {
    let mut samples = Samples::default();
    let pauses = PauseMeter::start();
    let steal_meter = StealMeter::start();
    let publish = async {
        loop {
            let begun = Instant::now();
            let published = publisher.publish(Message::new("sample").ordering_key("sample")).await;
            samples.publish_ms.push(begun.elapsed().as_secs_f64() * 1000.0);
            match published.map_err(|error| error.error().clone().into()).and_then(|_| Usage::of(pid)) {
                Ok(usage) => samples.peak_kib = samples.peak_kib.max(usage.resident_kib),
                Err(failure) => return failure,
            }
            tokio::time::sleep(PAUSE).await;
        }
    };
    let done = tokio::select! {
        done = work => done,
        failure = publish => return Err(failure),
    };
    Ok((Samples { paused: pauses.stop(), steal: steal_meter.percent(), ..samples }, done))
}
