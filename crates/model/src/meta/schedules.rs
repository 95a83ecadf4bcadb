//! The definitions of schedules. Their [progress](crate::partition::schedules) is in their partitions
//! (docs/design/schedules.md).

mod periods;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::periods::EndedPeriod;
pub(super) use self::periods::PeriodsBySchedule;
use super::caller_limits::SharedLimit;
use super::maps::{Measure, MeasuredMap};
use super::{ClusterMap, MetaMachine, MetaRejected, MetaReply, Owner, Revoked};
use crate::access::{AccessMode, Caller, Permission};
use crate::ids::TopicId;
use crate::names::ScheduleName;
use crate::reason::Reason;

/// The estimated size of a schedule's numbers and length prefixes, without its texts.
const SCHEDULE_BYTES: usize = 64;
/// The estimated size of the length prefixes of one attribute.
const ATTRIBUTE_BYTES: usize = 6;
/// The encoded size of an interval's start time.
const START_BYTES: usize = 9;

/// All schedules by name.
pub type Schedules = MeasuredMap<ScheduleName, Arc<Schedule>>;

/// A schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The settings that a user has given the schedule.
    pub definition: Definition,
    /// The index of the partition that gets the schedule's messages, and records how far the schedule has got.
    pub partition: u32,
    /// When the schedule was created. This tells it from an earlier schedule with the same name.
    pub created_ms: u64,
    /// All occurrences of the schedule are after this time. It is the time of the creation, of the last resumption, or
    /// of the last change of the timing.
    pub since_ms: u64,
    /// Whether the schedule is paused.
    pub is_paused: bool,
    /// The caller with whose permission the schedule publishes. Without an owner, no revocation stops the schedule.
    pub owner: Option<Owner>,
}

/// What a schedule publishes, and when. The broker validates it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    /// The topic.
    pub topic: TopicId,
    /// When the schedule publishes.
    pub timing: Timing,
    /// Which of the occurrences that were missed during downtime are still published.
    pub missed: Missed,
    /// The message.
    pub message: Template,
}

/// The times of a schedule's occurrences. A new variant needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Timing {
    /// The times that match a cron expression.
    Cron {
        /// The expression.
        expression: String,
        /// The name of its time zone.
        zone: String,
    },
    /// The times since 1970 that are multiples of this number of milliseconds.
    Interval(u64),
    /// A start, and the times that follow it at an interval. It needs feature level 6.
    IntervalFrom {
        /// The time between two occurrences.
        interval_ms: u64,
        /// The first occurrence.
        start_ms: u64,
    },
}

/// The occurrences that a schedule publishes after downtime. A new variant needs a new command tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Missed {
    /// Only the newest missed occurrence.
    Latest,
    /// Only the newest occurrence, and none if that one is late too.
    Skip,
    /// The newest missed occurrences, up to this number.
    All(u32),
}

/// The message that a schedule publishes, without the attributes that the broker adds for each occurrence.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Template {
    /// The payload.
    pub data: Vec<u8>,
    /// The attributes.
    pub attributes: BTreeMap<String, String>,
    /// The ordering key.
    pub ordering_key: String,
    /// The priority.
    pub priority: u8,
}

/// A change of a schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleCommand {
    /// The schedule.
    pub name: ScheduleName,
    /// The change.
    pub change: ScheduleChange,
}

/// A change of a schedule. A variant of a later feature level needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleChange {
    /// Creates the schedule, or [replaces](ClusterMap::replaced_schedule) it.
    Put {
        /// The schedule to store. If the name exists, only the definition and the fields that depend on it are used.
        new: Box<Schedule>,
        /// Whether the command is rejected if a schedule with this name exists and has another definition.
        create_only: bool,
    },
    /// Pauses the schedule.
    Pause,
    /// Resumes the schedule. Its next occurrence is after this time.
    Resume(u64),
    /// Deletes the schedule.
    Delete,
    /// Pauses the schedule, and records the time, so that the occurrences which were due can be published after the
    /// resume. It needs feature level 6.
    PauseAt(u64),
}

/// Why the metadata group rejected a change of a schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ScheduleRejected {
    /// There is no schedule with this name.
    #[error("there is no schedule {0}")]
    NotFound(ScheduleName),
    /// A schedule with this name has another definition.
    #[error("schedule {0} exists with another definition")]
    Exists(ScheduleName),
    /// The change would alter the named field, which decides in which partition the schedule runs.
    #[error("{1} can't change; delete schedule {0} first")]
    Unchangeable(ScheduleName, String),
    /// The schedules would exceed a limit.
    #[error("{limit} would be {wanted}, the limit is {total}; delete unused schedules")]
    Full {
        /// The limit.
        limit: SharedLimit,
        /// How much of the limit the schedules would use after the change.
        wanted: u64,
        /// The value of the limit.
        total: u64,
    },
}

