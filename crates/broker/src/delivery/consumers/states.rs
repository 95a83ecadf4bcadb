//! Looks up the status of messages, and cancels them, at the leader of their partition (docs/design/delivery.md).

use std::time::Duration;

use quorate_consensus::RaftGroup;
use quorate_model::partition::subscription::deliver::{CancelMode, Inspection};
use quorate_model::partition::subscription::{End, Fate, KeyHash, Lane, LanePosition, Position, SkipReason};
use quorate_model::{DeliveryOptions, Offset, Reason, Record, SubscriptionInfo};
use quorate_proto::internal::fetch_statuses_request::Message;
use quorate_proto::internal::{FetchStatusesRequest, FetchStatusesResponse};
use quorate_proto::v1::{self, MessageState as State, UnknownReason};
use tokio::sync::oneshot;

use crate::delivery::dispatch::{Dispatch, DispatchCommand};
use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::REQUEST_TIME_MAX;
use crate::platform::partition::Partition;

/// The shortest time between two checks of a message for whose end a caller waits, however busy the partition is.
/// It is shorter at the beginning of the wait, so that a quick task isn't reported late.
const WAIT_PAUSE_MIN: Duration = Duration::from_millis(20);
/// The longest wait for a new log entry between two of these checks.
const WAIT_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Describes a message for a status request to its leader. `matches` says whether the subscription's filter matches the
/// message.
pub(crate) fn described(offset: Offset, record: &Record, matches: bool) -> Message {
    let DeliveryOptions { priority, deliver_at_ms, expire_at_ms } = record.options;
    let key_hash = KeyHash::of(&record.ordering_key).map(|hash| hash.0);
    let offset = offset.get();
    let priority = priority.into();
    let publish_ms = record.timestamp_ms;
    Message { offset, priority, deliver_at_ms, expire_at_ms, key_hash, matches, publish_ms, place_due_ms: None }
}

fn of(state: State) -> v1::MessageStatus {
    v1::MessageStatus { state: state.into(), ..Default::default() }
}

pub(crate) fn unknown(reason: UnknownReason) -> v1::MessageStatus {
    v1::MessageStatus { unknown_reason: reason.into(), ..of(State::Unknown) }
}

pub(crate) fn has_ended(status: &v1::MessageStatus) -> bool {
    !matches!(status.state(), State::Scheduled | State::Waiting | State::Running | State::Retrying)
}

/// Messages of one subscription, in a partition that this node leads.
struct Lookup<'a> {
    dispatch: &'a Dispatch,
    group: &'a RaftGroup,
    partition: &'a Partition,
    subscription: &'a SubscriptionInfo,
    /// Each message with its position in its priority lane. The position is `None` if the message has been removed.
    messages: Vec<(Message, Option<Position>)>,
}

impl Dispatch {
    /// Returns the status of each message in the request. If the request says so, its first message is first cancelled,
    /// or its end is awaited. Repeating the call is safe.
    pub(crate) async fn statuses(
        &self,
        group: &RaftGroup,
        partition: &Partition,
        subscription: &SubscriptionInfo,
        request: FetchStatusesRequest,
    ) -> Result<FetchStatusesResponse, ApiError> {
        let until = Deadline::after(Duration::from_millis(request.wait_ms).min(REQUEST_TIME_MAX));
        let mut lookup = Lookup { dispatch: self, group, partition, subscription, messages: Vec::new() };
        lookup.read_barrier().await?;
        for message in request.messages {
            let position = lookup.position(&message).await?;
            lookup.messages.push((message, position));
        }
        if request.cancel {
            let mode = if request.even_if_running { CancelMode::EvenIfRunning } else { CancelMode::Unstarted };
            lookup.cancel_first(mode).await?;
        }
        if request.wait_ms > 0 {
            lookup.wait_for_first(until).await?;
        }
        let mut inspections = lookup.inspect().await?;
        if request.cancel {
            // The cancel has recalled the message. If its subscriber hasn't returned it, it is running, even if the
            // report of its start hasn't arrived.
            inspections.iter_mut().for_each(|inspection| inspection.is_prefetched = false);
        }

        let statuses =
            lookup.messages.iter().zip(inspections).map(|((message, at), it)| lookup.status(message, *at, it));
        let places_due_ms = lookup.messages.iter().map(|(_, position)| position.map_or(0, |it| it.place.due_ms));
        Ok(FetchStatusesResponse { statuses: statuses.collect(), places_due_ms: places_due_ms.collect() })
    }
}

