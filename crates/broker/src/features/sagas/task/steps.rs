//! Records in the cluster map which steps the states of a bus have named, up to some offset. The subscription of a step
//! that isn't among them can start at that offset, instead of filtering all earlier states (docs/design/sagas.md).

use std::time::Duration;

use futures::TryStreamExt;
use quorate_model::meta::hints::{HintCommand, StepSet};
use quorate_model::saga::NEXT;
use quorate_model::{MetaCommand, Offset};
use tokio::time::{Instant, sleep};

use crate::log::read::{Fetched, Start};
use crate::platform::background::report;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::REQUEST_TIME_MAX;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;

/// How often the task checks whether the record is due for an update.
const PERIOD: Duration = Duration::from_millis(500);
/// The record is updated only after at least this many new states, because each update changes the cluster map.
const STATES_MIN: u64 = 1_000;
/// Normally the record is updated when the bus has been idle for a [`PERIOD`]. If the bus is never idle, it is updated
/// after this time.
const BUSY_PAUSE: Duration = Duration::from_secs(600);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(30);

/// Runs while this node leads the partition. Does nothing for a bus with several partitions.
pub(super) async fn record(cluster: &Cluster, partition: &Partition) {
    let topic = partition.id.topic;
    let mut recorded_at = Instant::now();
    let mut last_end = None;
    loop {
        sleep(PERIOD).await;
        let (map, Some(group)) = (cluster.map.current(), cluster.router.groups().get(partition.group)) else {
            continue;
        };
        let end = group.progress().borrow().stable;
        let recorded = map.saga_steps_end(topic);
        let is_due = last_end.replace(end) == Some(end) || recorded_at.elapsed() >= BUSY_PAUSE;
        let is_single = map.topic_by_id(topic).is_some_and(|it| it.partition_count() == 1);
        // After a restore of older data, the log ends before the recorded offset. The record is then replaced at once.
        let is_outdated = end.checked_since(recorded).is_none_or(|new| is_due && new >= STATES_MIN);
        if !is_single || !is_outdated {
            continue;
        }
        drop((map, group));
        recorded_at = Instant::now();
        last_end = None;
        let result = record_from(cluster, partition, recorded).await;
        report(format_args!("the steps of {}", partition.label()), &result);
        if result.is_err() {
            sleep(PAUSE_AFTER_FAILURE).await;
        }
    }
}

async fn record_from(cluster: &Cluster, partition: &Partition, from: Offset) -> Result<(), ApiError> {
    let deadline = || Deadline::after(REQUEST_TIME_MAX);
    let mut fetch = match cluster.fetch_uncommitted(partition, Start::Offset(from), deadline()).await {
        Err(error) if error.reason() == quorate_model::Reason::OffsetOutOfRange => {
            cluster.fetch_uncommitted(partition, Start::Earliest, deadline()).await?
        }
        fetch => fetch?,
    };
    let mut steps = Box::<StepSet>::default();
    let decoder = cluster.reads.decoder();
    let end = loop {
        match deadline().limit(fetch.content.try_next()).await.map_err(|_| ApiError::expired())?? {
            Some(Fetched::Batch(stored)) => {
                let (records, _memory) = decoder.records(&stored, partition.id).await?;
                let attributes = records.iter().flat_map(|(_, record)| &record.attributes);
                attributes.filter(|(name, _)| name == NEXT).for_each(|(_, step)| steps.insert(step));
                tokio::task::consume_budget().await;
            }
            Some(Fetched::Deleted(..)) => {}
            Some(Fetched::End(end)) => break end,
            None => return Err(ApiError::no_leader(&partition.label())),
        }
    };
    let command = HintCommand::SagaSteps { topic: partition.id.topic, steps, end };
    cluster.change(&MetaCommand::Hint(command), deadline()).await.map(drop)
}
