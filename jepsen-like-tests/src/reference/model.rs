//! [`Model`]: what the manual promises, as a program. It calls no logic of the product.
//!
//! Every state of the model is definite. The broker has these choices, which the model validates and then adopts:
//!
//! - The partition and the order of new messages, because keys are hashed and copies arrive in the background.
//! - Which awaited message had an offset that was removed before any read, because the logs don't show that.
//! - Whether a dead letter precedes a change of its subscription, because letters are published in the background.
//! - Whether a pull gets a copy that has waited for a full queue, because the copy may arrive during the pull.
//! - Which due message comes next, because only priorities and keys order deliveries.
//! - When a removable message is removed, because the cleanup works in the background and on whole segments.
//! - Whether an end is still shown, because the broker is unsure of it after a changed filter or a seek to a snapshot.
//!
//! A model of the manual would repeat the manual's mistakes, so these laws outrank the manual. A subscription *owes* a
//! message that it hasn't settled, and doesn't pass by its filter.
//!
//! 1. A removed message was beyond a limit, or removed on request, or older than the kept time and owed by nobody. In
//!    the last case, a job was handled, unless its queue drops. Only a queue that is short of space shortens the time.
//! 2. A backlog is what its subscription owes. Whatever names a subscription as a cause names one that owes something.
//! 3. Without `force`, a seek to a time and the deletion of a queue's subscription fail, or drop nothing that is owed.
//! 4. A queue's new subscription gets exactly the unhandled jobs that its filter takes.
//! 5. A message for which a filter fails is owed, or is a dead letter.
//! 6. A dead letter stays until it is redriven, acknowledged or purged. At any age, an accepted redrive gives it once
//!    to its subscription alone.
//! 7. Every state has an exit. Whatever may go from the start of a log goes, and the logs then fall silent.
//! 8. Lengthening a retention makes nothing but handled jobs go sooner.
//! 9. Nothing publishes or posts without rights, or in two clusters, unless a command's result, a finding or
//!    `lacks_owner` says so.
//! 10. No operation exceeds a limit or a quota.
//!
//! Where the manual leaves more than those choices open, a rule answers [`Rejection::Unspecified`], and the step is
//! left out. A rule rejects a step before it changes anything.

mod access;
mod arrivals;
mod copies;
mod deliveries;
mod publishing;
mod removal;
mod routes;
mod schedules;
mod settling;
mod state;
mod subscriptions;
mod topics;
mod unknown;

pub(super) use self::deliveries::Delivery;
pub(super) use self::schedules::SCHEDULE_INTERVAL_MS;
pub(super) use self::settling::BACKOFF_MS;
pub(super) use self::state::*;

use std::collections::{BTreeMap, BTreeSet};

use super::operations::{Name, Resource, Role, Step, TopicName};
use super::sequence::Setup;

pub(super) const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
const WEEK_MS: u64 = 7 * DAY_MS;

/// The result of an accepted step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Done,
    /// The number of messages that a pull delivers.
    Delivered(usize),
    Deleted(u64),
    Duplicate(bool),
    Cancelled(bool),
    Redriven {
        redriven: u32,
        unavailable: u32,
    },
}

/// The reason why a step changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    /// The broker must refuse the step with this error reason.
    Refused(&'static str),
    /// The manual doesn't determine the result, or the step has nothing to act on. The driver leaves it out.
    Unspecified,
}

pub(super) type Outcome = Result<Answer, Rejection>;

fn refuse_if(condition: bool, reason: &'static str) -> Result<(), Rejection> {
    if condition { Err(Rejection::Refused(reason)) } else { Ok(()) }
}

fn unspecified_if(condition: bool) -> Result<(), Rejection> {
    if condition { Err(Rejection::Unspecified) } else { Ok(()) }
}

/// Returns the rejection of the one check that fails. The manual doesn't say which of several errors is reported.
fn only_one_of(checks: impl IntoIterator<Item = Result<(), Rejection>>) -> Result<(), Rejection> {
    let mut rejections = checks.into_iter().filter_map(Result::err);
    let Some(first) = rejections.next() else { return Ok(()) };
    Err(if rejections.all(|other| other == first) { first } else { Rejection::Unspecified })
}

