//! [`Barriers`]: reads that arrive together share one read barrier.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{BoxFuture, WeakShared};
use parking_lot::Mutex;
use quorate_consensus::{ProposeError, RaftGroup};
use quorate_model::ReplicaId;

type Barrier = BoxFuture<'static, Result<(), ProposeError>>;

/// The barriers that haven't begun, by replica. A read may join only such a barrier: one that has begun may miss a
/// write that was acknowledged before the read.
#[derive(Default)]
pub(crate) struct Barriers(Arc<Mutex<BTreeMap<ReplicaId, WeakShared<Barrier>>>>);

impl Barriers {
    /// Guarantees the same as [`RaftGroup::read_barrier`].
    pub(crate) async fn pass(&self, group: &RaftGroup) -> Result<(), ProposeError> {
        let own = || {
            let group = group.clone();
            async move { group.read_barrier().await }.boxed()
        };
        self.share(group.replica(), own).await
    }

    async fn share(&self, replica: ReplicaId, own: impl FnOnce() -> Barrier) -> Result<(), ProposeError> {
        let barrier = {
            let mut open = self.0.lock();
            open.get(&replica).and_then(WeakShared::upgrade).unwrap_or_else(|| {
                let all = Arc::clone(&self.0);
                let own = own();
                let begin = async move {
                    all.lock().remove(&replica);
                    own.await
                };
                let barrier = begin.boxed().shared();
                // Barriers whose reads were all dropped have never removed themselves.
                open.retain(|_, other| other.upgrade().is_some());
                open.extend(barrier.downgrade().map(|weak| (replica, weak)));
                barrier
            })
        };
        // Lets the other reads that are ready join.
        tokio::task::yield_now().await;
        barrier.await
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::future::{join_all, pending, ready};

    use super::*;

    #[tokio::test]
    async fn reads_share_a_barrier_of_their_replica_only_until_it_begins() {
        let barriers = Barriers::default();
        let made = AtomicUsize::new(0);
        let counted = || {
            made.fetch_add(1, Ordering::Relaxed);
            ready(Ok(())).boxed()
        };
        let together = [1, 1, 2, 1].map(|replica| barriers.share(ReplicaId::new(replica), counted));
        assert_eq!(join_all(together).await, vec![Ok(()); 4]);
        assert_eq!(made.load(Ordering::Relaxed), 2);

        let mut begun = pin!(barriers.share(ReplicaId::new(1), || pending().boxed()));
        assert!(futures::poll!(&mut begun).is_pending(), "it yields");
        assert!(futures::poll!(&mut begun).is_pending(), "it begins");
        let later = barriers.share(ReplicaId::new(1), counted);
        assert_eq!(tokio::time::timeout(std::time::Duration::from_secs(60), later).await, Ok(Ok(())));
        assert_eq!(made.load(Ordering::Relaxed), 3);
    }
}
