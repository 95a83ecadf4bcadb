//! Latency under a steady load while nodes free space, beside a control in which they remove nothing.
//!
//! 10,000 messages per second go to one topic, and 2,000 to another that keeps them. The latency is that of the second.

use crate::cluster::{Cluster, build_of};
use crate::failure::Failure;
use crate::figures::{markdown, median};
use crate::pauses::PauseMeter;
use crate::steal::{self, StealMeter};
use crate::usage::Usage;
use clap::{Args, ValueEnum};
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
    /// The runs. Ratios are to the first one's windows with similar steal time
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

#[derive(Clone, Copy)]
struct Window {
    p50_ms: f64,
    p99_ms: f64,
    /// The host's steal time, in percent of a processor.
    steal: f64,
}

struct Sample {
    windows: Vec<Window>,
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
        let mut rows = Vec::new();
        let mut control = None;
        for run in &self.only {
            let Sample { windows, paused, processor_time, peak_kib } = self.measure(quorate, *run)?;
            let p50_ms = Vec::from_iter(windows.iter().map(|window| window.p50_ms));
            let p99_ms = Vec::from_iter(windows.iter().map(|window| window.p99_ms));
            eprintln!("{run:?}: p99 of each window: {p99_ms:.1?}");

            let later = &windows[QUIET_WINDOWS as usize..];
            let worst = later.iter().max_by(|a, b| a.p99_ms.total_cmp(&b.p99_ms)).expect("there are five or more");
            let control: &Vec<Window> = control.get_or_insert_with(|| later.to_vec());
            let share = 100.0 * processor_time.div_duration_f64(3 * self.windows * WINDOW);
            let cell = |figure: f64| format!("{figure:.1}");
            let mut row = vec![format!("{run:?}")];
            row.extend([median(&p50_ms), worst.p99_ms, worst.steal].map(cell));
            row.push(ratio_at_similar_steal(worst, control).map_or_else(|| "–".to_owned(), cell));
            row.extend([paused, share].map(cell));
            row.push((peak_kib >> 10).to_string());
            rows.push(row);
            // Lets Ctrl-C stop the run.
            tokio::task::yield_now().await;
        }
        let columns = [
            "run",
            "p50 ms",
            "worst p99 ms",
            steal::COLUMN,
            "ratio",
            "% paused",
            "% of a processor per node",
            "peak MiB",
        ];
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
        let measure_window = || -> Result<Window, Failure> {
            let steal_meter = StealMeter::start();
            let report = steady("kept", 2_000, WINDOW)?;
            let latency = |name: &str| report["latency_ms"][name].as_f64().unwrap_or(f64::NAN);
            Ok(Window { p50_ms: latency("p50"), p99_ms: latency("p99"), steal: steal_meter.percent() })
        };
        let quiet = QUIET_WINDOWS * WINDOW;
        let retention = if run == Run::Retention { format!("{}s", quiet.as_secs()) } else { "forever".to_owned() };
        for (topic, retention) in [("large", &*retention), ("kept", "forever"), ("deleted", "forever")] {
            command(format!("topic create {topic} --partitions 3 --retention {retention}"))?;
        }
        publish("deleted", "--messages 100000".to_owned())?;

        // Otherwise the kernel writes out the pages of a build or an earlier run in the middle of this one.
        nix::unistd::sync();
        let pids = cluster.pids()?;
        let before = cluster.processor_time()?;
        let pauses = PauseMeter::start();
        let began = Instant::now();
        let mut peak_kib = 0;
        let windows = thread::scope(|scope| {
            let large = scope.spawn(|| steady("large", 10_000, self.windows * WINDOW));
            let mut windows = Vec::new();
            for window in 1..=self.windows {
                // Each window warms up during the end of the last one, so that no moment is left out.
                windows.push(scope.spawn(measure_window));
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
        let paused = pauses.stop();
        let processor_time = cluster.processor_time()?.saturating_sub(before);
        Ok(Sample { windows, paused, processor_time, peak_kib })
    }
}

/// Divides a window's p99 by the worst one among the control's windows with similar steal time, if there are any.
fn ratio_at_similar_steal(window: &Window, control: &[Window]) -> Option<f64> {
    let similar = control.iter().filter(|other| steal::is_similar(window.steal, other.steal));
    similar.map(|other| other.p99_ms).reduce(f64::max).map(|worst_ms| window.p99_ms / worst_ms)
}

fn joined<T>(load: ScopedJoinHandle<'_, Result<T, Failure>>) -> Result<T, Failure> {
    load.join().unwrap_or_else(|_| Err(Failure::new("a load has panicked")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_is_compared_with_the_worst_control_window_of_similar_steal() {
        let window = |p99_ms, steal| Window { p50_ms: 1.0, p99_ms, steal };
        let control = [window(10.0, 0.0), window(20.0, 10.0), window(90.0, 60.0)];
        assert_eq!(ratio_at_similar_steal(&window(30.0, 5.0), &control), Some(1.5));
        assert_eq!(ratio_at_similar_steal(&window(30.0, 30.0), &control), None);
    }
}
