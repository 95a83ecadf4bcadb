//! The state and the calculations for schedules: the times of their occurrences, the messages that those publish, and
//! which schedules are due at this node (docs/design/schedules.md).

mod cron;
mod times;
mod timetable;

use std::sync::Arc;

use jiff::Timestamp;
use quorate_model::meta::schedules::{Schedule, Template};
use quorate_model::partition::schedules::{ProgressDetails, ScheduleProgress};
use quorate_model::{DeliveryOptions, PartitionMachine, Record, ScheduleName};

pub(crate) use self::times::{LATE_AFTER_MS, Times};
pub(crate) use self::timetable::{Timetable, Visit, Visited};

/// The attribute with the name of the schedule.
pub(crate) const NAME_ATTRIBUTE: &str = "quorate.schedule";
/// The attribute with the time for which an occurrence was planned.
pub(crate) const PLANNED_ATTRIBUTE: &str = "quorate.planned_time";
/// The attribute that marks a message from `RunSchedule`, as opposed to a planned occurrence.
pub(crate) const MANUAL_ATTRIBUTE: &str = "quorate.manual";

/// A schedule with its name.
pub(crate) type Named = (ScheduleName, Arc<Schedule>);

/// Builds the message of an occurrence.
pub(crate) fn occurrence(name: &ScheduleName, topic: &str, message: &Template, planned_ms: u64, now_ms: u64) -> Record {
    let added = [(NAME_ATTRIBUTE.to_owned(), name.to_string()), (PLANNED_ATTRIBUTE.to_owned(), time_text(planned_ms))];
    let attributes = message.attributes.clone().into_iter().chain(added);
    let options = DeliveryOptions { priority: message.priority, ..DeliveryOptions::default() };
    Record { options, ..Record::new(now_ms, message.ordering_key.clone(), attributes, data_of(topic, message)) }
}

/// The workers of a bus read a task's data as JSON, so a task without data gets `null`.
fn data_of(topic: &str, message: &Template) -> Vec<u8> {
    let is_task = topic.ends_with(".tasks") && message.attributes.contains_key("task");
    if is_task && message.data.is_empty() { b"null".to_vec() } else { message.data.clone() }
}

/// Builds the message for `RunSchedule`.
pub(crate) fn manual_run(name: &ScheduleName, topic: &str, message: &Template, now_ms: u64) -> Record {
    let mut record = occurrence(name, topic, message, now_ms / 1_000 * 1_000, now_ms);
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

/// Formats a time as in `2027-03-01T02:00:00Z`.
pub(crate) fn time_text(time_ms: u64) -> String {
    let time = i64::try_from(time_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(Timestamp::MAX).to_string()
}

/// The progress that a schedule's partition has stored for it, with its details. The progress may be older than the
/// schedule's `since_ms`. Progress of an earlier schedule with the same name is ignored.
pub(crate) fn progress(
    machine: &PartitionMachine,
    name: &ScheduleName,
    schedule: &Schedule,
) -> (ScheduleProgress, ProgressDetails) {
    let created_ms = schedule.created_ms;
    match machine.schedules().progress.get(name).filter(|it| it.created_ms == created_ms) {
        Some(stored) => (*stored, machine.schedule_details().get(name).copied().unwrap_or_default()),
        None => {
            let first = ScheduleProgress { created_ms, is_imported: machine.is_imported(), ..Default::default() };
            (first, ProgressDetails::default())
        }
    }
}
