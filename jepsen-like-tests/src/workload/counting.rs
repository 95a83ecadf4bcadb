//! Records the counters of subscriptions at the end of a run, for the conservation check.

use std::time::Duration;

use quorate_client::ClientError;
use tokio::time::{Instant, sleep};

use super::RunState;
use crate::history::{Action, Counters};

/// The counters must change at least once in this time until they are complete. It exceeds the longest delay of a
/// message, the ack deadline, and the time for which an ack is retried.
const TIMEOUT: Duration = Duration::from_secs(45);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The counters that a subscription must have in a partition, if the workload knows them.
pub(super) type Expect<'a> = &'a (dyn Fn(&str, u32) -> Option<Counters> + Sync);

/// Waits until these subscriptions of a topic have settled and counted all its messages, and records their counters.
pub(super) async fn record(course: &RunState, process: &str, topic: &str, subscriptions: &[&str], expect: Expect<'_>) {
    let mut last = Vec::new();
    let mut until = Instant::now() + TIMEOUT;
    while Instant::now() < until {
        if let Ok(Some((counted, is_complete))) = count(course, topic, subscriptions, expect).await {
            if counted != last {
                last = counted;
                until = Instant::now() + TIMEOUT;
            }
            if is_complete {
                break;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    if last.is_empty() {
        last.push(Action::Broken { what: format!("the status of the subscriptions of {topic} can't be read") });
    }
    last.into_iter().for_each(|counted| course.recorder().remark(process, counted));
}

/// The counters, and whether they are complete; `None` if a partition didn't answer.
async fn count(
    course: &RunState,
    topic: &str,
    subscriptions: &[&str],
    expect: Expect<'_>,
) -> Result<Option<(Vec<Action>, bool)>, ClientError> {
    let client = course.client()?;
    let mut statuses = Vec::new();
    for name in subscriptions {
        statuses.push((*name, client.subscriptions().get(*name).await?));
    }
    // Read last, so that the log start covers all lost messages.
    let logs = client.topics().get(topic).await?.partition_status;
    let mut counted = Vec::new();
    let mut is_complete = true;
    for (name, subscription) in statuses {
        for status in subscription.partition_status {
            let log = logs.iter().find(|log| log.partition == status.partition && !log.unavailable);
            let (Some(log), Some(numbers)) = (log, status.numbers) else { return Ok(None) };
            let partition = status.partition;
            let counters = Counters::of(&numbers, subscription.skipped[&status.partition]);
            is_complete &= counters.backlog + numbers.dead_letters_waiting == 0 && counters.sum() >= log.end_offset;
            let log = log.log_start_offset..log.end_offset;
            let expected = expect(name, partition);
            counted.push(Action::Counted { subscription: name.to_owned(), partition, log, counters, expected });
        }
    }
    Ok(Some((counted, is_complete)))
}
