//! [`WatchedMap`]: a client's view of the cluster, limited to the topics that it uses.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_proto::v1 as pb;
use quorate_types::TopicName;
use tokio::sync::watch;

use super::interest::{Coverage, Interest};
use super::view::{ClusterIdentity, ClusterView};
use crate::error::ClientError;

pub(super) struct WatchedMap {
    pub(super) view: watch::Sender<Arc<ClusterView>>,
    pub(super) interest: watch::Sender<Interest>,
    coverage: watch::Sender<Coverage>,
    identity: ClusterIdentity,
}

impl WatchedMap {
    pub(super) fn new() -> Self {
        Self {
            view: watch::Sender::new(Arc::default()),
            interest: watch::Sender::new(Interest::Named(BTreeSet::new())),
            coverage: watch::Sender::new(Coverage::default()),
            identity: ClusterIdentity::default(),
        }
    }

    /// Begins to watch a topic, or with `None` all topics.
    pub(super) fn watch(&self, topic: Option<&str>) {
        // An invalid name would make nodes refuse the whole stream.
        let is_needed = |topic| !self.interest.borrow().includes(topic) && TopicName::parse_existing(topic).is_ok();
        if topic.is_none_or(is_needed) {
            self.interest.send_if_modified(|interest| interest.add(topic));
        }
    }

    /// Waits until the view shows whether a watched topic exists, or with `None` until it has all topics.
    pub(super) async fn covered(&self, topic: Option<&str>) {
        // This fails only without a sender, and `self` holds one.
        let _ = self.coverage.subscribe().wait_for(|coverage| coverage.version(topic).is_some()).await;
    }

    /// Merges a node's map of the topics in `interest` into the view. Fails if the node belongs to another cluster.
    /// Otherwise calls `accepted` before the view changes.
    pub(super) fn merge(
        &self,
        answer: pb::ClusterMap,
        interest: &Interest,
        accepted: impl FnOnce(),
    ) -> Result<(), ClientError> {
        let version = answer.version;
        let mut outcome = Ok(());
        // The view is updated while the coverage is locked, so that the two change together.
        self.coverage.send_modify(|coverage| {
            let is_newer = |topic: &str| interest.includes(topic) && coverage.version(Some(topic)) <= Some(version);
            self.update(|view| {
                let merged = self.identity.merge(view, answer, is_newer).inspect(|_| accepted());
                merged.map_err(|error| outcome = Err(error)).ok()
            });
            if outcome.is_ok() {
                coverage.note(interest, version);
            }
        });
        outcome
    }

    pub(super) fn update(&self, update: impl FnOnce(&ClusterView) -> Option<ClusterView>) {
        self.view.send_if_modified(|view| match update(view) {
            Some(newer) if newer != **view => {
                *view = Arc::new(newer);
                true
            }
            _ => false,
        });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_received_map_updates_only_the_topics_it_was_asked_for_and_that_no_newer_map_has_reported() {
        let watched = WatchedMap::new();
        let merged = |version, names: &[&str], existing: &[&str]| {
            let topic = |name: &&str| pb::TopicPlacement { name: (*name).to_owned(), ..Default::default() };
            let map = pb::ClusterMap { version, topics: existing.iter().map(topic).collect(), ..Default::default() };
            watched.merge(map, &Interest::Named(names.iter().map(|name| (*name).to_owned()).collect()), || ()).unwrap();
            let view = watched.view.borrow();
            (view.version, view.topics.keys().cloned().collect::<Vec<_>>().join(" "))
        };
        assert_eq!(merged(7, &["a"], &["a", "c"]), (7, "a".to_owned()), "a topic that wasn't asked for is ignored");
        assert_eq!(merged(5, &["a", "b"], &["b"]), (7, "a b".to_owned()), "a lagging node is the first to show b");
        assert_eq!(merged(8, &["a"], &["a"]), (8, "a b".to_owned()), "a stream that was opened before b was used");
        assert_eq!(merged(9, &["a", "b"], &["a"]), (9, "a".to_owned()));
        assert_eq!(merged(6, &["a", "b"], &["b"]), (9, "a".to_owned()), "a lagging node doesn't bring b back");
    }
}
