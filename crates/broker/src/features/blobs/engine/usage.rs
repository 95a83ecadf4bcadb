//! [`Usage`]: this node's part in counting the bytes of blobs, for storage quotas.
//!
//! Listing the store is too costly to do every second. So each node counts the parts that it has written recently, and
//! the node that runs the clean-up counts all older ones, from its last listing.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_model::TopicId;
use quorate_model::blob::BlobId;

use super::area::Inventory;

pub(crate) struct Usage {
    /// How long a part counts as recent. This is longer than the time between two listings, so a part is listed before
    /// its writer stops counting it.
    recent_ms: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Recent parts that this node has written, the oldest first.
    written: VecDeque<CountedPart>,
    /// The listed parts that were still recent at the listing. Their writers count them until they no longer are.
    listed_recent: Vec<CountedPart>,
    /// The bytes of all other listed parts.
    listed: BTreeMap<TopicId, u64>,
}

struct CountedPart {
    blob: BlobId,
    bytes: u64,
    written_ms: u64,
}

impl Usage {
    pub(super) fn new(recent: Duration) -> Self {
        Self { recent_ms: u64::try_from(recent.as_millis()).unwrap_or(u64::MAX), state: Mutex::default() }
    }

    /// The bytes that this node counts for each topic.
    pub(crate) fn by_topic(&self, now_ms: u64) -> BTreeMap<TopicId, u64> {
        let state = self.state.lock();
        let written = state.written.iter().filter(|part| self.is_recent(part, now_ms));
        let listed = state.listed_recent.iter().filter(|part| !self.is_recent(part, now_ms));
        let mut bytes = state.listed.clone();
        written.chain(listed).for_each(|part| *bytes.entry(part.blob.topic).or_default() += part.bytes);
        bytes
    }

    pub(super) fn add_written(&self, blob: BlobId, bytes: u64, now_ms: u64) {
        let written = &mut self.state.lock().written;
        while written.front().is_some_and(|part| !self.is_recent(part, now_ms)) {
            written.pop_front();
        }
        written.push_back(CountedPart { blob, bytes, written_ms: now_ms });
    }

    pub(super) fn remove_written(&self, blob: BlobId) {
        self.state.lock().written.retain(|part| part.blob != blob);
    }

    /// Replaces the last listing.
    pub(crate) fn set_listed(&self, inventory: &Inventory, now_ms: u64) {
        let mut listed = BTreeMap::new();
        let mut recent = Vec::new();
        for (blob, objects) in inventory {
            for object in objects {
                let part = CountedPart { blob: *blob, bytes: object.bytes, written_ms: object.modified_ms };
                if self.is_recent(&part, now_ms) {
                    recent.push(part);
                } else {
                    *listed.entry(blob.topic).or_default() += part.bytes;
                }
            }
        }
        let mut state = self.state.lock();
        state.listed = listed;
        state.listed_recent = recent;
    }

    fn is_recent(&self, part: &CountedPart, now_ms: u64) -> bool {
        now_ms.saturating_sub(part.written_ms) < self.recent_ms
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::ClusterId;

    use super::*;
    use crate::platform::settings::StoredObject;

    #[test]
    fn blob_part_is_counted_by_its_writer_while_recent_and_then_by_the_cleanup() {
        let blob = BlobId { cluster: ClusterId::new(1), topic: TopicId::new(2), token: 3 };
        let [writer, cleaner] = [(); 2].map(|()| Usage::new(Duration::from_millis(100)));
        let counts = |now_ms| [&writer, &cleaner].map(|node| node.by_topic(now_ms).values().sum::<u64>());
        writer.add_written(blob, 7, 1_000);
        assert_eq!(counts(1_000), [7, 0]);
        let inventory = [(blob, vec![StoredObject { name: String::new(), bytes: 7, modified_ms: 1_000 }])].into();
        cleaner.set_listed(&inventory, 1_050);
        assert_eq!([counts(1_099), counts(1_100)], [[7, 0], [0, 7]]);
        cleaner.set_listed(&inventory, 1_100);
        assert_eq!(counts(1_100), [0, 7]);
    }
}
