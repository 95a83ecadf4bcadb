//! Runs the same loads alternately on two clusters: an older version and this one, or an open and a closed cluster.
//! Prints ratios, because absolute results depend on the machine and its other work.
//!
//! Each run has a new cluster, so that none pays for the cleanup of another.

use crate::cluster::{Cluster, build_of};
use crate::disk;
use crate::failure::Failure;
use crate::figures::{markdown, median, percentile};
use crate::loads::{self, Load, MESSAGE_BYTES};
use crate::pauses::PauseMeter;
use crate::steal::{self, StealMeter};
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

/// One of the two kinds of cluster that are compared.
#[derive(Clone, Copy)]
struct Side<'a> {
    name: &'static str,
    quorate: &'a Path,
    /// The options of `quorate dev`.
    options: &'static [&'static str],
}

/// The figures of one run.
#[derive(Clone, Copy, Default)]
struct Sample {
    /// The processor time of all nodes for each message.
    processor_us: f64,
    rate: f64,
    /// The messages per second that bare synced writes stored just before the run, if the disk may limit the load.
    disk_rate: Option<f64>,
    /// `None` for a load without a latency.
    p50_ms: Option<f64>,
    p95_ms: Option<f64>,
    paused: f64,
    steal: f64,
}

/// A row of the table, for each load that has this figure.
struct Figure {
    name: &'static str,
    digits: usize,
    value: fn(&Sample) -> Option<f64>,
    ratio: Ratio,
}

/// The rounds from which a figure's ratio is taken.
#[derive(Clone, Copy)]
enum Ratio {
    AllRounds,
    /// Steal time moves a latency more than most changes of the code do.
    RoundsWithSimilarSteal,
    /// The figure describes the machine, and has no ratio.
    Omitted,
}

const fn figure(name: &'static str, digits: usize, ratio: Ratio, value: fn(&Sample) -> Option<f64>) -> Figure {
    Figure { name, digits, value, ratio }
}

const FIGURES: [Figure; 7] = [
    figure("nodes' µs per message", 1, Ratio::AllRounds, |sample| Some(sample.processor_us)),
    figure("messages/s", 0, Ratio::AllRounds, |sample| Some(sample.rate)),
    figure("messages/s of bare synced writes", 0, Ratio::Omitted, |sample| sample.disk_rate),
    figure("p50 ms", 2, Ratio::RoundsWithSimilarSteal, |sample| sample.p50_ms),
    figure("p95 ms", 2, Ratio::RoundsWithSimilarSteal, |sample| sample.p95_ms),
    figure("% of the time paused", 1, Ratio::Omitted, |sample| sample.p50_ms.and(Some(sample.paused))),
    figure(steal::COLUMN, 0, Ratio::Omitted, |sample| Some(sample.steal)),
];

impl Compare {
    /// Measures and prints a table.
    ///
    /// # Errors
    /// If a cluster can't be started, or a load fails.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        let sides: [Side<'_>; 2] = match &self.before {
            Some(before) => {
                println!("before: {}\nnow: {}\n", build_of(before)?, build_of(quorate)?);
                [Side { name: "before", quorate: before, options: &[] }, Side { name: "now", quorate, options: &[] }]
            }
            None => {
                println!("{}\n", build_of(quorate)?);
                [Side { name: "open", quorate, options: &[] }, Side { name: "closed", quorate, options: &["--secure"] }]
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

        let [before, now] = sides.map(|side| side.name);
        let ratio = format!("{now} / {before}, median (min–max)");
        println!("{}", markdown(&["load", "figure", before, now, &ratio], &rows));
        Ok(())
    }

    fn measure(&self, load: &Load, side: Side<'_>) -> Result<Sample, Failure> {
        let disk_rate = match load.may_saturate_disk() {
            true => Some(disk::replicated_bytes_per_second(&std::env::temp_dir())? / MESSAGE_BYTES as f64),
            false => None,
        };
        let cluster = Cluster::start_with(side.quorate, 3, side.options)?;
        load.prepare(&cluster, self.seconds.into())?;

        let before = cluster.processor_time()?;
        let pauses = PauseMeter::start();
        let steal_meter = StealMeter::start();
        let began = Instant::now();
        let outcome = load.run(&cluster, self.seconds.into())?;
        let elapsed = began.elapsed();
        let steal = steal_meter.percent();
        let paused = pauses.stop();
        let used = cluster.processor_time()?.saturating_sub(before);

        let report = &outcome.report;
        let latency = report.get("end_to_end_ms").unwrap_or(&report["latency_ms"]);
        Ok(Sample {
            processor_us: used.as_secs_f64() * 1e6 / outcome.messages,
            rate: report["messages_per_second"].as_f64().unwrap_or(outcome.messages / elapsed.as_secs_f64()),
            disk_rate,
            p50_ms: latency["p50"].as_f64(),
            p95_ms: latency["p95"].as_f64(),
            paused,
            steal,
        })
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
    let mut rows = Vec::new();
    for figure in &FIGURES {
        let values = |runs: &[Sample]| runs.iter().map(figure.value).collect::<Option<Vec<f64>>>();
        let Some(before) = values(&samples[0]) else { continue };
        let Some(now) = values(&samples[1]) else { continue };

        let about = if rows.is_empty() { load.about } else { "" };
        let cell = |values: &[f64]| format!("{:.digits$}", median(values), digits = figure.digits);
        let ratio = ratio_cell(figure, samples);
        rows.push(vec![about.to_owned(), figure.name.to_owned(), cell(&before), cell(&now), ratio]);
    }
    rows
}

/// The median and the range of the rounds' ratios.
fn ratio_cell(figure: &Figure, samples: &[Vec<Sample>; 2]) -> String {
    let mut ratios = Vec::new();
    for (before, now) in samples[0].iter().zip(&samples[1]) {
        match figure.ratio {
            Ratio::Omitted => return String::new(),
            Ratio::RoundsWithSimilarSteal if !steal::is_similar(before.steal, now.steal) => {}
            _ => ratios.extend((figure.value)(now).zip((figure.value)(before)).map(|(now, before)| now / before)),
        }
    }

    if ratios.is_empty() {
        return "no round with similar steal".to_owned();
    }
    format!("{:.2} ({:.2}–{:.2})", median(&ratios), percentile(&ratios, 0.0), percentile(&ratios, 1.0))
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
        let runs = |rates: [f64; 3]| Vec::from(rates.map(|rate| Sample { rate, ..Sample::default() }));
        let rows = rows_of(&LOADS[0], &[runs([100.0, 200.0, 300.0]), runs([150.0, 200.0, 150.0])]);
        assert_eq!(rows[1], ["", "messages/s", "200", "150", "1.00 (0.50–1.50)"]);
    }

    #[test]
    fn latencies_are_compared_only_in_rounds_with_similar_steal() {
        let run = |p50_ms, steal| Sample { p50_ms: Some(p50_ms), steal, ..Sample::default() };
        let ratio = |samples: [Vec<Sample>; 2]| rows_of(&LOADS[2], &samples)[2][4].clone();

        let samples = [vec![run(1.0, 5.0), run(1.0, 5.0)], vec![run(2.0, 10.0), run(9.0, 60.0)]];
        assert_eq!(ratio(samples), "2.00 (2.00–2.00)");
        assert_eq!(ratio([vec![run(1.0, 5.0)], vec![run(9.0, 60.0)]]), "no round with similar steal");
    }
}