impl Lookup<'_> {
    fn no_leader(&self) -> ApiError {
        ApiError::no_leader(&self.partition.label())
    }

    async fn read_barrier(&self) -> Result<(), ApiError> {
        self.group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &self.partition.label()))
    }

    async fn position(&self, message: &Message) -> Result<Option<Position>, ApiError> {
        let priority = message.priority.try_into().unwrap_or(u8::MAX);
        let deliver_at_ms = message.deliver_at_ms;
        let record =
            Record { options: DeliveryOptions { priority, deliver_at_ms, expire_at_ms: 0 }, ..Record::default() };
        let lane = Lane::of(&record).unwrap_or(Lane::LOG);
        let place = LanePosition { due_ms: deliver_at_ms, offset: Offset::new(message.offset) };
        if !lane.delayed {
            return Ok(Some(Position { lane, place }));
        }

        // The caller may know the message's place in its lane from an earlier answer. That place doesn't show whether
        // the message has been removed since, so the lane is read whenever the message seems to have ended.
        let known = message.place_due_ms.map(|due_ms| Position { lane, place: LanePosition { due_ms, ..place } });
        if known.is_some() && !has_ended(&self.status(message, known, Inspection::default())) {
            return Ok(known);
        }

        let found = self.group.find_place(lane, place).await;
        Ok(found
            .map_err(|error| ApiError::from_read(error, &self.partition.label()))?
            .map(|place| Position { lane, place }))
    }

    async fn inspect(&self) -> Result<Vec<Inspection>, ApiError> {
        let positions =
            self.messages.iter().map(|(it, position)| position.unwrap_or(Position::at(Offset::new(it.offset))));
        let inspected = self.dispatch.inspect(self.group, self.partition, self.subscription, positions.collect());
        inspected.await.ok_or_else(|| self.no_leader())
    }

    /// Computes a message's status from the replicated state and from `inspection`, which the caller has got from the
    /// dispatcher beforehand. A message whose end isn't committed yet counts as running.
    fn status(&self, message: &Message, position: Option<Position>, inspection: Inspection) -> v1::MessageStatus {
        let id = self.subscription.id;
        let start = self.subscription.start_of(self.partition.id.index);
        let fate = match position {
            Some(position) => self.group.look(|machine| machine.fate(id, start, position, message.matches)),
            None => Some(Fate::Ended(End::Skipped(SkipReason::Removed))),
        };
        let retry = match fate.unwrap_or(Fate::Unknown) {
            Fate::Open(retry) => retry,
            Fate::Ended(end) => return self.ended(message, end),
            Fate::Unknown => return unknown(UnknownReason::NotRecorded),
        };

        let now_ms = self.dispatch.cluster.env.wall_clock_ms();
        // A prefetched message can still start until its subscriber has returned it, so it hasn't ended yet.
        let has_expired = (1..=now_ms).contains(&message.expire_at_ms) && !inspection.is_prefetched;
        // A message with a failed attempt is delivered even if the filter has changed.
        let is_taken = message.matches || retry.is_some() || inspection.is_prefetched;
        let (attempts, due_ms, last_error) = retry.map(|it| (it.attempts, it.due_ms, it.error)).unwrap_or_default();
        let is_ending =
            inspection.failed_attempts > attempts || (inspection.is_settled && is_taken && !inspection.is_expiring);
        let at = |state, due_ms| v1::MessageStatus { next_time: Some(convert::timestamp(due_ms)), ..of(state) };

        if (inspection.in_flight.is_some() && !inspection.is_prefetched) || is_ending {
            v1::MessageStatus { attempts: attempts.saturating_add(1), last_error, ..of(State::Running) }
        } else if !is_taken {
            unknown(UnknownReason::Filtered)
        } else if has_expired {
            of(State::Expired)
        } else if attempts > 0 {
            v1::MessageStatus { attempts, last_error, ..at(State::Retrying, due_ms) }
        } else if message.deliver_at_ms > now_ms {
            at(State::Scheduled, message.deliver_at_ms)
        } else {
            of(State::Waiting)
        }
    }

    fn ended(&self, message: &Message, end: End) -> v1::MessageStatus {
        match end {
            End::Acknowledged if self.is_end_unknown(message) => unknown(UnknownReason::NotRecorded),
            End::Acknowledged => of(State::Done),
            End::Dead => {
                let offset = Offset::new(message.offset);
                let error = self.group.look(|it| it.subscriptions().get(self.subscription.id)?.error_of_dead(offset));
                let (attempts, last_error) = error.flatten().unwrap_or_default();
                v1::MessageStatus { attempts, last_error, ..of(State::Dead) }
            }
            End::Expired => of(State::Expired),
            End::Cancelled => of(State::Cancelled),
            End::Skipped(SkipReason::Filter) => unknown(UnknownReason::Filtered),
            End::Skipped(SkipReason::Start) => unknown(UnknownReason::BeforeStart),
            End::Skipped(SkipReason::HandledBefore) => unknown(UnknownReason::HandledBefore),
            End::Skipped(SkipReason::Failed) => unknown(UnknownReason::Failed),
            End::Skipped(SkipReason::Removed) => unknown(UnknownReason::NotFound),
        }
    }

    /// Whether a message that looks acknowledged may really have been skipped by the filter. The subscription's
    /// replicated state records how each settled message has ended, but learns of a new filter only some time after the
    /// change.
    fn is_end_unknown(&self, message: &Message) -> bool {
        let map = self.dispatch.cluster.map.current();
        let filter = map.filter_version(self.subscription);
        let offset = Offset::new(message.offset);
        self.group.look(|machine| machine.has_missed_end(self.subscription.id, filter, offset)) != Some(false)
    }

    async fn first_has_ended(&self) -> Result<bool, ApiError> {
        let Some((message, position)) = self.messages.first() else { return Ok(true) };
        let status = self.status(message, *position, Inspection::default());
        // A message that expires in flight can still be acknowledged.
        if status.state() != State::Expired {
            return Ok(has_ended(&status));
        }
        let inspection = self.inspect().await?.first().copied().unwrap_or_default();
        Ok(has_ended(&self.status(message, *position, inspection)))
    }

    async fn cancel_first(&self, mode: CancelMode) -> Result<(), ApiError> {
        let Some((message, Some(position))) = self.messages.first() else { return Ok(()) };
        if self.first_has_ended().await? {
            return Ok(());
        }
        let (answer, answered) = oneshot::channel();
        if self.group.look(|machine| machine.has_room_for_cancellations()).ok_or_else(|| self.no_leader())? {
            let key = message.key_hash.map(KeyHash);
            let command = DispatchCommand::Cancel { position: *position, key, mode, answer };
            self.dispatch.of(self.group, self.partition, self.subscription).send(command).await;
            if answered.await.map_err(|_| self.no_leader())? {
                return Ok(());
            }
        }
        let label = self.partition.label();
        let name = &self.subscription.name;
        let text = format!(
            "{label} can't record a further cancellation for {name} until older messages are settled or removed"
        );
        Err(ApiError::new(Reason::TooManyDeleted, text).with("subscription", name))
    }

    fn is_subscription_deleted(&self) -> bool {
        self.dispatch.cluster.map.current().subscription_by_id(self.subscription.id).is_none()
    }

    async fn wait_for_first(&self, until: Deadline) -> Result<(), ApiError> {
        let mut progress = self.group.progress();
        let began = tokio::time::Instant::now();
        loop {
            progress.mark_unchanged();
            if self.first_has_ended().await? {
                return Ok(());
            } else if until.expired() {
                return self.read_barrier().await;
            } else if self.is_subscription_deleted() {
                return Err(ApiError::subscription_not_found(&self.subscription.name));
            } else if !self.group.leadership().is_self || self.dispatch.cluster.accepting().is_err() {
                return Err(self.no_leader());
            }
            let pause = (began.elapsed() / 4).min(WAIT_PAUSE_MIN).min(until.remaining());
            // The timer would round a shorter pause up.
            if pause >= Duration::from_millis(1) {
                tokio::time::sleep(pause).await;
            }
            let _ = until.within(WAIT_PAUSE_MAX).limit(progress.changed()).await;
        }
    }
}
