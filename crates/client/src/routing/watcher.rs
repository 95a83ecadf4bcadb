//! [`Watcher`]: keeps a `WatchCluster` stream open to one reachable node, called a seed node.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_proto::v1::cluster_service_client::ClusterServiceClient;
use quorate_types::Reason;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::Streaming;
use tracing::debug;

use super::interest::{self, Interest};
use super::router::Router;
use crate::connection::Connection;
use crate::error::{Cause, ClientError};
use crate::retry::{Backoff, RetrySettings};

/// Minimum time on a new seed node before a refresh request switches to another.
const SEED_WATCH_MIN: Duration = Duration::from_secs(1);

/// The task that watches one seed node. It holds the router weakly, so that both end when the router's last user is
/// dropped.
pub(super) struct Watcher {
    router: Weak<Router>,
    backoff: Backoff,
    attempt: Duration,
    links: watch::Receiver<u64>,
    interest: watch::Receiver<Interest>,
    stale: Arc<Notify>,
    last: Option<Arc<str>>,
}

impl Watcher {
    pub(super) fn new(
        router: Weak<Router>,
        retry: RetrySettings,
        links: watch::Receiver<u64>,
        interest: watch::Receiver<Interest>,
        stale: Arc<Notify>,
    ) -> Self {
        Self { router, backoff: Backoff::new(retry), attempt: retry.attempt, links, interest, stale, last: None }
    }

    /// Runs until the router is dropped.
    pub(super) async fn run(mut self) {
        loop {
            self.links.mark_unchanged();
            let Some(seed) = self.router.upgrade().map(|router| router.take_seed(self.last.as_ref())) else { return };
            let Some(seed) = seed else {
                if self.links.changed().await.is_err() {
                    return;
                }
                continue;
            };
            self.last = Some(Arc::clone(&seed.address));
            let ended = self.follow(&seed).await;
            let Some(router) = self.router.upgrade() else { return };
            router.leave_seed(&seed.address, ended.as_ref().err().cloned());
            let Err(error) = ended else { continue };
            debug!(?seed, %error, "lost a source of the cluster map");
            if error.is_transport() {
                router.suspect(&seed);
            }
            drop(router);
            tokio::time::sleep(self.backoff.after(&error)).await;
        }
    }

    /// Merges one node's cluster maps until the stream fails or a refresh is requested. Opens a new stream whenever the
    /// client uses another topic.
    async fn follow(&mut self, seed: &Connection) -> Result<(), ClientError> {
        let opened = Instant::now();
        loop {
            let interest = self.interest.borrow_and_update().clone();
            let mut answers = self.open(seed, &interest).await?;
            let mut map = None;
            loop {
                let answer = tokio::select! {
                    answer = answers.message() => answer,
                    // Reopen the stream for new topics only after its first map. Otherwise a client that keeps adding
                    // topics would never get a map.
                    Ok(()) = self.interest.changed(), if map.is_some() => break,
                    () = self.stale.notified() => {
                        if opened.elapsed() > SEED_WATCH_MIN {
                            return Ok(());
                        }
                        continue;
                    }
                };
                let answer = answer.map_err(|status| ClientError::from_status(&status))?;
                let answer = answer.ok_or_else(|| ClientError::known(Reason::Draining, "the node ended the watch"))?;

                let is_first = map.is_none();
                interest::apply(&mut map, answer);
                let (Some(map), Some(router)) = (&map, self.router.upgrade()) else { continue };
                router.merge(map.clone(), &interest)?;
                if is_first {
                    router.mark_own(&seed.address);
                }
                router.confirm_seed(&seed.address);
                self.backoff.reset();
            }
        }
    }

    async fn open(
        &self,
        seed: &Connection,
        interest: &Interest,
    ) -> Result<Streaming<pb::WatchClusterResponse>, ClientError> {
        // The key may have been replaced since this node was chosen.
        let channel = seed.channel.with_present_key();
        let mut client = ClusterServiceClient::new(channel).max_decoding_message_size(crate::ANSWER_BYTES_MAX);
        match tokio::time::timeout(self.attempt, client.watch_cluster(interest.request())).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => {
                if let Some(router) = self.router.upgrade() {
                    router.learn_from_refusal(&seed.address, &status);
                }
                Err(ClientError::from_status(&status))
            }
            Err(_) => {
                Err(ClientError::new(Cause::ConnectionLost, "the node didn't answer the request for the cluster map"))
            }
        }
    }
}
