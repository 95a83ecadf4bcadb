//! Event streams: loading one among millions of events, and an append with an expected version against a plain publish.

use crate::cluster::{Cluster, build_of};
use crate::failure::Failure;
use crate::figures::{markdown, median, percentile};
use crate::steal::{self, StealMeter};
use clap::Args;
use quorate_client::{Client, Message, TopicSpec, Version};
use std::path::Path;
use std::time::Instant;

/// Events of each stream.
const LENGTH: usize = 100;

/// Events in flight while the topic is filled.
const IN_FLIGHT: usize = 5_000;

/// Options of the measurement.
#[derive(Debug, Args)]
pub struct Streams {
    /// Streams of 100 events each
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    streams: u32,
    /// Number of different streams that are loaded and appended to
    #[arg(long, default_value_t = 1_000)]
    samples: usize,
}

impl Streams {
    /// Measures and prints a table.
    ///
    /// # Errors
    /// If the cluster can't be started, a call fails, or a stream lacks events.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        println!("{}\n", build_of(quorate)?);
        let cluster = Cluster::start(quorate, 3)?;
        let client = cluster.client()?;
        let spec = |name| TopicSpec { partitions: Some(3), ..TopicSpec::named(name) };
        client.topics().create_keyed(spec("keyed")).await?;
        client.topics().create(spec("plain")).await?;
        let mut keys: Vec<String> = (0..self.streams).map(|number| format!("account-{number}")).collect();
        fill(&client, &mut keys).await?;

        let streams = client.streams("keyed");
        let plain = client.publisher("plain").build().await?;
        let [mut loads, mut appends, mut publishes] = [const { Vec::new() }; 3];
        let mut versions = Vec::new();
        let steal_meter = StealMeter::start();
        for key in keys.iter().take(self.samples) {
            let (events, version) = timed(&mut loads, streams.read(key, Version::NONE)).await?;
            if events.len() != LENGTH {
                return Err(Failure::new(format!("{key} has {} events, not {LENGTH}", events.len())));
            }
            versions.push(version);
        }
        // Alternates in blocks of 50 calls, so that background work after a call is charged to its own kind.
        for (keys, versions) in keys.chunks(50).zip(versions.chunks(50)) {
            for (key, version) in keys.iter().zip(versions) {
                timed(&mut appends, streams.append(key, *version, [event(key)])).await?;
            }
            for key in keys {
                timed(&mut publishes, plain.publish(event(key))).await.map_err(|error| error.error().clone())?;
            }
        }
        let all =
            [("load 100 events", &loads), ("append with an expected version", &appends), ("plain publish", &publishes)];
        let rows = all.map(|(what, ms)| {
            vec![what.to_owned(), format!("{:.2}", median(ms)), format!("{:.2}", percentile(ms, 0.99))]
        });
        println!("{}", markdown(&["one call at a time", "p50 ms", "p99 ms"], &rows));
        println!("append / publish, p50: {:.2}", median(&appends) / median(&publishes));
        println!("{}: {:.0}", steal::COLUMN, steal_meter.percent());
        Ok(())
    }
}

/// Publishes one event per stream in each round, so that a stream's events are far apart in the log. Shuffles `keys`.
async fn fill(client: &Client, keys: &mut [String]) -> Result<(), Failure> {
    let publisher = client.publisher("keyed").build().await?;
    let begun = Instant::now();
    for _ in 0..LENGTH {
        for keys in keys.chunks(IN_FLIGHT) {
            for outcome in publisher.publish_all(keys.iter().map(|key| event(key))).await {
                outcome.map_err(|error| error.error().clone())?;
            }
        }
        fastrand::shuffle(keys);
    }
    println!("{} events published in {:.1?}\n", keys.len() * LENGTH, begun.elapsed());
    Ok(())
}

/// About 100 bytes of JSON.
fn event(key: &str) -> Message {
    let cents = fastrand::u32(..100_000);
    let reference = fastrand::u128(..);
    Message::new(format!(r#"{{"type":"deposited","currency":"EUR","cents":{cents},"reference":"{reference:032x}"}}"#))
        .ordering_key(key)
}

async fn timed<T>(times_ms: &mut Vec<f64>, call: impl Future<Output = T>) -> T {
    let begun = Instant::now();
    let outcome = call.await;
    times_ms.push(begun.elapsed().as_secs_f64() * 1000.0);
    outcome
}
