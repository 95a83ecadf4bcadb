//! Metrics of queues, compaction and erasure. Most have no label for the topic: `quorate diagnose` names it.

use prometheus::{IntCounter, Registry};
use quorate_proto::v1::CleanupStatus;

use super::{MetricFactory, encode, gauge_value};

/// The values of the label `reason`.
const REASONS: [&str; 12] = [
    "subscription",
    "snapshot",
    "transaction",
    "replica",
    "deduplication",
    "lag",
    "disk",
    "paused",
    "turn",
    "tier",
    "import",
    "failure",
];

/// The values of the label `reason` for queues.
const QUEUE_REASONS: [&str; 3] = ["no_subscription", "snapshot", "subscription"];

/// The fewest bytes that a partition of a queue must keep to count as blocked, as in `quorate diagnose`.
const BLOCKED_BYTES_MIN: u64 = 64 << 20;

pub(crate) struct CleanupMetrics {
    pub(crate) copied_bytes: IntCounter,
    pub(crate) finished: IntCounter,
    pub(crate) failed: IntCounter,
}

impl CleanupMetrics {
    pub(super) fn new(make: &MetricFactory<'_>) -> Result<Self, prometheus::Error> {
        Ok(Self {
            copied_bytes: make.counter(
                "rewrite_copied_bytes_total",
                "Bytes of messages that this node has copied for compaction and erasure.",
            )?,
            finished: make
                .counter("rewrites_finished_total", "Rewrites of a partition's log that this node has finished.")?,
            failed: make.counter(
                "rewrites_failed_total",
                "Rewrites that this node has aborted because their copies were wrong.",
            )?,
        })
    }
}

/// The work that the last erasure has still left to do on this node.
#[derive(Clone, Copy)]
pub(crate) struct ErasureFigures {
    pub(crate) is_pending: bool,
    pub(crate) uncompacted_replicas: u64,
    pub(crate) unused_blobs: u64,
}

/// Whether a partition of a queue keeps enough of its `bytes` to count as blocked. The jobs that a subscription needs
/// don't count, because they are its backlog.
fn is_blocked_queue(status: &CleanupStatus, bytes: u64) -> bool {
    let kept_bytes = if status.blocked_by == "subscription" { status.held_bytes } else { bytes };
    kept_bytes >= BLOCKED_BYTES_MIN
}

/// Renders the metrics of queues, rewrites, erasure and the tier. Both slices have one entry for each partition that
/// this node leads: its status, and if it belongs to a queue, the queue's name and the partition's size.
pub(crate) fn render(
    led: &[CleanupStatus],
    queues: &[Option<(&str, u64)>],
    erasure: ErasureFigures,
) -> Result<String, prometheus::Error> {
    let registry = Registry::new();
    let make = MetricFactory { registry: &registry };

    let count = |is: &dyn Fn(&CleanupStatus) -> bool| gauge_value(led.iter().filter(|it| is(it)).count());
    make.gauge("queue_full_partitions", "Partitions of queues, led by this node, that refuse publishers.")?
        .set(count(&|it| it.full));
    let help = "Partitions led by this node that no longer rewrite their log, because the copies were wrong twice.";
    make.gauge("rewrite_stopped_partitions", help)?.set(count(&|it| it.activity == "failed"));
    let help = "Partitions led by this node whose rewrite has begun and isn't finished.";
    make.gauge("rewriting_partitions", help)?.set(count(&|it| !["", "failed"].contains(&it.activity.as_str())));
    let help = "Bytes that were appended since the last compaction, in the compacted partitions that this node leads.";
    make.gauge("uncompacted_bytes", help)?.set(gauge_value(led.iter().map(|it| it.uncompacted_bytes).sum::<u64>()));

    let help = "The longest time for which a rewrite in a partition led by this node has waited, by what it waits for.";
    let blocked = make.gauges("rewrite_blocked_seconds", help, &["reason"])?;
    for reason in REASONS {
        let waiting = led.iter().filter(|it| it.activity == "waiting" && it.blocked_by == reason);
        blocked
            .with_label_values(&[reason])
            .set(waiting.filter_map(|it| Some(it.blocked_for?.seconds)).max().unwrap_or(0));
    }

    let of_queues = || led.iter().zip(queues).filter_map(|(status, queue)| Some((status, (*queue)?)));
    let help = "The longest time for which a queue's partition led by this node couldn't free 64 MiB or more.";
    let blocked = make.gauges("queue_blocked_seconds", help, &["reason"])?;
    for reason in QUEUE_REASONS {
        let waiting = of_queues()
            .filter(|(it, (_, bytes))| is_blocked_queue(it, *bytes))
            .map(|(it, _)| it)
            .filter(|it| it.blocked_by == reason);
        blocked
            .with_label_values(&[reason])
            .set(waiting.filter_map(|it| Some(it.blocked_for?.seconds)).max().unwrap_or(0));
    }

    make.gauge("erasure_pending", "1 while this node's files may hold messages that the last erasure covers.")?
        .set(erasure.is_pending.into());
    let help = "Replicas on this node in which the last erasure may have left replaced values.";
    make.gauge("erasure_uncompacted_replicas", help)?.set(gauge_value(erasure.uncompacted_replicas));
    let help = "Blobs that no message named at the last erasure, and that are still stored. One node counts them.";
    make.gauge("erasure_unused_blobs", help)?.set(gauge_value(erasure.unused_blobs));

    let help = "Jobs of a queue that nobody has handled, and that no subscription takes.";
    let waiting = make.gauges("topic_unhandled_messages", help, &["topic"])?;
    let help = "Partitions led by this node that have such jobs.";
    let reported = make.gauges("topic_unhandled_reported_partitions", help, &["topic"])?;
    for (status, (topic, _)) in of_queues() {
        let unhandled = status.unhandled.unwrap_or_default();
        waiting.with_label_values(&[topic]).add(gauge_value(unhandled.messages));
        reported.with_label_values(&[topic]).add(unhandled.reported.into());
    }

    super::tier::of_led(&make, &Vec::from_iter(led.iter().filter_map(|it| it.tier.as_ref())))?;
    encode(&registry)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the metric shows a partition of a queue that has waited for two hours.
    fn is_shown(reason: &str, bytes: u64, held_bytes: u64) -> bool {
        let blocked_for = Some(prost_types::Duration { seconds: 7_200, nanos: 0 });
        let status = CleanupStatus { blocked_by: reason.to_owned(), blocked_for, held_bytes, ..Default::default() };
        let erasure = ErasureFigures { is_pending: false, uncompacted_replicas: 0, unused_blobs: 0 };
        let text = render(&[status], &[Some(("jobs", bytes))], erasure).expect("the metrics are valid");
        text.contains(&format!("queue_blocked_seconds{{reason=\"{reason}\"}} 7200"))
    }

    #[test]
    fn a_queue_counts_as_blocked_once_it_keeps_64_mib_besides_its_backlog() {
        for reason in ["no_subscription", "snapshot"] {
            assert!(is_shown(reason, BLOCKED_BYTES_MIN, 0), "{reason}");
            assert!(!is_shown(reason, BLOCKED_BYTES_MIN - 1, 0), "{reason}");
        }
        assert!(is_shown("subscription", 2 * BLOCKED_BYTES_MIN, BLOCKED_BYTES_MIN));
        assert!(!is_shown("subscription", 2 * BLOCKED_BYTES_MIN, BLOCKED_BYTES_MIN - 1));
    }
}
