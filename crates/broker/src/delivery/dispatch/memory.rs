//! Limits the memory of the deliveries that a dispatch actor has made, and that their consumer's connection hasn't
//! taken yet. Credit isn't enough for that: the client chooses its size, and it counts neither keys nor attributes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{CreditWindow, Delivery};
use crate::platform::limits::{QUEUED_DELIVERY_BYTES_MAX, QUEUED_DELIVERY_BYTES_MIN};
use crate::platform::memory::{MemoryPool, Reservation};

/// Counts the memory of one session's queued deliveries, both against its `own` limit and against the node's. Clones
/// share the counts.
#[derive(Clone)]
pub(crate) struct SessionMemory {
    node: MemoryPool,
    own: MemoryPool,
    /// Whether a delivery waits until the session releases some memory.
    is_awaited: Arc<AtomicBool>,
    /// The session's credit window. The release of awaited memory wakes its watchers, as new credit would.
    window: CreditWindow,
}

/// The memory that an actor may use for its deliveries to one session in one step.
pub(super) struct Budget {
    left: usize,
    /// Whether the step's first message may be larger than `left`.
    may_exceed: bool,
    pub(super) used: usize,
    pub(super) is_exhausted: bool,
}

/// Memory that is reserved for some deliveries. A front end keeps it until the connection has taken them.
#[derive(Clone, Default)]
pub struct DeliveryMemory(Option<Arc<Reserved>>);

/// The reserved memory of one step's deliveries to one session. Dropping it releases the memory.
pub(super) struct Reserved {
    session: SessionMemory,
    parts: [Reservation; 2],
}

impl SessionMemory {
    pub(super) fn new(node: &MemoryPool, window: CreditWindow) -> Self {
        Self { node: node.clone(), own: MemoryPool::new(QUEUED_DELIVERY_BYTES_MAX), is_awaited: Arc::default(), window }
    }

    pub(super) fn budget(&self) -> Budget {
        let own = self.own.used();
        let node_free = self.node.free();
        let left = self.own.free().min(node_free).max(QUEUED_DELIVERY_BYTES_MIN.saturating_sub(own));
        // One message may exceed the limits while any memory is free. If a large message had to wait for an empty
        // queue, the deliveries of other partitions could keep it out for ever.
        Budget { left, may_exceed: self.own.free() > 0 && node_free > 0, used: 0, is_exhausted: false }
    }

    /// Whether the session has memory for more deliveries from another node. If not, the next release of its memory
    /// wakes the watchers of its credit window.
    pub(crate) fn has_room(&self) -> bool {
        self.budget().left > 0 || !self.await_release() || self.budget().left > 0
    }

    /// Makes the next release of the session's memory wake the watchers of its credit window. Returns false if the
    /// session holds no memory, so that no release will come.
    pub(super) fn await_release(&self) -> bool {
        self.is_awaited.store(true, Ordering::SeqCst);
        self.own.used() > 0
    }

    /// Reserves bytes, whatever the limits.
    pub(super) fn reserve(&self, bytes: usize) -> Reserved {
        let mut reserved = Reserved { session: self.clone(), parts: [self.node.reserve(), self.own.reserve()] };
        reserved.resize(bytes);
        reserved
    }

    /// Reserves the memory of deliveries that another node has sent.
    pub(crate) fn charge(&self, deliveries: &mut [Delivery]) {
        self.reserve(0).attach(deliveries);
    }
}

impl Budget {
    /// Whether a delivery of this size fits. After one refusal none does, so that no message overtakes another.
    pub(super) fn fits(&mut self, bytes: usize) -> bool {
        self.is_exhausted |= self.used + bytes > self.left && !(self.may_exceed && self.used == 0);
        !self.is_exhausted
    }
}

impl Reserved {
    fn resize(&mut self, bytes: usize) {
        self.parts.iter_mut().for_each(|part| _ = part.resize(bytes));
    }

    /// Sets the reservation to the real size of the deliveries, and moves it into them. It is released when the last of
    /// them is dropped.
    pub(super) fn attach(mut self, deliveries: &mut [Delivery]) {
        let bytes = |it: &Delivery| size_of::<Delivery>() + it.record.data.len() + it.record.overhead_bytes();
        self.resize(deliveries.iter().map(bytes).sum());
        let memory = DeliveryMemory(Some(Arc::new(self)));
        deliveries.iter_mut().for_each(|delivery| delivery.memory = memory.clone());
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.resize(0);
        if self.session.is_awaited.swap(false, Ordering::SeqCst) {
            self.session.window.wake();
        }
    }
}

impl DeliveryMemory {
    /// Returns the reservations of deliveries. A front end keeps them after it has converted the deliveries, until the
    /// connection has taken the response.
    #[must_use]
    pub fn of(deliveries: &[Delivery]) -> Vec<Self> {
        let address = |delivery: &Delivery| delivery.memory.0.as_ref().map(Arc::as_ptr);
        let runs = deliveries.chunk_by(|one, next| address(one) == address(next));
        runs.map(|run| run[0].memory.clone()).collect()
    }
}

impl std::fmt::Debug for DeliveryMemory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.as_ref().map_or(0, |reserved| reserved.parts[0].bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::delivery::dispatch::Credit;

    fn session(node: &MemoryPool) -> SessionMemory {
        SessionMemory::new(node, CreditWindow::new(Credit::default()))
    }

    #[test]
    fn a_node_at_its_memory_limit_delivers_small_messages_and_delays_large_ones() {
        let node = MemoryPool::new(1 << 20);
        let stalled = session(&node);
        let other = session(&node);
        assert!(stalled.budget().fits(16 << 20), "one message may exceed the limits");
        let reserved = stalled.reserve(16 << 20);
        assert!(!stalled.budget().fits(1));
        assert!(other.budget().fits(QUEUED_DELIVERY_BYTES_MIN));
        let mut budget = other.budget();
        assert!(!budget.fits(QUEUED_DELIVERY_BYTES_MIN + 1) && !budget.fits(1));
        drop(reserved);
        assert!(other.budget().fits(16 << 20));
    }

    #[test]
    fn a_large_message_is_delivered_although_its_session_has_other_deliveries_queued() {
        let session = session(&MemoryPool::new(64 << 20));
        let _of_another_partition = session.reserve(QUEUED_DELIVERY_BYTES_MAX - 1);
        let mut budget = session.budget();
        assert!(budget.fits(16 << 20));
        budget.used = 16 << 20;
        assert!(!budget.fits(1));
    }

    #[test]
    fn releasing_delivery_memory_wakes_a_session_blocked_on_its_limit() {
        let session = session(&MemoryPool::new(64 << 20));
        let woken = session.window.watch();
        drop(session.reserve(1));
        assert_eq!(woken.has_changed().ok(), Some(false));
        let reserved = session.reserve(QUEUED_DELIVERY_BYTES_MAX);
        assert!(!session.has_room());
        drop(reserved);
        assert_eq!((woken.has_changed().ok(), session.has_room()), (Some(true), true));
    }
}
