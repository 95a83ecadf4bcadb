//! The `[[schedule]]` tables in the file of `quorate apply`, and the steps that create or update their schedules.

use std::collections::BTreeMap;

use quorate_client::{Client, ClientError, Reason, ScheduleSpec};
use serde::Deserialize;

use super::plan::{Operation, Settings as SettingTexts, Step, unchangeable};
use super::values::{IntervalStart, Period, pairs};
use crate::commands::schedule::settings::{Policy, Settings, missed_text, timing_text};
use crate::commands::schedule::with_warnings_shown;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeclaredSchedule {
    pub(super) name: String,
    pub(super) topic: String,
    cron: Option<String>,
    time_zone: Option<String>,
    every: Option<Period>,
    start: Option<IntervalStart>,
    data: Option<String>,
    task: Option<String>,
    attributes: Option<BTreeMap<String, String>>,
    key: Option<String>,
    priority: Option<u8>,
    missed: Option<Policy>,
    missed_limit: Option<u32>,
    paused: Option<bool>,
}

fn setting_texts(spec: &ScheduleSpec) -> SettingTexts {
    vec![
        ("timing", timing_text(&spec.timing)),
        ("data", String::from_utf8_lossy(&spec.data).into_owned()),
        ("attributes", pairs(&spec.attributes)),
        ("priority", spec.priority.to_string()),
        ("missed", missed_text(spec.missed)),
        ("paused", spec.paused.to_string()),
    ]
}

impl DeclaredSchedule {
    /// Applies the file's keys to the `old` schedule, or to a new one if there is none.
    fn wanted(&self, old: Option<&ScheduleSpec>) -> Result<ScheduleSpec, String> {
        let settings = Settings {
            cron: self.cron.clone(),
            time_zone: self.time_zone.clone(),
            every: self.every.as_ref().map(|period| period.0),
            start: self.start.as_ref().map(|start| start.0),
            data: self.data.clone(),
            task: self.task.clone(),
            attributes: self.attributes.clone().map(Vec::from_iter),
            priority: self.priority,
            missed: self.missed,
            missed_limit: self.missed_limit,
        };
        let mut spec = match old {
            Some(old) => {
                unchangeable("topic", &old.topic, &self.topic)?;
                unchangeable("key", &old.ordering_key, self.key.as_ref().unwrap_or(&old.ordering_key))?;
                settings.applied_to(old.clone())?
            }
            None => settings.new_schedule(&self.name, &self.topic)?,
        };
        spec.ordering_key = self.key.clone().unwrap_or(spec.ordering_key);
        spec.paused = self.paused.unwrap_or(spec.paused);
        Ok(spec)
    }

    /// Returns the definition that the schedule should have. If it differs from `old`, the cluster checks it first. The
    /// inner error says why it would be refused, and the outer one that the request has failed.
    pub(super) async fn check(
        &self,
        client: &Client,
        old: Option<&ScheduleSpec>,
    ) -> Result<Result<ScheduleSpec, String>, ClientError> {
        let wanted = self.wanted(old);
        let Some(spec) = wanted.as_ref().ok().filter(|spec| Some(*spec) != old) else { return Ok(wanted) };
        match client.schedules().preview(spec).await {
            // These errors may be gone when the schedule is put, because the same file may create the topic or change
            // its schema.
            Err(error) if error.is(Reason::TopicNotFound) || error.is(Reason::SchemaViolation) => Ok(wanted),
            Err(error) if !error.retryable() => Ok(Err(error.message().to_owned())),
            previewed => previewed.map(|_| wanted),
        }
    }
}

pub(super) fn step(old: Option<&ScheduleSpec>, new: ScheduleSpec) -> Option<Step> {
    let name = new.name.clone();
    let after = setting_texts(&new);
    let put = Operation::PutSchedule { was_paused: old.map(|old| old.paused), spec: new };
    match old {
        Some(old) => Step::update("schedule", &name, setting_texts(old), after, put),
        None => Some(Step::create("schedule", &name, put)),
    }
}

/// Stores a schedule, and pauses or resumes an existing one. It pauses first and resumes last, so that only the
/// definition that is meant to run can publish.
pub(super) async fn put(client: &Client, spec: &ScheduleSpec, was_paused: Option<bool>) -> Result<(), ClientError> {
    let schedules = client.schedules();
    if was_paused == Some(false) && spec.paused {
        schedules.pause(&spec.name).await?;
    }
    with_warnings_shown(schedules.put(spec).await?);
    if was_paused == Some(true) && !spec.paused {
        schedules.resume(&spec.name).await?;
    }
    Ok(())
}
