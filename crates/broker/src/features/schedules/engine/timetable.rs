//! [`Timetable`]: when this node must check each schedule again. A schedule costs no work between those times.
//!
//! The due schedules of one partition are checked together, which is called a visit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_consensus::RaftGroup;
use quorate_model::meta::schedules::{Schedule, Schedules};
use quorate_model::{ClusterMap, GroupId, PartitionId, ScheduleName};
use quorate_proto::v1;

use super::{Named, progress};
use crate::log::convert;
use crate::routing::cluster::Cluster;

/// The most schedules of one visit.
const VISITED_MAX: usize = 256;

/// A transient problem is reported only after this many failed attempts in a row.
const RETRIES_UNREPORTED: u32 = 40;

/// The schedules as of the last cluster map that was followed, and their entries by the Raft group of their partition.
#[derive(Default)]
pub(crate) struct Timetable(Mutex<(Schedules, BTreeMap<GroupId, Partition>)>);

struct Partition {
    id: PartitionId,
    entries: BTreeMap<ScheduleName, Entry>,
    /// The [`Entry::wake_ms`] and the name of each entry.
    wakes: BTreeSet<(u64, ScheduleName)>,
}

struct Entry {
    schedule: Arc<Schedule>,
    /// The schedule needs no visit before this time. That stays true while another node leads the partition, because
    /// its steps can only move the next occurrence later.
    wake_ms: u64,
    /// Why this node's last attempt to publish has failed. Empty if there is no problem to report.
    problem: String,
    /// The number of attempts in a row that have failed for a transient cause.
    retries: u32,
}

/// The schedules that are due for a check, in one partition that this node leads.
pub(crate) struct Visit {
    pub(crate) group: RaftGroup,
    pub(crate) partition: PartitionId,
    pub(crate) schedules: Vec<Named>,
}

/// The result of a [`Visit`] for one schedule: the time of its next check, and its error.
pub(crate) struct Visited {
    pub(crate) named: Named,
    pub(crate) wake_ms: u64,
    pub(crate) problem: String,
    /// Whether the problem is transient, as a change of the leader is.
    pub(crate) is_passing: bool,
}

impl Partition {
    fn new(id: PartitionId) -> Self {
        Self { id, entries: BTreeMap::new(), wakes: BTreeSet::new() }
    }

    /// The lowest [`Entry::wake_ms`].
    fn wake_ms(&self) -> u64 {
        self.wakes.first().map_or(u64::MAX, |(wake_ms, _)| *wake_ms)
    }

    /// Adds an entry, whose name must be new.
    fn insert(&mut self, name: ScheduleName, entry: Entry) {
        self.wakes.insert((entry.wake_ms, name.clone()));
        self.entries.insert(name, entry);
    }

    fn remove(&mut self, name: &ScheduleName) -> Option<Entry> {
        let entry = self.entries.remove(name)?;
        self.wakes.remove(&(entry.wake_ms, name.clone()));
        Some(entry)
    }
}

fn led(cluster: &Cluster, group: GroupId) -> Option<RaftGroup> {
    cluster.router.groups().get(group).filter(|group| group.leadership().is_self)
}

fn partition_of(map: &ClusterMap, schedule: &Schedule) -> Option<(PartitionId, GroupId)> {
    let topic = map.topic_by_id(schedule.definition.topic)?;
    Some((PartitionId::new(topic.id, schedule.partition), topic.partitions.get(schedule.partition as usize)?.group))
}

impl Timetable {
    /// Updates the timetable to the schedules of a cluster map. Each schedule that has changed is due at once.
    pub(crate) fn follow(&self, map: &ClusterMap) {
        let (source, partitions) = &mut *self.0.lock();
        let mut changed = BTreeSet::from_iter(map.schedules_changed_since(source).into_iter().map(|(name, _)| name));
        // A topic may have been deleted and imported again, with equal schedules in other groups.
        partitions.retain(|group, partition| {
            let exists = map.partition(*group).is_some();
            if !exists {
                changed.extend(partition.entries.keys().cloned());
            }
            exists
        });

        for name in changed {
            if let Some((_, group)) = source.get(&name).and_then(|old| partition_of(map, old))
                && let Some(partition) = partitions.get_mut(&group)
            {
                partition.remove(&name);
            }
            if let Some(schedule) = map.schedules().get(&name).filter(|schedule| !schedule.is_paused)
                && let Some((id, group)) = partition_of(map, schedule)
            {
                let entry = Entry { schedule: Arc::clone(schedule), wake_ms: 0, problem: String::new(), retries: 0 };
                partitions.entry(group).or_insert_with(|| Partition::new(id)).insert(name, entry);
            }
        }
        partitions.retain(|_, partition| !partition.entries.is_empty());
        *source = map.schedules().clone();
    }

