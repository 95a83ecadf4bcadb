//! Removes the state that belongs to deleted resources: routes, documents, owners, settings and schedules.
//!
//! Pruning takes time for every resource in the cluster. So it runs only after a command has called
//! [`Pruning::request`]. An [invariant](MetaMachine::check_invariants) finds a command that forgets to.

use super::MetaMachine;

/// Whether the next command that changes the map has to prune. This isn't stored in checkpoints, so a restored state
/// machine always prunes once.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pruning {
    is_done: bool,
}

impl Pruning {
    /// Notes that some state may be obsolete. Without this call, a restarted replica would drop that state, and the
    /// others would keep it.
    pub(super) fn request(&mut self) {
        self.is_done = false;
    }
}

/// A needless pruning changes nothing, so two replicas that differ only here are equal.
impl PartialEq for Pruning {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Pruning {}

impl MetaMachine {
    pub(super) fn prune_if_requested(&mut self) {
        if !self.pruning.is_done {
            self.prune();
        }
    }

    /// Whether pruning would change the state although no command has requested it. A restarted replica would then
    /// differ from the others after the next change.
    pub(super) fn lacks_pruning_request(&self) -> bool {
        if !self.pruning.is_done {
            return false;
        }
        let mut pruned = self.clone();
        pruned.prune();
        pruned != *self
    }

    fn prune(&mut self) {
        self.prune_routes();
        self.prune_catalog();
        self.prune_owners();
        self.prune_details();
        self.prune_schedules();
        self.prune_ended_periods();
        self.pruning.is_done = true;
    }
}
