//! The cluster map as front ends see it: without grants, keys and secrets.

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_model::ClusterMap;
use quorate_model::access::Permission as P;
use quorate_model::controls::Push;
use tokio::sync::watch;

use super::Session;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;

/// Tells a front end when [`Session::metadata`] has changed.
pub struct MetadataChanges(watch::Receiver<Arc<ClusterMap>>);

impl MetadataChanges {
    /// Resolves at once the first time, and then after each change. Cancel-safe.
    pub async fn next(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

impl Session {
    /// This node's cluster map, without grants, keys and secrets. A front end shows only those parts that
    /// [`Session::may`] allows.
    #[must_use]
    pub fn metadata(&self) -> Arc<ClusterMap> {
        let mut last = self.broker.map_without_secrets.lock();
        let map = self.cluster.map.current();
        if last.0.as_ptr() != Arc::as_ptr(&map) {
            *last = (Arc::downgrade(&map), Arc::new(map.without_secrets()));
        }
        Arc::clone(&last.1)
    }

    /// Follows the cluster map.
    #[must_use]
    pub fn watch_metadata(&self) -> MetadataChanges {
        let mut maps = self.cluster.map.watch();
        maps.mark_changed();
        MetadataChanges(maps)
    }

    /// A cluster map that includes every change acknowledged so far.
    pub fn newest_metadata(&self, deadline: Deadline) -> BoxFuture<'_, Result<Arc<ClusterMap>, ApiError>> {
        Box::pin(async move {
            let map = self.cluster.newest_map(deadline.for_election()).await;
            map.map(|_| self.metadata()).ok_or_else(|| self.cluster.no_metadata_leader())
        })
    }

    /// Returns this node's cluster map if it satisfies `has`, or else the newest map.
    ///
    /// # Errors
    /// If this node's map doesn't satisfy `has`, and the metadata group has no leader.
    pub async fn metadata_with(&self, has: impl Fn(&ClusterMap) -> bool) -> Result<Arc<ClusterMap>, ApiError> {
        self.cluster.find(|_| has(&self.metadata()).then_some(())).await?;
        Ok(self.metadata())
    }

    /// A subscription's push URL, as the caller may see it. The URL's query string often holds a token, so it is hidden
    /// unless the caller may update the subscription.
    #[must_use]
    pub fn push_url(&self, subscription: &str, push: &Push) -> String {
        if push.url == push.url_without_query() || self.may(P::SubscriptionsUpdate, subscription) {
            return push.url.clone();
        }
        format!("{}?hidden", push.url_without_query())
    }
}