/// The whole state of a cluster, as its users can observe it.
#[derive(Clone, Debug)]
pub(super) struct Model {
    pub(super) setup: Setup,
    /// The wall clock of the nodes.
    pub(super) now_ms: u64,
    pub(super) topics: BTreeMap<TopicName, Topic>,
    pub(super) subscriptions: BTreeMap<Name, Subscription>,
    pub(super) schedules: BTreeMap<Name, Schedule>,
    /// The undecided half messages, the oldest first.
    pub(super) half_messages: Vec<HalfMessage>,
    pub(super) consumer_groups: BTreeMap<Name, ConsumerGroup>,
    /// The names of share groups, and of expired consumer groups. The manual doesn't say when such a name is free.
    used_group_names: BTreeSet<Name>,
    pub(super) is_closed: bool,
    /// The cluster is closed or has been. It then has an audit log, and the callers send keys.
    has_been_closed: bool,
    /// The team's roles on topics.
    pub(super) grants: BTreeSet<(TopicName, Role)>,
    quotas: BTreeMap<Resource, u32>,
    /// Every free text that a step has stored, so that an erasure can be checked.
    texts: Vec<StoredText>,
    /// The number of markers so far.
    marker_count: u32,
    /// The number of messages that have appeared in topics so far.
    message_count: u32,
}

impl Model {
    /// Returns an empty, open cluster.
    pub(super) fn new(setup: Setup, now_ms: u64) -> Self {
        Self {
            setup,
            now_ms,
            topics: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            schedules: BTreeMap::new(),
            half_messages: Vec::new(),
            consumer_groups: BTreeMap::new(),
            used_group_names: BTreeSet::new(),
            is_closed: false,
            has_been_closed: false,
            grants: access::initial_grants(),
            quotas: BTreeMap::new(),
            texts: Vec::new(),
            marker_count: 0,
            message_count: 0,
        }
    }

    /// Applies a step, and returns the answer that the broker must give.
    pub(super) fn apply(&mut self, step: Step) -> Outcome {
        if self.races_with_arrival(step) {
            return Err(Rejection::Unspecified);
        }
        let outcome = self.apply_rule(step);
        match outcome {
            // The broker may log a text that it doesn't store, so no later step may use that marker.
            Err(Rejection::Refused(_)) | Ok(Answer::Duplicate(true)) => self.marker_count += 1,
            Err(Rejection::Unspecified) => {}
            Ok(_) => self.do_background_work(),
        }
        outcome
    }

    fn apply_rule(&mut self, step: Step) -> Outcome {
        match step {
            Step::CreateTopic { topic, keyed, change } => self.create_topic(topic, keyed, change),
            Step::UpdateTopic { topic, change } => self.update_topic(topic, change),
            Step::Compact { topic } => self.compact(topic),
            Step::DeleteTopic { topic } => self.delete_topic(topic),

            Step::CreateSubscription { name, topic, options, change } => {
                self.create_subscription(name, topic, options, change)
            }
            Step::UpdateSubscription { name, change } => self.update_subscription(name, change),
            Step::Pause { name } => self.set_paused(name, true),
            Step::Resume { name } => self.set_paused(name, false),
            Step::Adopt { name } => self.adopt_subscription(name),
            Step::Seek { name, to } => self.seek_to_end(name, to),
            Step::SeekToTime { name, minutes_ago, force } => self.seek_to_time(name, minutes_ago, force),
            Step::SeekToMessage { name, message } => self.seek_to_message(name, message),
            Step::Snapshot { name } => self.take_snapshot(name),
            Step::SeekToSnapshot { name } => self.seek_to_snapshot(name),
            Step::Redrive { name } => self.redrive(name),
            Step::DeleteSubscription { name, force } => self.delete_subscription(name, force),

            Step::Publish { topic, count, partition, via, options } => {
                self.publish(topic, count, partition, via, options)
            }
            Step::PublishOnce { topic } => self.publish_once(topic),
            Step::Hold { topic } => self.hold(topic),
            Step::Decide { publish } => self.decide(publish),
            Step::Cancel { name, message, even_if_running } => self.cancel(name, message, even_if_running),
            Step::DeleteMessage { topic, message } => self.delete_message(topic, message),
            Step::Purge { topic } => self.purge(topic),

            Step::Pull { name, count } => self.pull(name, count),
            Step::Settle { name, action, only } => self.settle(name, action, only),

            Step::PutSchedule { name, topic, by, start } => self.put_schedule(name, topic, by, start),
            Step::PauseSchedule { name } => self.set_schedule_paused(name, true),
            Step::ResumeSchedule { name } => self.set_schedule_paused(name, false),
            Step::RunSchedule { name } => self.run_schedule(name),
            Step::DeleteSchedule { name } => self.delete_schedule(name),

            Step::SetGroupOffsets { name, topic } => self.set_group_offsets(name, topic),
            Step::DeleteGroup { name } => self.delete_group(name),

            Step::SetMode { closed } => self.set_mode(closed),
            Step::Grant { topic, role } => self.grant(topic, role),
            Step::Revoke { topic, role } => self.revoke(topic, role),
            Step::SetQuota { of, limit } => self.set_quota(of, limit),

            Step::Restart {} => self.restart(),
            Step::Kill {} => self.kill(),
            Step::TransferLeaders { topic } => self.transfer_leaders(topic),
            Step::Copy { method, paused } => self.continue_in_copy(method, paused),

            // An erasure changes nothing that can be read, and the passing of time reaches the model by `advance_to`.
            Step::Erase {} | Step::Wait {} | Step::Advance { .. } | Step::Audit {} => Ok(Answer::Done),
        }
    }

