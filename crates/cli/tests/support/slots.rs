//! Limits how many tests run a cluster at once, and keeps their ports apart.

use std::ops::Range;
use std::sync::{Condvar, LazyLock, Mutex, PoisonError};

/// The tests mostly wait, so two can run at once. More would slow each other down on two processors.
const SLOTS: usize = 2;

/// Below Linux's ephemeral range, like the ports that `quorate dev` chooses by itself.
const PORTS: Range<u16> = 20_000..32_000;

/// Enough for nine nodes, and a few ports that other programs use.
const PORTS_PER_CLUSTER: u16 = 32;

static TAKEN: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

/// Starts at random, because several test programs may run at once.
static NEXT_PORT: LazyLock<Mutex<u16>> = LazyLock::new(|| Mutex::new(fastrand::u16(PORTS)));

/// Permission to run a cluster, released on drop.
pub(super) struct Slot(());

impl Slot {
    /// Waits for a free slot.
    pub(super) fn take() -> Slot {
        let taken = TAKEN.lock().unwrap_or_else(PoisonError::into_inner);
        *RELEASED.wait_while(taken, |taken| *taken == SLOTS).unwrap_or_else(PoisonError::into_inner) += 1;
        Slot(())
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        *TAKEN.lock().unwrap_or_else(PoisonError::into_inner) -= 1;
        RELEASED.notify_one();
    }
}

/// The first port of a new cluster. Random ports could be those of another cluster's killed node, which needs them
/// again when it restarts.
pub(super) fn first_port() -> u16 {
    let mut next = NEXT_PORT.lock().unwrap_or_else(PoisonError::into_inner);
    let first = if *next + PORTS_PER_CLUSTER > PORTS.end { PORTS.start } else { *next };
    *next = first + PORTS_PER_CLUSTER;
    first
}
