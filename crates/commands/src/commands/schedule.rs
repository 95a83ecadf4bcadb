//! `quorate schedule`: messages that the broker publishes at planned times.

pub(crate) mod settings;

use std::time::SystemTime;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Subcommand;
use quorate_client::{Missed, Schedule, ScheduleSpec, Schedules, Timing};
use serde_json::{Value, json};

use self::settings::{Settings, missed_text, timing_text};
use super::subscription::details::time_text;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::terminal::notice;
use crate::values::{pairs, shown_time};

#[derive(Debug, Subcommand)]
pub(crate) enum ScheduleCommand {
    /// Create a schedule. Each occurrence is published once, with the attribute `quorate.planned_time`
    Create {
        /// Name of the schedule
        name: String,
        /// Topic to publish to; for a task, BUS.tasks
        #[arg(long)]
        topic: String,
        /// Ordering key of the message, which can't change later
        #[arg(short, long, default_value = "", hide_default_value = true)]
        key: String,
        #[command(flatten)]
        settings: Settings,
        /// Create it paused
        #[arg(long)]
        paused: bool,
        /// Show the next times, and create nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Change a schedule, which then publishes with your permissions. Without options, take over a schedule that is
    /// stopped or has no owner
    Update {
        /// Name of the schedule
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Show a schedule, its next times, and what it has published
    #[command(visible_alias = "describe")]
    Get {
        /// Name of the schedule
        name: String,
    },
    /// List schedules with their next times
    #[command(visible_alias = "list")]
    Ls {
        /// Only the schedules of this topic
        #[arg(long)]
        topic: Option<String>,
    },
    /// Stop publishing. Occurrences that are already due wait for the resume, and those during the pause are left out
    Pause {
        /// Name of the schedule
        name: String,
    },
    /// End the pause of schedules
    Resume {
        /// Names of the schedules
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Treat the pause as downtime, so that --missed decides which of its occurrences are still published. After a
        /// restore, those are the occurrences since the backup
        #[arg(long)]
        catch_up: bool,
    },
    /// Publish the message once more, now, and print its id
    Run {
        /// Name of the schedule
        name: String,
    },
    /// Delete a schedule. Its published messages stay
    Delete {
        /// Name of the schedule
        name: String,
    },
}

impl ScheduleCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let schedules = connect.client()?.schedules();
        let done = |schedule: Schedule, action: &str| {
            let next =
                schedule.next_times.first().map(|time| format!("; next at {}", shown(*time))).unwrap_or_default();
            output.result(&object(&schedule), || format!("schedule {} {action}{next}", schedule.spec.name))
        };
        let is_preview = matches!(self, Self::Create { .. });
        let described = |schedule: Schedule| output.lines(&object(&schedule), || lines(&schedule, is_preview));

        match self {
            Self::Create { name, topic, key, settings, paused, dry_run } => {
                let mut spec = settings.new_schedule(name, topic).map_err(Failure::usage)?;
                spec.ordering_key = key.clone();
                spec.paused = *paused;
                if *dry_run {
                    described(with_warnings_shown(schedules.preview(&spec).await?))
                } else {
                    done(with_warnings_shown(schedules.create(&spec).await?), "created")
                }
            }
            Self::Update { name, settings } if settings.is_empty() => {
                done(take_over(&schedules, name).await?, "updated")
            }
            Self::Update { name, settings } => {
                let spec = settings.applied_to(schedules.get(name).await?.spec).map_err(Failure::usage)?;
                done(with_warnings_shown(schedules.put(&spec).await?), "updated")
            }
            Self::Get { name } => described(with_warnings_shown(schedules.get(name).await?)),
            Self::Ls { topic } => print_list(&schedules.list(topic.as_deref()).await?, output),
            Self::Pause { name } => done(schedules.pause(name).await?, "paused"),
            Self::Resume { names, catch_up } => {
                for name in names {
                    done(resume(&schedules, name, *catch_up).await?, "resumed")?;
                }
                Ok(())
            }
            Self::Run { name } => {
                let id = schedules.run(name).await?.to_string();
                output.result(&json!({ "name": name, "message_id": id }), || id.clone())
            }
            Self::Delete { name } => {
                schedules.delete(name).await?;
                output.result(&json!({ "name": name, "deleted": true }), || format!("schedule {name} deleted"))
            }
        }
    }
}

/// Makes the caller the owner of a schedule, by creating it again with its present definition. Unlike a put, that fails
/// if somebody else has changed the schedule meanwhile, instead of undoing that change.
async fn take_over(schedules: &Schedules, name: &str) -> Result<Schedule, Failure> {
    let schedule = with_warnings_shown(schedules.create(&schedules.get(name).await?.spec).await?);
    match &schedule.owner {
        Some(owner) => notice!("note: schedule {name} belongs to {owner}"),
        None => notice!("note: schedule {name} has no owner; use a key that may publish to its topic"),
    }
    Ok(schedule)
}

/// Resumes a schedule, and warns if it still can't publish, as when its owner lacks a permission.
async fn resume(schedules: &Schedules, name: &str, catch_up: bool) -> Result<Schedule, Failure> {
    let schedule = if catch_up { schedules.resume_and_catch_up(name).await? } else { schedules.resume(name).await? };
    if let Some(problem) = schedule.status.as_ref().and_then(|status| status.problem.as_ref()) {
        notice!("warning: schedule {name} can't publish: {problem}");
    }
    Ok(schedule)
}

fn print_list(all: &[Schedule], output: Output) -> Result<(), Failure> {
    if output.is_json() {
        return all.iter().try_for_each(|schedule| output.object(&object(schedule)));
    }
    let header = ["name", "topic", "state", "published", "missed", "next", "timing"];
    output.list(&header, &Vec::from_iter(all.iter().map(row)), Clone::clone)
}

