//! [`LeaseWatch`]: shows a lost lease to a handler of the bus, which doesn't get its [`Delivery`].

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use super::Delivery;
use super::running::HandlerRun;

/// Tells whether a handler's lease is lost. It is a field of the public `MessageCall`, so it must implement the same
/// auto traits as the other fields, including `UnwindSafe`. Otherwise that type's API would change.
#[derive(Clone)]
pub(crate) struct LeaseWatch(Option<Arc<HandlerRun>>);

impl LeaseWatch {
    pub(crate) fn of(delivery: &Delivery) -> Self {
        Self(delivery.run.clone())
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.0.as_ref().is_some_and(|run| run.is_lease_lost())
    }

    /// Whether the handler has learned that it is overdue, so that it may have returned without doing its work.
    pub(crate) fn may_have_quit(&self) -> bool {
        self.0.as_ref().is_some_and(|run| run.slot.may_have_quit())
    }

    /// Ends the time limit of a handler that has returned, so that an outage doesn't fail its finished work.
    pub(crate) fn lift_time_limit(&self) {
        if let Some(run) = &self.0 {
            run.slot.mark_finishing();
        }
    }
}

impl fmt::Debug for LeaseWatch {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("LeaseWatch").finish_non_exhaustive()
    }
}

// A watch only reads, or sets a flag, so a panic can't leave anything half changed.
impl UnwindSafe for LeaseWatch {}
impl RefUnwindSafe for LeaseWatch {}
