//! The progress of the [schedules](crate::meta::schedules) that publish to a partition (docs/design/schedules.md).
//!
//! One log entry, a *step*, appends occurrences and moves the progress past them, so that each is published once. The
//! leader decides what is due. Replicas only check that the leader had seen the previous step, and that its cluster map
//! isn't older than that step's.
//!
//! An *occurrence* is one of the times at which a schedule is due, and the message that it publishes for that time.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::producers::Source;
use super::{PartitionMachine, Payload};
use crate::ids::Offset;
use crate::machine::Applied;
use crate::names::ScheduleName;
use crate::reply::Reply;

/// The progress of each schedule that has had an occurrence.
pub type ProgressBySchedule = BTreeMap<ScheduleName, ScheduleProgress>;

/// The [`ProgressDetails`] of each schedule that has any. They are dropped together with the schedule's progress.
pub type DetailsBySchedule = BTreeMap<ScheduleName, ProgressDetails>;

/// The state of a partition's schedules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleLog {
    /// The number of steps and imports so far.
    pub steps: u64,
    /// The version of the cluster map in the last step. Steps with an older map are refused, because that map may still
    /// have a deleted schedule, whose progress is already dropped.
    pub map_version: u64,
    /// The progress of each schedule.
    pub progress: ProgressBySchedule,
}

/// How far a schedule has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleProgress {
    /// As [`Schedule::created_ms`](crate::meta::schedules::Schedule::created_ms).
    pub created_ms: u64,
    /// All occurrences up to this time are published, or counted as missed.
    pub through_ms: u64,
    /// The number of published occurrences.
    pub published: u64,
    /// The number of occurrences that were left out.
    pub missed: u64,
    /// The planned time and the offset of the last published occurrence.
    pub last: Option<(u64, Offset)>,
    /// Whether this progress was copied from another cluster by a restore or a mirror. The log may have been copied
    /// later than the progress, and so hold occurrences after `through_ms`. The leader searches the log for those
    /// before it publishes, so that it repeats none, and then clears this flag.
    pub is_imported: bool,
}

/// The part of a schedule's progress that needs feature level 6.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgressDetails {
    /// The number of occurrences that were already due when a pause or a new timing dropped them.
    pub dropped: u64,
    /// The number of planned local times that got no occurrence of their own, because the time zone's clocks were put
    /// forward over them.
    pub clock_skipped: u64,
    /// The progress in local time; `None` if the schedule has no times of day.
    pub local: Option<LocalProgress>,
}

/// How far a schedule has come on the clocks of its time zone. A leader with another time zone database may put that
/// time of day at a later instant, and must not publish it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalProgress {
    /// As [`Schedule::since_ms`](crate::meta::schedules::Schedule::since_ms), which changes with the zone.
    pub since_ms: u64,
    /// [`ScheduleProgress::through_ms`] plus the zone's offset at that time.
    pub through_ms: u64,
}

/// A command that publishes the due occurrences of schedules, and updates their progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleStep {
    /// The leader's wall-clock time.
    pub time_ms: u64,
    /// The value of [`ScheduleLog::steps`] when the leader read the progress.
    pub seen: u64,
    /// The version of the cluster map from which the leader took the schedules.
    pub map_version: u64,
    /// The new progress of some schedules.
    pub changes: Vec<ProgressChange>,
    /// The messages of the occurrences to publish.
    pub batch: Option<Payload>,
    /// The details that change with the progress. They are encoded after the other fields, because they need feature
    /// level 6.
    #[serde(skip)]
    pub details: DetailsBySchedule,
}

/// The new progress of one schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgressChange {
    /// The schedule.
    pub name: ScheduleName,
    /// The new progress; `None` if the schedule is deleted.
    pub progress: Option<ScheduleProgress>,
    /// The planned time of the schedule's last occurrence in the step's batch, and that message's position in the
    /// batch.
    pub appended: Option<(u64, u32)>,
}

impl ScheduleLog {
    /// Replaces the progress by that of another cluster's partition.
    fn import(&mut self, mut progress: ProgressBySchedule) {
        if !progress.is_empty() || !self.progress.is_empty() {
            progress.values_mut().for_each(|it| it.is_imported = true);
            self.steps = self.steps.wrapping_add(1);
            self.progress = progress;
        }
    }
}

impl PartitionMachine {
    /// The state of the partition's schedules.
    pub fn schedules(&self) -> &ScheduleLog {
        &self.parts.schedules
    }

    /// The details of the schedules' progress.
    pub fn schedule_details(&self) -> &DetailsBySchedule {
        &self.parts.schedule_details
    }

    /// Replaces the progress and its details by those of another cluster's partition.
    pub(super) fn import_schedules(&mut self, progress: ProgressBySchedule, mut details: DetailsBySchedule) {
        details.retain(|name, _| progress.contains_key(name));
        self.parts.schedule_details = details;
        self.parts.schedules.import(progress);
    }

    /// Applies a step, unless it is outdated. The reply is that of the append if the step is current and has a batch.
    /// Otherwise it is [`Reply::CleanedUp`], with whether the step was accepted.
    pub(super) fn apply_schedule_step(&mut self, index: u64, step: ScheduleStep) -> Applied {
        let ScheduleStep { time_ms, seen, map_version, changes, batch, details } = step;
        let log = &self.parts.schedules;
        let base = self.append_offset();
        let is_current = seen == log.steps && map_version >= log.map_version;
        let applied = match batch.filter(|_| is_current) {
            Some(Payload(batch)) => self.apply_append(index, time_ms, batch, Source::Plain),
            None => Applied { reply: Reply::CleanedUp(is_current), changes: self.skip(index), effects: Vec::new() },
        };
        if !matches!(applied.reply, Reply::CleanedUp(true) | Reply::Partition(Ok(_))) {
            return applied;
        }
        let log = &mut self.parts.schedules;
        log.steps = log.steps.wrapping_add(1);
        log.map_version = map_version;
        for ProgressChange { name, progress, appended } in changes {
            let at = |(planned_ms, position): (u64, u32)| Some((planned_ms, base.checked_add(position.into())?));
            // The details of a deleted schedule don't pass to a new one with its name.
            if log.progress.get(&name).map(|old| old.created_ms) != progress.map(|new| new.created_ms) {
                self.parts.schedule_details.remove(&name);
            }
            match progress {
                Some(new) => log.progress.insert(name, ScheduleProgress { last: appended.map_or(new.last, at), ..new }),
                None => log.progress.remove(&name),
            };
        }
        self.parts.schedule_details.extend(details.into_iter().filter(|(name, _)| log.progress.contains_key(name)));
        applied
    }
}
