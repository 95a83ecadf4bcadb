//! Statistics of subscriptions, as text and JSON.

use crate::failure::Failure;
use crate::forecast::ShownForecast;
use crate::output::{Output, table};
use crate::values::counted;
use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_client::{Accuracy, Reason, SkippedTotals, Subscription, SubscriptionNumbers, Subscriptions};
use quorate_model::period::duration_text;
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum number of concurrent requests.
const CONCURRENT_REQUESTS: usize = 8;

/// Time between the two samples of `--rate`.
const RATE_PERIOD: Duration = Duration::from_secs(1);

/// The headings of [`Numbers::cells`].
const COLUMNS: [&str; 8] =
    ["backlog", "oldest", "in flight", "retrying", "acknowledged", "redelivered", "dead", "lost"];

/// A subscription's backlog and totals, as JSON.
#[derive(Serialize)]
pub(super) struct Status {
    #[serde(flatten)]
    numbers: Numbers,
    #[serde(skip_serializing_if = "Option::is_none")]
    acknowledged_per_second: Option<f64>,
    caught_up_in: ShownForecast,
    loses_messages_in: ShownForecast,
    /// Partitions whose leaders didn't answer: their numbers are missing.
    unavailable_partitions: Vec<u32>,
    partitions: Vec<PartitionRow>,
}

#[derive(Serialize)]
struct PartitionRow {
    partition: u32,
    /// The offset of the oldest unsettled message, or else `end_offset`. Absent if the leader didn't answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    position_offset: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_offset: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reached_limit: Option<LimitRow>,
    #[serde(flatten)]
    numbers: Numbers,
}

#[derive(Serialize)]
struct LimitRow {
    name: String,
    value: u64,
}

#[derive(Serialize)]
struct Numbers {
    backlog_messages: u64,
    #[serde(serialize_with = "accuracy_name")]
    accuracy: Accuracy,
    oldest_unacknowledged_seconds: Option<f64>,
    in_flight_messages: u64,
    delayed_messages: u64,
    acknowledged_total: u64,
    redelivered_total: u64,
    dead_lettered_total: u64,
    lost_total: u64,
    filtered_total: u64,
    expired_total: u64,
    cancelled_total: u64,
    dead_letters_waiting: u64,
    subscribers: u32,
    attempts: BTreeMap<String, u64>,
    /// Backlog by priority, the highest first.
    priorities: Vec<PriorityRow>,
    /// Whether some prioritised or delayed messages weren't counted.
    priorities_partial: bool,
}

#[derive(Serialize)]
struct PriorityRow {
    priority: u32,
    ready: u64,
    /// Delayed messages that aren't due yet.
    waiting: u64,
}

/// The status of one subscription in a list, as JSON.
#[derive(Serialize)]
struct ListRow {
    name: String,
    topic: String,
    #[serde(flatten)]
    status: Status,
}

fn accuracy_name<S: Serializer>(accuracy: &Accuracy, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(match *accuracy {
        Accuracy::AT_LEAST => "at_least",
        Accuracy::AT_MOST => "at_most",
        Accuracy::ESTIMATE => "estimate",
        _ => "exact",
    })
}

/// Fetches a subscription; with `rate`, also measures its acknowledgements per second.
pub(super) async fn fetch(
    subscriptions: &Subscriptions,
    name: &str,
    rate: bool,
) -> Result<(Subscription, Option<f64>), Failure> {
    let first = subscriptions.get(name).await?;
    let since = Instant::now();
    if !rate {
        return Ok((first, None));
    }
    tokio::time::sleep(RATE_PERIOD).await;
    let second = subscriptions.get(name).await?;
    let took = since.elapsed().as_secs_f64();
    Ok((second.clone(), Some(acknowledged_between(&first, &second) / took)))
}

/// Counts the acknowledgements between two samples. A partition that is missing from either sample is skipped, because
/// its whole total would otherwise count as new.
#[allow(clippy::cast_precision_loss)]
fn acknowledged_between(first: &Subscription, second: &Subscription) -> f64 {
    let totals = |subscription: &Subscription| -> BTreeMap<u32, u64> {
        let known = subscription.partition_status.iter();
        known.filter_map(|status| Some((status.partition, status.numbers.as_ref()?.acknowledged_total))).collect()
    };
    let before = totals(first);
    let more = totals(second).into_iter().filter_map(|(partition, now)| now.checked_sub(*before.get(&partition)?));
    more.sum::<u64>() as f64
}

