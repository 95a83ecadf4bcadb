//! [`Schedules`]: messages that the broker publishes by a cron expression, or at an interval.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use quorate_proto::v1 as pb;
use quorate_proto::v1::schedule_service_client::ScheduleServiceClient;
use quorate_proto::v1::subscription_service_client::SubscriptionServiceClient;
use quorate_types::{MessageId, Reason};
use tonic::{Code, Status};

use crate::call::{Answered, call};
use crate::error::Cause;
use crate::wire::{duration, request_id, wire_duration};
use crate::{Client, ClientError};

/// The schedules of a cluster; from [`Client::schedules`]. Each occurrence is published exactly once, with the
/// attributes `quorate.schedule` and `quorate.planned_time`.
///
/// ```no_run
/// # use quorate_client::{Client, ClientError, ScheduleSpec, Timing};
/// # async fn example(client: Client) -> Result<(), ClientError> {
/// let nightly = ScheduleSpec::new("nightly", "reports", Timing::cron("30 2 * * *", "Europe/Berlin")).data("sales");
/// println!("{:?}", client.schedules().put(&nightly).await?.next_times);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Schedules {
    client: Client,
}

/// When a schedule publishes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Timing {
    /// At the times that match a cron expression.
    Cron {
        /// Five fields, as in `30 2 * * *`, or a name such as `@daily`.
        expression: String,
        /// A name of the IANA database, such as `Europe/Berlin`.
        time_zone: String,
    },
    /// At the multiples of this many whole seconds, counted from 1970.
    Every(Duration),
    /// At a start, and then at an interval.
    EveryFrom {
        /// Whole seconds.
        interval: Duration,
        /// The first occurrence, rounded down to a whole second. Occurrences before the time of [`Schedules::put`]
        /// aren't published.
        start: SystemTime,
    },
}

/// The catch-up policy of a schedule. It applies when an occurrence is more than a minute late.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Missed {
    /// Publishes only the newest occurrence.
    #[default]
    Latest,
    /// Publishes the newest occurrence, unless that is more than a minute late too.
    Skip,
    /// Publishes the newest occurrences, up to this number: 1 to 100.
    All(u32),
}

/// The definition of a schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct ScheduleSpec {
    /// The schedule's name. To manage the schedule, a caller needs the same permissions as for a subscription with this
    /// name.
    pub name: String,
    /// The topic. It can't change.
    pub topic: String,
    /// When it publishes.
    pub timing: Timing,
    /// The catch-up policy after downtime.
    pub missed: Missed,
    /// The payload. With the attributes and the key, at most 64 KiB.
    pub data: Bytes,
    /// The attributes.
    pub attributes: BTreeMap<String, String>,
    /// The ordering key. It can't change.
    pub ordering_key: String,
    /// The priority, 0 to 9.
    pub priority: u8,
    /// Whether the schedule is paused. [`Schedules::put`] uses this field only for a new schedule.
    pub paused: bool,
}

/// A schedule in a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Schedule {
    /// Its definition.
    pub spec: ScheduleSpec,
    /// Whether `spec` lacks the message, because the caller may neither change the schedule nor read its topic.
    pub is_message_hidden: bool,
    /// The caller with whose permissions it publishes.
    pub owner: Option<String>,
    /// When it was created.
    pub create_time: Option<SystemTime>,
    /// The partition of its messages.
    pub partition: u32,
    /// The next five occurrences. Empty while the schedule is paused, the cluster is a standby, or the owner may not
    /// publish.
    pub next_times: Vec<SystemTime>,
    /// The schedule's counters and last occurrence; `None` if the partition's leader didn't answer.
    pub status: Option<ScheduleStatus>,
    /// Sentences for the user, if the timing probably doesn't mean what was intended.
    pub warnings: Vec<String>,
}

