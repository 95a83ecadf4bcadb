//! Latency under a steady load while nodes free space, beside a control in which they remove nothing.
//!
//! 10,000 messages per second go to one topic, and 2,000 to another that keeps them. The latency is that of the second.

use crate::cluster::{Cluster, build_of};
use crate::failure::Failure;
use crate::figures::{largest, markdown, median};
use crate::pauses::PauseMeter;
use crate::usage::Usage;
use clap::{Args, ValueEnum};
use serde_json::Value;
use std::path::Path;
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

/// The time for which each percentile is taken.
const WINDOW: Duration = Duration::from_secs(10);
/// The windows before anything is removed.
const QUIET_WINDOWS: u32 = 3;

/// Options of the measurement.
#[derive(Debug, Args)]
pub struct Removal {
    /// Windows of ten seconds in each run. Nothing is removed in the first three
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(5..=360))]
    windows: u32,
    /// The runs. Ratios are to the first
    #[arg(long, value_delimiter = ',', default_value = "control,retention,deletion")]
    only: Vec<Run>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Run {
    /// Nothing is removed
    Control,
    /// The larger topic keeps its messages for 30 s
    Retention,
    /// A third topic with 100,000 messages is deleted after 30 s
    Deletion,
}

struct Sample {
    /// The report of `quorate bench` for each window.
    windows: Vec<Value>,
    paused: f64,
    processor_time: Duration,
    peak_kib: u64,
}

impl Removal {
    /// Measures and prints a table.
    ///
    /// # Errors
    /// If a cluster can't be started, or a load fails.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        println!("{}\n", build_of(quorate)?);
        let (mut rows, mut control) = (Vec::new(), None);
        for run in &self.only {
            let Sample { windows, paused, processor_time, peak_kib } = self.measure(quorate, *run)?;
            let latencies =
                |name: &str| Vec::from_iter(windows.iter().filter_map(|it| it["latency_ms"][name].as_f64()));
            eprintln!("{run:?}: p99 of each window: {:.1?}", latencies("p99"));
            let worst = largest(&latencies("p99")[QUIET_WINDOWS as usize..]);
            let share = 100.0 * processor_time.div_duration_f64(3 * self.windows * WINDOW);
            let figures = [median(&latencies("p50")), worst, worst / *control.get_or_insert(worst), paused, share];
            let mut row = vec![format!("{run:?}")];
            row.extend(figures.map(|figure| format!("{figure:.1}")));
            row.push((peak_kib >> 10).to_string());
            rows.push(row);
            // Lets Ctrl-C stop the run.
            tokio::task::yield_now().await;
        }
        let columns = ["run", "p50 ms", "worst p99 ms", "ratio", "% paused", "% of a processor per node", "peak MiB"];
        println!("{}", markdown(&columns, &rows));
        Ok(())
    }

    fn measure(&self, quorate: &Path, run: Run) -> Result<Sample, Failure> {
        let cluster = Cluster::start(quorate, 3)?;
        let command = |line: String| cluster.quorate(&Vec::from_iter(line.split(' ')));
        let publish = |topic: &str, options: String| {
            let reports = command(format!("bench pub --topic {topic} --payload random -o json {options}"));
            reports?.pop().ok_or_else(|| Failure::new("`quorate bench` printed no report"))
        };
        let steady = |topic: &str, rate: u32, time: Duration| {
            publish(topic, format!("--rate {rate} --in-flight 4096 --warm-up 300ms --duration {}s", time.as_secs()))
        };
        let quiet = QUIET_WINDOWS * WINDOW;
        let retention = if run == Run::Retention { format!("{}s", quiet.as_secs()) } else { "forever".to_owned() };
        for (topic, retention) in [("large", &*retention), ("kept", "forever"), ("deleted", "forever")] {
            command(format!("topic create {topic} --partitions 3 --retention {retention}"))?;
        }
        publish("deleted", "--messages 100000".to_owned())?;

        // Otherwise the kernel writes out the pages of a build or an earlier run in the middle of this one.
        nix::unistd::sync();
        let (pids, before, pauses) = (cluster.pids()?, cluster.processor_time()?, PauseMeter::start());
        let (began, mut peak_kib) = (Instant::now(), 0);
        let windows = thread::scope(|scope| {
            let large = scope.spawn(|| steady("large", 10_000, self.windows * WINDOW));
            let mut windows = Vec::new();
            for window in 1..=self.windows {
                // Each window warms up during the end of the last one, so that no moment is left out.
                windows.push(scope.spawn(|| steady("kept", 2_000, WINDOW)));
                thread::sleep((window * WINDOW).saturating_sub(began.elapsed()));
                if run == Run::Deletion && window == QUIET_WINDOWS {
                    command("topic delete deleted --yes".to_owned())?;
                }
                for pid in &pids {
                    peak_kib = Usage::of(*pid)?.resident_kib.max(peak_kib);
                }
            }
            joined(large)?;
            windows.into_iter().map(joined).collect::<Result<_, _>>()
        })?;
        let (paused, processor_time) = (pauses.stop(), cluster.processor_time()?.saturating_sub(before));
        Ok(Sample { windows, paused, processor_time, peak_kib })
    }
}

fn joined(load: ScopedJoinHandle<'_, Result<Value, Failure>>) -> Result<Value, Failure> {
    load.join().unwrap_or_else(|_| Err(Failure::new("a load has panicked")))
}
