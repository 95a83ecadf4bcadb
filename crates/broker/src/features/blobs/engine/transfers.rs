//! [`Transfers`]: limits a node's uploads and downloads, in total and for each caller.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_consensus::Overload;

use crate::platform::error::ApiError;

/// The caller that stands for all unauthenticated ones. It may use the whole limit.
const ANONYMOUS: u64 = 0;

/// The number of running transfers of each caller, by a hash of the caller's name. Clones share these numbers.
#[derive(Clone)]
pub(super) struct Transfers {
    limit: usize,
    running: Arc<Mutex<BTreeMap<u64, usize>>>,
}

/// A running transfer. It ends when this is dropped.
pub(crate) struct Transfer {
    transfers: Transfers,
    caller: u64,
}

impl Transfers {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, running: Arc::default() }
    }

    /// Admits a transfer. One caller gets at most three quarters of the limit, because its transfers may last for any
    /// time, and would lock other callers out.
    pub(super) fn begin(&self, caller: u64) -> Result<Transfer, ApiError> {
        let mut running = self.running.lock();
        let overload = || Overload::new("blobs.transfers", self.limit);
        if running.values().sum::<usize>() >= self.limit {
            return Err(overload().into());
        }
        let own = running.entry(caller).or_default();
        if caller != ANONYMOUS && *own >= self.limit - self.limit / 4 {
            return Err(ApiError::over_fair_share(overload()));
        }
        *own += 1;
        Ok(Transfer { transfers: self.clone(), caller })
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let mut running = self.transfers.running.lock();
        if let Some(others) = running.remove(&self.caller).filter(|own| *own > 1) {
            running.insert(self.caller, others - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_caller_gets_at_most_three_quarters_of_the_blob_transfers() {
        let transfers = Transfers::new(4);
        let begin = |caller| (0..9).filter_map(|_| transfers.begin(caller).ok()).collect::<Vec<_>>();
        let first = begin(1);
        let second = begin(2);
        assert_eq!((first.len(), second.len()), (3, 1));
        drop((first, second));
        assert_eq!(begin(ANONYMOUS).len(), 4);
    }
}