/// Fetches the statistics of each subscription, and prints a row for each.
pub(super) async fn list(
    subscriptions: &Subscriptions,
    listed: &[Subscription],
    output: Output,
) -> Result<(), Failure> {
    let asked = stream::iter(listed).map(|subscription| async {
        match subscriptions.get(&subscription.name).await {
            // The subscription was deleted after it was listed.
            Err(error) if error.is(Reason::SubscriptionNotFound) => Ok(None),
            other => other.map(Some),
        }
    });
    let all: Vec<Option<Subscription>> = asked.buffered(CONCURRENT_REQUESTS).try_collect().await?;
    let rows: Vec<ListRow> = all.iter().flatten().map(ListRow::of).collect();
    let header = [&["name", "topic"], &COLUMNS[..]].concat();
    output.list(&header, &rows, ListRow::cells)
}

impl ListRow {
    fn of(subscription: &Subscription) -> Self {
        let status = Status::of(subscription, None);
        Self { name: subscription.name.clone(), topic: subscription.topic.clone(), status }
    }

    /// Formats the row. Counts that omit a partition are marked with `≥`.
    fn cells(&self) -> Vec<String> {
        let mark = if self.status.unavailable_partitions.is_empty() { "" } else { "≥" };
        let numbers = self.status.numbers.cells(mark);
        [self.name.clone(), self.topic.clone()].into_iter().chain(numbers).collect()
    }
}

impl Status {
    pub(super) fn of(subscription: &Subscription, rate: Option<f64>) -> Self {
        let (known, unknown): (Vec<_>, Vec<_>) =
            subscription.partition_status.iter().partition(|status| status.numbers.is_some());
        let partitions = known.into_iter().filter_map(|status| {
            let skipped = subscription.skipped.get(&status.partition).copied().unwrap_or_default();
            let progress = subscription.progress.get(&status.partition);
            Some(PartitionRow {
                partition: status.partition,
                position_offset: progress.map(|progress| progress.position_offset),
                end_offset: progress.map(|progress| progress.end_offset),
                reached_limit: progress
                    .and_then(|it| it.reached_limit.clone())
                    .map(|(name, value)| LimitRow { name, value }),
                numbers: Numbers::of(
                    status.numbers.as_ref()?,
                    skipped,
                    progress.map(|it| it.accuracy).unwrap_or_default(),
                ),
            })
        });
        Self {
            numbers: Numbers::of(&subscription.numbers(), subscription.skipped_totals(), subscription.accuracy()),
            caught_up_in: ShownForecast(subscription.forecast().caught_up_in),
            loses_messages_in: ShownForecast(subscription.forecast().loses_messages_in),
            acknowledged_per_second: rate,
            unavailable_partitions: unknown.into_iter().map(|status| status.partition).collect(),
            partitions: partitions.collect(),
        }
    }

    pub(super) fn text(&self) -> String {
        let Numbers { acknowledged_total, dead_letters_waiting, subscribers, attempts, .. } = &self.numbers;
        let priorities: Vec<String> = self.numbers.priorities.iter().map(PriorityRow::text).collect();
        let about = if self.numbers.priorities_partial { "about " } else { "" };
        let rate = self.acknowledged_per_second.map(|rate| format!(", {rate:.1} a second")).unwrap_or_default();
        let with = |(bound, count): (&String, &u64)| {
            let most = if bound == "more" { "more".to_owned() } else { format!("up to {bound}") };
            format!("{} with {most}", counted(*count, "message"))
        };
        let attempts: Vec<String> = attempts.iter().map(with).collect();

        let mut lines =
            vec![format!("acknowledged  {acknowledged_total}{rate}"), format!("subscribers   {subscribers}")];
        lines.push(format!("caught up     {}", self.caught_up_in));
        lines.push(format!("message loss  {}", self.loses_messages_in));
        lines.extend(self.partitions.iter().find_map(|row| {
            let name = &row.reached_limit.as_ref()?.name;
            let partition = row.partition;
            Some(format!("limit reached {name}, in partition {partition}; see `quorate diagnose backlog`"))
        }));

        let Numbers { filtered_total, expired_total, cancelled_total, .. } = self.numbers;
        let skipped = [("filtered out", filtered_total), ("expired", expired_total), ("cancelled", cancelled_total)];
        lines.extend(skipped.iter().filter(|(_, count)| *count > 0).map(|(name, count)| format!("{name:14}{count}")));
        if !priorities.is_empty() {
            lines.push(format!("by priority   {about}{}", priorities.join(", ")));
        }
        if !attempts.is_empty() {
            lines.push(format!("backlog by failed attempts: {}", attempts.join(", ")));
        }
        if *dead_letters_waiting > 0 {
            lines.push(format!("dead letters not yet published: {dead_letters_waiting}"));
        }

        let header = [&["partition"], &COLUMNS[..], &["position"]].concat();
        let position = |row: &PartitionRow| row.position_offset.map_or_else(|| "–".to_owned(), |it| it.to_string());
        let known =
            self.partitions.iter().map(|row| (row.partition, [row.numbers.cells(""), vec![position(row)]].concat()));
        let unknown = self.unavailable_partitions.iter().map(|partition| (*partition, vec!["no answer".to_owned()]));
        let mut rows: Vec<(u32, Vec<String>)> = known.chain(unknown).collect();
        rows.sort();
        let rows = rows.into_iter().map(|(partition, cells)| [vec![partition.to_string()], cells].concat());
        lines.extend([String::new(), table(&header, rows)]);
        lines.join("\n")
    }
}