    /// Makes all schedules due at once.
    pub(crate) fn wake_all(&self) {
        for partition in self.0.lock().1.values_mut() {
            partition.entries.values_mut().for_each(|entry| entry.wake_ms = 0);
            partition.wakes = partition.entries.keys().map(|name| (0, name.clone())).collect();
        }
    }

    /// Whether no schedule needs visits.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().1.is_empty()
    }

    /// Returns at most `most` visits that are due, the most overdue first, and the time at which the next visit becomes
    /// due. The Raft groups in `busy` are skipped, because their last visit is still running.
    pub(crate) fn due(
        &self,
        cluster: &Cluster,
        now_ms: u64,
        busy: &BTreeSet<GroupId>,
        most: usize,
    ) -> (Vec<Visit>, u64) {
        let map = cluster.map.current();
        let (_, partitions) = &*self.0.lock();
        let mut due = Vec::new();
        let mut next_ms = u64::MAX;
        for (id, partition) in partitions {
            if partition.wake_ms() > now_ms {
                next_ms = next_ms.min(partition.wake_ms());
            } else if !busy.contains(id) && !map.is_importing(partition.id.topic) {
                due.extend(led(cluster, *id).map(|group| (partition, group)));
            }
        }
        due.sort_by_key(|(partition, _)| partition.wake_ms());
        let visit = |(partition, group): (&Partition, RaftGroup)| {
            let names = partition.wakes.iter().take_while(|(wake_ms, _)| *wake_ms <= now_ms).map(|(_, name)| name);
            let schedules = names.map(|name| (name.clone(), Arc::clone(&partition.entries[name].schedule)));
            Visit { group, partition: partition.id, schedules: schedules.take(VISITED_MAX).collect() }
        };
        (due.into_iter().take(most).map(visit).collect(), next_ms)
    }

    /// Records the result of a visit, for the schedules that haven't changed meanwhile.
    pub(crate) fn record(&self, group: GroupId, visited: Vec<Visited>) {
        let mut table = self.0.lock();
        let Some(partition) = table.1.get_mut(&group) else { return };
        for Visited { named: (name, schedule), wake_ms, problem, is_passing } in visited {
            let Some(mut entry) = partition.remove(&name) else { continue };
            if entry.schedule == schedule {
                entry.retries = if is_passing { entry.retries.saturating_add(1) } else { 0 };
                let is_reported = !is_passing || entry.retries > RETRIES_UNREPORTED;
                entry.wake_ms = wake_ms;
                entry.problem = if is_reported { problem } else { String::new() };
            }
            partition.insert(name, entry);
        }
    }

    /// The schedules whose last attempt has failed, in the partitions that this node leads.
    pub(crate) fn failing(&self, cluster: &Cluster) -> Vec<ScheduleName> {
        let table = self.0.lock();
        let entries = table.1.iter().filter(|(id, _)| led(cluster, **id).is_some()).flat_map(|(_, it)| &it.entries);
        entries.filter(|(_, it)| !it.problem.is_empty()).map(|(name, _)| name.clone()).collect()
    }

    /// The status of the named schedules whose partitions this node leads. If `names` is empty, the result has the
    /// failing schedules instead.
    pub(crate) fn statuses(&self, cluster: &Cluster, names: &[String]) -> BTreeMap<String, v1::ScheduleStatus> {
        let map = cluster.map.current();
        let failing = if names.is_empty() { self.failing(cluster) } else { Vec::new() };
        let status = |name: &str| {
            let (name, schedule) = map.schedules().get_key_value(name)?;
            let (id, group) = partition_of(&map, schedule)?;
            let led = led(cluster, group).filter(RaftGroup::has_working_leader)?;
            let (progress, details) = led.look(|machine| progress(machine, name, schedule))?;
            let table = self.0.lock();
            let entry = table.1.get(&group).and_then(|it| it.entries.get(name)).filter(|it| it.schedule == *schedule);
            let status = v1::ScheduleStatus {
                published_total: progress.published,
                missed_total: progress.missed,
                dropped_total: details.dropped,
                clock_skipped_total: details.clock_skipped,
                last_planned_time: progress.last.map(|(planned_ms, _)| convert::timestamp(planned_ms)),
                last_message_id: progress.last.map(|(_, offset)| convert::message_id(id, offset)).unwrap_or_default(),
                problem: entry.map(|it| it.problem.clone()).unwrap_or_default(),
            };
            Some((name.to_string(), status))
        };
        names.iter().map(String::as_str).chain(failing.iter().map(ScheduleName::as_str)).filter_map(status).collect()
    }
}
