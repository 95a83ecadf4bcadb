//! Finds the jobs that at some moment no subscription may have needed. Only those may be removed and counted.

use std::collections::BTreeMap;

use super::actions;
use crate::history::{History, JobAction, Phase};

/// By kind of job: the index of the last event before which a queue with a subscription may have had none for it.
pub(super) struct Exposure(BTreeMap<char, usize>);

/// A subscription that may exist.
struct Subscription {
    kind: Option<char>,
    is_certain: bool,
}

impl Subscription {
    fn takes(&self, kind: char) -> bool {
        self.kind.is_none_or(|taken| taken == kind)
    }
}

impl Exposure {
    pub(super) fn of(history: &History) -> Self {
        let mut until: BTreeMap<char, usize> = actions(history)
            .filter_map(|(_, _, action)| match action {
                JobAction::Publish { job, .. } => Some((job.chars().next()?, 0)),
                _ => None,
            })
            .collect();
        let mut subscriptions = BTreeMap::<&str, Subscription>::new();
        for (at, event, action) in actions(history) {
            for (kind, until) in &mut until {
                let is_untaken = subscriptions.values().any(|it| !it.takes(*kind))
                    && !subscriptions.values().any(|it| it.is_certain && it.takes(*kind));
                *until = (*until).max(match action {
                    // A seek whose outcome is unknown may still arrive.
                    JobAction::Skip if event.phase == Phase::Unknown => usize::MAX,
                    JobAction::Skip => at,
                    // The others may have begun after this subscription's backlog.
                    JobAction::Unsubscribe(name)
                        if subscriptions.len() > 1 && subscriptions.get(&**name).is_some_and(|it| it.takes(*kind)) =>
                    {
                        at
                    }
                    _ if is_untaken => at,
                    _ => 0,
                });
            }
            match (action, event.phase) {
                (JobAction::Subscribe(name, kind), phase) => {
                    subscriptions.insert(name, Subscription { kind: *kind, is_certain: phase == Phase::Ok });
                }
                (JobAction::Unsubscribe(name), Phase::Ok) => drop(subscriptions.remove(&**name)),
                (JobAction::Unsubscribe(name), _) => {
                    subscriptions.entry(name).and_modify(|it| it.is_certain = false);
                }
                _ => {}
            }
        }
        Self(until)
    }

    /// Whether that applies to a job whose publish began at this event.
    pub(super) fn includes(&self, job: &str, began: usize) -> bool {
        job.chars().next().and_then(|kind| self.0.get(&kind)).is_some_and(|until| began < *until)
    }
}
