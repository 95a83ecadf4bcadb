//! Reports of what a long procedure waits for, and the option `--wait` of `topic compact` and `cluster erase`.

use std::pin::pin;
use std::time::Duration;

use clap::Args;
use quorate_model::period::parse_duration;
use tokio::time::{Instant, sleep, timeout};

use crate::failure::Failure;
use crate::terminal::notice;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The time between two reports of progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// A report of progress names at most this many of the partitions or nodes that aren't done.
const REPORTED_PARTS: usize = 5;

/// Tells a polling loop when to report its progress.
pub(crate) struct ReportTimer {
    last: Instant,
}

impl ReportTimer {
    pub(crate) fn start() -> Self {
        Self { last: Instant::now() }
    }

    /// Returns true once in each [`REPORT_INTERVAL`].
    pub(crate) fn is_due(&mut self) -> bool {
        let is_due = self.last.elapsed() >= REPORT_INTERVAL;
        if is_due {
            self.last = Instant::now();
        }
        is_due
    }
}

/// Awaits `work`, and calls `report` once in each [`REPORT_INTERVAL`], also while a request of the work hangs.
pub(crate) async fn reporting<T>(work: impl Future<Output = T>, report: impl Fn()) -> T {
    let mut work = pin!(work);
    loop {
        match timeout(REPORT_INTERVAL, &mut work).await {
            Ok(result) => return result,
            Err(_) => report(),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Wait {
    /// Wait until it is done, and report the progress
    #[arg(long)]
    wait: bool,
    /// Stop waiting after this time, with exit code 3; the work goes on [default: no limit]
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = parse_duration)]
    wait_timeout: Option<Duration>,
}

/// The result of one poll.
pub(crate) struct Progress<T> {
    /// A description of each partition or node that isn't done. The work is finished when this is empty.
    pub(crate) pending: Vec<String>,
    pub(crate) result: T,
}

impl Wait {
    /// Polls until nothing is pending, and returns the last poll's result. Without `--wait`, returns `None` at once.
    /// The error after a timeout names the `work`, and the command that shows its progress.
    pub(crate) async fn until_done<T>(
        &self,
        work: &str,
        shown_by: &str,
        poll: impl AsyncFn() -> Result<Progress<T>, Failure>,
    ) -> Result<Option<T>, Failure> {
        let began = Instant::now();
        let mut report = ReportTimer::start();
        if !self.wait {
            return Ok(None);
        }
        loop {
            let Progress { mut pending, result } = poll().await?;
            if pending.is_empty() {
                return Ok(Some(result));
            }
            let others = pending.len().saturating_sub(REPORTED_PARTS);
            pending.truncate(REPORTED_PARTS);
            pending.extend((others > 0).then(|| format!("and {others} more")));
            if self.wait_timeout.is_some_and(|timeout| began.elapsed() >= timeout) {
                return Err(Failure::partial(format!("{work} isn't finished, and goes on: {}", pending.join("; ")))
                    .advise(format!("`{shown_by}` shows the progress")));
            }
            if report.is_due() {
                pending.iter().for_each(|part| notice!("{part}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn a_wait_is_reported_every_ten_seconds() {
        let reports = Cell::new(0);
        reporting(sleep(Duration::from_secs(35)), || reports.set(reports.get() + 1)).await;
        assert_eq!(reports.get(), 3);

        let mut timer = ReportTimer::start();
        assert!(!timer.is_due());
        sleep(Duration::from_secs(10)).await;
        assert!(timer.is_due() && !timer.is_due());
    }
}
