//! Peak memory of a node under load, under overload and with readers far behind; then the time of a restart after a
//! crash.

use crate::cluster::{Cluster, build_of, wait_for_leaders};
use crate::failure::Failure;
use crate::figures::{figure, markdown};
use crate::machine;
use crate::steal::{self, StealMeter};
use crate::usage::Usage;
use clap::Args;
use nix::sys::signal::Signal;
use serde_json::Value;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

const TOPIC: &str = "bench-memory";

/// Interval between two readings of the nodes' memory.
const SAMPLE_EVERY: Duration = Duration::from_millis(50);

/// A node is frozen this long after the load has started, so that the publishers are connected to it.
const FREEZE_AFTER: Duration = Duration::from_secs(1);

/// Options of the measurement.
#[derive(Debug, Args)]
pub struct Memory {
    /// Seconds per load; the run needs about 2 GB of disk for each
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(2..=600))]
    seconds: u64,
}

/// A disturbance that runs during a load: readers far behind, or a frozen node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Meanwhile {
    Nothing,
    ReadersCatchUp,
    NodeIsFrozen,
}

/// A fixed rate, with enough messages in flight to keep it when latency rises.
const STEADY: &[&str] = &["--rate", "10000", "--in-flight", "4096"];
const OVERLOAD: &[&str] = &["--publishers", "16", "--in-flight", "1024"];

/// The loads, in the order in which they run on one cluster, with their options of `quorate bench pub`.
const CASES: [(&str, &[&str], Meanwhile); 6] = [
    ("4 publishers × 256 in flight", &["--publishers", "4"], Meanwhile::Nothing),
    ("10,000 messages/s", STEADY, Meanwhile::Nothing),
    ("the same, while 8 readers read the whole topic", STEADY, Meanwhile::ReadersCatchUp),
    ("overload: 16 × 1,024 in flight", OVERLOAD, Meanwhile::Nothing),
    ("the same, with one node frozen", OVERLOAD, Meanwhile::NodeIsFrozen),
    ("the same, while that node catches up", OVERLOAD, Meanwhile::Nothing),
];

impl Memory {
    /// Measures and prints a table.
    ///
    /// # Errors
    /// If the cluster can't be started, a benchmark fails, or a node ends by itself.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        println!("{}. {}\n", build_of(quorate)?, machine::describe(&std::env::temp_dir())?);
        let cluster = Cluster::start(quorate, 3)?;
        cluster.quorate(&["topic", "create", TOPIC, "--partitions", "12"])?;
        let pid = |id: u64| cluster.pid(id)?.ok_or_else(|| Failure::new(format!("node {id} has ended")));
        let pids = cluster.nodes().iter().map(|node| pid(node.id)).collect::<Result<Vec<i32>, Failure>>()?;

        let mut rows = vec![row("none", &Value::Null, None, largest_mib(&pids)?)];
        for (case, load, meanwhile) in CASES {
            let steal_meter = StealMeter::start();
            let (published, peak_mib) = self.measure(&cluster, &pids, load, meanwhile)?;
            rows.push(row(case, &published, Some(steal_meter.percent()), peak_mib));
            // Let Ctrl-C stop the run.
            tokio::task::yield_now().await;
        }
        let columns = ["load", "messages/s", "p50 ms", "p99 ms", steal::COLUMN, "errors", "peak MiB per node"];
        println!("{}", markdown(&columns, &rows));

        let client = cluster.client()?;
        let partitions = client.topics().get(TOPIC).await?.partition_status;
        let messages: u64 = partitions.iter().map(|partition| partition.end_offset).sum();
        pids.iter().try_for_each(|pid| cluster.signal(*pid, Signal::SIGKILL))?;
        let begun = Instant::now();
        cluster.quorate(&["dev", "restart", "all", "-o", "json"])?;
        wait_for_leaders(&cluster.client()?, TOPIC).await?;
        let seconds = begun.elapsed().as_secs_f64();
        println!("kill -9 of all nodes with {messages} messages of 1 KiB: all partitions led after {seconds:.1} s");
        Ok(())
    }

    /// Runs one load. Returns the report of `quorate bench pub`, and the peak memory of the largest node in MiB.
    fn measure(
        &self,
        cluster: &Cluster,
        pids: &[i32],
        load: &[&str],
        meanwhile: Meanwhile,
    ) -> Result<(Value, u64), Failure> {
        let duration = format!("{}s", self.seconds);
        let bench =
            |options: &[&str]| cluster.quorate(&[&["bench"], options, &["--topic", TOPIC, "-o", "json"]].concat());
        let publish = [&["pub", "--payload", "random", "--duration", &duration], load].concat();
        let frozen = pids.last().filter(|_| meanwhile == Meanwhile::NodeIsFrozen);
        thread::scope(|scope| {
            let mut loads = vec![scope.spawn(|| bench(&publish))];
            if meanwhile == Meanwhile::ReadersCatchUp {
                loads.push(scope.spawn(|| bench(&["sub", "--readers", "8"])));
            }
            if let Some(pid) = frozen {
                thread::sleep(FREEZE_AFTER);
                cluster.signal(*pid, Signal::SIGSTOP)?;
            }
            let peak_mib = peak_mib_until(pids, || loads.iter().all(thread::ScopedJoinHandle::is_finished));
            if let Some(pid) = frozen {
                cluster.signal(*pid, Signal::SIGCONT)?;
            }
            let reports = loads.into_iter().map(|load| load.join().expect("it never panics"));
            let reports = reports.collect::<Result<Vec<Vec<Value>>, Failure>>()?;
            Ok((reports[0].last().cloned().unwrap_or_default(), peak_mib?))
        })
    }
}

fn peak_mib_until(pids: &[i32], is_over: impl Fn() -> bool) -> Result<u64, Failure> {
    let mut peak = 0;
    while !is_over() {
        peak = peak.max(largest_mib(pids)?);
        thread::sleep(SAMPLE_EVERY);
    }
    Ok(peak)
}

fn largest_mib(pids: &[i32]) -> Result<u64, Failure> {
    pids.iter().try_fold(0, |largest, pid| Ok(largest.max(Usage::of(*pid)?.resident_kib / 1024)))
}

fn row(case: &str, published: &Value, steal: Option<f64>, peak_mib: u64) -> Vec<String> {
    let [p50, p99] = ["p50", "p99"].map(|quantile| figure(&published["latency_ms"][quantile], 1));
    let errors: u64 = ["failed", "unknown"].iter().filter_map(|field| published[field].as_u64()).sum();
    vec![
        case.to_owned(),
        figure(&published["messages_per_second"], 0),
        p50,
        p99,
        figure(&Value::from(steal), 0),
        errors.to_string(),
        peak_mib.to_string(),
    ]
}
