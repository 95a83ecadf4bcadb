//! Schedules: when their occurrences are, what they publish, and which of them this node has to look at (ADR 0116).

mod times;
mod timetable;

use std::sync::Arc;

use jiff::Timestamp;
use quorate_model::meta::schedules::{Schedule, Template};
use quorate_model::partition::schedules::ScheduleProgress;
use quorate_model::{DeliveryOptions, PartitionMachine, Record, ScheduleName};

pub(crate) use self::times::{LATE_AFTER_MS, Times};
pub(crate) use self::timetable::{Timetable, Visit, Visited};

/// The attribute with the name of the schedule.
pub(crate) const NAME_ATTRIBUTE: &str = "quorate.schedule";
/// The attribute with the time for which an occurrence was planned.
pub(crate) const PLANNED_ATTRIBUTE: &str = "quorate.planned_time";
/// The attribute that marks a message which a caller has asked for.
pub(crate) const MANUAL_ATTRIBUTE: &str = "quorate.manual";

/// A schedule with its name.
pub(crate) type Named = (ScheduleName, Arc<Schedule>);

/// Builds the message of an occurrence.
pub(crate) fn occurrence(name: &ScheduleName, message: &Template, planned_ms: u64, now_ms: u64) -> Record {
    let added = [(NAME_ATTRIBUTE.to_owned(), name.to_string()), (PLANNED_ATTRIBUTE.to_owned(), time_text(planned_ms))];
    let attributes = message.attributes.clone().into_iter().chain(added);
    let options = DeliveryOptions { priority: message.priority, ..DeliveryOptions::default() };
    Record { options, ..Record::new(now_ms, message.ordering_key.clone(), attributes, message.data.clone()) }
}

/// Builds the message that a caller has asked for.
pub(crate) fn manual_run(name: &ScheduleName, message: &Template, now_ms: u64) -> Record {
    let mut record = occurrence(name, message, now_ms / 1_000 * 1_000, now_ms);
    record.attributes.push((MANUAL_ATTRIBUTE.to_owned(), true.to_string()));
    record.attributes.sort();
    record
}

/// The schedule and the planned time of a message, if it is an occurrence.
pub(crate) fn planned(record: &Record) -> Option<(&str, u64)> {
    let attribute = |name: &str| record.attributes.iter().find(|(key, _)| key == name).map(|(_, it)| it.as_str());
    let name = attribute(NAME_ATTRIBUTE).filter(|_| attribute(MANUAL_ATTRIBUTE).is_none())?;
    let time: Timestamp = attribute(PLANNED_ATTRIBUTE)?.parse().ok()?;
    Some((name, time.as_millisecond().try_into().ok()?))
}

/// A time as in `2027-03-01T02:00:00Z`.
pub(crate) fn time_text(time_ms: u64) -> String {
    let time = i64::try_from(time_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(Timestamp::MAX).to_string()
}

/// A schedule's progress in its partition. No occurrence up to its `through_ms` is pending.
pub(crate) fn progress(machine: &PartitionMachine, name: &ScheduleName, schedule: &Schedule) -> ScheduleProgress {
    let created_ms = schedule.created_ms;
    let stored = machine.schedules().progress.get(name).filter(|it| it.created_ms == created_ms).copied();
    let stored =
        stored.unwrap_or(ScheduleProgress { created_ms, is_imported: machine.is_imported(), ..Default::default() });
    ScheduleProgress { through_ms: stored.through_ms.max(schedule.since_ms), ..stored }
}