/// The counters, the last occurrence and the current error of a schedule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduleStatus {
    /// The number of published occurrences.
    pub published: u64,
    /// The number of occurrences that were left out after downtime.
    pub missed: u64,
    /// The number of occurrences that a pause or a new timing dropped before 0.6.0.
    pub dropped: u64,
    /// The number of times of day that got no occurrence of their own, because the clocks were put forward.
    pub clock_skipped: u64,
    /// The planned time of the last published occurrence.
    pub last_planned_time: Option<SystemTime>,
    /// The message id of the last published occurrence.
    pub last_message_id: Option<MessageId>,
    /// Why the schedule can't publish.
    pub problem: Option<String>,
}

impl Timing {
    /// At the times that match a cron expression, in a time zone such as `UTC` or `Europe/Berlin`.
    #[must_use]
    pub fn cron(expression: impl Into<String>, time_zone: impl Into<String>) -> Self {
        Self::Cron { expression: expression.into(), time_zone: time_zone.into() }
    }
}

impl ScheduleSpec {
    /// A schedule that publishes an empty message.
    pub fn new(name: impl Into<String>, topic: impl Into<String>, timing: Timing) -> Self {
        let (missed, data, attributes, ordering_key) = Default::default();
        let name = name.into();
        let topic = topic.into();
        Self { name, topic, timing, missed, data, attributes, ordering_key, priority: 0, paused: false }
    }

    /// Sets the payload.
    pub fn data(self, data: impl Into<Bytes>) -> Self {
        Self { data: data.into(), ..self }
    }

    /// Adds an attribute.
    pub fn attribute(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.attributes.insert(key.into(), value.into());
        self
    }

    /// Sets what it publishes after downtime.
    pub fn missed(self, missed: Missed) -> Self {
        Self { missed, ..self }
    }

    fn to_wire(&self) -> Result<pb::Schedule, ClientError> {
        let Self { name, topic, timing, missed, data, attributes, ordering_key, priority, paused } = self.clone();
        let (cron, time_zone, interval, start_time) = match timing {
            Timing::Cron { expression, time_zone } => (expression, time_zone, None, None),
            Timing::Every(interval) => (String::new(), String::new(), Some(wire_duration(interval)), None),
            Timing::EveryFrom { interval, start } => {
                (String::new(), String::new(), Some(wire_duration(interval)), Some(prost_types::Timestamp::from(start)))
            }
        };

        let (missed, missed_limit) = match missed {
            Missed::Latest => (pb::MissedPolicy::Latest, 0),
            Missed::Skip => (pb::MissedPolicy::Skip, 0),
            Missed::All(0) => {
                let error = ClientError::known(Reason::InvalidArgument, "missed_limit is 0; expected 1 to 100");
                return Err(error.with_fact("field", "missed_limit"));
            }
            Missed::All(limit) => (pb::MissedPolicy::All, limit),
        };

        let message =
            Some(pb::Message { data, attributes, ordering_key, priority: priority.into(), ..Default::default() });
        let missed = missed.into();
        Ok(pb::Schedule {
            name,
            topic,
            cron,
            time_zone,
            interval,
            start_time,
            message,
            missed,
            missed_limit,
            paused,
            ..Default::default()
        })
    }
}

