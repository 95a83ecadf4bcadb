//! Converts schedules from and to `quorate.v1`.

use quorate_model::access::Permission;
use quorate_model::limits::{ATTRIBUTES_MAX, MISSED_OCCURRENCES_MAX, PRIORITY_MAX, SCHEDULE_MESSAGE_BYTES_MAX};
use quorate_model::meta::schedules::{Definition, Missed, Schedule, Template, Timing};
use quorate_model::record::REDRIVEN_TO;
use quorate_model::{ClusterMap, Reason, Record, ScheduleName};
use quorate_proto::v1::{self, MissedPolicy};

use super::engine::{MANUAL_ATTRIBUTE, NAME_ATTRIBUTE, PLANNED_ATTRIBUTE, Times};
use super::warnings;
use crate::log::convert::{self, wire_duration};
use crate::platform::error::ApiError;
use crate::session::Session;

const INTERVAL_MS: std::ops::RangeInclusive<u64> = 1_000..=366 * 86_400_000;

/// The years 1970 to 2999.
const START_SECONDS: std::ops::Range<i64> = 0..32_503_680_000;

/// The number of attributes that a manual run adds.
const ADDED_ATTRIBUTES: usize = 3;

/// The number of coming occurrences in a response.
const NEXT_TIMES: usize = 5;

fn invalid(field: &str, value: &(impl ToString + ?Sized), expected: &str) -> ApiError {
    ApiError::invalid(Reason::InvalidArgument, field, value, expected)
}

/// Validates a schedule, apart from its name and its topic.
pub(super) fn definition(schedule: v1::Schedule) -> Result<(Timing, Missed, Template), ApiError> {
    let timing = timing(&schedule)?;
    if !Times::of(&timing)?.recurs() {
        return Err(invalid("cron", &schedule.cron, "an expression that matches a time in each leap year at least"));
    }
    let missed = match (MissedPolicy::try_from(schedule.missed), schedule.missed_limit) {
        (Ok(MissedPolicy::Unspecified | MissedPolicy::Latest), 0) => Missed::Latest,
        (Ok(MissedPolicy::Skip), 0) => Missed::Skip,
        (Ok(MissedPolicy::All), 0) => Missed::All(MISSED_OCCURRENCES_MAX),
        (Ok(MissedPolicy::All), limit @ ..=MISSED_OCCURRENCES_MAX) => Missed::All(limit),
        (Ok(_), limit) => {
            let expected = format!("1 to {MISSED_OCCURRENCES_MAX}, and only with the policy `all`");
            return Err(invalid("missed_limit", &limit, &expected).with("limit", &MISSED_OCCURRENCES_MAX));
        }
        (Err(_), _) => return Err(invalid("missed", &schedule.missed, "LATEST, SKIP or ALL")),
    };
    Ok((timing, missed, template(schedule.message.unwrap_or_default())?))
}

fn timing(v1::Schedule { cron, time_zone, interval, start_time, .. }: &v1::Schedule) -> Result<Timing, ApiError> {
    match interval {
        None if cron.is_empty() => Err(invalid("cron", cron, "an expression such as `30 2 * * *`, or an `interval`")),
        None => {
            if let Some(start_time) = start_time {
                return Err(invalid("start_time", &format!("{} s", start_time.seconds), "none together with `cron`"));
            }
            let zone = if time_zone.is_empty() { "UTC" } else { time_zone }.to_owned();
            Ok(Timing::Cron { expression: Vec::from_iter(cron.split_whitespace()).join(" "), zone })
        }
        Some(_) if !cron.is_empty() => Err(invalid("cron", cron, "none together with `interval`")),
        Some(_) if !time_zone.is_empty() => Err(invalid("time_zone", time_zone, "none together with `interval`")),
        Some(interval) => {
            let ms = convert::duration_ms(*interval, "interval", INTERVAL_MS).ok().filter(|_| interval.nanos == 0);
            let value = convert::non_negative(*interval).map_or("negative".to_owned(), |it| format!("{it:?}"));
            let interval_ms = ms.ok_or_else(|| invalid("interval", &value, "whole seconds, from 1 s to 366 days"))?;
            Ok(match start_time {
                Some(start_time) => Timing::IntervalFrom { interval_ms, start_ms: start_ms(start_time.seconds)? },
                None => Timing::Interval(interval_ms),
            })
        }
    }
}

fn start_ms(seconds: i64) -> Result<u64, ApiError> {
    if !START_SECONDS.contains(&seconds) {
        return Err(invalid("start_time", &format!("{seconds} s after 1970"), "a time in the years 1970 to 2999"));
    }
    Ok(seconds.unsigned_abs() * 1_000)
}

