//! [`Retained`]: the memory of state that outlasts a client's request.

use quorate_consensus::Overload;

use super::caller_limits::{CallerLimit, Claim};
use super::read_budget::Reads;
use crate::platform::error::ApiError;
use crate::platform::memory::{MemoryPool, Reservation};

/// The name of this limit in the error for a caller that has used its share of it.
const SHARED_AS: &str = "the memory of share groups";

/// Bytes of the node's `retained` pool that also count towards their caller's share. They are released on drop.
pub(crate) struct Retained {
    pool: MemoryPool,
    reservation: Reservation,
    claim: Claim,
}

impl Retained {
    pub(crate) fn new(reads: &Reads, caller_limit: &CallerLimit) -> Self {
        Self {
            pool: reads.retained.clone(),
            reservation: reads.retained.reserve(),
            claim: caller_limit.claim(SHARED_AS),
        }
    }

    /// Sets the size. Fails, and leaves the size unchanged, if the pool is full or the caller has used its share.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), ApiError> {
        let free = self.pool.free();
        let limit = self.reservation.limit();
        if bytes.saturating_sub(self.reservation.bytes()) > free {
            return Err(Overload::new("limits.read_ahead_bytes", limit).into());
        }
        if !self.claim.resize(bytes, free) {
            return Err(self.claim.refusal(limit));
        }
        self.reservation.resize(bytes);
        Ok(())
    }
}
