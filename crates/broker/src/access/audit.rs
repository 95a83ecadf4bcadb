//! Publishes the audit log: the leader of the metadata group appends pending events to the topic `_audit`, in order.
//! Publishing is idempotent, also across leaders.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use quorate_model::period::rfc3339_millis;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{
    AUDIT_TOPIC, AppendRejected, AuditEvent, AuditNote, AuditedCommand, ClusterMap, Codec, MetaCommand, ProducerId,
    ProducerStamp, Record, RecordBatchBuilder, Retention, TopicName,
};
use serde_json::json;
use tracing::warn;

use crate::access::activity::AuditedAction;
use crate::access::control::AccessControl;
use crate::access::refusals::Attempt;
use crate::log::append::Append;
use crate::log::rules::{Origin, TopicRules};
use crate::platform::background::{Background, Next, report};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{PEER_CALL_TIMEOUT, REQUEST_TIME_MAX};
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::map::LeadersMaps;

/// The pause before the events are published again after a failure.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// How often refused attempts are reported.
const REPORT_EVERY: Duration = Duration::from_secs(60);

/// How long events are kept.
const KEPT_MS: u64 = 90 * 24 * 3_600_000;

/// The producer id under which every leader publishes, so that the partition recognises an event that is sent twice.
const PRODUCER: ProducerId = ProducerId::new(1);

/// Publishes events while this node leads the metadata group, for as long as it runs.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    let mut maps = LeadersMaps::new(&cluster);
    loop {
        let map = maps.next().await;
        let result = publish(&cluster, &map).await;
        report("", &result);
        if result.is_err() {
            tokio::time::sleep(FAILURE_PAUSE).await;
        }
    }
}

pub(crate) fn start_counts(tasks: &Background, cluster: &Arc<Cluster>, access: &Arc<AccessControl>) {
    let context = (Arc::clone(cluster), Arc::clone(access));
    tasks.repeat("audit_counts", REPORT_EVERY, context, |(cluster, access), (): &mut ()| {
        Box::pin(report_attempts(cluster, access))
    });
}

/// Once a minute, records in the audit log the sources of invalid credentials, and the callers that tried to change
/// access without permission. Also reports the counts of frequent operations.
async fn report_attempts(cluster: &Cluster, access: &AccessControl) -> Next {
    let mut missing = 0;
    for (Attempt { address, caller, permission, name }, count) in access.refusals.take_attempts() {
        let (action, refused) = if permission.is_empty() {
            ("access.login", "unknown or expired key, token or certificate, or wrong password".to_owned())
        } else {
            ("access.change", format!("{permission} is missing"))
        };
        let detail = format!("{count} requests within {} s at node {}", REPORT_EVERY.as_secs(), cluster.node);
        let note = MetaCommand::Note(AuditNote { action: action.to_owned(), name, detail, refused });
        let asked = AuditedCommand::new(caller, address, cluster.env.wall_clock_ms(), &note);
        let noted = cluster.change(&MetaCommand::AuditedCommand(asked), Deadline::after(PEER_CALL_TIMEOUT)).await;
        missing += u64::from(noted.is_err());
    }

    for (activity, count) in access.activity.take() {
        let AuditedAction { caller, address, action, name } = activity.clone();
        let detail = format!("{count} more at node {}", cluster.node);
        let note = MetaCommand::Note(AuditNote { action: action.to_owned(), name, detail, refused: String::new() });
        let asked = AuditedCommand::new(caller, address, cluster.env.wall_clock_ms(), &note);
        if cluster.change(&MetaCommand::AuditedCommand(asked), Deadline::after(PEER_CALL_TIMEOUT)).await.is_err() {
            access.activity.count(activity, count);
        }
    }

    if missing > 0 {
        warn!(missing, "events of refused attempts are missing in the audit log: it can't be written");
    }
    Next::after(REPORT_EVERY)
}

/// Appends the map's pending events to the audit topic, and then records that they are published. Creates the topic for
/// the first event.
async fn publish(cluster: &Cluster, map: &ClusterMap) -> Result<(), ApiError> {
    let Some(topic) = map.topic(AUDIT_TOPIC) else {
        return if map.audit.is_empty() { Ok(()) } else { create_topic(cluster).await };
    };
    cluster.follow_nodes(map, topic).await?;
    let partition = Partition::of(topic, 0)?;
    let mut next = None;
    for (number, event) in map.audit.events() {
        let sent = append(cluster, &partition, number, event).await;
        if let Err(error) = sent {
            // After partial success, record the progress so that those events aren't published again.
            if next.is_none() {
                return Err(error);
            }
            break;
        }
        next = Some(number + 1);
    }
    let Some(next) = next else { return Ok(()) };
    cluster.change(&MetaCommand::AuditPublished { next }, Deadline::after(PEER_CALL_TIMEOUT)).await.map(drop)
}

async fn create_topic(cluster: &Cluster) -> Result<(), ApiError> {
    let retention = Retention { age_ms: Some(KEPT_MS), bytes: None, messages: None };
    cluster.create_system_topic(TopicName::audit(), 1, retention, Deadline::after(REQUEST_TIME_MAX)).await
}

/// Appends one event. Its number is the producer's epoch, so the partition refuses an event that is older than its
/// last.
async fn append(cluster: &Cluster, partition: &Partition, number: u32, event: &AuditEvent) -> Result<(), ApiError> {
    let broken = |error: &dyn std::fmt::Display| ApiError::internal(format!("an event of the audit log: {error}"));
    let stamp = ProducerStamp { id: PRODUCER, epoch: number, base_sequence: 0 };
    let stamp = (!is_planted(Bug::AuditedTwice)).then_some(stamp);
    let mut batch = RecordBatchBuilder::new(partition.id, Codec::None, stamp);
    batch.push(record(event)).map_err(|error| broken(&error))?;
    let batch = batch.build().map_err(|error| broken(&error))?;
    let batch = TopicRules::of_partition(cluster, partition, Origin::Audit).accept_own(batch)?;
    match cluster.append_own(partition, Append::of_broker(&batch, event.time_ms), PEER_CALL_TIMEOUT).await? {
        // Already published: a later event exists, or another broker version wrote this one differently.
        Ok(_) | Err(AppendRejected::Fenced { .. } | AppendRejected::SequenceConflict { .. }) => Ok(()),
        Err(rejected) => Err(broken(&rejected)),
    }
}

/// Encodes an event as JSON, and copies the fields that are used in filters to attributes.
fn record(event: &AuditEvent) -> Record {
    let AuditEvent { time_ms, caller, address, action, name, detail, refused } = event;
    let time = rfc3339_millis(UNIX_EPOCH + Duration::from_millis(*time_ms));
    let outcome = if refused.is_empty() { "done" } else { "refused" };
    let data = json!({
        "time": time, "caller": caller, "address": address, "action": action, "name": name, "detail": detail,
        "outcome": outcome, "reason": refused,
    });
    let attributes = [("action", action.as_str()), ("caller", caller), ("name", name), ("outcome", outcome)];
    let attributes = attributes.into_iter().filter(|(_, value)| !value.is_empty());
    let attributes = attributes.map(|(key, value)| (key.to_owned(), value.to_owned()));
    Record::new(*time_ms, "", attributes, data.to_string())
}
