//! [`MemoryPool`]: counts one kind of memory over all requests of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A limit, and the bytes that are reserved against it. Clones share both.
#[derive(Clone, Debug)]
pub struct MemoryPool {
    used: Arc<AtomicUsize>,
    limit: usize,
}

/// Bytes in a [`MemoryPool`], which are released on drop.
#[derive(Debug)]
pub struct Reservation {
    pool: MemoryPool,
    bytes: usize,
}

impl MemoryPool {
    /// An empty pool.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self { used: Arc::default(), limit }
    }

    /// A reservation of no bytes.
    #[must_use]
    pub fn reserve(&self) -> Reservation {
        Reservation { pool: self.clone(), bytes: 0 }
    }

    /// The bytes that aren't reserved.
    #[must_use]
    pub fn free(&self) -> usize {
        self.limit.saturating_sub(self.used.load(Ordering::SeqCst))
    }

    /// The bytes that are reserved.
    #[must_use]
    pub fn used(&self) -> usize {
        self.used.load(Ordering::SeqCst)
    }
}

impl Reservation {
    /// Sets the size, and returns false if it grew beyond the pool's limit. The size is set even then, and the holder
    /// should release it. A reservation may exceed the limit while all others together use at most an eighth of it, so
    /// that the largest legal request can be served.
    pub fn resize(&mut self, bytes: usize) -> bool {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes <= before {
            self.pool.used.fetch_sub(before - bytes, Ordering::SeqCst);
            return true;
        }
        let others = self.pool.used.fetch_add(bytes - before, Ordering::SeqCst) - before;
        others.saturating_add(bytes) <= self.pool.limit || others <= self.pool.limit / 8
    }

    /// The bytes that this reservation holds.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The limit of the pool.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.pool.limit
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_may_exceed_the_memory_pools_limit_only_while_the_others_use_at_most_an_eighth() {
        let pool = MemoryPool::new(80);
        let mut first = pool.reserve();
        let mut second = pool.reserve();
        assert!(first.resize(50) && second.resize(30), "at the limit");
        assert!(!second.resize(31), "one past it");
        assert!(second.resize(10) && first.resize(500), "nearly alone");
        assert!(!second.resize(11));
        drop((first, second));
        assert_eq!((pool.used(), pool.free()), (0, 80));
    }
}
