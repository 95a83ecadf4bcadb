//! Spreads a proxy's requests over connections to each node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The limits of a pool, for each node.
#[derive(Clone, Copy)]
pub(super) struct PoolLimits {
    /// When every connection has this many open requests, another connection is opened.
    pub(super) requests_per_connection: usize,
    /// The limit on connections. Once all are full, further requests go to the connection with the fewest requests.
    pub(super) connections: usize,
    /// The most connections that are kept without requests.
    pub(super) idle: usize,
}

/// Channels by address. Clones share them.
#[derive(Clone)]
pub(super) struct Pool<C> {
    limits: PoolLimits,
    nodes: Arc<Mutex<Nodes<C>>>,
}

type Nodes<C> = BTreeMap<Arc<str>, Vec<Entry<C>>>;

struct Entry<C> {
    channel: Arc<C>,
    requests: usize,
}

/// Counts a request on a channel until it is dropped.
pub(super) struct Lease<C> {
    pool: Pool<C>,
    address: Arc<str>,
    channel: Arc<C>,
}

impl<C> Pool<C> {
    pub(super) fn new(limits: PoolLimits) -> Self {
        Self { limits, nodes: Arc::default() }
    }

    /// Chooses the channel for a request. `open` creates another one, and must not block.
    pub(super) fn lease<E>(&self, address: &Arc<str>, open: impl FnOnce() -> Result<C, E>) -> Result<Lease<C>, E> {
        let mut nodes = self.lock();
        let entries = nodes.entry(Arc::clone(address)).or_default();
        let free = entries.iter().position(|entry| entry.requests < self.limits.requests_per_connection);
        let is_full = entries.len() >= self.limits.connections;
        let least_used = || (0..entries.len()).min_by_key(|index| entries[*index].requests).filter(|_| is_full);
        let index = match free.or_else(least_used) {
            Some(index) => index,
            None => {
                entries.push(Entry { channel: Arc::new(open()?), requests: 0 });
                entries.len() - 1
            }
        };
        entries[index].requests += 1;
        let pool = Self { limits: self.limits, nodes: Arc::clone(&self.nodes) };
        Ok(Lease { pool, address: Arc::clone(address), channel: Arc::clone(&entries[index].channel) })
    }

    fn lock(&self) -> MutexGuard<'_, Nodes<C>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<C> Lease<C> {
    pub(super) fn channel(&self) -> &C {
        &self.channel
    }
}

impl<C> Drop for Lease<C> {
    fn drop(&mut self) {
        let mut nodes = self.pool.lock();
        let Some(entries) = nodes.get_mut(&self.address) else { return };
        let Some(index) = entries.iter().position(|entry| Arc::ptr_eq(&entry.channel, &self.channel)) else { return };
        entries[index].requests -= 1;
        let idle = || entries.iter().filter(|entry| entry.requests == 0).count();
        if entries[index].requests == 0 && idle() > self.pool.limits.idle {
            entries.remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_pool_grows_to_its_limit_then_shares_evenly_and_keeps_few_idle_connections() {
        let pool = Pool::new(PoolLimits { requests_per_connection: 2, connections: 3, idle: 1 });
        let opened = Cell::new(0);
        let lease = |address: &str| pool.lease(&address.into(), || Ok::<_, ()>(opened.replace(opened.get() + 1)));
        let leases: Vec<_> = (0..9).map(|_| lease("a").unwrap()).collect();
        assert_eq!(leases.iter().map(|lease| *lease.channel()).collect::<Vec<_>>(), [0, 0, 1, 1, 2, 2, 0, 1, 2]);
        assert_eq!(*lease("b").unwrap().channel(), 3, "each node has its own connections");
        drop(leases);
        let leases: Vec<_> = (0..3).map(|_| lease("a").unwrap()).collect();
        assert_eq!(leases.iter().map(|lease| *lease.channel()).collect::<Vec<_>>(), [0, 0, 4]);
    }
}
