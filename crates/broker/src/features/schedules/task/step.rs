//! One visit of a partition: finds the occurrences that are due, and commits them with their progress.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::TryStreamExt;
use quorate_consensus::RaftGroup;
use quorate_model::access::AccessMode;
use quorate_model::meta::schedules::Schedule;
use quorate_model::partition::Payload;
use quorate_model::partition::schedules::{DetailsBySchedule, ProgressChange, ScheduleStep};
use quorate_model::{ClusterMap, GroupId, PartitionCommand, PartitionId, Reason, Record, Reply, ScheduleName};

use super::pending::{Advance, Pending};
use crate::access::caller::Caller;
use crate::delivery::dispatch::content_bytes;
use crate::features::schedules::engine::{LATE_AFTER_MS, Named, Visit, Visited, occurrence, planned, progress};
use crate::log::append::append_reply;
use crate::log::read::{Fetched, Start};
use crate::log::rules::{Origin, TopicRules};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{MAP_CATCH_UP, SETTLEMENT_TIMEOUT};
use crate::platform::partition::Partition;
use crate::routing::router::Routing;
use crate::session::broker::Broker;

/// The pauses before the next attempt: after a transient failure, and after a failure that is likely to last.
const RETRY_MS: u64 = 250;
const PROBLEM_RETRY_MS: u64 = 5_000;

/// A step takes no further schedule once it has this many messages or bytes.
const STEP_MESSAGES: usize = 1_000;
const STEP_BYTES: usize = 1 << 20;

/// A step that is being built: one command that appends the due messages of some schedules, and moves their progress.
struct Step<'a> {
    broker: &'a Broker,
    map: Arc<ClusterMap>,
    partition: Partition,
    now_ms: u64,
    changes: Vec<ProgressChange>,
    details: DetailsBySchedule,
    records: Vec<Record>,
    bytes: usize,
    missed: u64,
}

fn visited(named: Named, wake_ms: u64) -> Visited {
    Visited { named, wake_ms, problem: String::new(), is_passing: false }
}

fn failed(named: Named, error: &ApiError, now_ms: u64) -> Visited {
    let is_passing = error.is_about_leadership()
        || error.may_be_executed()
        || matches!(error.reason(), Reason::Draining | Reason::Overloaded | Reason::DeadlineExceeded);
    let wake_ms = now_ms + if is_passing { RETRY_MS } else { PROBLEM_RETRY_MS };
    Visited { named, wake_ms, problem: error.message().to_owned(), is_passing }
}

pub(super) async fn visit(broker: &Broker, Visit { group, partition, schedules }: Visit) -> (GroupId, Vec<Visited>) {
    let now_ms = broker.cluster.env.wall_clock_ms();
    let looked = group.look(|machine| {
        (machine.schedules().steps, Vec::from_iter(schedules.iter().map(|(name, it)| progress(machine, name, it))))
    });
    let Some((seen, progresses)) = looked else {
        return (group.id(), schedules.into_iter().map(|named| visited(named, now_ms + RETRY_MS)).collect());
    };
    let map = broker.cluster.map.current();
    let mut results = Vec::new();
    let mut pending = Vec::new();
    for (named, (stored, details)) in schedules.into_iter().zip(progresses) {
        match Pending::of(&named, stored, details, map.ended_periods(&named.0), now_ms) {
            Ok(next) => match next.first_ms() {
                first_ms if first_ms <= now_ms => pending.push(next),
                first_ms => results.push(visited(named, first_ms)),
            },
            Err(error) => results.push(failed(named, &error, now_ms)),
        }
        tokio::task::consume_budget().await;
    }
    drop(map);

    if !pending.is_empty() {
        let names = Vec::from_iter(pending.iter().map(|it| it.named.clone()));
        match Box::pin(publish(broker, &group, partition, seen, pending)).await {
            Ok(more) => results.extend(more),
            Err(error) => {
                let now_ms = broker.cluster.env.wall_clock_ms();
                results.extend(names.into_iter().map(|named| failed(named, &error, now_ms)));
            }
        }
    }
    (group.id(), results)
}