/// Prints the node's warnings about a schedule's timing to standard error.
pub(crate) fn with_warnings_shown(schedule: Schedule) -> Schedule {
    for warning in &schedule.warnings {
        notice!("warning: schedule {}: {warning}", schedule.spec.name);
    }
    schedule
}

/// Formats a time in the local zone.
pub(super) fn shown(time: SystemTime) -> String {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    shown_time(since.as_millis().try_into().unwrap_or(u64::MAX))
}

fn state(schedule: &Schedule) -> &'static str {
    match &schedule.status {
        _ if schedule.spec.paused => "paused",
        None => "unknown",
        Some(status) if status.problem.is_some() => "failing",
        // A schedule that isn't paused lacks a next time only if its topic is a mirror's copy, where it doesn't run.
        Some(_) if schedule.next_times.is_empty() => "standby",
        Some(_) => "active",
    }
}

fn row(schedule: &Schedule) -> Vec<String> {
    let ScheduleSpec { name, topic, timing, .. } = &schedule.spec;
    let counts = schedule.status.as_ref().map(|it| [it.published.to_string(), it.missed.to_string()]);
    let [published, missed] = counts.unwrap_or(["-".to_owned(), "-".to_owned()]);
    let next = schedule.next_times.first().map_or("-".to_owned(), |time| shown(*time));
    vec![name.clone(), topic.clone(), state(schedule).to_owned(), published, missed, next, timing_text(timing)]
}

fn lines(schedule: &Schedule, is_preview: bool) -> Vec<String> {
    let spec = &schedule.spec;
    let status = schedule.status.as_ref();
    let last = status.and_then(|it| it.last_planned_time.zip(it.last_message_id));
    let state_text = match state(schedule) {
        "unknown" if is_preview => "",
        "unknown" => "unknown: the leader of its partition doesn't answer",
        state => state,
    };
    let count = |count: Option<u64>, why: &str| {
        count.filter(|count| *count > 0).map(|count| format!("{count}, {why}")).unwrap_or_default()
    };

    let mut fields = vec![
        ("name", spec.name.clone()),
        ("topic", format!("{}, partition {}", spec.topic, schedule.partition)),
        ("timing", timing_text(&spec.timing)),
        ("when missed", missed_text(spec.missed)),
        ("data", String::from_utf8_lossy(&spec.data).into_owned()),
        ("attributes", pairs(&spec.attributes)),
        ("key", spec.ordering_key.clone()),
        ("priority", Some(spec.priority).filter(|it| *it > 0).map(|it| it.to_string()).unwrap_or_default()),
        ("owner", schedule.owner.clone().unwrap_or_default()),
        ("state", state_text.to_owned()),
        ("problem", status.and_then(|it| it.problem.clone()).unwrap_or_default()),
        ("published", status.map(|it| format!("{}, and {} missed", it.published, it.missed)).unwrap_or_default()),
        ("dropped", count(status.map(|it| it.dropped), "at a pause or a new timing before 0.6.0")),
        ("skipped", count(status.map(|it| it.clock_skipped), "because the clocks were put forward")),
        ("last", last.map(|(time, id)| format!("{}, message {id}", shown(time))).unwrap_or_default()),
    ];

    fields.extend(
        schedule.next_times.iter().enumerate().map(|(nth, it)| (if nth == 0 { "next" } else { "" }, shown(*it))),
    );
    fields.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| format!("{name:13}{value}")).collect()
}

/// A schedule as JSON. Data that isn't text is in `data_base64`.
fn object(schedule: &Schedule) -> Value {
    let spec = &schedule.spec;
    let status = schedule.status.as_ref();
    let mut object = json!({
        "name": spec.name,
        "topic": spec.topic,
        "partition": schedule.partition,
        "state": state(schedule),
        "owner": schedule.owner,
        "missed": missed_text(spec.missed).split(' ').next(),
        "next_times": Vec::from_iter(schedule.next_times.iter().copied().map(time_text)),
        "published_total": status.map(|it| it.published),
        "missed_total": status.map(|it| it.missed),
        "dropped_total": status.map(|it| it.dropped),
        "clock_skipped_total": status.map(|it| it.clock_skipped),
        "last_planned_time": status.and_then(|it| it.last_planned_time).map(time_text),
        "last_message_id": status.and_then(|it| it.last_message_id).map(|id| id.to_string()),
        "problem": status.and_then(|it| it.problem.as_ref()),
        "warnings": schedule.warnings,
    });

    let mut set = |key: &str, value: Value| object[key] = value;
    if let Timing::Cron { expression, time_zone } = &spec.timing {
        set("cron", json!(expression));
        set("time_zone", json!(time_zone));
    } else if let Timing::Every(interval) = spec.timing {
        set("every_seconds", json!(interval.as_secs()));
    } else if let Timing::EveryFrom { interval, start } = spec.timing {
        set("every_seconds", json!(interval.as_secs()));
        set("start_time", json!(time_text(start)));
    }
    if let Missed::All(limit) = spec.missed {
        set("missed_limit", json!(limit));
    }

    if !schedule.is_message_hidden {
        set("attributes", json!(spec.attributes));
        set("ordering_key", json!(spec.ordering_key));
        set("priority", json!(spec.priority));
        match str::from_utf8(&spec.data) {
            Ok(text) => set("data", json!(text)),
            Err(_) => set("data_base64", json!(BASE64_STANDARD.encode(&spec.data))),
        }
    }
    object
}
