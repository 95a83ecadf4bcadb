//! The topics of a bus, which the broker creates on demand and `quorate apply` declares. docs/clients/bus-protocol.md
//! specifies them.

use std::time::Duration;

use crate::names::SAGAS_SUFFIX;

/// How long the result of a task is kept, unless the bus chooses another time.
pub const RESULT_RETENTION_DEFAULT: Duration = Duration::from_hours(24);

/// How long the queue of tasks keeps a finished task, counted from its submission.
const FINISHED_TASKS_KEPT: Duration = Duration::from_hours(7 * 24);

/// One of the topics of a bus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BusTopic {
    /// `BUS.failed`: the dead letters.
    Failed,
    /// `BUS.events`.
    Events,
    /// `BUS.tasks`: a queue.
    Tasks,
    /// `BUS.results`: a key-value store with the results of tasks.
    Results,
    /// `BUS.sagas`: a stream for each saga.
    Sagas,
}

impl BusTopic {
    /// All topics of a bus.
    pub const ALL: [Self; 5] = [Self::Failed, Self::Events, Self::Tasks, Self::Results, Self::Sagas];

    /// The topic's name in a bus.
    pub fn name_in(self, bus: &str) -> String {
        match self {
            Self::Failed => format!("{bus}.failed"),
            Self::Events => format!("{bus}.events"),
            Self::Tasks => format!("{bus}.tasks"),
            Self::Results => format!("{bus}.results"),
            Self::Sagas => format!("{bus}{SAGAS_SUFFIX}"),
        }
    }

    /// Whether the topic is a queue.
    pub fn is_queue(self) -> bool {
        self == Self::Tasks
    }

    /// Whether the topic is keyed.
    pub fn is_keyed(self) -> bool {
        matches!(self, Self::Results | Self::Sagas)
    }

    /// Whether the topic is a key-value store, whose values expire after the bus's result retention.
    pub fn is_store(self) -> bool {
        self == Self::Results
    }

    /// How long the topic keeps finished messages; `None` if it has the default.
    pub fn kept_time(self) -> Option<Duration> {
        self.is_queue().then_some(FINISHED_TASKS_KEPT)
    }
}

/// The bus whose tasks a schedule submits, if the schedule is named `BUS.schedule.NAME` and its topic is `BUS.tasks`.
pub fn bus_of_schedule<'a>(schedule: &str, topic: &'a str) -> Option<&'a str> {
    let bus = topic.strip_suffix(".tasks")?;
    schedule.strip_prefix(bus)?.starts_with(".schedule.").then_some(bus)
}