impl ScheduleRejected {
    pub(super) fn reason(&self) -> Reason {
        match self {
            Self::NotFound(_) => Reason::ResourceNotFound,
            Self::Exists(_) => Reason::ResourceExists,
            Self::Unchangeable(..) => Reason::InvalidArgument,
            Self::Full { limit, .. } => limit.reason(),
        }
    }

    pub(super) fn metadata(&self) -> Vec<(&'static str, String)> {
        match self {
            Self::NotFound(name) | Self::Exists(name) => vec![("name", name.to_string())],
            Self::Unchangeable(name, field) => vec![("name", name.to_string()), ("field", field.clone())],
            Self::Full { wanted, total, .. } => {
                vec![("field", "schedules".to_owned()), ("value", wanted.to_string()), ("limit", total.to_string())]
            }
        }
    }
}

impl Template {
    /// The size of the data, the key and the attributes.
    pub fn bytes(&self) -> usize {
        let attributes = self.attributes.iter().map(|(name, value)| name.len() + value.len());
        self.data.len() + self.ordering_key.len() + attributes.sum::<usize>()
    }
}

impl Schedule {
    /// Upper estimate of the schedule's size in a checkpoint.
    pub fn bytes(&self, name: &ScheduleName) -> u64 {
        let Definition { timing, message, .. } = &self.definition;
        let timing = match timing {
            Timing::Cron { expression, zone } => expression.len() + zone.len(),
            Timing::Interval(_) => 0,
            Timing::IntervalFrom { .. } => START_BYTES,
        };
        let owner: usize = self.callers().map(Caller::name_bytes).sum();
        let message = message.bytes() + ATTRIBUTE_BYTES * message.attributes.len();
        (SCHEDULE_BYTES + name.as_str().len() + timing + owner + message) as u64
    }

    /// Whether the schedule's interval has a start time, which only feature level 6 can store.
    pub fn has_start(&self) -> bool {
        matches!(self.definition.timing, Timing::IntervalFrom { .. })
    }

    /// The identities whose permissions count for the schedule: its owner, and the owner's group if it has one.
    fn callers(&self) -> impl Iterator<Item = &Caller> {
        self.owner.iter().flat_map(|owner| std::iter::once(&owner.caller).chain(&owner.group))
    }

    /// This schedule after it is replaced by `new`. An unchanged definition keeps its owner, unless `is_stopped` says
    /// that this owner has lost the permission to publish.
    fn replaced_by(&self, name: &ScheduleName, new: Self, is_stopped: bool) -> Result<Self, ScheduleRejected> {
        let old = &self.definition;
        let wanted = &new.definition;
        let refuse = |field: &str| Err(ScheduleRejected::Unchangeable(name.clone(), field.to_owned()));
        if old.topic != wanted.topic {
            return refuse("topic");
        }
        if old.message.ordering_key != wanted.message.ordering_key {
            return refuse("message.ordering_key");
        }
        let since_ms = if old.timing == wanted.timing { self.since_ms } else { new.since_ms };
        let keeps_owner = old == wanted && self.owner.is_some() && !is_stopped;
        let owner = if keeps_owner { self.owner.clone() } else { new.owner };
        Ok(Self { definition: new.definition, since_ms, owner, ..*self })
    }
}

impl Measure<ScheduleName> for Arc<Schedule> {
    fn measure(&self, name: &ScheduleName) -> u64 {
        self.bytes(name)
    }
}

impl ScheduleChange {
    /// Whether a replica of feature level 5 couldn't decode the change.
    pub(crate) fn needs_level_6(&self) -> bool {
        match self {
            Self::Put { new, .. } => new.has_start(),
            Self::PauseAt(_) => true,
            Self::Pause | Self::Resume(_) | Self::Delete => false,
        }
    }
}

impl ScheduleCommand {
    /// Action, name and detail for the audit log.
    pub(super) fn described(&self) -> (&'static str, String, String) {
        let (action, detail) = match &self.change {
            ScheduleChange::Put { new, .. } => {
                let timing = match &new.definition.timing {
                    Timing::Cron { expression, zone } => format!("{expression} in {zone}"),
                    Timing::Interval(ms) => format!("every {} s", ms / 1_000),
                    Timing::IntervalFrom { interval_ms, start_ms } => {
                        format!("every {} s from Unix time {}", interval_ms / 1_000, start_ms / 1_000)
                    }
                };
                ("schedules.put", format!("{timing}; topic id {}", new.definition.topic))
            }
            ScheduleChange::Pause | ScheduleChange::PauseAt(_) => ("schedules.pause", String::new()),
            ScheduleChange::Resume(_) => ("schedules.resume", String::new()),
            ScheduleChange::Delete => ("schedules.delete", String::new()),
        };
        (action, self.name.to_string(), detail)
    }
}