fn template(message: v1::Message) -> Result<Template, ApiError> {
    let v1::Message { data, attributes, ordering_key, priority, deliver_at, expire_at, deduplication_id } = message;
    let given = [
        ("deliver_at", deliver_at.map(|it| it.to_string())),
        ("expire_at", expire_at.map(|it| it.to_string())),
        ("deduplication_id", deduplication_id),
    ];
    if let Some((field, Some(value))) = given.into_iter().find(|(_, value)| value.is_some()) {
        return Err(invalid(&format!("message.{field}"), &value, "none in a schedule"));
    }

    // Besides the attributes that the broker sets, two kinds are refused. A blob reference would outlive its blob. A
    // source topic would make a redrive publish the message to that topic.
    let is_reserved = |name: &&String| {
        [NAME_ATTRIBUTE, PLANNED_ATTRIBUTE, MANUAL_ATTRIBUTE, REDRIVEN_TO].contains(&name.as_str())
            || name.starts_with("quorate.blob.")
            || Record::new(0, "", [((*name).clone(), String::new())], "").source_topic().is_some()
    };
    if let Some(name) = attributes.keys().find(is_reserved) {
        return Err(invalid("message.attributes", name, "no attribute that the broker sets"));
    }
    if attributes.len() > ATTRIBUTES_MAX - ADDED_ATTRIBUTES {
        let value = format!("{} entries", attributes.len());
        let limit = ATTRIBUTES_MAX - ADDED_ATTRIBUTES;
        let expected = format!("at most {limit}, because the broker adds {ADDED_ATTRIBUTES}");
        return Err(invalid("message.attributes", &value, &expected).with("limit", &limit));
    }

    let Some(priority) = u8::try_from(priority).ok().filter(|it| *it <= PRIORITY_MAX) else {
        return Err(
            invalid("message.priority", &priority, &format!("0 to {PRIORITY_MAX}")).with("limit", &PRIORITY_MAX)
        );
    };

    let template = Template { data: data.into(), attributes, ordering_key, priority };
    let bytes = template.bytes();
    let limit = SCHEDULE_MESSAGE_BYTES_MAX;
    if bytes > limit {
        let value = format!("{bytes} bytes");
        let expected = format!("at most {limit} bytes in a schedule");
        return Err(ApiError::invalid(Reason::MessageTooLarge, "message", &value, &expected).with("limit", &limit));
    }
    Ok(template)
}

impl Session {
    /// Describes a schedule to the caller. `status` is the answer of its partition's leader.
    pub(super) fn wire_schedule(
        &self,
        map: &ClusterMap,
        name: &ScheduleName,
        schedule: &Schedule,
        mut status: Option<v1::ScheduleStatus>,
    ) -> v1::Schedule {
        let Definition { topic, timing, missed, message } = &schedule.definition;
        let revoked = map.schedule_revoked(schedule);
        let is_running = !schedule.is_paused && !map.is_importing(*topic) && revoked.is_none();
        let topic = map.topic_by_id(*topic).map(|it| it.name.to_string()).unwrap_or_default();
        let may_read =
            self.may(Permission::SubscriptionsUpdate, name.as_str()) || self.may(Permission::TopicsRead, &topic);
        let message = may_read.then(|| message.clone()).map(|it| v1::Message {
            data: it.data.into(),
            attributes: it.attributes,
            ordering_key: it.ordering_key,
            priority: it.priority.into(),
            ..Default::default()
        });

        // The leader notices a revocation only at the next occurrence.
        if let Some((status, revoked)) = status.as_mut().zip(revoked) {
            status.problem = revoked.to_string();
        }
        let times = Times::of(timing).ok().filter(|_| is_running);
        let next_times = times.iter().flat_map(|it| it.all_after(self.now_ms())).take(NEXT_TIMES);

        let (cron, time_zone, interval, start_time) = match timing {
            Timing::Cron { expression, zone } => (expression.clone(), zone.clone(), None, None),
            Timing::Interval(ms) => (String::new(), String::new(), wire_duration(*ms), None),
            Timing::IntervalFrom { interval_ms, start_ms } => {
                (String::new(), String::new(), wire_duration(*interval_ms), Some(convert::timestamp(*start_ms)))
            }
        };
        let (missed, missed_limit) = match missed {
            Missed::Latest => (MissedPolicy::Latest, 0),
            Missed::Skip => (MissedPolicy::Skip, 0),
            Missed::All(limit) => (MissedPolicy::All, *limit),
        };

        v1::Schedule {
            name: name.to_string(),
            topic,
            cron,
            time_zone,
            interval,
            start_time,
            message,
            missed: missed.into(),
            missed_limit,
            paused: schedule.is_paused,
            owner: schedule.owner.as_ref().map(|owner| owner.caller.to_string()).unwrap_or_default(),
            create_time: Some(convert::timestamp(schedule.created_ms)),
            partition: schedule.partition,
            next_times: next_times.map(convert::timestamp).collect(),
            status,
            warnings: warnings::of(timing),
        }
    }
}