/// Commits one step. A schedule that doesn't fit into it has no result, and so stays due.
async fn publish(
    broker: &Broker,
    group: &RaftGroup,
    id: PartitionId,
    seen: u64,
    mut pending: Vec<Pending>,
) -> Result<Vec<Visited>, ApiError> {
    let cluster = &broker.cluster;
    let partition = cluster.partition(id.topic, id.index).await?;
    if pending.iter().any(|it| it.progress.is_imported) {
        find_imported(broker, &partition, &mut pending).await?;
    }

    // A pause, a deletion or a revocation that was acknowledged before the occurrence must stop it.
    let newest = cluster.newest_map(Deadline::after(MAP_CATCH_UP)).await;
    // Replicas refuse a step whose map version is lower than that of an earlier step. The newest map can have a lower
    // version if the metadata was restored from an older snapshot than the partition, so the version is raised then.
    let least_version = newest.as_ref().and_then(|_| group.look(|machine| machine.schedules().map_version));
    let map = newest.unwrap_or_else(|| cluster.map.current());
    let map_version = map.version.max(least_version.unwrap_or_default());
    let now_ms = cluster.env.wall_clock_ms();
    if cluster.env.is_time_uncertain() || !group.leadership().is_self {
        return Err(ApiError::no_leader(&partition.label()));
    }

    let mut step = Step {
        broker,
        map,
        partition,
        now_ms,
        changes: Vec::new(),
        details: DetailsBySchedule::new(),
        records: Vec::new(),
        bytes: 0,
        missed: 0,
    };
    let mut results = Vec::new();
    let mut included = Vec::new();
    for pending in pending {
        let (name, schedule) = &pending.named;
        if step.records.len() >= STEP_MESSAGES || step.bytes >= STEP_BYTES {
            break;
        } else if step.map.schedules().get(name) != Some(schedule) {
            results.push(visited(pending.named, now_ms + RETRY_MS));
            continue;
        }
        match step.add(&pending).await {
            Ok(next_ms) => included.push(visited(pending.named, next_ms)),
            Err(error) => results.push(failed(pending.named, &error, now_ms)),
        }
        tokio::task::yield_now().await;
    }

    if let Err(error) = step.commit(seen, map_version).await {
        let now_ms = cluster.env.wall_clock_ms();
        included = included.into_iter().map(|it| failed(it.named, &error, now_ms)).collect();
    }
    results.extend(included);
    Ok(results)
}

/// Moves imported progress past the occurrences that are already in the log. A backup or a mirror reads the progress
/// before the messages, so the log may have later occurrences, which must not be published again.
async fn find_imported(broker: &Broker, partition: &Partition, pending: &mut [Pending]) -> Result<(), ApiError> {
    let cluster = &broker.cluster;
    let latest_ms = broker.cluster.env.wall_clock_ms() + LATE_AFTER_MS;
    let imported = pending.iter_mut().filter(|it| it.progress.is_imported);
    let mut imported = BTreeMap::from_iter(imported.map(|it| (it.named.0.clone(), it)));
    let first_ms = imported.values().filter_map(|it| it.times.after(it.progress.through_ms)).min().unwrap_or(latest_ms);
    let options = cluster.fetch_to_end(Start::Time(first_ms));
    let decoder = cluster.reads.decoder();
    let mut fetch = cluster.fetch(partition, Routing::Direct, Deadline::after(SETTLEMENT_TIMEOUT), &options).await?;
    while let Some(fetched) = fetch.content.try_next().await? {
        let Fetched::Batch(stored) = fetched else { continue };
        let (records, _memory) = decoder.records(&stored, partition.id).await?;
        for (offset, record) in &records {
            let Some((name, planned_ms)) = planned(record).filter(|(_, it)| *it <= latest_ms) else { continue };
            if let Some(Pending { progress, .. }) =
                imported.get_mut(name).filter(|it| it.progress.through_ms < planned_ms)
            {
                progress.published = progress.published.saturating_add(1);
                progress.through_ms = planned_ms;
                progress.last = Some((planned_ms, *offset));
            }
        }
        tokio::task::consume_budget().await;
    }
    imported.into_values().for_each(|it| it.progress.is_imported = false);
    Ok(())
}

