//! Runs the same loads alternately on two clusters: an older version and this one, or an open and a closed cluster.
//! Prints ratios, because absolute results depend on the machine and its other work.
//!
//! Each run has a new cluster, so that none pays for the cleanup of another.

use crate::cluster::{Cluster, build_of};
use crate::failure::Failure;
use crate::figures::{markdown, median, percentile};
use crate::loads::{self, Load};
use crate::pauses::PauseMeter;
use clap::Args;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

/// Options of the comparison.
#[derive(Debug, Args)]
pub struct Compare {
    /// The `quorate` binary of an older version
    #[arg(long, value_name = "FILE", required_unless_present = "secure")]
    before: Option<PathBuf>,
    /// Compare a closed cluster with an open one of the same version
    #[arg(long, conflicts_with = "before")]
    secure: bool,
    /// How often each load is measured on each cluster
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// The size of each run, in seconds on two processors
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=600))]
    seconds: u32,
    /// Measure only these loads, such as batched,single
    #[arg(long, value_delimiter = ',', value_name = "LOADS")]
    only: Vec<String>,
}

/// One of the two kinds of cluster: its name, its binary, and the options of `quorate dev`.
type Side<'a> = (&'static str, &'a Path, &'static [&'static str]);

/// The name of each figure, and its decimals.
const FIGURES: [(&str, usize); 5] =
    [("nodes' µs per message", 1), ("messages/s", 0), ("p50 ms", 2), ("p95 ms", 2), ("% of the time paused", 1)];

/// The [`FIGURES`] of one run. A load without a latency has only the first two.
type Sample = Vec<f64>;

impl Compare {
    /// Measures and prints a table.
    ///
    /// # Errors
    /// If a cluster can't be started, or a load fails.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        let sides: [Side<'_>; 2] = match &self.before {
            Some(before) => {
                println!("before: {}\nnow: {}\n", build_of(before)?, build_of(quorate)?);
                [("before", before, &[]), ("now", quorate, &[])]
            }
            None => {
                println!("{}\n", build_of(quorate)?);
                [("open", quorate, &[]), ("closed", quorate, &["--secure"])]
            }
        };
        let mut rows = Vec::new();
        for load in loads::selected(&self.only)?.into_iter().filter(|load| load.uses_sdk() || !self.secure) {
            if let Some((before, command)) = self.before.as_ref().zip(load.arguments().first())
                && let Some(option) = unknown_option(load, &help_of(before, command)?)
            {
                eprintln!("{}: left out, because the older version has no {option}", load.name);
                continue;
            }
            let mut samples = [Vec::new(), Vec::new()];
            for round in 0..self.rounds {
                // Alternates the order, so that a drift of the machine's speed favours neither side.
                for side in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
                    samples[side].push(self.measure(load, sides[side])?);
                    // Lets Ctrl-C stop the run.
                    tokio::task::yield_now().await;
                }
            }
            eprintln!("{}: measured", load.name);
            rows.extend(rows_of(load, &samples));
        }
        let [before, now] = sides.map(|(name, ..)| name);
        let ratio = format!("{now} / {before}, median (min–max)");
        println!("{}", markdown(&["load", "figure", before, now, &ratio], &rows));
        Ok(())
    }

    fn measure(&self, load: &Load, (_, quorate, options): Side<'_>) -> Result<Sample, Failure> {
        let cluster = Cluster::start_with(quorate, 3, options)?;
        load.prepare(&cluster, self.seconds.into())?;
        let (before, pauses, began) = (cluster.processor_time()?, PauseMeter::start(), Instant::now());
        let outcome = load.run(&cluster, self.seconds.into())?;
        let (elapsed, paused) = (began.elapsed(), pauses.stop());
        let used = cluster.processor_time()?.saturating_sub(before);
        let report = &outcome.report;
        let rate = report["messages_per_second"].as_f64().unwrap_or(outcome.messages / elapsed.as_secs_f64());
        let mut sample = vec![used.as_secs_f64() * 1e6 / outcome.messages, rate];
        let latency = report.get("end_to_end_ms").unwrap_or(&report["latency_ms"]);
        if let Some((p50, p95)) = latency["p50"].as_f64().zip(latency["p95"].as_f64()) {
            sample.extend([p50, p95, paused]);
        }
        Ok(sample)
    }
}

/// The help text of a `quorate bench` command.
fn help_of(quorate: &Path, command: &str) -> Result<String, Failure> {
    let output = Command::new(quorate).args(["bench", command, "--help"]).output()?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The first option of a load that a version's help text doesn't list.
fn unknown_option(load: &Load, help: &str) -> Option<&'static str> {
    let is_listed = |option: &str| help.split_whitespace().any(|word| word == option);
    let mut arguments = load.arguments().into_iter().chain(["--topic"]);
    arguments.find(|argument| argument.starts_with("--") && !is_listed(argument))
}

/// One row for each figure that all runs have.
fn rows_of(load: &Load, samples: &[Vec<Sample>; 2]) -> Vec<Vec<String>> {
    let count = samples.iter().flatten().map(Vec::len).min().unwrap_or(0);
    let row = |(index, (name, digits)): (usize, (&str, usize))| {
        let [before, now] = samples.each_ref().map(|runs| Vec::from_iter(runs.iter().map(|sample| sample[index])));
        let ratios: Vec<f64> = before.iter().zip(&now).map(|(before, now)| now / before).collect();
        let ratio = format!("{:.2} ({:.2}–{:.2})", median(&ratios), percentile(&ratios, 0.0), percentile(&ratios, 1.0));
        let [before, now] = [before, now].map(|figures| format!("{:.digits$}", median(&figures)));
        let about = if index == 0 { load.about } else { "" };
        vec![about.to_owned(), name.to_owned(), before, now, if name.starts_with('%') { String::new() } else { ratio }]
    };
    FIGURES.into_iter().enumerate().take(count).map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::loads::LOADS;

    #[test]
    fn a_benchmark_reports_the_option_that_an_older_binary_lacks() {
        assert_eq!(unknown_option(&LOADS[1], "--topic --publishers <COUNT> --payload-file <FILE>"), Some("--payload"));
        assert_eq!(unknown_option(&LOADS[1], "--topic --publishers <COUNT> --payload <KIND>"), None);
    }

    #[test]
    fn a_comparison_row_shows_both_medians_and_the_ratios_per_round() {
        let runs = |rates: [f64; 3]| Vec::from(rates.map(|rate| vec![1.0, rate]));
        let rows = rows_of(&LOADS[0], &[runs([100.0, 200.0, 300.0]), runs([150.0, 200.0, 150.0])]);
        assert_eq!(rows[1..], [["", "messages/s", "200", "150", "1.00 (0.50–1.50)"]]);
    }
}
