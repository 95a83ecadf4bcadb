//! Measures the CPU and memory of an idle cluster, with all nodes up and with one dead. Also measures the time until
//! all partitions have leaders: after their creation, after a full restart, and after a node's death.

use crate::cluster::{Cluster, build_of, wait_for_others_to_lead};
use crate::failure::Failure;
use crate::figures::markdown;
use crate::usage::Usage;
use clap::Args;
use nix::sys::signal::Signal;
use quorate_client::TopicSpec;
use serde_json::json;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Rows of the result table, regardless of the duration.
const ROWS: u64 = 6;

/// The maximum number of partitions of a topic.
const PER_TOPIC: u32 = 1_000;

/// Options of the measurement.
#[derive(Debug, Args)]
pub struct Idle {
    /// Partitions of three replicas each
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    partitions: u32,
    /// Seconds to measure, once with all nodes and once with one dead
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(6..=3600))]
    seconds: u64,
    /// Seconds to wait before each measurement
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(0..=600))]
    settle: u64,
    /// One JSON object per line instead of tables
    #[arg(long)]
    json: bool,
}

impl Idle {
    /// Measures and prints the results.
    ///
    /// # Errors
    /// If the cluster can't be started or a node ends by itself.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        let cluster = Cluster::start(quorate, 3)?;
        let client = cluster.client()?;
        if !self.json {
            println!("{}; {} partitions × 3, nobody connected\n", build_of(quorate)?, self.partitions);
        }
        let topics: Vec<String> = self.topics().map(name).collect();
        let begun = Instant::now();
        for topic in self.topics() {
            let left = self.partitions - topic * PER_TOPIC;
            let partitions = Some(left.min(PER_TOPIC));
            let replication_factor = Some(3);
            client
                .topics()
                .create(TopicSpec { partitions, replication_factor, ..TopicSpec::named(name(topic)) })
                .await?;
        }
        wait_for_others_to_lead(&client, &topics, None).await?;
        self.report("created", begun);
        // A connected client watches the cluster map, which would add load.
        drop(client);

        let begun = Instant::now();
        cluster.quorate(&["dev", "restart", "all", "-o", "json"])?;
        wait_for_others_to_lead(&cluster.client()?, &topics, None).await?;
        self.report("all nodes restarted", begun);
        let all: Vec<u64> = cluster.nodes().iter().map(|node| node.id).collect();
        self.measure(&cluster, &all, "all nodes").await?;

        let Some((victim, survivors)) = all.split_last() else { return Ok(()) };
        let pid = cluster.pid(*victim)?.ok_or_else(|| Failure::new(format!("node {victim} has ended")))?;
        let client = cluster.client()?;
        wait_for_others_to_lead(&client, &topics, None).await?;
        let begun = Instant::now();
        cluster.signal(pid, Signal::SIGKILL)?;
        wait_for_others_to_lead(&client, &topics, Some(*victim)).await?;
        self.report("one node killed", begun);
        drop(client);
        self.measure(&cluster, survivors, "one node dead").await
    }

    /// Numbers of the topics.
    fn topics(&self) -> std::ops::Range<u32> {
        0..self.partitions.div_ceil(PER_TOPIC)
    }

    fn report(&self, event: &str, begun: Instant) {
        let seconds = (begun.elapsed().as_secs_f64() * 100.0).round() / 100.0;
        if self.json {
            println!(
                "{}",
                json!({"bench": "idle", "event": event, "partitions": self.partitions, "led_after_seconds": seconds})
            );
        } else {
            println!("{event}: all partitions led after {seconds} s");
        }
    }

    async fn measure(&self, cluster: &Cluster, nodes: &[u64], state: &str) -> Result<(), Failure> {
        sleep(Duration::from_secs(self.settle)).await;
        let mut pids = Vec::new();
        for id in nodes {
            pids.push(cluster.pid(*id)?.ok_or_else(|| Failure::new(format!("node {id} has ended")))?);
        }

        let begun = Instant::now();
        let first = usages(&pids)?;
        let mut before = first.clone();
        let mut at = begun;
        let mut rows = Vec::new();
        for step in 1..=ROWS {
            let until = Duration::from_secs(self.seconds * step / ROWS);
            sleep(until.saturating_sub(begun.elapsed())).await;
            let now = Instant::now();
            let after = usages(&pids)?;
            rows.push((begun.elapsed().as_secs(), shares(&before, &after, now - at), after.clone()));
            before = after;
            at = now;
        }
        let overall = shares(&first, &before, begun.elapsed());

        if self.json {
            for (seconds, cpu, usage) in &rows {
                for ((node, cpu), usage) in nodes.iter().zip(cpu).zip(usage) {
                    let mib = usage.resident_kib / 1024;
                    println!(
                        "{}",
                        json!({"bench": "idle", "state": state, "partitions": self.partitions,
                        "seconds": seconds, "node_id": node, "cpu_percent": cpu, "resident_mib": mib})
                    );
                }
            }
            return Ok(());
        }

        let cells = |cpu: &[f64], usage: &[Usage]| -> Vec<String> {
            let cell = |(cpu, usage): (&f64, &Usage)| format!("{cpu:.2} %, {} MiB", usage.resident_kib / 1024);
            cpu.iter().zip(usage).map(cell).collect()
        };
        let titles: Vec<String> = nodes.iter().map(|node| format!("node {node}")).collect();
        let header: Vec<&str> = [state].into_iter().chain(titles.iter().map(String::as_str)).collect();
        let mut table: Vec<Vec<String>> = Vec::new();
        for (seconds, cpu, usage) in &rows {
            table.push([vec![format!("after {seconds} s")], cells(cpu, usage)].concat());
        }
        table.push([vec!["the whole time".to_owned()], cells(&overall, &before)].concat());
        println!("{}", markdown(&header, &table));
        Ok(())
    }
}

fn name(topic: u32) -> String {
    format!("bench-idle-{topic}")
}

fn usages(pids: &[i32]) -> Result<Vec<Usage>, Failure> {
    pids.iter().map(|pid| Usage::of(*pid)).collect()
}

/// Percent of one core, per process.
fn shares(before: &[Usage], after: &[Usage], elapsed: Duration) -> Vec<f64> {
    let share = |(before, after): (&Usage, &Usage)| {
        let percent = (after.cpu.saturating_sub(before.cpu)).as_secs_f64() / elapsed.as_secs_f64() * 100.0;
        (percent * 100.0).round() / 100.0
    };
    before.iter().zip(after).map(share).collect()
}
