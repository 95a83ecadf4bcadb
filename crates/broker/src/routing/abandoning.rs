//! Gives up on a leader that has stopped answering and has been replaced. A frozen node leaves its connections open, so
//! a call or a stream to it would otherwise last until the keepalive fails.

use futures::FutureExt;
use futures::future::BoxFuture;
use quorate_model::{GroupId, Reason};
use tokio::time::sleep;

use super::leaders::{KnownLeader, known};
use super::router::{LEADER_POLL, Router};
use crate::platform::error::ApiError;

impl Router {
    /// Resolves to `NO_LEADER` once another node leads the group, and the node of `leader` doesn't answer.
    ///
    /// A former leader that still answers ends its calls and streams itself. After a planned transfer, its last
    /// deliveries must still arrive, because the new leader has their leases.
    pub(crate) fn abandoned(&self, group: GroupId, leader: KnownLeader) -> BoxFuture<'static, ApiError> {
        let router = self.clone();
        let abandoned = async move {
            router.replaced(group, leader).await;
            while router.groups().reachable(leader.node) {
                sleep(LEADER_POLL).await;
            }
            ApiError::new(Reason::NoLeader, format!("node {} doesn't answer, and no longer leads", leader.node))
        };
        abandoned.boxed()
    }

    async fn replaced(&self, group: GroupId, leader: KnownLeader) {
        let is_successor = |other: KnownLeader| other.node != leader.node && other.term >= leader.term;

        // The cache wakes its watchers for a change in any group, so a local replica is the cheaper source.
        let local = self.groups().get(group).map(|replica| replica.watch_leadership());
        if let Some(mut local) = local
            && local.wait_for(|leadership| known(leadership).is_some_and(is_successor)).await.is_ok()
        {
            return;
        }
        // The wait can't fail, because this router keeps the cache open.
        let _ = self.leaders().watch().wait_for(|all| all.get(&group).copied().is_some_and(is_successor)).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;
    use quorate_model::{NodeId, ReplicaId};

    use super::*;
    use crate::routing::router::tests::isolated_router;

    #[tokio::test(start_paused = true)]
    async fn a_silent_leader_is_abandoned_when_another_node_leads() {
        let router = isolated_router().await;
        let group = GroupId::new(5);
        let leader = |node, term| KnownLeader { replica: ReplicaId::new(node), node: NodeId::new(node), term };
        router.leaders().heard(group, leader(2, 3));
        let mut abandoned = router.abandoned(group, leader(2, 3));

        router.leaders().heard(GroupId::new(6), leader(3, 9));
        router.leaders().forget(group);
        assert!(poll!(&mut abandoned).is_pending(), "no successor is known");
        router.leaders().heard(group, leader(3, 2));
        assert!(poll!(&mut abandoned).is_pending(), "that is an earlier leader");

        router.leaders().heard(group, leader(3, 4));
        assert!(abandoned.await.is_about_leadership());
    }
}
