//! Proposes an actor's commands to the partition's Raft group.

use std::future::Future;
use std::sync::Arc;

use quorate_consensus::{ProposeError, RaftGroup};
use quorate_model::{PartitionCommand, Reply};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout;

use super::End;
use crate::platform::background::spawn_scoped;
use crate::platform::limits::SETTLEMENT_TIMEOUT;

/// Serialises the successive actors of one subscription in one partition on this node.
#[derive(Clone, Default)]
pub(in crate::delivery::dispatch) struct ActorLock(Arc<Mutex<()>>);

/// Keeps the subscription's next actor from beginning. An actor holds it, and so does each of its settlements until
/// that settlement has its place in the log.
///
/// A settlement can outlive its actor. If it entered the log after the next actor's first entry, the next actor
/// wouldn't know of it. That actor would deliver messages that the settlement has made dead letters, and confirm their
/// acks.
#[derive(Clone)]
pub(super) struct SettlementGuard {
    _held: Arc<OwnedMutexGuard<()>>,
}

impl ActorLock {
    /// Waits until no earlier actor can settle anything.
    pub(super) async fn enter(self) -> SettlementGuard {
        SettlementGuard { _held: Arc::new(self.0.lock_owned().await) }
    }

    /// Waits until the subscription's running actor has stopped, and its last settlement has its place in the log.
    pub(in crate::delivery::dispatch) async fn released(&self) {
        drop(self.0.lock().await);
    }

    /// Whether an actor or a pending settlement still refers to the lock.
    pub(in crate::delivery::dispatch) fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

impl SettlementGuard {
    /// Proposes a settlement. `submit` queues it and returns the future of its reply.
    pub(super) async fn settle<R>(
        self,
        submit: impl Future<Output = Result<R, ProposeError>> + Send + 'static,
    ) -> Result<Reply, End>
    where
        R: Future<Output = Result<Reply, ProposeError>> + Send + 'static,
    {
        beside(in_time(async move {
            let reply = submit.await?;
            drop(self);
            reply.await
        }))
        .await
    }
}

async fn in_time<T>(work: impl Future<Output = Result<T, ProposeError>>) -> Result<T, End> {
    Ok(timeout(SETTLEMENT_TIMEOUT, work).await.map_err(|_| End::NoQuorum)??)
}

/// Makes sure that this replica leads and has applied what was committed before.
pub(super) async fn confirm(group: &RaftGroup) -> Result<(), End> {
    in_time(group.read_barrier()).await
}

pub(super) async fn propose(group: RaftGroup, command: PartitionCommand) -> Result<Reply, End> {
    beside(async move { in_time(group.propose(command.encode())).await }).await
}

/// Runs `work` in a separate task, so that it proceeds while the actor reads messages. In the actor's task, a command
/// would time out during a long read, and block all other writers of the partition.
pub(super) async fn beside<T: Send + 'static>(
    work: impl Future<Output = Result<T, End>> + Send + 'static,
) -> Result<T, End> {
    spawn_scoped(work).await.unwrap_or_else(|error| Err(End::Refused(error.to_string())))
}

/// Turns the reply to an actor's command into an error, unless the command was accepted.
pub(super) fn confirmed(reply: Reply) -> Result<(), End> {
    match reply {
        Reply::Subscription(Ok(_)) | Reply::CleanedUp(true) => Ok(()),
        Reply::Subscription(Err(rejected)) => Err(End::Refused(rejected.to_string())),
        other => Err(End::Refused(format!("{other:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;
    use tokio::sync::oneshot;

    use super::*;

    /// During a long read, the actor doesn't poll the command that it has proposed.
    #[tokio::test]
    async fn a_proposal_completes_without_being_polled_by_the_actor() {
        let (go, gone) = oneshot::channel::<()>();
        let (finish, finished) = oneshot::channel();
        let mut proposed = Box::pin(beside(async move {
            let _ = gone.await;
            let _ = finish.send("written");
            Ok(())
        }));
        assert!(poll!(&mut proposed).is_pending());
        go.send(()).expect("it waits");
        assert_eq!(finished.await, Ok("written"), "without being polled again");
        assert!(proposed.await.is_ok());
    }

    #[tokio::test]
    async fn a_new_dispatch_actor_waits_until_its_predecessors_acks_are_submitted() {
        let actor_lock = ActorLock::default();
        let (go, gone) = oneshot::channel::<()>();
        let submit = async move { gone.await.map(|()| std::future::pending()).map_err(|_| ProposeError::Stopped) };
        let mut proposed = Box::pin(actor_lock.clone().enter().await.settle(submit));
        assert!(poll!(&mut proposed).is_pending());
        drop(proposed);
        assert!(actor_lock.is_in_use());
        let mut next = Box::pin(actor_lock.enter());
        assert!(poll!(&mut next).is_pending(), "the settlement has no place in the log yet");
        go.send(()).expect("it waits");
        assert!(timeout(SETTLEMENT_TIMEOUT / 2, next).await.is_ok(), "its reply isn't waited for");
    }
}