impl ClusterMap {
    /// All schedules.
    pub fn schedules(&self) -> &Schedules {
        &self.parts.schedules
    }

    /// The schedules that differ from those in `old`. `None`: the schedule is deleted.
    pub fn schedules_changed_since(&self, old: &Schedules) -> Vec<(ScheduleName, Option<Arc<Schedule>>)> {
        self.schedules().changes_since(old)
    }

    /// The lost permission that stops a schedule.
    pub fn schedule_revoked(&self, schedule: &Schedule) -> Option<Revoked> {
        let owner = schedule.owner.as_ref().filter(|_| self.access.mode == AccessMode::Closed)?;
        let topic = &self.topic_by_id(schedule.definition.topic)?.name;
        let permission = Permission::TopicsPublish;
        let is_allowed = schedule.callers().any(|it| self.access.allows(it, permission, topic.as_str()).is_some());
        (!is_allowed).then(|| Revoked { owner: owner.caller.clone(), permission, topic: topic.clone() })
    }

    /// The schedule that would be stored after a [`ScheduleChange::Put`] of `new`. An existing schedule keeps its
    /// partition, and stays paused if it is.
    pub fn replaced_schedule(&self, name: &ScheduleName, new: Schedule) -> Result<Schedule, ScheduleRejected> {
        match self.schedules().get(name) {
            Some(old) => old.replaced_by(name, new, self.schedule_revoked(old).is_some()),
            None => Ok(new),
        }
    }

    /// The schedules for a backup or a mirror. A schedule whose owner has lost its permission is exported as paused:
    /// the other cluster may not know the owner, and would then run the schedule.
    ///
    /// A schedule that is still being imported stays as it is. Its owner belongs to the source, and the importing
    /// command compares the schedule with the source's.
    pub(super) fn schedules_for_export(&self) -> Schedules {
        let is_stopped = |it: &Schedule| !self.is_importing(it.definition.topic) && self.schedule_revoked(it).is_some();
        let mut all = self.schedules().clone();
        for (name, stopped) in self.schedules().iter().filter(|(_, it)| is_stopped(it)) {
            let paused = Schedule { is_paused: true, ..Schedule::clone(stopped) };
            all.insert(name.clone(), Arc::new(paused));
        }
        all
    }
}

impl MetaMachine {
    pub(super) fn change_schedule(&mut self, command: ScheduleCommand) -> Result<MetaReply, MetaRejected> {
        let ScheduleCommand { name, change } = command;
        let old = self.parts.schedules.get(&name).map(|old| Schedule::clone(old));
        let ended = old.as_ref().and_then(|old| self.period_ended_by(&change, old));
        let new = match (change, old) {
            (ScheduleChange::Put { new, .. }, None) => Some(*new),
            (ScheduleChange::Put { new, create_only: true }, Some(old)) if old.definition != new.definition => {
                return Err(ScheduleRejected::Exists(name).into());
            }
            (ScheduleChange::Put { new, .. }, Some(old)) => {
                Some(old.replaced_by(&name, *new, self.lacks_permitted_owner(&old))?)
            }
            (_, None) => return Err(ScheduleRejected::NotFound(name).into()),
            (ScheduleChange::Pause | ScheduleChange::PauseAt(_), Some(old)) => {
                Some(Schedule { is_paused: true, ..old })
            }
            (ScheduleChange::Resume(since_ms), Some(old)) if old.is_paused => {
                Some(Schedule { is_paused: false, since_ms, ..old })
            }
            (ScheduleChange::Resume(_), old) => old,
            (ScheduleChange::Delete, Some(_)) => None,
        };
        let reply = self.store_schedules(vec![(name.clone(), new)])?;
        if let Some(period) = ended {
            self.remember_period(&name, period);
        }
        Ok(reply)
    }

    /// Whether access control is enforced, and the schedule has no owner that may publish to its topic.
    fn lacks_permitted_owner(&self, schedule: &Schedule) -> bool {
        let topic = self.topic_name(schedule.definition.topic).map(|name| name.to_string()).unwrap_or_default();
        let is_allowed = |caller| self.access.allows(caller, Permission::TopicsPublish, &topic).is_some();
        self.access.mode == AccessMode::Closed && !schedule.callers().any(is_allowed)
    }