impl From<pb::Schedule> for Schedule {
    fn from(wire: pb::Schedule) -> Self {
        let time = |time: prost_types::Timestamp| SystemTime::try_from(time).ok();
        let text = |text: String| Some(text).filter(|text| !text.is_empty());

        let missed = match wire.missed() {
            pb::MissedPolicy::Unspecified | pb::MissedPolicy::Latest => Missed::Latest,
            pb::MissedPolicy::Skip => Missed::Skip,
            pb::MissedPolicy::All => Missed::All(wire.missed_limit),
        };
        let timing = match (wire.interval.map(duration), wire.start_time.and_then(time)) {
            (Some(interval), Some(start)) => Timing::EveryFrom { interval, start },
            (Some(interval), None) => Timing::Every(interval),
            (None, _) => Timing::cron(wire.cron, wire.time_zone),
        };

        let is_message_hidden = wire.message.is_none();
        let pb::Message { data, attributes, ordering_key, priority, .. } = wire.message.unwrap_or_default();
        let name = wire.name;
        let topic = wire.topic;
        let priority = priority.try_into().unwrap_or(u8::MAX);
        let paused = wire.paused;

        Self {
            spec: ScheduleSpec { name, topic, timing, missed, data, attributes, ordering_key, priority, paused },
            is_message_hidden,
            owner: text(wire.owner),
            create_time: wire.create_time.and_then(time),
            partition: wire.partition,
            next_times: wire.next_times.into_iter().filter_map(time).collect(),
            status: wire.status.map(|status| ScheduleStatus {
                published: status.published_total,
                missed: status.missed_total,
                dropped: status.dropped_total,
                clock_skipped: status.clock_skipped_total,
                last_planned_time: status.last_planned_time.and_then(time),
                last_message_id: MessageId::parse(&status.last_message_id).ok(),
                problem: text(status.problem),
            }),
            warnings: wire.warnings,
        }
    }
}

impl Client {
    /// Schedules, which publish a message again and again.
    #[must_use]
    pub fn schedules(&self) -> Schedules {
        Schedules { client: self.clone() }
    }
}

macro_rules! ask {
    ($schedules:expr, $method:ident, $rpc:literal, $request:expr) => {{
        let request = $request;
        let answered = call($schedules.client.router(), $rpc, |channel| {
            let request = request.clone();
            Box::pin(async move { ScheduleServiceClient::new(channel).$method(request).await })
        });
        answered.await
    }};
}

fn present(schedule: Option<pb::Schedule>) -> Result<Schedule, ClientError> {
    schedule.map(Into::into).ok_or_else(|| ClientError::new(Cause::Protocol, "the node answered without a schedule"))
}

impl Schedules {
    /// Creates a schedule, or replaces its definition. A service can call this at each start: putting the same
    /// definition again changes nothing, and doesn't end a pause. The schedule publishes with the permissions of the
    /// caller who has last changed it.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` with the field, `TOPIC_NOT_FOUND`, or why the topic would refuse the message.
    pub async fn put(&self, spec: &ScheduleSpec) -> Result<Schedule, ClientError> {
        self.send(spec, false, false).await
    }

    /// Like [`Schedules::put`], but fails if a schedule of this name exists with another definition.
    ///
    /// # Errors
    /// As [`Schedules::put`]; `RESOURCE_EXISTS`.
    pub async fn create(&self, spec: &ScheduleSpec) -> Result<Schedule, ClientError> {
        self.send(spec, true, false).await
    }

    /// Returns the schedule as [`Schedules::put`] would leave it, and changes nothing.
    ///
    /// # Errors
    /// As [`Schedules::put`].
    pub async fn preview(&self, spec: &ScheduleSpec) -> Result<Schedule, ClientError> {
        self.send(spec, false, true).await
    }

    async fn send(&self, spec: &ScheduleSpec, create_only: bool, validate_only: bool) -> Result<Schedule, ClientError> {
        let request = pb::PutScheduleRequest { schedule: Some(spec.to_wire()?), create_only, validate_only };
        present(ask!(self, put_schedule, "PutSchedule", request).into_result()?.schedule)
    }

    /// Returns a schedule with its next times and its status.
    ///
    /// # Errors
    /// `RESOURCE_NOT_FOUND`.
    pub async fn get(&self, name: &str) -> Result<Schedule, ClientError> {
        let request = pb::GetScheduleRequest { name: name.to_owned() };
        present(ask!(self, get_schedule, "GetSchedule", request).into_result()?.schedule)
    }