    /// Lets time pass.
    pub(super) fn advance_to(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.expire_groups();
        self.do_background_work();
    }

    /// Does what the broker does without a call. The resulting messages are `incoming` until the driver has seen them.
    fn do_background_work(&mut self) {
        self.fire_schedules();
        self.run_routes_and_pushes();
        self.note_owed();
        self.review_lost_letters();
    }

    /// The times at which something changes by itself. The driver makes no call near one of them.
    pub(super) fn due_times_ms(&self) -> impl Iterator<Item = u64> {
        let contents = self.topics.values().flat_map(|topic| topic.messages.values()).map(|it| &it.content);
        let of_messages = contents.flat_map(|content| [content.deliver_at_ms, content.expire_at_ms]).flatten();
        let of_windows = self.topics.values().filter_map(|topic| topic.deduplicates_until_ms);
        let of_schedules = self.schedules.values().map(|schedule| schedule.next_ms);
        of_messages.chain(of_windows).chain(of_schedules).chain(self.retry_times_ms())
    }

    /// Returns a text that occurs nowhere else, and that compression leaves whole. `ahead` skips so many markers.
    pub(super) fn next_marker(&self, ahead: u32) -> Marker {
        let number = self.marker_count + ahead;
        // With multiples of a constant, one marker would be a shifted copy of another, and a search would confuse them.
        let random = fastrand::Rng::with_seed(number.into()).u64(..1 << 48);
        Marker(format!("{number}{}{random:012x}", Marker::SEPARATOR))
    }

    /// Uses up a marker for a text that exists as long as `owner` does, or else as long as the marker itself does.
    fn store_text(&mut self, kind: TextKind, owner: Option<&Marker>) -> Marker {
        let marker = self.next_marker(0);
        self.marker_count += 1;
        let owner = owner.unwrap_or(&marker).clone();
        self.texts.push(StoredText { kind, marker: marker.clone(), owner, was_cleaned_up: false });
        marker
    }

    fn topic(&self, name: TopicName) -> Result<&Topic, Rejection> {
        self.topics.get(&name).ok_or(Rejection::Refused("TOPIC_NOT_FOUND"))
    }

    fn topic_mut(&mut self, name: TopicName) -> Result<&mut Topic, Rejection> {
        self.topics.get_mut(&name).ok_or(Rejection::Refused("TOPIC_NOT_FOUND"))
    }

    fn subscription(&self, name: Name) -> Result<&Subscription, Rejection> {
        self.subscriptions.get(&name).ok_or(Rejection::Refused("SUBSCRIPTION_NOT_FOUND"))
    }

    fn subscription_with_topic(&mut self, name: Name) -> Result<(&mut Subscription, &mut Topic), Rejection> {
        let subscription = self.subscriptions.get_mut(&name).ok_or(Rejection::Refused("SUBSCRIPTION_NOT_FOUND"))?;
        let topic = self.topics.get_mut(&subscription.topic).ok_or(Rejection::Refused("TOPIC_NOT_FOUND"))?;
        Ok((subscription, topic))
    }

    pub(super) fn subscriptions_of(&self, topic: TopicName) -> impl Iterator<Item = &Subscription> {
        self.subscriptions.values().filter(move |subscription| subscription.topic == topic)
    }
}
