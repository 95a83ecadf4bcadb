//! The settings of a schedule, which the command line and a file of resources share.

use std::time::{Duration, SystemTime};

use clap::{Args, ValueEnum, value_parser};
use quorate_client::{Missed, ScheduleSpec, Timing};
use quorate_model::limits::MISSED_OCCURRENCES_MAX;
use quorate_model::period::{duration_text, parse_duration};
use serde::Deserialize;

use crate::values::{pair, time};

/// The attribute that names the handler of a task.
const TASK: &str = "task";

/// The value of `--start`: the first occurrence of an interval, or `None` to remove a start that was set before.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Start(Option<SystemTime>);

/// A setting that is left out keeps its value.
#[derive(Debug, Default, Args)]
pub(crate) struct Settings {
    /// Cron expression of five fields, such as '30 2 * * *' for 02:30 each day, or a name such as @daily
    #[arg(long, value_name = "EXPRESSION", conflicts_with = "every")]
    pub(crate) cron: Option<String>,
    /// Time zone of the expression, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE", conflicts_with = "every")]
    pub(crate) time_zone: Option<String>,
    /// Interval in whole seconds, such as 90s or 6h. It counts from --start, or else from 1970
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) every: Option<Duration>,
    /// First occurrence of the interval, such as '2027-03-01 09:00' (local); '' removes it
    #[arg(long, value_name = "TIME", value_parser = start, conflicts_with = "cron")]
    pub(crate) start: Option<Start>,
    /// Data of the message; for a task, JSON [default: none; for a task, null]
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) data: Option<String>,
    /// Name of the bus's task to submit
    #[arg(long, value_name = "NAME")]
    pub(crate) task: Option<String>,
    /// Attribute of the message; may be repeated. An update replaces all but `task`
    #[arg(short = 'H', long = "attribute", value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) attributes: Option<Vec<(String, String)>>,
    /// Priority of the message, from 0 to 9 [default: 0]
    #[arg(long, value_parser = value_parser!(u8).range(..=9))]
    pub(crate) priority: Option<u8>,
    /// Catch-up policy after downtime, when an occurrence is more than a minute late [default: latest]
    #[arg(long, value_enum)]
    pub(crate) missed: Option<Policy>,
    /// With `--missed all`: the most occurrences to publish, up to 100 [default: 100]
    #[arg(long, value_name = "COUNT")]
    pub(crate) missed_limit: Option<u32>,
}

#[derive(Clone, Copy, Debug, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Policy {
    /// The newest occurrence
    Latest,
    /// The newest occurrence, unless that is more than a minute late too
    Skip,
    /// The newest occurrences, up to --missed-limit
    All,
}

impl Settings {
    /// Whether no setting is given.
    pub(crate) fn is_empty(&self) -> bool {
        matches!(
            self,
            Self {
                cron: None,
                time_zone: None,
                every: None,
                start: None,
                data: None,
                task: None,
                attributes: None,
                priority: None,
                missed: None,
                missed_limit: None,
            }
        )
    }

    pub(crate) fn new_schedule(&self, name: &str, topic: &str) -> Result<ScheduleSpec, String> {
        if self.cron.is_none() && self.every.is_none() {
            return Err("a schedule needs `cron`, such as '30 2 * * *', or `every`, such as 15m".to_owned());
        }
        self.applied_to(ScheduleSpec::new(name, topic, Timing::cron("", "UTC")))
    }