    /// Sets or deletes schedules of a topic that is being imported.
    pub(super) fn import_schedules(
        &mut self,
        topic: TopicId,
        changes: Vec<(ScheduleName, Option<Schedule>)>,
    ) -> Result<MetaReply, MetaRejected> {
        for (name, new) in &changes {
            let mut concerned = self.parts.schedules.get(name).map(|old| &**old).into_iter().chain(new);
            if concerned.any(|it| it.definition.topic != topic) {
                let why = format!("a schedule of another topic has the name {name}; delete it");
                return Err(MetaRejected::ImportRefused { why });
            }
        }
        self.store_schedules(changes)
    }

    /// Pauses a schedule that has never run in this cluster, and so has no period to end.
    pub(super) fn pause_imported_schedule(&mut self, name: &str) {
        if let Some((name, schedule)) = self.parts.schedules.get_key_value(name) {
            let name = name.clone();
            let paused = Schedule { is_paused: true, ..Schedule::clone(schedule) };
            Arc::make_mut(&mut self.parts).schedules.insert(name, Arc::new(paused));
        }
    }

    /// Runs at the end of an import from another cluster. Drops the owners that have neither a key nor a grant in this
    /// cluster, because their schedules would otherwise stop.
    pub(super) fn drop_unknown_schedule_owners(&mut self, topic: TopicId) {
        if self.imports.get(&topic).is_none_or(|it| it.is_finished || Some(it.origin.cluster) == self.id) {
            return;
        }
        let is_known = |caller: &Caller| {
            matches!(caller, Caller::Key(key) if self.access.keys.contains_key(key))
                || self.access.grants_of(caller).next().is_some()
        };
        let unowned = self.parts.schedules.iter().filter(|(_, it)| it.definition.topic == topic && it.owner.is_some());
        let unowned = unowned.filter(|(_, it)| !it.callers().any(is_known));
        let unowned = unowned.map(|(name, it)| (name.clone(), Arc::new(Schedule { owner: None, ..(**it).clone() })));
        let unowned = Vec::from_iter(unowned);
        if !unowned.is_empty() {
            Arc::make_mut(&mut self.parts).schedules.extend(unowned);
        }
    }

    /// Stores or, for `None`, deletes schedules. Either all changes are applied, or none.
    fn store_schedules(&mut self, changes: Vec<(ScheduleName, Option<Schedule>)>) -> Result<MetaReply, MetaRejected> {
        let mut all = self.parts.schedules.clone();
        let names = Vec::from_iter(changes.iter().map(|(name, _)| name.clone()));
        for (name, new) in changes {
            let Some(new) = new else {
                all.remove(&name);
                continue;
            };
            let topic = self.topics.with_id(new.definition.topic);
            if topic.is_none_or(|topic| new.partition >= topic.partition_count()) {
                let why = "it was deleted meanwhile, or lacks the partition".to_owned();
                return Err(MetaRejected::Setting { field: "topic".to_owned(), why });
            }
            // A schedule for a retired topic is accepted, and then pruned at once.
            if self.catalog.is_retired(new.definition.topic) {
                self.pruning.request();
            }
            if all.get(&name).is_none_or(|old| **old != new) {
                all.insert(name, Arc::new(new));
            }
        }
        if names.iter().all(|name| all.get(name) == self.parts.schedules.get(name)) {
            return Ok(self.reply_with_version(false));
        }
        let bytes = all.bytes();
        for (limit, wanted) in [(SharedLimit::Schedules, all.len() as u64), (SharedLimit::ScheduleBytes, bytes)] {
            let total = self.total(limit);
            if wanted > total {
                return Err(ScheduleRejected::Full { limit, wanted, total }.into());
            }
        }

        let parts = Arc::make_mut(&mut self.parts);
        for deleted in names.iter().filter(|name| !all.contains_key(*name)) {
            parts.ended_periods.remove(deleted);
        }
        parts.schedules = all;
        Ok(self.reply_with_version(true))
    }

    /// Deletes the schedules whose topic is deleted.
    pub(super) fn prune_schedules(&mut self) {
        let has_topic = |schedule: &Schedule| {
            let topic = schedule.definition.topic;
            self.topics.contains(&topic) && !self.catalog.is_retired(topic)
        };
        if !self.parts.schedules.values().all(|it| has_topic(it)) {
            Arc::make_mut(&mut self.parts).schedules.retain(|_, it| has_topic(it));
        }
    }
}
