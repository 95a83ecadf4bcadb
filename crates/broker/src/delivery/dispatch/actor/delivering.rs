//! Delivers ready messages to sessions that have credit.

use std::collections::BTreeMap;

use quorate_model::partition::subscription::Position;
use quorate_model::partition::subscription::deliver::{Credits, Delivery, LeaseId, SessionId};
use quorate_model::{AckId, Offset, Record};
use tokio::time::Instant;

use super::proposing::confirm;
use super::sessions::Sessions;
use super::{DispatchLoop, End};
use crate::delivery::dispatch::memory::{Budget, Reserved};
use crate::delivery::dispatch::{self, Credit, Event};
use crate::platform::error::ApiError;
use crate::platform::limits::{DELIVERY_MEMORY_PAUSE, DISPATCH_QUORUM_AGE_MAX};
use crate::platform::metrics::spans;

/// The deliveries of one step, before their messages are read.
struct Selection {
    deliveries: Vec<Delivery>,
    /// The credit that was spent on each of the deliveries, in their order.
    spent: Vec<Credit>,
    /// The memory that is reserved for each session's deliveries.
    reserved: BTreeMap<SessionId, Reserved>,
}

impl DispatchLoop {
    /// Reports to the dispatcher which prefetched messages the applications have taken.
    pub(super) fn apply_prefetch_progress(&mut self) {
        self.sessions.follow_prefetched(|session| {
            let last = session.taken.as_ref()?.last(self.partition.id);
            let last = last.filter(|last| last.term == self.term && last.generation == self.generation)?;
            self.dispatcher.begin(session.id, last.lease);
            Some(last.lease)
        });
    }

    /// Sends [`Event::InFlight`] to each session that has asked for it, if its number of messages in flight has
    /// dropped. This is called both before and after delivering, because a new lease would otherwise cancel out an
    /// ended one in that number.
    pub(super) fn report_ended_leases(&mut self) {
        for (id, known) in &mut self.in_flight {
            let (messages, bytes) = self.dispatcher.in_flight(*id);
            if messages < std::mem::replace(known, messages)
                && let Some(session) = self.sessions.get(id)
            {
                session.send(Event::InFlight(self.partition.id.index, Credit { messages, bytes }));
            }
        }
    }

    /// Delivers ready messages to sessions with credit. Returns whether it made progress.
    pub(super) async fn deliver(&mut self) -> Result<bool, End> {
        let now_ms = self.clock.now_ms();
        self.memory_retry_at = None;
        self.lacks_memory = false;
        let permits = self.deliverable(now_ms);
        self.report_credit_demand(permits > 0, now_ms);
        if permits == 0 || !self.sessions.values().any(|session| session.window.has_credit()) {
            return Ok(false);
        }

        if self.group.quorum_age().is_none_or(|age| age > DISPATCH_QUORUM_AGE_MAX) {
            confirm(&self.group).await?;
            self.still_leading()?;
        }

        let ready_before = self.dispatcher.gauges().ready;
        let Selection { deliveries, spent, mut reserved } = self.select_deliveries(permits, now_ms);
        let records = match self.records_of(&deliveries).await {
            Ok(records) => records,
            Err(error) => {
                self.undo_deliveries(&deliveries, spent, error, now_ms)?;
                // Reporting progress starts another iteration, which tells remote sessions of their unused credit.
                return Ok(true);
            }
        };

        // The read may have waited for a stalled disk, so some of the messages may have expired meanwhile.
        let time_of_day_ms = self.clock.time_of_day_ms();
        self.dispatcher.set_time_of_day(time_of_day_ms);
        let any_recalled = self.dispatcher.recall_expired(&deliveries, now_ms);

        let mut by_session: BTreeMap<SessionId, Vec<dispatch::Delivery>> = BTreeMap::new();
        for ((delivery, credit), record) in deliveries.into_iter().zip(spent).zip(records) {
            let session = delivery.session;
            // The requested credit has arrived and may be spent already, so allow another request.
            self.asked.remove(&session);
            match record.filter(|_| !any_recalled || self.dispatcher.holds(delivery.lease, delivery.position)) {
                Some(record) => {
                    self.dispatcher.set_age(delivery.lease, time_of_day_ms.saturating_sub(record.timestamp_ms));
                    by_session.entry(session).or_default().push(self.with_record(delivery, record));
                }
                None => self.return_credit(session, credit),
            }
        }
        self.send_deliveries(by_session, &mut reserved);

        let permits = self.deliverable(now_ms);
        self.report_credit_demand(permits > 0, now_ms);
        Ok(any_recalled || self.dispatcher.gauges().ready < ready_before)
    }