    pub(crate) fn applied_to(&self, mut spec: ScheduleSpec) -> Result<ScheduleSpec, String> {
        spec.timing = self.timing(spec.timing)?;
        spec.missed = match (self.missed, self.missed_limit, spec.missed) {
            (Some(Policy::All), Some(limit), _) | (None, Some(limit), Missed::All(_)) => Missed::All(limit),
            (_, Some(_), _) => return Err("`missed_limit` needs `missed` to be `all`".to_owned()),
            (None, None, missed) | (Some(Policy::All), None, missed @ Missed::All(_)) => missed,
            (Some(Policy::All), None, _) => Missed::All(MISSED_OCCURRENCES_MAX),
            (Some(Policy::Latest), None, _) => Missed::Latest,
            (Some(Policy::Skip), None, _) => Missed::Skip,
        };
        if let Some(attributes) = &self.attributes {
            spec.attributes.retain(|name, _| name == TASK);
            spec.attributes.extend(attributes.iter().cloned());
        }
        spec.data = self.data.clone().map_or(spec.data, Into::into);
        spec.priority = self.priority.unwrap_or(spec.priority);
        if let Some(task) = &self.task {
            if !spec.topic.ends_with(".tasks") {
                return Err(format!("a task goes to the topic BUS.tasks of its bus, not to {}", spec.topic));
            }
            spec.attributes.insert(TASK.to_owned(), task.clone());
        }
        if spec.topic.ends_with(".tasks") && spec.attributes.contains_key(TASK) {
            // A task without data gets the JSON `null`, because a worker can't parse empty data.
            spec.data = if spec.data.is_empty() { "null".into() } else { spec.data };
            let parsed = serde_json::from_slice::<serde::de::IgnoredAny>(&spec.data);
            parsed.map_err(|why| format!("the data of a task must be JSON: {why}"))?;
        }
        Ok(spec)
    }

    fn timing(&self, old: Timing) -> Result<Timing, String> {
        let (old_interval, old_start) = match old {
            Timing::Every(interval) => (Some(interval), None),
            Timing::EveryFrom { interval, start } => (Some(interval), Some(start)),
            _ => (None, None),
        };
        let start = self.start.map_or(old_start, |Start(time)| time);
        let with_start = |interval: Duration| match start {
            Some(start) => Timing::EveryFrom { interval, start },
            None => Timing::Every(interval),
        };
        // The node stores an empty zone as UTC. With the empty text, `apply` would see a change at every run.
        let zone = self.time_zone.clone().map(|zone| if zone.is_empty() { "UTC".to_owned() } else { zone });

        let timing = match (self.cron.clone(), zone, self.every, old) {
            (None, None, Some(interval), _) => with_start(interval),
            (.., Some(_), _) => return Err("`every` goes with neither `cron` nor `time_zone`".to_owned()),
            (cron, zone, None, Timing::Cron { expression, time_zone }) => {
                Timing::cron(cron.unwrap_or(expression), zone.unwrap_or(time_zone))
            }
            (Some(cron), zone, None, _) => Timing::cron(cron, zone.unwrap_or_else(|| "UTC".to_owned())),
            (None, Some(_), None, _) => {
                return Err("`time_zone` needs `cron`; this schedule has an interval".to_owned());
            }
            (None, None, None, old) => old_interval.map_or(old, with_start),
        };
        if matches!(timing, Timing::Cron { .. }) && matches!(self.start, Some(Start(Some(_)))) {
            return Err("`start` needs `every`; this schedule has a cron expression".to_owned());
        }
        Ok(timing)
    }
}

/// Parses the value of `--start`: a time, or an empty text, which removes the start.
pub(crate) fn start(text: &str) -> Result<Start, String> {
    if text.is_empty() { Ok(Start(None)) } else { time(text).map(|time| Start(Some(time))) }
}

pub(crate) fn timing_text(timing: &Timing) -> String {
    match timing {
        Timing::Cron { expression, time_zone } => {
            format!("{} in {time_zone}", Vec::from_iter(expression.split_whitespace()).join(" "))
        }
        Timing::Every(interval) => format!("every {}", duration_text(*interval)),
        Timing::EveryFrom { interval, start } => {
            format!("every {} from {}", duration_text(*interval), super::shown(*start))
        }
        other => format!("{other:?}"),
    }
}

pub(crate) fn missed_text(missed: Missed) -> String {
    match missed {
        Missed::All(limit) => format!("all up to {limit}"),
        other => format!("{other:?}").to_lowercase(),
    }
}
