//! Latency in the seconds in which RocksDB flushes or compacts on any node, against the other seconds.
//!
//! 10,000 messages per second go to one topic, and 2,000 to another that keeps them. The latency is that of the second.
//! This program publishes those itself, so that it can match each second with the steal time and with RocksDB's log.

mod jobs;
mod report;

use self::jobs::Job;
use self::report::Second;
use crate::cluster::{Cluster, build_of, wait_for_leaders};
use crate::failure::Failure;
use crate::figures::percentile;
use crate::steal::StealMeter;
use clap::Args;
use quorate_client::{Message, Publisher};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use tokio::task::{JoinSet, block_in_place};
use tokio::time::{Instant, sleep_until};

const SECOND: Duration = Duration::from_secs(1);
/// Messages per second of the topic whose latency is measured. Twenty of them are above each second's p99.
const MEASURED_RATE: u32 = 2_000;
const MESSAGE_BYTES: usize = 1024;
/// The seconds that aren't counted, because the publishers connect in them.
const WARM_UP_SECONDS: u32 = 2;

/// Options of the measurement.
#[derive(Debug, Args)]
pub struct Stalls {
    /// Also measure this `quorate` binary, in turns with the other one
    #[arg(long, value_name = "FILE")]
    before: Option<PathBuf>,
    /// How often each binary is measured, each time on a new cluster
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Seconds of each run. Unless space is freed, a node flushes every 22 s
    #[arg(long, default_value_t = 48, value_parser = clap::value_parser!(u32).range(5..=3600))]
    seconds: u32,
    /// How long the larger topic keeps its messages, or `forever`
    #[arg(long, value_name = "DURATION", default_value = "10s")]
    retention: String,
}

/// A binary, and the seconds of all its runs.
struct Side<'a> {
    name: &'static str,
    quorate: &'a Path,
    seconds: Vec<Second>,
}

/// The messages that were due in one second.
struct Sample {
    /// The start of that second, since the epoch.
    began: Duration,
    p99_ms: f64,
    steal: f64,
}

impl Stalls {
    /// Measures, and prints a table for each binary.
    ///
    /// # Errors
    /// If a cluster can't be started, or a load fails.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        let before = self.before.as_deref().map(|quorate| Side { name: "before", quorate, seconds: Vec::new() });
        let mut sides = Vec::from_iter(before);
        sides.push(Side { name: "now", quorate, seconds: Vec::new() });

        for round in 1..=self.rounds {
            let mut turns = Vec::from_iter(&mut sides);
            // Alternates the order, so that a drift of the machine's speed favours neither side.
            if round.is_multiple_of(2) {
                turns.reverse();
            }
            for side in turns {
                let seconds = self.measure(side.quorate).await?;
                eprintln!("round {round}, {}: {}", side.name, report::summary(&seconds));
                side.seconds.extend(seconds);
            }
        }

        for side in &sides {
            println!("### {}: {}\n", side.name, build_of(side.quorate)?);
            println!("{}\n{}\n", report::table(&side.seconds), report::summary(&side.seconds));
        }
        Ok(())
    }

    async fn measure(&self, quorate: &Path) -> Result<Vec<Second>, Failure> {
        let cluster = Cluster::start(quorate, 3)?;
        let client = cluster.client()?;
        for (topic, retention) in [("large", self.retention.as_str()), ("kept", "forever")] {
            cluster.quorate(&["topic", "create", topic, "--partitions", "3", "--retention", retention])?;
            wait_for_leaders(&client, topic).await?;
        }
        let publisher = client.publisher("kept").build().await?;
        // Otherwise the kernel writes out the pages of a build or an earlier run in the middle of this one.
        nix::unistd::sync();

        let seconds = WARM_UP_SECONDS + self.seconds;
        let mut sampling = JoinSet::new();
        sampling.spawn(sample(publisher, seconds));
        let load = "bench pub --topic large --payload random --rate 10000 --in-flight 4096 --warm-up 0s -o json";
        let load = format!("{load} --duration {seconds}s");
        block_in_place(|| cluster.quorate(&Vec::from_iter(load.split(' '))))?;
        let mut samples = sampling.join_all().await.pop().expect("one task was started")?;
        samples.sort_by_key(|sample| sample.began);

        let mut jobs_of_nodes = Vec::new();
        for directory in cluster.data_directories()? {
            jobs_of_nodes.push(jobs::read(&directory)?);
        }
        Ok(samples.iter().skip(WARM_UP_SECONDS as usize).map(|sample| sample.beside(&jobs_of_nodes)).collect())
    }
}

impl Sample {
    fn beside(&self, jobs_of_nodes: &[Vec<Job>]) -> Second {
        let overlaps = |job: &Job| job.began < self.began + SECOND && job.ended >= self.began;
        let busy_nodes = jobs_of_nodes.iter().filter(|jobs| jobs.iter().any(overlaps)).count();
        Second { p99_ms: self.p99_ms, steal: self.steal, busy_nodes }
    }
}

/// Publishes at [`MEASURED_RATE`], and returns a sample for each second, in any order.
async fn sample(publisher: Publisher, seconds: u32) -> Result<Vec<Sample>, Failure> {
    let start = Instant::now();
    let start_since_epoch = UNIX_EPOCH.elapsed().unwrap_or_default();
    let mut samples = JoinSet::new();

    for second in 0..seconds {
        let meter = StealMeter::start();
        let mut publishes = JoinSet::new();
        for message in 0..MEASURED_RATE {
            let due = start + SECOND * second + SECOND * message / MEASURED_RATE;
            sleep_until(due).await;
            publishes.spawn(publish(publisher.clone(), due));
        }

        let steal = meter.percent();
        let began = start_since_epoch + SECOND * second;
        samples.spawn(async move {
            let latencies = publishes.join_all().await.into_iter().collect::<Result<Vec<f64>, Failure>>();
            latencies.map(|latencies| Sample { began, p99_ms: percentile(&latencies, 0.99), steal })
        });
    }
    samples.join_all().await.into_iter().collect()
}

/// Returns the milliseconds from when the message was due, so that a stall counts for every message that it delays.
async fn publish(publisher: Publisher, due: Instant) -> Result<f64, Failure> {
    let mut payload = vec![0_u8; MESSAGE_BYTES];
    fastrand::fill(&mut payload);
    publisher.publish(Message::new(payload)).await.map_err(|error| error.error().clone())?;
    Ok(due.elapsed().as_secs_f64() * 1e3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_counts_each_node_once_that_has_a_job_in_it() {
        let job = |began, ended| Job { began: Duration::from_millis(began), ended: Duration::from_millis(ended) };
        let jobs_of_nodes = [vec![job(900, 2_100)], vec![job(1_100, 1_200), job(1_300, 1_400)], vec![]];
        let busy_nodes = |second: u32| {
            let sample = Sample { began: SECOND * second, p99_ms: 1.0, steal: 0.0 };
            sample.beside(&jobs_of_nodes).busy_nodes
        };
        assert_eq!([0, 1, 2, 3].map(busy_nodes), [1, 2, 1, 0]);
    }
}
