//! [`Cache`]: the most recently read extents of the tier's objects, and the extents that are being downloaded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use quorate_model::partition::block::CopiedBatch;
use quorate_model::partition::tier::manifest::{Manifest, ObjectIndex, ObjectName};
use tokio::time::Instant;

use super::Fault;

/// The memory of an entry besides its content.
const ENTRY_BYTES: u64 = 1 << 10;
/// The most bytes that are prefetched for one reader. At a latency of 50 ms, they allow 160 MiB/s.
const PREFETCH_BYTES_MAX: u64 = 8 << 20;
/// A reader counts as active for this time after it has begun a block.
const ACTIVE_TIME: Duration = Duration::from_secs(5);

/// An object, and the start of an extent in it.
pub(super) type Key = (ObjectName, u64);
/// The download of an extent, which its readers share. Dropping the last clone cancels it.
pub(super) type Download = Shared<BoxFuture<'static, Result<Decoded, Fault>>>;

#[derive(Clone)]
pub(super) enum Decoded {
    Manifest(Arc<Manifest>),
    Index(Arc<ObjectIndex>),
    Block(Arc<Vec<CopiedBatch>>),
}

struct Entry {
    download: Download,
    bytes: u64,
    last_use: u64,
}

/// The running and finished downloads. At its limit, the cache evicts the least recently used download.
#[derive(Default)]
pub(super) struct Cache {
    entries: BTreeMap<Key, Entry>,
    /// The keys of `entries` by their `last_use`, the least recently used first.
    by_use: BTreeMap<u64, Key>,
    uses: u64,
    pub(super) bytes: u64,
    /// The end of each block that a reader is in, and the time at which the reader has reached that block.
    positions: BTreeMap<Position, Instant>,
}

/// A partition's Raft group, and the offset after a block.
pub(super) type Position = (quorate_model::GroupId, quorate_model::Offset);

impl Cache {
    /// Returns the download of an extent. Starts one unless it is running or has succeeded.
    pub(super) fn get_or_start(
        &mut self,
        key: Key,
        bytes: u64,
        limit: u64,
        start: impl FnOnce() -> Download,
    ) -> Download {
        let usable = self.remove(key).filter(|download| !matches!(download.clone().now_or_never(), Some(Err(_))));
        let download = usable.unwrap_or_else(start);
        let bytes = bytes + ENTRY_BYTES;
        while self.bytes + bytes > limit
            && let Some((_, &oldest)) = self.by_use.first_key_value()
        {
            self.remove(oldest);
        }
        self.uses += 1;
        self.bytes += bytes;
        self.by_use.insert(self.uses, key);
        self.entries.insert(key, Entry { download: download.clone(), bytes, last_use: self.uses });
        download
    }

    fn remove(&mut self, key: Key) -> Option<Download> {
        let Entry { download, bytes, last_use } = self.entries.remove(&key)?;
        self.by_use.remove(&last_use);
        self.bytes -= bytes;
        Some(download)
    }

    /// Notes that a reader is at the block from `start` to `end`, and returns the bytes to prefetch for it. Only a
    /// reader that has just left the previous block gets any. All readers share half of the cache's `limit`, so that
    /// they don't evict each other's prefetched blocks.
    pub(super) fn prefetch_bytes(&mut self, start: Position, end: Position, limit: u64) -> u64 {
        if self.positions.insert(end, Instant::now()).is_some() {
            return 0;
        }
        self.positions.retain(|_, since| since.elapsed() < ACTIVE_TIME);
        self.positions
            .remove(&start)
            .map_or(0, |_| (limit / 2 / self.positions.len().max(1) as u64).min(PREFETCH_BYTES_MAX))
    }
}
