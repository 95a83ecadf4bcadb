//! [`Throttle`]: how long a connection must pause for the quotas that its requests have used up.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_model::access::Resource;
use tokio::time::Instant;

use super::DELAY_MAX;
use super::meter::Meter;

/// The longest pause after one request.
pub(super) const THROTTLE_MAX: Duration = Duration::from_secs(30);

/// The quotas that one connection has overdrawn. The connection pauses until their debts are paid.
#[derive(Default)]
pub(crate) struct Throttle(Mutex<Vec<Debt>>);

struct Debt {
    meter: Arc<Meter>,
    resource: Resource,
    /// When the debt would be paid if no other caller added to it. Later callers wait longer, so none starves.
    until: Instant,
}

impl Throttle {
    /// Records the meter's debt, if it has one.
    pub(super) fn note(&self, meter: &Arc<Meter>, resource: Resource) {
        let Some(delay) = meter.debt(resource) else { return };
        let mut debts = self.0.lock();
        debts.retain(|debt| debt.resource != resource || !Arc::ptr_eq(&debt.meter, meter));
        debts.push(Debt { meter: Arc::clone(meter), resource, until: Instant::now() + delay.min(THROTTLE_MAX) });
    }

    /// How much longer the connection must pause. The pause may end earlier, if the node gets a larger share or the
    /// quota is raised.
    pub(crate) fn remaining(&self) -> Duration {
        let mut debts = self.0.lock();
        let mut longest = Duration::ZERO;
        debts.retain(|debt| {
            let unpaid = debt.meter.debt(debt.resource).unwrap_or_default();
            let remaining = debt.until.saturating_duration_since(Instant::now()).min(unpaid);
            longest = longest.max(remaining);
            !remaining.is_zero()
        });
        longest
    }

    /// Waits until the pause is over.
    pub(crate) async fn pause(&self) {
        loop {
            let remaining = self.remaining();
            if remaining.is_zero() {
                return;
            }
            tokio::time::sleep(remaining.min(DELAY_MAX)).await;
        }
    }
}

impl fmt::Debug for Throttle {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Throttle").finish_non_exhaustive()
    }
}