impl Numbers {
    fn of(numbers: &SubscriptionNumbers, skipped: SkippedTotals, accuracy: Accuracy) -> Self {
        let bound = |bound: u32| if bound == u32::MAX { "more".to_owned() } else { bound.to_string() };
        let depths = numbers.depths.iter().rev();
        let priorities = depths.map(|(&priority, &(ready, waiting))| PriorityRow { priority, ready, waiting });
        Self {
            backlog_messages: numbers.backlog_messages,
            accuracy,
            oldest_unacknowledged_seconds: numbers.oldest_unacknowledged_age.map(|age| age.as_secs_f64()),
            in_flight_messages: numbers.in_flight_messages,
            delayed_messages: numbers.delayed_messages,
            acknowledged_total: numbers.acknowledged_total,
            redelivered_total: numbers.redelivered_total,
            dead_lettered_total: numbers.dead_lettered_total,
            lost_total: numbers.lost_total,
            filtered_total: skipped.filtered,
            expired_total: skipped.expired,
            cancelled_total: skipped.cancelled,
            dead_letters_waiting: numbers.dead_letters_waiting,
            subscribers: numbers.subscribers,
            attempts: numbers.attempts.iter().map(|(most, count)| (bound(*most), *count)).collect(),
            priorities: priorities.collect(),
            priorities_partial: numbers.depths_partial,
        }
    }

    /// Formats the cells under [`COLUMNS`]. `mark` is put before each count except the backlog, which has the sign of
    /// its own accuracy.
    fn cells(&self, mark: &str) -> Vec<String> {
        let age = |seconds: f64| {
            let whole = Duration::try_from_secs_f64(seconds).unwrap_or_default().as_secs();
            duration_text(Duration::from_secs(whole))
        };
        let sign = self.accuracy.sign();
        let no_age = if self.accuracy.may_be_more { "unknown" } else { "–" };
        let age = self.oldest_unacknowledged_seconds.map_or(no_age.to_owned(), |it| format!("{sign}{}", age(it)));
        let counts = [
            self.in_flight_messages,
            self.delayed_messages,
            self.acknowledged_total,
            self.redelivered_total,
            self.dead_lettered_total,
            self.lost_total,
        ];
        let counts = counts.map(|count| format!("{mark}{count}"));
        [format!("{sign}{}", self.backlog_messages), age].into_iter().chain(counts).collect()
    }
}

impl PriorityRow {
    fn text(&self) -> String {
        let waiting = if self.waiting > 0 { format!(" and {} scheduled", self.waiting) } else { String::new() };
        format!("{} with priority {}{waiting}", self.ready, self.priority)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_client::SubscriptionPartitionStatus;

    fn subscription(acknowledged: &[Option<u64>]) -> Subscription {
        let numbers = |total: u64| SubscriptionNumbers { acknowledged_total: total, ..Default::default() };
        let status = acknowledged
            .iter()
            .zip(0..)
            .map(|(total, partition)| SubscriptionPartitionStatus { partition, numbers: total.map(numbers) });
        let mut subscription = Subscription::default();
        subscription.partition_status = status.collect();
        subscription
    }

    #[test]
    fn the_ack_rate_includes_only_partitions_present_in_both_samples() {
        let first = subscription(&[Some(5), None, Some(9)]);
        let second = subscription(&[Some(8), Some(100), None]);
        assert!((acknowledged_between(&first, &second) - 3.0).abs() < f64::EPSILON);
    }

    #[test]
    fn status_marks_an_unavailable_partition_and_shows_totals_as_lower_bounds() {
        let subscription = subscription(&[Some(5), None]);
        let status = Status::of(&subscription, Some(2.0));
        let text = status.text();
        assert!(text.contains("acknowledged  5, 2.0 a second"), "{text}");
        assert!(text.lines().last().is_some_and(|line| line.starts_with('1') && line.contains("no answer")), "{text}");
        assert_eq!(ListRow::of(&subscription).cells()[6], "≥5");
    }
}
