//! Publishes the occurrences of schedules in the partitions that this node leads, and drops the progress of deleted
//! schedules (docs/design/schedules.md).

mod pending;
mod step;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use quorate_model::PartitionCommand;
use quorate_model::partition::schedules::{DetailsBySchedule, ProgressChange, ScheduleStep};

use super::engine::LATE_AFTER_MS;
use crate::log::led_partition::{LedPartition, PartitionTask, for_led_partitions};
use crate::platform::background::Background;
use crate::platform::limits::{GROUPS_AT_ONCE, RETENTION_PROPOSAL_TIME};
use crate::session::broker::Broker;

/// The longest sleep while there is any schedule. Nothing wakes the task when this node becomes a leader or its clock
/// is set, so it notices that only after a sleep.
const SLEEP_MS_MAX: u64 = 1_000;

/// The shortest time between two readings of a changed cluster map, each of which compares all schedules.
const MAP_PAUSE: Duration = Duration::from_millis(200);

/// The time after which every schedule's next occurrence is computed again, because the machine may have got a new time
/// zone database.
const REPLAN_MS: u64 = 5 * 60_000;

const CLEANUP_PERIOD: Duration = Duration::from_secs(30);

pub(crate) fn start(tasks: &Background, broker: &Arc<Broker>) {
    tasks.spawn("schedules", Arc::clone(broker), run);
    let cleanup = PartitionTask {
        name: "schedule_cleanup",
        period: CLEANUP_PERIOD,
        due: |partition| Vec::from_iter(cleanup(partition)),
        run: |partition, command| {
            Box::pin(async move { partition.commit(&command, RETENTION_PROPOSAL_TIME).await.map(drop) })
        },
    };
    for_led_partitions(tasks, &broker.cluster, cleanup);
}

async fn run(broker: Arc<Broker>) {
    let cluster = &broker.cluster;
    let timetable = &broker.timetable;
    let mut maps = cluster.map.watch();
    let mut busy = BTreeSet::new();
    let mut visits = FuturesUnordered::new();
    let mut last_ms = 0;
    let mut planned_ms = cluster.env.wall_clock_ms();
    loop {
        let map = Arc::clone(&maps.borrow_and_update());
        timetable.follow(&map);
        drop(map);

        let now_ms = cluster.env.wall_clock_ms();
        let mut sleep_ms = SLEEP_MS_MAX;
        let has_clock_gone_back = std::mem::replace(&mut last_ms, now_ms) > now_ms + LATE_AFTER_MS;
        if has_clock_gone_back || now_ms >= planned_ms + REPLAN_MS {
            timetable.wake_all();
            planned_ms = now_ms;
        }

        // A clock that runs ahead would publish early, and count the occurrences in between as missed.
        if !cluster.env.is_time_uncertain() && cluster.accepting().is_ok() {
            let (due, next_ms) = timetable.due(cluster, now_ms, &busy, GROUPS_AT_ONCE.saturating_sub(busy.len()));
            sleep_ms = sleep_ms.min(next_ms - now_ms);
            for visit in due {
                busy.insert(visit.group.id());
                visits.push(step::visit(&broker, visit));
            }
        }

        let changed = async {
            let changed = maps.changed().await;
            tokio::time::sleep(MAP_PAUSE).await;
            changed
        };
        tokio::select! {
            biased;
            Some((group, visited)) = visits.next() => {
                busy.remove(&group);
                timetable.record(group, visited);
            }
            () = tokio::time::sleep(Duration::from_millis(sleep_ms)), if !timetable.is_empty() => {}
            changed = changed => if changed.is_err() {
                return;
            },
        }
    }
}

/// The command that drops the progress of deleted schedules, if there are any. It carries the version of this node's
/// cluster map, and replicas refuse it if they have seen a step with a newer map: this map may just not know those
/// schedules yet.
fn cleanup(partition: &LedPartition<'_>) -> Option<PartitionCommand> {
    let LedPartition { map, id, cluster, .. } = partition;
    if map.is_importing(id.topic) {
        return None;
    }
    let (seen, changes): (u64, Vec<_>) = partition.look(|machine| {
        let progress = machine.schedules().progress.iter();
        let deleted =
            progress.filter(|(name, it)| map.schedules().get(*name).is_none_or(|now| now.created_ms != it.created_ms));
        let changes = deleted.map(|(name, _)| ProgressChange { name: name.clone(), progress: None, appended: None });
        (machine.schedules().steps, changes.collect())
    });
    let step = ScheduleStep {
        time_ms: cluster.env.wall_clock_ms(),
        seen,
        map_version: map.version,
        changes,
        batch: None,
        details: DetailsBySchedule::new(),
    };
    (!step.changes.is_empty()).then_some(PartitionCommand::Schedules(step))
}
