//! Latency, processor time and memory while messages are published at a fixed rate.

use crate::cluster::{Cluster, build_of, wait_for_leaders};
use crate::failure::Failure;
use crate::figures::{figure, markdown};
use crate::pauses::PauseMeter;
use crate::steal::{self, StealMeter};
use crate::usage::Usage;
use clap::Args;
use std::path::Path;
use std::time::{Duration, Instant};

const TOPIC: &str = "bench-steady";

/// Options of the measurement.
#[derive(Debug, Args)]
pub struct Steady {
    /// Messages per second; one row for each
    #[arg(long, value_delimiter = ',', default_value = "1000,10000")]
    rates: Vec<u32>,
    /// Seconds per rate
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(2..=600))]
    seconds: u64,
}

impl Steady {
    /// Measures and prints a table.
    ///
    /// # Errors
    /// If the cluster can't be started, a benchmark fails, or a node ends by itself.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        println!("{}\n", build_of(quorate)?);
        let cluster = Cluster::start(quorate, 3)?;
        cluster.quorate(&["topic", "create", TOPIC, "--partitions", "3"])?;
        wait_for_leaders(&cluster.client()?, TOPIC).await?;
        let mut rows = Vec::new();
        for rate in &self.rates {
            rows.push(self.measure(&cluster, *rate)?);
            // Let Ctrl-C stop the run.
            tokio::task::yield_now().await;
        }
        let columns = [
            "messages/s",
            "p50 ms",
            "p95 ms",
            "p99 ms",
            "% paused",
            steal::COLUMN,
            "% of a processor per node",
            "MiB per node",
        ];
        println!("{}", markdown(&columns, &rows));
        Ok(())
    }

    fn measure(&self, cluster: &Cluster, rate: u32) -> Result<Vec<String>, Failure> {
        let rate = rate.to_string();
        let duration = format!("{}s", self.seconds);
        let load = ["--rate", &rate, "--in-flight", "4096", "--duration", &duration, "--payload", "random"];
        let before = usages(cluster)?;
        let pauses = PauseMeter::start();
        let begun = Instant::now();
        let steal_meter = StealMeter::start();
        let reports = cluster.quorate(&[&["bench", "pub", "--topic", TOPIC, "-o", "json"], &load[..]].concat())?;
        let steal = steal_meter.percent();
        let paused = pauses.stop();
        let after = usages(cluster)?;
        let elapsed = begun.elapsed();
        let report = reports.last().cloned().unwrap_or_default();
        let cpu: Duration = before.iter().zip(&after).map(|(before, after)| after.cpu - before.cpu).sum();
        let share = cpu.div_duration_f64(elapsed) / after.len() as f64;
        let mib = after.iter().map(|usage| usage.resident_kib / 1024).max().unwrap_or(0);
        let mut row = vec![figure(&report["messages_per_second"], 0)];
        row.extend(["p50", "p95", "p99"].map(|quantile| figure(&report["latency_ms"][quantile], 2)));
        row.extend([format!("{paused:.1}"), format!("{steal:.0}"), format!("{:.0}", share * 100.0), mib.to_string()]);
        Ok(row)
    }
}

fn usages(cluster: &Cluster) -> Result<Vec<Usage>, Failure> {
    cluster.pids()?.into_iter().map(Usage::of).collect()
}
