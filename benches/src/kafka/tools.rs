//! Runs Kafka's command-line tools, and parses the reports of its load tools.

use super::brokers::java;
use crate::failure::Failure;
use std::path::Path;
use std::process::Stdio;

/// The tools, and the cluster that they connect to.
pub(super) struct Tools<'a> {
    pub(super) home: &'a Path,
    pub(super) servers: &'a [String],
}

impl Tools<'_> {
    /// Runs a class of `org.apache.kafka.tools`, and returns its standard output. Spaces separate the arguments.
    pub(super) async fn run(&self, class: &str, arguments: &str) -> Result<String, Failure> {
        let mut command = tokio::process::Command::from(java(self.home, &format!("org.apache.kafka.tools.{class}")));
        command.arg("--bootstrap-server").arg(self.servers.join(",")).args(arguments.split_whitespace());
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await?;
        let [printed, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        match output.status.success() {
            true => Ok(printed.into_owned()),
            false => Err(Failure::new(format!("{class} failed:\n{printed}{errors}"))),
        }
    }
}

/// Returns the records per second after the warm-up from the report of `ProducerPerformance`. `None` unless at least
/// `records` were acknowledged after it: the tool succeeds even if records fail.
pub(super) fn produced_per_second(report: &str, records: u32) -> Option<f64> {
    let (count, rest) = report.lines().rev().find_map(|line| line.split_once(" steady state records sent, "))?;
    (count.parse::<u32>().ok()? >= records).then(|| rest.split(' ').next()?.parse().ok())?
}

/// Returns the records per second from the column `rate` of a consumer's report. `None` unless at least `records` were
/// read: the tools succeed after a timeout.
pub(super) fn consumed_per_second(report: &str, records: u32, rate: &str) -> Option<f64> {
    let mut lines = report.lines().skip_while(|line| !line.starts_with("start.time"));
    let names = lines.next()?;
    let values = lines.next()?;
    let field = |name: &str| names.split(", ").zip(values.split(", ")).find(|it| it.0 == name)?.1.parse::<f64>().ok();
    (field("data.consumed.in.nMsg")? >= f64::from(records)).then(|| field(rate))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_producers_rate_excludes_the_warm_up_and_needs_all_records() {
        let report = "300 records sent, 100.5 records/sec (0.10 MB/sec), 9.00 ms avg latency.\n\
                      200 steady state records sent, 150.25 records/sec (0.15 MB/sec), 5.00 ms avg latency.\n";
        assert_eq!([200, 201].map(|records| produced_per_second(report, records)), [Some(150.25), None]);
    }

    #[test]
    fn the_consumers_rate_excludes_the_rebalance_and_needs_all_records() {
        let report = "start.time, data.consumed.in.nMsg, nMsg.sec, fetch.nMsg.sec\n12:00:00:000, 300, 75.0, 300.5\n";
        assert_eq!(
            [300, 301].map(|records| consumed_per_second(report, records, "fetch.nMsg.sec")),
            [Some(300.5), None]
        );
    }
}
