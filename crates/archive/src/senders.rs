//! The *senders* of a copy: its schedules and push subscriptions. They need no client, so a copy that runs them
//! beside its original does their work twice.

use std::collections::BTreeSet;

use quorate_model::meta::owned::{OwnedKind, OwnedResource};
use quorate_model::{ClusterMap, TopicId};
use serde::Serialize;

use crate::original::Original;

/// A schedule or a push subscription of a restored or promoted topic.
#[derive(Clone, Debug, Serialize)]
pub struct Sender {
    /// Its kind.
    pub kind: OwnedKind,
    /// Its name.
    pub name: String,
    /// Whether it runs.
    pub state: SenderState,
}

/// The state of a [`Sender`] after its topic was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SenderState {
    /// It runs.
    Started,
    /// It wasn't paused in the original, and the restore or the promotion has paused it.
    Paused,
    /// It was copied as paused, or its owner lacks a permission.
    Stopped,
}

fn of_topic(topic: TopicId, map: &ClusterMap) -> Vec<OwnedResource> {
    let mut resources = map.owned_resources(Some(topic));
    resources.retain(|it| it.kind.is_sender());
    resources
}

/// Lists the senders that ran in the original, and are paused in the copy that an earlier restore has opened. That
/// restore may have been interrupted before it could report them.
pub(crate) fn still_paused(original: &Original, copy: TopicId, target: &ClusterMap) -> Vec<Sender> {
    let mut running = of_topic(original.topic.id, &original.map);
    running.retain(|sender| !sender.is_paused && !sender.is_stopped);
    let was_running = |copy: &OwnedResource| running.iter().any(|it| it.kind == copy.kind && it.name == copy.name);

    let paused = of_topic(copy, target).into_iter().filter(|sender| sender.is_paused && was_running(sender));
    paused.map(|sender| Sender { kind: sender.kind, name: sender.name, state: SenderState::Paused }).collect()
}

/// Describes the senders of a topic, given the cluster maps from before and after it was opened to clients. `paused`
/// says whether opening it has paused its senders.
pub(crate) fn of_opened(topic: TopicId, before: &ClusterMap, after: &ClusterMap, paused: bool) -> Vec<Sender> {
    let copied_as_paused = of_topic(topic, before).into_iter().filter(|it| it.is_paused);
    let copied_as_paused = BTreeSet::from_iter(copied_as_paused.map(|it| (it.kind, it.name)));

    let senders = of_topic(topic, after).into_iter().map(|it| {
        let state = if paused && !copied_as_paused.contains(&(it.kind, it.name.clone())) {
            SenderState::Paused
        } else if it.is_paused || it.is_stopped {
            SenderState::Stopped
        } else {
            SenderState::Started
        };
        Sender { kind: it.kind, name: it.name, state }
    });
    senders.collect()
}