impl Step<'_> {
    /// Adds the due occurrences of a schedule, and returns the time of its next visit.
    async fn add(&mut self, pending: &Pending) -> Result<u64, ApiError> {
        let (name, schedule) = &pending.named;
        if let Some(revoked) = self.map.schedule_revoked(schedule) {
            return Err(ApiError::new(Reason::PermissionDenied, revoked.to_string()));
        }
        let Advance { published, progress, details, wake_ms } = pending.advance(self.now_ms);
        self.append(name, schedule, &published).await?;

        let position = u32::try_from(self.records.len().saturating_sub(1)).unwrap_or(u32::MAX);
        let appended = published.last().map(|planned_ms| (*planned_ms, position));
        self.missed += progress.missed - pending.progress.missed;
        self.changes.push(ProgressChange { name: name.clone(), progress: Some(progress), appended });
        if details != pending.details {
            self.details.insert(name.clone(), details);
        }
        Ok(wake_ms)
    }

    /// Builds the messages for the `planned` times, and adds them to the step. They must pass the topic's rules, and
    /// are charged to the quotas of the schedule's owner.
    async fn append(&mut self, name: &ScheduleName, schedule: &Schedule, planned: &[u64]) -> Result<(), ApiError> {
        let owner = schedule.owner.as_ref().map(|owner| &owner.caller);
        let publisher = owner.filter(|_| self.map.access.mode != AccessMode::Open).map(|it| Arc::from(it.to_string()));
        let message = |planned_ms: &u64| Record {
            publisher: publisher.clone(),
            ..occurrence(name, self.partition.topic.as_str(), &schedule.definition.message, *planned_ms, self.now_ms)
        };
        let records = Vec::from_iter(planned.iter().map(message));
        let Some(first) = records.first() else { return Ok(()) };
        let rules = TopicRules::of_partition(&self.broker.cluster, &self.partition, Origin::Schedule);
        rules.check(first, None)?;
        rules.check_schema(&self.broker.cluster, first).await?;
        let bytes = content_bytes(first) * records.len();
        let caller = owner.cloned().map_or_else(Caller::system, Caller::named);
        self.broker.access.publishing(&caller, [(self.partition.topic.as_str(), bytes)].into_iter())?.charge();
        self.bytes += bytes;
        self.records.extend(records);
        Ok(())
    }

    async fn commit(self, seen: u64, map_version: u64) -> Result<(), ApiError> {
        let Self { broker, partition, now_ms, changes, details, records, missed, .. } = self;
        if changes.is_empty() {
            return Ok(());
        }
        let cluster = &broker.cluster;
        let published = records.len() as u64;
        let batch = (published > 0).then(|| Payload::of(partition.id, records)).transpose()?;
        let header = batch.as_ref().map(Payload::batch).transpose()?.map(|batch| *batch.header());
        let step = ScheduleStep { time_ms: now_ms, seen, map_version, changes, batch, details };
        let command = PartitionCommand::Schedules(step).encode();
        let deadline = Deadline::after(SETTLEMENT_TIMEOUT);
        let executed = cluster.router.execute(partition.target(), command, Routing::Direct, deadline).await;
        match executed.map_err(|error| cluster.route_error(error, &partition, Routing::Direct))? {
            Reply::CleanedUp(true) => {}
            // Another step came first, or this node's map is behind that of an earlier leader.
            Reply::CleanedUp(false) => return Err(ApiError::no_leader(&partition.label())),
            reply => drop(append_reply(reply)??),
        }
        header.inspect(|header| cluster.metrics.topic_in(partition.topic.as_str(), header));
        cluster.metrics.schedules.published.inc_by(published);
        cluster.metrics.schedules.missed.inc_by(missed);
        Ok(())
    }
}
