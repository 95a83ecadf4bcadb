//! Delivers dead-lettered messages again in two cases: the subscription has lost its dead-letter policy before their
//! letters were sent, or the dead letters of a route were redriven.

use futures::FutureExt;
use quorate_model::limits::REDRIVE_MESSAGES_MAX;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::partition::subscription::deliver::DispatchLimits;
use quorate_model::partition::subscription::{
    DeadLetterOutbox, End as MessageEnd, EndsStep, Fate, Position, Redrive, RedriveMessage,
};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Offset, PartitionCommand, Reason, SubscriptionInfo};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::proposing::{beside, confirmed, propose};
use super::reading::TIER_RETRY_PAUSE;
use super::{DispatchLoop, End};
use crate::delivery::dispatch::filtering::{Blocking, FilteredRead};
use crate::delivery::dispatch::redrive::redrive_message;
use crate::platform::limits::DEAD_LETTER_PAUSE;

impl DispatchLoop {
    /// Makes the messages of the oldest unsent dead letters unsettled again, and then drops those letters. The
    /// subscription no longer has a dead-letter policy, so the letters would otherwise wait forever.
    pub(super) async fn reopen_dead_letters(&mut self, info: &SubscriptionInfo) -> Result<(), End> {
        if is_planted(Bug::LettersNotReopened) {
            return Ok(());
        }

        // Reopened messages may use half of the limit on unsettled messages. The other half stays free for new ones.
        let subscription = self.subscription;
        let retries_max = DispatchLimits::among(self.subscriptions).unsettled / 2;
        let retries = self.group.look(|machine| Some(machine.subscriptions().get(subscription)?.retries().len()));
        if retries.flatten().is_none_or(|retries| retries >= retries_max) {
            self.letters_at = Some(Instant::now() + DEAD_LETTER_PAUSE);
            return Ok(());
        }

        let letters = match self.reopenable_letters(info).await {
            Err(End::Read(error)) if error.reason() == Reason::TierUnavailable => {
                self.letters_at = Some(Instant::now() + DEAD_LETTER_PAUSE);
                return Ok(());
            }
            letters => letters?,
        };

        let retries_max = u32::try_from(retries_max).unwrap_or(u32::MAX);
        let messages = letters.iter().filter_map(|(_, message)| *message).collect();
        let redrive = PartitionCommand::Redrive(Redrive { subscription, retries_max, messages });
        let group = self.group.clone();

        let reopen = async move {
            confirmed(propose(group.clone(), redrive).await?)?;

            let taken = group.look(|machine| machine.subscriptions().redrives().letters(subscription));
            let taken = taken.unwrap_or_default();
            let done = letters.iter().take_while(|(_, message)| message.is_none_or(|it| taken.contains(&it.letter)));
            let Some(next) = done.last().map(|(number, _)| number + 1) else {
                return Err(End::Letter("the subscription has too many retries to deliver it again".to_owned()));
            };
            let drop_letters =
                PartitionCommand::Cleanup(CleanupStep::Ends(EndsStep::DropLetters { subscription, next }));
            confirmed(propose(group, drop_letters).await?)
        };
        self.letter = Some(beside(reopen).boxed());
        Ok(())
    }

    /// The numbers of the oldest unsent dead letters, each with the message to deliver again. The message is `None` if
    /// it has been removed, if a seek has skipped it, or if it has ended again since a seek.
    async fn reopenable_letters(&mut self, info: &SubscriptionInfo) -> Result<Vec<(u32, Option<RedriveMessage>)>, End> {
        let offsets = self.group.look(|machine| {
            let state = machine.subscriptions().get(info.id)?;
            let is_skipped =
                |offset: Offset| offset < state.start() || state.skipped().is_some_and(|it| it.skips(offset));
            // A letter before the log start stays until it is the oldest, because it may have to count as lost.
            let letters = state.outbox().letters().take_while(|(_, it)| it.offset >= machine.log_start());
            let letters = letters.take(REDRIVE_MESSAGES_MAX);
            Some(Vec::from_iter(letters.map(|(number, it)| (number, Some(it.offset).filter(|at| !is_skipped(*at))))))
        });
        let producer = DeadLetterOutbox::producer(info.id, self.partition.id);

        let mut letters = Vec::new();
        for (number, offset) in offsets.flatten().unwrap_or_default() {
            let Some(offset) = offset.filter(|offset| self.group.first_kept(*offset) == *offset) else {
                letters.push((number, None));
                continue;
            };
            let id = xxh3_64_with_seed(&number.to_le_bytes(), producer.get());
            let record = self.records.record(offset).await.map_err(End::Read)?;
            let message = redrive_message(&self.group, &self.partition, info, id, offset, &record).await;
            letters.push((number, message.map_err(End::Read)?.filter(|it| !self.has_ended_anew(it.position))));
        }
        Ok(letters)
    }

