//! A schedule publishes each occurrence once, and a cancellation is what its answer says.

use crate::history::{Action, History, Occurrences, Reminder, ScheduleAction};

/// Only an occurrence that is later than this may be missed.
const LATE_AFTER_MS: u64 = 60_000;

/// Nodes tolerate clocks that differ by less than this.
const CLOCK_ERROR_MS: u64 = 3_000;

fn actions(history: &History) -> impl Iterator<Item = &ScheduleAction> {
    history.events.iter().filter_map(|event| match &event.action {
        Action::Schedule { schedule } => Some(schedule),
        _ => None,
    })
}

fn reminders(history: &History) -> impl Iterator<Item = &Reminder> {
    actions(history).filter_map(|action| if let ScheduleAction::Reminder(it) = action { Some(it) } else { None })
}

fn schedules(history: &History) -> impl Iterator<Item = &Occurrences> {
    actions(history).filter_map(|action| if let ScheduleAction::Occurrences(it) = action { Some(it) } else { None })
}

fn fault_of(it: &Occurrences) -> Option<String> {
    let Occurrences { every_ms, created_ms, age_ms, published, missed, ref planned, .. } = *it;
    if let Some(pair) = planned.windows(2).find(|pair| pair[0] >= pair[1]) {
        return Some(format!("has the occurrence {} after {}", pair[1], pair[0]));
    }
    let possible = created_ms + 1..=created_ms + age_ms + CLOCK_ERROR_MS;
    if let Some(wrong) = planned.iter().find(|time| !time.is_multiple_of(every_ms) || !possible.contains(time)) {
        return Some(format!("has the occurrence {wrong}, though it was created at {created_ms}, {age_ms} ms ago"));
    }
    let due = planned.last().map_or(0, |last| last / every_ms - created_ms / every_ms);
    if published != planned.len() as u64 || (it.is_steady && published + missed != due) {
        return Some(format!("counts {published} published and {missed} missed of {due}; {} exist", planned.len()));
    }
    (missed > 0 && age_ms < LATE_AFTER_MS).then(|| format!("has missed {missed} occurrences within {age_ms} ms"))
}

pub(super) fn check_occurrences(history: &History) -> Vec<String> {
    schedules(history).filter_map(|it| Some(format!("schedule {} {}", it.schedule, fault_of(it)?))).collect()
}

/// A reminder that was in flight at its leader's crash can be both delivered and cancelled.
pub(super) fn check_reminders(history: &History, clocks_were_set: bool) -> Vec<String> {
    let is_right = |it: &&Reminder| match (it.was_cancelled, it.state.as_str()) {
        (true, "MESSAGE_STATE_CANCELLED") => !(it.was_early && it.was_delivered) || clocks_were_set,
        (false, "MESSAGE_STATE_DONE") => it.was_delivered,
        _ => false,
    };
    reminders(history).filter(|it| !is_right(it)).map(|it| format!("{it:?}")).collect()
}

/// The coverage that a run lacks.
pub(super) fn missing(history: &History) -> Vec<String> {
    let all = [
        (schedules(history).any(|it| it.is_steady && it.published > 0), "occurrence"),
        (reminders(history).any(|it| it.was_early), "reminder that was cancelled before it was due"),
        (reminders(history).any(|it| it.was_delivered), "delivered reminder"),
    ];
    all.into_iter().filter(|(happened, _)| !happened).map(|(_, what)| format!("no {what}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Recorder;
    use crate::trace::Trace;

    #[test]
    fn a_doubled_missing_or_premature_occurrence_is_found() {
        let is_right = |planned: &[u64], missed, age_ms| {
            let published = planned.len() as u64;
            let planned = planned.iter().map(|second| second * 1_000).collect();
            let steady = Occurrences { every_ms: 1_000, created_ms: 500, is_steady: true, ..Occurrences::default() };
            fault_of(&Occurrences { age_ms, planned, published, missed, ..steady }).is_none()
        };
        assert!(is_right(&[1, 2, 3], 0, 3_000) && is_right(&[1, 70], 68, 70_000));
        for wrong in [&[1, 2, 2][..], &[1, 3], &[2, 3], &[0, 1], &[1, 2, 3, 4, 5, 6, 7]] {
            assert!(!is_right(wrong, 0, 3_000), "{wrong:?}");
        }
        assert!(!is_right(&[1, 3], 1, 3_000));
    }

    #[test]
    fn a_reminder_ends_as_the_answer_to_its_cancellation_says() {
        let is_right = |was_cancelled, was_early, was_delivered, state: &str| {
            let recorder = Recorder::new(Trace::new());
            let state = format!("MESSAGE_STATE_{state}");
            let reminder = Reminder { name: String::new(), was_cancelled, was_early, was_delivered, state };
            recorder.remark("f1", Action::Schedule { schedule: ScheduleAction::Reminder(reminder) });
            check_reminders(&recorder.into_history(), false).is_empty()
        };
        assert!(is_right(true, true, false, "CANCELLED") && is_right(false, false, true, "DONE"));
        assert!(!is_right(true, true, true, "CANCELLED") && !is_right(true, false, true, "DONE"));
        assert!(!is_right(false, false, false, "DONE") && !is_right(false, false, false, "CANCELLED"));
    }
}
