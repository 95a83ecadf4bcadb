//! [`TierReader`]: serves a node's reads of the tier from its cache, and prefetches for sequential readers.
//!
//! Each download is a task of its own. It continues after its reader has timed out, so a retry finds the result.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_model::partition::block::Block;
use quorate_model::partition::tier::manifest::{
    BlockEntry, Extent, Manifest, ManifestPointer, Object, ObjectIndex, ObjectName,
};
use quorate_model::{CodecError, Offset};
use quorate_storage::{TierBlock, TierSource};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::cache::{Cache, Decoded, Download};
use super::{Fault, TierStore};
use crate::platform::background::spawn_scoped_on;

/// The longest wait for a download.
const WAIT: Duration = Duration::from_secs(5);
/// The longest wait for a download while the store is failing. It is short, so that a request for many partitions soon
/// serves the partitions that don't need the store.
const WAIT_IN_OUTAGE: Duration = Duration::from_millis(200);
/// A download takes one permit for each this many bytes of its decoded extent, which limits the bytes in flight.
const PERMIT_BYTES: u64 = 256 << 10;
/// The number of permits that all downloads of the node share.
const PERMITS: u32 = 64;
/// The most objects whose blocks are prefetched for one reader.
const PREFETCHED_OBJECTS: usize = 8;
/// Prefetching is limited to the bytes that the link to the store carries in this time. More would delay the block that
/// a reader waits for.
const PREFETCH_TIME: Duration = Duration::from_secs(2);
/// The least size of a download from which the link's rate is estimated. A smaller download shows only the latency.
const MEASURED_BYTES_MIN: u64 = 32 << 10;

pub(crate) struct TierReader {
    tier: Arc<TierStore>,
    runtime: Handle,
    cache: Mutex<Cache>,
    permits: Arc<Semaphore>,
    /// Whether the last download has failed or timed out.
    is_failing: Arc<AtomicBool>,
    /// The most bytes to prefetch for a reader, as estimated from the rate of the last download.
    prefetch_bytes_max: Arc<AtomicU64>,
}

type Decode = fn(&[u8]) -> Result<Decoded, CodecError>;

impl TierReader {
    pub(crate) fn new(tier: Arc<TierStore>, runtime: Handle) -> Self {
        let permits = Arc::new(Semaphore::new(PERMITS as usize));
        Self {
            tier,
            runtime,
            cache: Mutex::default(),
            permits,
            is_failing: Arc::default(),
            prefetch_bytes_max: Arc::new(PERMIT_BYTES.into()),
        }
    }

    /// Returns an extent's download from the cache, or starts it. `bytes` is the memory of the decoded extent.
    fn start(&self, name: ObjectName, extent: Extent, bytes: u64, decode: Decode) -> Download {
        let mut cache = self.cache.lock();
        let download = cache.get_or_start((name, extent.start), bytes, self.tier.limits.cache_bytes, || {
            let tier = Arc::clone(&self.tier);
            let permits = Arc::clone(&self.permits);
            let is_failing = Arc::clone(&self.is_failing);
            let prefetch_bytes_max = Arc::clone(&self.prefetch_bytes_max);
            let task = spawn_scoped_on(&self.runtime, async move {
                let taken = (bytes / PERMIT_BYTES).try_into().unwrap_or(PERMITS).clamp(1, PERMITS);
                let _permits = permits.acquire_many(taken).await;
                let in_flight_bytes =
                    || bytes * (u64::from(PERMITS) - permits.available_permits() as u64) / u64::from(taken);
                let began = tokio::time::Instant::now();
                let in_flight_before = in_flight_bytes();

                // A slow download marks the store as failing, but goes on.
                let mut reading = std::pin::pin!(tier.read_extent(name, &extent));
                let content = match tokio::time::timeout(WAIT, &mut reading).await {
                    Ok(content) => content,
                    Err(_) => {
                        is_failing.store(true, Ordering::Relaxed);
                        reading.await
                    }
                };

                if content.is_ok() && bytes >= MEASURED_BYTES_MIN {
                    let limit = prefetch_limit(in_flight_bytes().max(in_flight_before), began.elapsed());
                    prefetch_bytes_max.store(limit, Ordering::Relaxed);
                }
                is_failing.store(matches!(content, Err(Fault::Unavailable(_))), Ordering::Relaxed);
                if content.is_err() {
                    // Any error makes the object suspect. A store refuses a range beyond the end of a truncated object
                    // with an error that looks like an outage.
                    tier.suspects().insert(name.group, name);
                }
                Ok(decode(&content?)?)
            });
            let ended = |error: tokio::task::JoinError| Err(Fault::Unavailable(error.to_string()));
            AbortOnDropHandle::new(task).map(move |result| result.unwrap_or_else(ended)).boxed().shared()
        });

        self.tier.metrics.tier.cache_bytes.set(cache.bytes.try_into().unwrap_or(i64::MAX));
        download
    }

