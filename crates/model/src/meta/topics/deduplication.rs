//! Deduplication windows of topics. They are kept apart from [`TopicState`](crate::meta::TopicState), whose encoding is
//! released.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::TopicId;
use crate::limits::{DEDUPLICATION_MS, DEDUPLICATION_MS_MAX, DEDUPLICATION_MS_MIN};
use crate::meta::topic_options::TopicOptions;
use crate::meta::{ClusterMap, MetaMachine, MetaRejected, MetaReply, NewTopic, TopicChange};
use crate::partition::commit::Deduplication;

/// The deduplication window in ms of each topic that doesn't have the default, [`DEDUPLICATION_MS`].
pub type DeduplicationWindows = BTreeMap<TopicId, u64>;

/// Creates or updates a topic, and sets its deduplication window, atomically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowCommand {
    /// The topic's other settings.
    pub topic: TopicCommand,
    /// The deduplication window.
    pub window_ms: u64,
}

/// The creation or update of a topic. A new variant needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopicCommand {
    /// Create a topic.
    Create(NewTopic),
    /// Create a topic that indexes its messages by ordering key.
    CreateKeyed(NewTopic),
    /// Update a topic.
    Update(TopicChange),
}

impl ClusterMap {
    /// The time for which a topic recognises a repeated deduplication id.
    pub fn deduplication_window_ms(&self, topic: TopicId) -> u64 {
        self.deduplication_windows.get(&topic).copied().unwrap_or(DEDUPLICATION_MS)
    }

    /// The rules by which the leaders of a topic deduplicate messages.
    pub fn deduplication(&self, topic: TopicId) -> Deduplication {
        Deduplication { window_ms: self.deduplication_window_ms(topic) }
    }
}

impl MetaMachine {
    pub(in crate::meta) fn apply_with_window(&mut self, command: WindowCommand) -> Result<MetaReply, MetaRejected> {
        let options = TopicOptions { window_ms: Some(command.window_ms), ..TopicOptions::default() };
        self.apply_with_options(command.topic, options)
    }

    /// Sets the window of a topic that is being imported.
    pub(in crate::meta) fn import_window(&mut self, topic: TopicId, window_ms: u64) -> Result<MetaReply, MetaRejected> {
        check(window_ms)?;
        let is_changed = self.set_window(topic, window_ms);
        Ok(self.reply_with_etag(topic, is_changed))
    }

    /// Sets a topic's deduplication window, and returns whether it has changed. The default isn't stored, so that the
    /// older formats can be written.
    pub(in crate::meta) fn set_window(&mut self, topic: TopicId, window_ms: u64) -> bool {
        let windows = Arc::make_mut(&mut self.deduplication_windows);
        let before =
            if window_ms == DEDUPLICATION_MS { windows.remove(&topic) } else { windows.insert(topic, window_ms) };
        before.unwrap_or(DEDUPLICATION_MS) != window_ms
    }
}

pub(in crate::meta) fn check(window_ms: u64) -> Result<(), MetaRejected> {
    if (DEDUPLICATION_MS_MIN..=DEDUPLICATION_MS_MAX).contains(&window_ms) {
        return Ok(());
    }
    Err(MetaRejected::DeduplicationWindow { asked_ms: window_ms })
}
