//! Times each feature through each interface, beside a peer or the plain path, and prints the worst ratios last.
//!
//! `benches/survey/rows.txt` has the rows. Each side of a row is a process of a driver, which checks its results.

mod drivers;
pub mod rust_sdk;
mod servers;
mod table;

use crate::cluster::build_of;
use crate::failure::Failure;
use crate::figures::median;
use crate::machine;
use clap::Args;
use drivers::{Drivers, Sample};
use regex::Regex;
use servers::Servers;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Instant;
use table::{Comparison, Figure, Side};

/// The directory of the table and of the Go and Python drivers, from the root of the repository.
const DIRECTORY: &str = "benches/survey";

/// The length of the list of the worst ratios.
const WORST_ROWS: usize = 25;

/// Options of the survey.
#[derive(Debug, Args)]
pub struct Survey {
    /// Measure only the rows whose names match this regular expression, such as 'goal' or '^stores: go'
    #[arg(long, value_name = "PATTERN", default_value = "")]
    only: Regex,
    /// Print the names of the rows, and measure nothing
    #[arg(long)]
    list: bool,
    /// Multiplies each row's duration and number of messages; 0.05 only checks that the rows work
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// How often each row is measured. Its figures are the medians
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// The seconds after which one side of a row counts as hung
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    timeout: u64,
    /// Another table of rows
    #[arg(long, value_name = "FILE", default_value = "benches/survey/rows.txt")]
    rows: PathBuf,
    /// A Python that has the SDK, nats-py and Celery
    #[arg(long, value_name = "FILE", env = "SURVEY_PYTHON", default_value = "python3")]
    python: PathBuf,
    /// A directory with Kafka's jars in `libs`
    #[arg(long, value_name = "DIR", env = "KAFKA_HOME")]
    kafka_home: Option<PathBuf>,
}

/// The servers of one section of the table, and its samples by side and round. Rows share the sides that are equal.
struct Section<'a> {
    drivers: &'a Drivers<'a>,
    servers: Servers<'a>,
    samples: BTreeMap<(&'a Side, u32), Result<Sample, Failure>>,
}

/// A printed row.
struct Finding<'a> {
    comparison: &'a Comparison,
    /// `None` if a side has failed.
    ratio: Option<f64>,
    line: String,
}

impl Survey {
    /// Measures and prints each row, and then the failed and the worst ones again.
    ///
    /// # Errors
    /// If the table is malformed, the Go driver can't be built, or a row has failed.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        let text = std::fs::read_to_string(&self.rows);
        let text = text.map_err(|error| Failure::new(format!("{}: {error}", self.rows.display())))?;
        let mut comparisons = table::parse(&text)?;
        comparisons.retain(|comparison| self.only.is_match(&comparison.name));
        if comparisons.is_empty() {
            return Err(Failure::new(format!("no row matches {}; --list prints their names", self.only)));
        }
        if self.list {
            comparisons.iter().for_each(|comparison| println!("{}", comparison.name));
            return Ok(());
        }

        println!("{}. {}\n", build_of(quorate)?, machine::describe(&std::env::temp_dir())?);
        let drivers = Drivers::build(self, quorate).await?;
        let began = Instant::now();
        let mut findings = Vec::new();
        print_header();
        for rows in comparisons.chunk_by(|row, next| row.section == next.section) {
            let servers = Servers::new(quorate, self.kafka_home.as_deref());
            let mut section = Section { drivers: &drivers, servers, samples: BTreeMap::new() };
            for comparison in rows {
                let finding = section.compare(comparison, self.rounds).await;
                println!("{}", finding.line);
                findings.push(finding);
            }
        }
        println!("\n{} rows in {:.0?}", findings.len(), began.elapsed());
        summarise(findings)
    }
}

impl<'a> Section<'a> {
    async fn compare(&mut self, comparison: &'a Comparison, rounds: u32) -> Finding<'a> {
        let mut samples = [Vec::new(), Vec::new()];
        for round in 0..rounds {
            // Alternates the order, so that a drift of the machine's speed favours neither side.
            for index in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
                samples[index].push(self.sample(&comparison.sides[index], round).await);
            }
        }
        let [ours, beside] = samples.map(|side| side.into_iter().collect::<Result<Vec<Sample>, Failure>>());
        let mut ratio = None;
        if let Ok(ours) = &ours
            && let Ok(beside) = &beside
        {
            let figure = |sample: &Sample| sample.figure(comparison.figure);
            let ratios = ours.iter().zip(beside).map(|(ours, beside)| figure(ours) / figure(beside));
            ratio = Some(median(&Vec::from_iter(ratios)));
        }
        let shown = ratio.map_or_else(|| "FAILED".to_owned(), |ratio| format!("{ratio:.3}"));
        let line = format!("| {} | {shown} | {} | {} |", comparison.name, cell(ours), cell(beside));
        Finding { comparison, ratio, line }
    }

    async fn sample(&mut self, side: &'a Side, round: u32) -> Result<Sample, Failure> {
        if let Some(sample) = self.samples.get(&(side, round)) {
            return sample.clone();
        }
        let sample = self.drivers.run(side, self.servers.get(side.servers()).await?).await;
        // A failed load may have left work behind.
        if sample.is_err() || side.servers() == servers::UNUSED {
            self.servers.stop(side.servers());
        }
        self.samples.insert((side, round), sample.clone());
        sample
    }
}

impl Finding<'_> {
    /// How many times worse the row is than its goal, or than its other side if it has no goal.
    fn shortfall(&self) -> f64 {
        let ratio = self.ratio.unwrap_or(f64::NAN) / self.comparison.goal.unwrap_or(1.0);
        match self.comparison.figure {
            Figure::Rate => ratio.recip(),
            Figure::ServersCpu | Figure::ClientCpu => ratio,
        }
    }
}

fn print_header() {
    println!("| row | ratio | operations/s, servers' µs, client's µs | beside |\n|---|--:|---|---|");
}

fn cell(samples: Result<Vec<Sample>, Failure>) -> String {
    let samples = match samples {
        Ok(samples) => samples,
        Err(failure) => return failure.to_string().replace('\n', " "),
    };
    let figures = [Figure::Rate, Figure::ServersCpu, Figure::ClientCpu].map(|figure| {
        let value = median(&Vec::from_iter(samples.iter().map(|sample| sample.figure(figure))));
        format!("{value:.digits$}", digits = usize::from(value < 100.0))
    });
    figures.join(", ")
}

fn summarise(findings: Vec<Finding<'_>>) -> Result<(), Failure> {
    let (mut measured, failed): (Vec<_>, Vec<_>) = findings.into_iter().partition(|row| row.ratio.is_some());
    measured.retain(|row| row.shortfall() > 1.0);
    measured.sort_by(|row, other| other.shortfall().total_cmp(&row.shortfall()));
    let (missed, mut worst): (Vec<_>, Vec<_>) = measured.into_iter().partition(|row| row.comparison.goal.is_some());
    worst.truncate(WORST_ROWS);
    for (title, rows) in [("Failed", &failed), ("Missed goals", &missed), ("Worst ratios without a goal", &worst)] {
        if !rows.is_empty() {
            println!("\n{title}:\n");
            print_header();
            rows.iter().for_each(|row| println!("{}", row.line));
        }
    }
    match failed.len() {
        0 => Ok(()),
        count => Err(Failure::new(format!("{count} of the rows have failed"))),
    }
}