    /// Lets the dispatcher lease up to `permits` ready messages to sessions, and spends their credit and memory.
    fn select_deliveries(&mut self, permits: usize, now_ms: u64) -> Selection {
        let group = self.group.clone();
        self.dispatcher.set_time_of_day(self.clock.time_of_day_ms());
        let mut windows = CreditWindows {
            sessions: &self.sessions,
            permits,
            spent: Vec::new(),
            budgets: BTreeMap::new(),
            overhead: self.records.overhead_estimate(),
        };
        let deliveries = self.dispatcher.take(now_ms, &mut windows, |offset| group.is_deleted(offset));

        let CreditWindows { spent, budgets, .. } = windows;
        self.permits.spend(spent.len());
        self.lacks_memory = spent.is_empty() && budgets.values().any(|budget| budget.is_exhausted);
        Selection { deliveries, spent, reserved: self.reserve_memory(budgets) }
    }

    /// Undoes deliveries whose messages couldn't be read. After a failure of the tier they are tried again later.
    /// Any other `error` ends the actor.
    fn undo_deliveries(
        &mut self,
        deliveries: &[Delivery],
        spent: Vec<Credit>,
        error: ApiError,
        now_ms: u64,
    ) -> Result<(), End> {
        // Other partitions deliver to the same sessions, and need their credit.
        deliveries.iter().zip(spent).for_each(|(delivery, credit)| self.return_credit(delivery.session, credit));
        if error.reason() != quorate_model::Reason::TierUnavailable {
            return Err(End::Read(error));
        }

        self.dispatcher.recall(deliveries, now_ms);
        // Hold back only the messages that are in the tier. Those on the local disk can still be delivered.
        let local_start = self.group.records().local_start();
        let has_moved = deliveries.iter().any(|delivery| delivery.position.offset() < local_start);
        self.dispatcher.set_unreadable_before(if has_moved { local_start } else { Offset::new(u64::MAX) });
        self.delivery_retry_at = Some(Instant::now() + super::reading::TIER_RETRY_PAUSE);
        Ok(())
    }

    /// Sends each session its deliveries, together with the memory that is `reserved` for them.
    fn send_deliveries(
        &mut self,
        by_session: BTreeMap<SessionId, Vec<dispatch::Delivery>>,
        reserved: &mut BTreeMap<SessionId, Reserved>,
    ) {
        for (session, mut deliveries) in by_session {
            if let Some(reserved) = reserved.remove(&session) {
                reserved.attach(&mut deliveries);
            }
            if let Some(last) = deliveries.last() {
                self.sessions.note_delivery(session, last.ack_id.lease);
            }
            if let Some(session) = self.sessions.get(&session) {
                session.send(Event::Delivered(deliveries));
            }
        }
    }

