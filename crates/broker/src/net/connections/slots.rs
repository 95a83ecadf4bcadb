//! Counts a listener's connections, in total and per address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::ConnectionLimits;

/// The connection counts of one listener.
pub(super) struct Slots {
    limits: ConnectionLimits,
    permits: Arc<Semaphore>,
    addresses: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
}

impl Slots {
    pub(super) fn new(limits: ConnectionLimits) -> Self {
        Self { limits, permits: Arc::new(Semaphore::new(limits.total)), addresses: Arc::default() }
    }

    /// Takes a slot for a connection, or returns the name of the limit that is reached.
    pub(super) fn admit(&self, from: Option<IpAddr>) -> Result<Slot, &'static str> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().map_err(|_| "limits.connections")?;
        if let Some(address) = from {
            let mut addresses = self.addresses.lock();
            let count = addresses.entry(address).or_default();
            if *count >= self.limits.per_address {
                return Err("limits.connections_per_address");
            }
            *count += 1;
        }
        Ok(Slot { from, addresses: Arc::clone(&self.addresses), gauge: None, _permit: permit })
    }
}

/// A connection's slot, released on drop.
pub(super) struct Slot {
    from: Option<IpAddr>,
    addresses: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
    gauge: Option<IntGauge>,
    _permit: OwnedSemaphorePermit,
}

impl Slot {
    pub(super) fn count_in(&mut self, gauge: &IntGauge) {
        gauge.inc();
        self.gauge = Some(gauge.clone());
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.gauge.iter().for_each(IntGauge::dec);
        let Some(address) = self.from else { return };
        let mut addresses = self.addresses.lock();
        if let Some(count) = addresses.get_mut(&address) {
            *count -= 1;
            if *count == 0 {
                addresses.remove(&address);
            }
        }
    }
}
