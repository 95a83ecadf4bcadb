//! Counts frequent operations for the audit log, such as exports and discarded half messages. An event for each would
//! cost a commit in the metadata group and a new cluster map.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// The most activities that are counted separately. Further ones are added up by action, without caller and resource.
const ACTIVITIES_MAX: usize = 100;

/// An activity: one kind of action that one caller takes on one resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AuditedAction {
    pub(crate) caller: String,
    pub(crate) address: String,
    pub(crate) action: &'static str,
    pub(crate) name: String,
}

/// Recent activities, each with the number of its operations that aren't in the audit log yet.
#[derive(Default)]
pub(crate) struct ActivityLog(Mutex<BTreeMap<AuditedAction, u64>>);

impl ActivityLog {
    /// Returns true if the operation should get an event of its own in the audit log. That is so for the first
    /// operation of an activity, and for the first after a reporting interval without any.
    pub(crate) fn begin(&self, activity: &AuditedAction) -> bool {
        let mut recent = self.0.lock();
        let is_new = recent.len() < ACTIVITIES_MAX && !recent.contains_key(activity);
        if is_new {
            recent.insert(activity.clone(), 0);
        }
        is_new
    }

    /// Counts operations that got no event of their own. The next periodic report gives their number.
    pub(crate) fn count(&self, activity: AuditedAction, operations: u64) {
        let mut recent = self.0.lock();
        let is_counted_alone = recent.len() < ACTIVITIES_MAX || recent.contains_key(&activity);
        let activity = if is_counted_alone {
            activity
        } else {
            AuditedAction { action: activity.action, ..AuditedAction::default() }
        };
        *recent.entry(activity).or_default() += operations;
    }

    /// Returns the counts since the last call, and forgets the activities that have none.
    pub(crate) fn take(&self) -> Vec<(AuditedAction, u64)> {
        let mut recent = self.0.lock();
        recent.retain(|_, count| *count > 0);
        recent.iter_mut().map(|(activity, count)| (activity.clone(), std::mem::take(count))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_operation_is_reported_as_new_only_after_an_idle_interval() {
        let log = ActivityLog::default();
        let export = AuditedAction { action: "export", ..AuditedAction::default() };
        assert_eq!([log.begin(&export), log.begin(&export)], [true, false]);
        log.count(export.clone(), 2);
        assert_eq!(log.take(), [(export.clone(), 2)]);
        assert!(!log.begin(&export));
        assert_eq!(log.take(), []);
        assert!(log.begin(&export));
    }

    #[test]
    fn operations_beyond_the_activity_log_limit_are_counted_in_one_overflow_entry() {
        let log = ActivityLog::default();
        (0..300).for_each(|name| log.count(AuditedAction { name: name.to_string(), ..AuditedAction::default() }, 1));
        let counts = log.take();
        assert_eq!((counts.len(), counts.iter().map(|(_, count)| count).sum()), (ACTIVITIES_MAX + 1, 300));
    }
}