    /// Lists the schedules that the caller may see, by name: those of a topic, or all.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`.
    pub async fn list(&self, topic: Option<&str>) -> Result<Vec<Schedule>, ClientError> {
        let mut all = Vec::new();
        let mut page_token = String::new();
        loop {
            let request =
                pb::ListSchedulesRequest { page_size: 1_000, page_token, topic: topic.unwrap_or_default().to_owned() };
            let page = ask!(self, list_schedules, "ListSchedules", request).into_result()?;
            all.extend(page.schedules.into_iter().map(Schedule::from));
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(all);
            }
        }
    }

    /// Pauses a schedule. The occurrences during a pause are neither published nor counted. Those that were
    /// already due are kept: after the resume, the policy for missed occurrences applies to them.
    ///
    /// # Errors
    /// `RESOURCE_NOT_FOUND`.
    pub async fn pause(&self, name: &str) -> Result<Schedule, ClientError> {
        let request = pb::PauseScheduleRequest { name: name.to_owned() };
        present(ask!(self, pause_schedule, "PauseSchedule", request).into_result()?.schedule)
    }

    /// Ends the pause of a schedule.
    ///
    /// # Errors
    /// `RESOURCE_NOT_FOUND`.
    pub async fn resume(&self, name: &str) -> Result<Schedule, ClientError> {
        let request = pb::ResumeScheduleRequest { name: name.to_owned(), catch_up: false };
        present(ask!(self, resume_schedule, "ResumeSchedule", request).into_result()?.schedule)
    }

    /// Ends the pause of a schedule, and treats it as downtime: the schedule's policy for missed occurrences decides
    /// which are still published. After a restore, those are the occurrences since the backup.
    ///
    /// # Errors
    /// `RESOURCE_NOT_FOUND`, or that the node is older than 0.6.0. The schedule then stays paused.
    pub async fn resume_and_catch_up(&self, name: &str) -> Result<Schedule, ClientError> {
        let answered = call(self.client.router(), "ResumeSchedule", |channel| {
            let name = name.to_owned();
            Box::pin(async move {
                // A node that lacks this call also ignores `catch_up`, and would drop the missed occurrences.
                let target = Some(pb::preview_removal_request::Target::Subscription(name.clone()));
                let probe = pb::PreviewRemovalRequest { target, ..Default::default() };
                match SubscriptionServiceClient::new(channel.clone()).preview_removal(probe).await {
                    Err(status) if status.code() == Code::Unimplemented => {
                        return Err(Status::unimplemented("the node is too old to catch up; upgrade it first"));
                    }
                    Err(status) if status.code() != Code::NotFound => return Err(status),
                    _ => {}
                }
                let request = pb::ResumeScheduleRequest { name, catch_up: true };
                ScheduleServiceClient::new(channel).resume_schedule(request).await
            })
        });
        present(answered.await.into_result()?.schedule)
    }

    /// Publishes a schedule's message once more, now, with the caller's permissions.
    ///
    /// # Errors
    /// `RESOURCE_NOT_FOUND`, or why the message can't be published.
    pub async fn run(&self, name: &str) -> Result<MessageId, ClientError> {
        let request = pb::RunScheduleRequest { name: name.to_owned(), request_id: request_id() };
        let id = ask!(self, run_schedule, "RunSchedule", request).into_result()?.message_id;
        MessageId::parse(&id).map_err(|_| ClientError::new(Cause::Protocol, "the node answered without a message id"))
    }

    /// Deletes a schedule.
    ///
    /// # Errors
    /// `RESOURCE_NOT_FOUND`.
    pub async fn delete(&self, name: &str) -> Result<(), ClientError> {
        match ask!(self, delete_schedule, "DeleteSchedule", pb::DeleteScheduleRequest { name: name.to_owned() }) {
            // An earlier attempt, whose response was lost, has deleted the schedule.
            Answered { outcome: Err(error), earlier_attempt_lost: true } if error.is(Reason::ResourceNotFound) => {
                Ok(())
            }
            answered => answered.into_result().map(drop),
        }
    }
}
