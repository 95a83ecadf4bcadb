//! The option `--wait` of `topic compact` and `cluster erase`, which start work that the nodes do in the background.

use std::time::Duration;

use clap::Args;
use quorate_model::period::parse_duration;
use tokio::time::{Instant, sleep};

use crate::failure::Failure;
use crate::terminal::notice;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The time between two reports of progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// A report of progress names at most this many of the partitions or nodes that aren't done.
const REPORTED_PARTS: usize = 5;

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
    /// `work` names the work in the error after a timeout.
    pub(crate) async fn until_done<T>(
        &self,
        work: &str,
        poll: impl AsyncFn() -> Result<Progress<T>, Failure>,
    ) -> Result<Option<T>, Failure> {
        let began = Instant::now();
        let mut reported = Instant::now();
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
                return Err(Failure::partial(format!("{work} isn't finished, and goes on: {}", pending.join("; "))));
            }
            if reported.elapsed() >= REPORT_INTERVAL {
                pending.iter().for_each(|part| notice!("{part}"));
                reported = Instant::now();
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
