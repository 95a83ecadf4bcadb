//! The results of the `schedules` workload. Times are milliseconds since 1970.

use serde::{Deserialize, Serialize};

/// What a schedule has published, or what became of a reminder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScheduleAction {
    /// In the end: the occurrences of a schedule.
    Occurrences(Occurrences),
    /// In the end: an acknowledged reminder.
    Reminder(Reminder),
}

/// The occurrences of one schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Occurrences {
    /// The schedule's name.
    pub schedule: String,
    /// Its interval.
    pub every_ms: u64,
    /// When it was created.
    pub created_ms: u64,
    /// An upper limit for its age, by the client's clock.
    pub age_ms: u64,
    /// Whether it was never paused, so that it may leave out no occurrence without counting it.
    pub is_steady: bool,
    /// The planned times in its topic, in the order of the log.
    pub planned: Vec<u64>,
    /// The number of published occurrences in its status.
    pub published: u64,
    /// The number of missed ones.
    pub missed: u64,
}

/// A delayed message that may have been cancelled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reminder {
    /// Its data.
    pub name: String,
    /// Whether a cancellation was answered as in time.
    pub was_cancelled: bool,
    /// Whether that answer came well before the reminder was due.
    pub was_early: bool,
    /// Whether a worker has received it.
    pub was_delivered: bool,
    /// Its last state, as the API names it.
    pub state: String,
}