    /// How many deliveries the rate limit allows now; 0 if no message is ready.
    fn deliverable(&mut self, now_ms: u64) -> usize {
        if self.delivery_retry_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.dispatcher.set_unreadable_before(Offset::ZERO);
        }
        let is_ready = !self.is_stopped && self.dispatcher.has_ready(now_ms);
        if is_ready { self.permits.available(self.dispatcher.gauges().ready) } else { 0 }
    }

    /// Reserves the memory that the deliveries to each session are estimated to take. If a session has lacked memory,
    /// the actor is woken when that session releases some, or by a timer if it holds none.
    fn reserve_memory(&mut self, budgets: BTreeMap<SessionId, Budget>) -> BTreeMap<SessionId, Reserved> {
        let mut reserved = BTreeMap::new();
        for (id, budget) in budgets {
            let Some(memory) = self.sessions.get(&id).map(|session| &session.memory) else { continue };
            reserved.extend((budget.used > 0).then(|| (id, memory.reserve(budget.used))));
            if budget.is_exhausted && !memory.await_release() {
                self.memory_retry_at = Some(Instant::now() + DELIVERY_MEMORY_PAUSE);
            }
        }
        reserved
    }

    /// Reads the messages of deliveries. `None` stands for a message that retention or a rewrite has removed, which
    /// needs neither a delivery nor a settlement.
    async fn records_of(&mut self, deliveries: &[Delivery]) -> Result<Vec<Option<Record>>, ApiError> {
        let positions: Vec<Position> = deliveries.iter().map(|delivery| delivery.position).collect();
        let records = self.records.at(&positions).await?;
        let log_start = self.progress.borrow().log_start;
        let is_removed = |position: &Position| {
            position.offset() < log_start || self.group.first_present(position.offset()) > position.offset()
        };
        let records = positions.iter().zip(records);
        records.map(|(position, record)| if is_removed(position) { Ok(None) } else { record.map(Some) }).collect()
    }

    /// Refunds the credit that a session spent on a delivery that isn't sent.
    fn return_credit(&self, session: SessionId, credit: Credit) {
        if let Some(session) = self.sessions.get(&session) {
            session.window.put(credit);
        }
    }

    /// Asks sessions at other nodes for credit if messages are `ready` for them. Tells a session that has credit but
    /// can get no message, so that the credit goes back to its other partitions.
    fn report_credit_demand(&mut self, ready: bool, now_ms: u64) {
        if ready && self.sessions.on_demand().next().is_some() {
            self.dispatcher.compare_consumers(now_ms);
        }
        for (id, session) in self.sessions.on_demand() {
            let ready = ready && self.dispatcher.may_receive(*id, now_ms);
            let has_credit = session.window.has_credit();
            if ready && !has_credit && self.asked.insert(*id) {
                session.send(Event::Waiting);
            }
            if has_credit {
                self.asked.remove(id);
                if !ready {
                    session.send(Event::Idle);
                }
            }
        }
    }

    /// The id by which a consumer refers to this actor's delivery of the message at `position`.
    pub(super) fn ack_id(&self, lease: LeaseId, position: Position) -> AckId {
        AckId {
            partition: self.partition.id,
            subscription: self.subscription,
            generation: self.generation,
            term: self.term,
            lease,
            position,
        }
    }

    /// Completes a delivery with its ack id and its message.
    fn with_record(&self, delivery: Delivery, record: Record) -> dispatch::Delivery {
        let Delivery { lease, position, attempt, error, run_alone, attempts_left, key_order, .. } = delivery;
        let ack_id = self.ack_id(lease, position);
        spans::deliver(&self.partition.topic, self.filtering.subscription(), &ack_id, attempt, &record);
        let memory = Default::default();
        dispatch::Delivery { ack_id, attempt, last_error: error, run_alone, attempts_left, key_order, record, memory }
    }
}

/// Decides which deliveries the dispatcher may make in one step: each needs a permit of the rate limit, and credit and
/// memory of its session.
struct CreditWindows<'a> {
    sessions: &'a Sessions,
    /// The number of deliveries that the rate limit allows.
    permits: usize,
    /// Credit spent on each delivery, in their order.
    spent: Vec<Credit>,
    budgets: BTreeMap<SessionId, Budget>,
    /// The estimated memory of a message besides its data.
    overhead: usize,
}

impl Credits for CreditWindows<'_> {
    fn spend(&mut self, session: SessionId, bytes: u32) -> bool {
        let Some(consumer) = self.sessions.get(&session).filter(|_| self.spent.len() < self.permits) else {
            return false;
        };
        let budget = self.budgets.entry(session).or_insert_with(|| consumer.memory.budget());
        let memory = bytes as usize + self.overhead;
        let spent = budget.fits(memory).then(|| consumer.window.spend(bytes)).flatten();
        budget.used += spent.map_or(0, |_| memory);
        self.spent.extend(spent);
        spent.is_some()
    }
}
