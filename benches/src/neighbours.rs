//! Latency of a small caller in a closed cluster: alone, beside a greedy caller, and beside that one under a quota.

use crate::cluster::{Cluster, build_of};
use crate::failure::Failure;
use crate::figures::{figure, markdown};
use crate::machine;
use crate::steal::{self, StealMeter};
use clap::Args;
use serde_json::Value;
use std::path::Path;

/// Options of the measurement.
#[derive(Debug, Args)]
pub struct Neighbours {
    /// Seconds per measurement
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

/// Each case with the greedy caller's messages in flight per publisher, and its quota.
const CASES: [(&str, Option<&str>, Option<&str>); 4] = [
    ("none", None, None),
    ("4 × 256 in flight", Some("256"), None),
    ("4 × 4,096 in flight", Some("4096"), None),
    ("4 × 4,096 in flight, quota of 5 MB/s", Some("4096"), Some("5MB")),
];

impl Neighbours {
    /// Measures and prints a table.
    ///
    /// # Errors
    /// If the cluster can't be started, or a benchmark fails.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        println!("{}. {}\n", build_of(quorate)?, machine::describe(&std::env::temp_dir())?);
        let cluster = Cluster::start_with(quorate, 3, &["--secure"])?;
        let keys = tempfile::tempdir()?;
        let key = |caller: &str| keys.path().join(caller).display().to_string();
        for caller in ["small", "greedy"] {
            cluster.quorate(&["topic", "create", caller, "--partitions", "3"])?;
            cluster.quorate(&[
                "access",
                "key",
                "create",
                caller,
                "--role",
                "owner",
                "--on",
                caller,
                "--file",
                &key(caller),
            ])?;
        }

        let duration = format!("{}s", self.seconds);
        let publish = |caller: &str, load: &[&str]| {
            let bench =
                ["--key-file", &key(caller), "bench", "pub", "--topic", caller, "--duration", &duration, "-o", "json"];
            Ok::<Value, Failure>(cluster.quorate(&[&bench, load].concat())?.pop().unwrap_or_default())
        };

        let steal_meter = StealMeter::start();
        let alone = publish("greedy", &["--publishers", "4", "--in-flight", "4096"])?;
        let mut rows =
            vec![row("4 × 4,096 in flight, without the small caller", &Value::Null, &alone, steal_meter.percent())];

        for (case, in_flight, quota) in CASES {
            if let Some(quota) = quota {
                cluster.quorate(&["access", "quota", "set", "key:greedy", "--in", quota])?;
            }
            let flood =
                || in_flight.map(|count| publish("greedy", &["--publishers", "4", "--in-flight", count])).transpose();
            let steal_meter = StealMeter::start();
            let (small, greedy) = std::thread::scope(|scope| {
                let greedy = scope.spawn(flood);
                (publish("small", &["--rate", "100"]), greedy.join().expect("it never panics"))
            });
            rows.push(row(case, &small?, &greedy?.unwrap_or_default(), steal_meter.percent()));
            // Lets Ctrl-C stop the run.
            tokio::task::yield_now().await;
        }

        let columns = ["greedy caller", "its messages/s", "small caller: p50 ms", "p99 ms", steal::COLUMN, "failed"];
        println!("{}", markdown(&columns, &rows));
        Ok(())
    }
}

fn row(case: &str, small: &Value, greedy: &Value, steal: f64) -> Vec<String> {
    let [p50, p99] = ["p50", "p99"].map(|quantile| figure(&small["latency_ms"][quantile], 1));
    let rate = figure(&greedy["messages_per_second"], 0);
    vec![case.to_owned(), rate, p50, p99, format!("{steal:.0}"), figure(&small["failed"], 0)]
}
