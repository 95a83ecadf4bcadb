//! The rules of schedules. Each has the same interval, and publishes only the newest occurrence after downtime.

use super::{
    Answer, HOUR_MS, MINUTE_MS, Model, Outcome, Rejection, Schedule, Sender, TextKind, only_one_of, refuse_if,
    unspecified_if,
};
use crate::reference::operations::{Caller, IntervalStart, MessageOptions, Name, Role, TopicName};

pub(crate) const SCHEDULE_INTERVAL_MS: u64 = HOUR_MS;

/// An interval's occurrences are its multiples since its start, or else since 1970.
fn occurrence_after(time_ms: u64, start_ms: Option<u64>) -> u64 {
    let start_ms = start_ms.unwrap_or(0);
    match time_ms.checked_sub(start_ms) {
        Some(passed_ms) => start_ms + (passed_ms / SCHEDULE_INTERVAL_MS + 1) * SCHEDULE_INTERVAL_MS,
        None => start_ms,
    }
}

impl Model {
    /// The time of a start. The odd minutes keep its occurrences away from the times to which a sequence advances.
    pub(crate) fn interval_start_ms(&self, start: IntervalStart) -> u64 {
        let now_ms = self.now_ms / 1_000 * 1_000;
        match start {
            IntervalStart::Past => now_ms.saturating_sub(17 * MINUTE_MS),
            IntervalStart::Future => now_ms + 137 * MINUTE_MS,
        }
    }

    /// Creates a schedule, or gives it a new message and start. The caller becomes its owner.
    pub(super) fn put_schedule(
        &mut self,
        name: Name,
        topic: TopicName,
        by: Option<Caller>,
        start: Option<IntervalStart>,
    ) -> Outcome {
        let caller = by.unwrap_or(Caller::Admin);
        let old = self.schedules.get(&name);
        let room = if old.is_some() { Ok(()) } else { self.check_room_for_subscription() };
        unspecified_if(room.is_err() && !self.topics.contains_key(&topic))?;
        only_one_of([self.check_permission(caller, topic, Role::Publisher), room])?;
        unspecified_if(old.is_some() && !self.topics.contains_key(&topic))?;
        self.topic(topic)?;
        refuse_if(old.is_some_and(|old| old.topic != topic), "INVALID_ARGUMENT")?;
        unspecified_if(self.has_overdue_occurrence(name))?;

        let is_paused = old.is_some_and(|old| old.is_paused);
        let content = self.store_content(MessageOptions::PLAIN, TextKind::ScheduleData);
        let owner = self.owner_for(caller, topic, Role::Publisher);
        let start_ms = start.map(|start| self.interval_start_ms(start));
        let next_ms = occurrence_after(self.now_ms, start_ms);
        self.schedules.insert(name, Schedule { topic, content, owner, is_paused, start_ms, next_ms });
        Ok(Answer::Done)
    }

    fn schedule(&self, name: Name) -> Result<&Schedule, Rejection> {
        self.schedules.get(&name).ok_or(Rejection::Refused("RESOURCE_NOT_FOUND"))
    }

    /// Whether an occurrence waits for a full queue or a permission. The manual doesn't say what a change does to it.
    pub(super) fn has_overdue_occurrence(&self, name: Name) -> bool {
        let mut incoming = self.topics.values().flat_map(|topic| &topic.incoming);
        let is_stopped = self.schedules.get(&name).is_some_and(|it| !it.is_paused && it.next_ms <= self.now_ms);
        is_stopped || incoming.any(|(sender, _)| *sender == Sender::Schedule(name))
    }

    /// The occurrences during a pause are dropped.
    pub(super) fn set_schedule_paused(&mut self, name: Name, is_paused: bool) -> Outcome {
        self.schedule(name)?;
        unspecified_if(self.has_overdue_occurrence(name))?;

        if let Some(schedule) = self.schedules.get_mut(&name) {
            schedule.is_paused = is_paused;
            schedule.next_ms = occurrence_after(self.now_ms, schedule.start_ms);
        }
        Ok(Answer::Done)
    }

    /// Publishes the message once more, with the caller's permissions, also during a pause.
    pub(super) fn run_schedule(&mut self, name: Name) -> Outcome {
        let Schedule { topic, content, .. } = self.schedule(name)?.clone();
        unspecified_if(self.has_full_partition(topic))?;
        self.topic_mut(topic)?.incoming.push((Sender::Schedule(name), content));
        Ok(Answer::Done)
    }

    pub(super) fn delete_schedule(&mut self, name: Name) -> Outcome {
        self.schedule(name)?;
        unspecified_if(self.has_overdue_occurrence(name))?;
        self.schedules.remove(&name);
        Ok(Answer::Done)
    }

    /// A schedule publishes while its owner may. A newer occurrence replaces one that waits for a full queue.
    pub(super) fn fire_schedules(&mut self) {
        for name in Name::ALL.iter().copied() {
            let Some(schedule) = self.schedules.get(&name).filter(|it| !it.is_paused) else { continue };
            if schedule.next_ms > self.now_ms || !self.may_act(schedule.owner, schedule.topic, Role::Publisher) {
                continue;
            }
            if let Some(topic) = self.topics.get_mut(&schedule.topic) {
                topic.incoming.retain(|(sender, _)| *sender != Sender::Schedule(name));
                topic.incoming.push((Sender::Schedule(name), schedule.content.clone()));
            }
            let next_ms = occurrence_after(self.now_ms, schedule.start_ms);
            self.schedules.entry(name).and_modify(|schedule| schedule.next_ms = next_ms);
        }
    }
}