    /// Whether a dead-lettered message has since been acknowledged or has expired. That is possible because a seek
    /// makes the message unsettled again, but keeps its unsent letter.
    fn has_ended_anew(&self, position: Position) -> bool {
        let fate = self.group.look(|machine| machine.fate(self.subscription, Offset::ZERO, position, true));
        matches!(fate, Some(Fate::Ended(MessageEnd::Acknowledged | MessageEnd::Expired)))
    }

    /// Makes the actor apply a route's condition to its redriven and failed messages, so that a new condition can
    /// exclude a message that the route keeps failing for.
    pub(super) fn recheck_retries(&mut self) {
        let is_route = self.map.borrow().routes.contains_key(&self.subscription);
        if is_route && !self.filtering.wants_all() && !is_planted(Bug::RedriveIgnoresCondition) {
            self.unchecked_retries = self.dispatcher.retried().collect();
        }
    }

    /// Applies a route's condition to its retries, because the dispatcher delivers them without a filter.
    /// Returns whether all of them have been checked. Until then, nothing may be delivered to the route.
    pub(super) async fn check_retries(&mut self) -> Result<bool, End> {
        if self.unchecked_retries.is_empty() {
            return Ok(true);
        }
        // Otherwise only `deliver` clears these timers, and it doesn't run until the check has ended. A timer that has
        // run out would wake the actor without a pause.
        self.memory_retry_at = None;
        if self.delivery_retry_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.dispatcher.set_unreadable_before(Offset::ZERO);
        }
        if self.read_retry_at.is_some() {
            return Ok(false);
        }

        let mut waiting = Vec::new();
        while let Some(position) = self.unchecked_retries.pop() {
            match self.check_retry(position).await {
                Ok(true) => {}
                Ok(false) => waiting.push(position),
                Err(End::Read(error)) if error.reason() == Reason::TierUnavailable => {
                    self.read_retry_at = Some(Instant::now() + TIER_RETRY_PAUSE);
                    waiting.push(position);
                    waiting.append(&mut self.unchecked_retries);
                }
                Err(end) => return Err(end),
            }
        }
        self.unchecked_retries = waiting;
        Ok(self.unchecked_retries.is_empty())
    }

    /// Applies the route's condition to one retry, and settles the message if it is excluded. Returns
    /// `false` if the message must be checked again later. That is so if the condition's evaluation fails, and the
    /// message can't become a dead letter now, because the route has no policy, is paused, or has too many unsent
    /// letters.
    async fn check_retry(&mut self, position: Position) -> Result<bool, End> {
        let offset = position.offset();
        if offset < self.log_start || self.group.first_kept(offset) != offset || !self.dispatcher.is_retried(position) {
            return Ok(true);
        }
        if self.dispatcher.is_blocking(position) {
            return Ok(false);
        }
        let record = self.records.record(offset).await.map_err(End::Read)?;

        self.begin_filtered_read();
        let is_wanted = self.filtering.wants(position.place, &record).await;
        let FilteredRead { mut excluded, blocking, .. } = self.filtering.end_read();
        if let Some(Blocking { expire_at_ms, error, .. }) = blocking {
            self.consumer_stats.failed(&error);
            self.dispatcher.block_at(position, expire_at_ms);
            self.review_blocking();
        }
        let Some((_, exclusion)) = excluded.pop() else { return Ok(is_wanted) };

        self.dispatcher.exclude_retried(position, exclusion, self.clock.now_ms());
        Ok(true)
    }
}