    fn start_index(&self, Object { name, index, .. }: &Object) -> Download {
        self.start(*name, *index, 2 * (index.end - index.start), |it| {
            Ok(Decoded::Index(ObjectIndex::decode(it)?.into()))
        })
    }

    fn start_block(&self, name: ObjectName, block: &BlockEntry) -> Download {
        self.start(name, block.extent, block.memory_bytes, |it| {
            Ok(Decoded::Block(Block::decode(it)?.batches()?.into()))
        })
    }

    async fn wait(&self, download: Download) -> Result<Decoded, String> {
        let limit = if self.is_failing.load(Ordering::Relaxed) { WAIT_IN_OUTAGE } else { WAIT };
        let result = tokio::time::timeout(limit, download).await.map_err(|_| "tier.store doesn't answer in time")?;
        result.map_err(|fault| fault.to_string())
    }

    /// Starts the downloads of about `bytes` of blocks from an offset on. Skips the blocks of an object whose index
    /// hasn't arrived yet.
    fn prefetch(&self, manifest: &Manifest, from: Offset, mut bytes: u64) {
        for object in manifest.objects_from(from).iter().take(PREFETCHED_OBJECTS) {
            let Some(Ok(Decoded::Index(index))) = self.start_index(object).now_or_never() else {
                let Some(rest) = bytes.checked_sub(object.batch_bytes) else { return };
                bytes = rest;
                continue;
            };
            for block in &index.0[index.position(from)..] {
                let Some(rest) = bytes.checked_sub(block.memory_bytes) else { return };
                bytes = rest;
                drop(self.start_block(object.name, block));
            }
        }
    }
}

/// The most bytes to prefetch, judging by a download that took `time` while `in_flight_bytes` shared the link.
fn prefetch_limit(in_flight_bytes: u64, time: Duration) -> u64 {
    let carried = u128::from(in_flight_bytes) * PREFETCH_TIME.as_millis() / time.as_millis().max(1);
    u64::try_from(carried).unwrap_or(u64::MAX)
}

impl TierSource for TierReader {
    fn manifest<'a>(&'a self, pointer: &'a ManifestPointer) -> BoxFuture<'a, Result<Arc<Manifest>, String>> {
        Box::pin(async move {
            let decode: Decode = |it| Ok(Decoded::Manifest(Manifest::decode(it)?.into()));
            let decoded = self.wait(self.start(pointer.name, pointer.extent, 2 * pointer.extent.end, decode)).await?;
            let Decoded::Manifest(manifest) = decoded else { return Err(format!("{} is no manifest", pointer.name)) };
            Ok(manifest)
        })
    }

    fn newest_manifest<'a>(&'a self, pointer: &'a ManifestPointer) -> BoxFuture<'a, Result<Arc<Manifest>, String>> {
        Box::pin(
            async move { self.tier.newest_manifest(pointer.name).await.map(Arc::new).map_err(|it| it.to_string()) },
        )
    }

    fn index<'a>(&'a self, object: &'a Object) -> BoxFuture<'a, Result<Arc<ObjectIndex>, String>> {
        Box::pin(async move {
            let decoded = self.wait(self.start_index(object)).await?;
            let Decoded::Index(index) = decoded else { return Err(format!("{} has no index", object.name)) };
            Ok(index)
        })
    }

    fn block<'a>(&'a self, manifest: &'a Manifest, offset: Offset) -> BoxFuture<'a, Result<TierBlock, String>> {
        Box::pin(async move {
            let missing = || format!("no block covers offset {offset}");
            let object = manifest.objects_from(offset).first().ok_or_else(missing)?;
            let index = self.index(object).await?;
            let block =
                index.0.get(index.position(offset)).filter(|it| it.offsets.start <= offset).ok_or_else(missing)?;
            let download = self.start_block(object.name, block);
            let offsets = block.offsets.clone();
            let [start, end] = [offsets.start, offsets.end].map(|offset| (object.name.group, offset));
            let bytes = self.cache.lock().prefetch_bytes(start, end, self.tier.limits.cache_bytes);
            let bytes = bytes.min(self.prefetch_bytes_max.load(Ordering::Relaxed));
            if bytes > 0 {
                self.prefetch(manifest, offsets.end, bytes);
            }
            let Decoded::Block(batches) = self.wait(download).await? else { return Err(missing()) };
            Ok((offsets, batches))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetching_from_the_tier_is_limited_to_what_the_link_to_the_store_carries_in_two_seconds() {
        let limit = |blocks, ms| prefetch_limit(blocks * PERMIT_BYTES, Duration::from_millis(ms)) / PERMIT_BYTES;
        assert_eq!([limit(1, 2_000), limit(32, 64_000)], [1, 1], "1 Mbit/s");
        assert!(limit(4, 1_100) > 4, "a store that only answers late gets more requests at once");
        assert_eq!(limit(1, 50), 40);
    }
}
