//! Blobs: payloads that are kept in a store which all nodes share. The server implements the store.
//!
//! | module | what it does |
//! |---|---|
//! | `area` | one cluster's objects in the store, and their names |
//! | `file` | one blob's objects: renews, reads and deletes them |
//! | `writer` | uploads a blob |
//! | `transfers` | limits the number of uploads and downloads |
//! | `usage` | counts stored bytes for quotas |

pub(crate) mod area;
pub(crate) mod file;
pub(crate) mod transfers;
pub(crate) mod usage;
pub(crate) mod writer;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use quorate_model::blob::BlobId;
use quorate_model::{ClusterId, ClusterMap, Reason, Record, TopicId};

use self::area::Area;
use self::transfers::{Transfer, Transfers};
use self::usage::Usage;
use crate::platform::error::ApiError;
use crate::platform::metrics::Metrics;
use crate::platform::objects::{Content, Store};
use crate::platform::settings::{BlobSettings, ENCRYPTED_COPIES_LEVEL};

/// A node's access to blobs.
pub(crate) struct Blobs {
    /// `None`: the node has no store.
    settings: Option<BlobSettings>,
    metrics: Arc<Metrics>,
    transfers: Transfers,
    /// The topics that this node has registered in the store.
    registered: Mutex<BTreeSet<TopicId>>,
    pub(crate) usage: Arc<Usage>,
}

impl Blobs {
    pub(crate) fn new(settings: Option<BlobSettings>, metrics: Arc<Metrics>) -> Self {
        let transfers = Transfers::new(settings.as_ref().map_or(0, |it| it.transfers));
        let usage = Usage::new(settings.as_ref().map_or(Duration::ZERO, |it| 2 * it.cleanup_interval()));
        Self { settings, metrics, transfers, registered: Mutex::default(), usage: Arc::new(usage) }
    }

    /// Fails if the node has no store.
    pub(crate) fn settings(&self) -> Result<&BlobSettings, ApiError> {
        let text = "this node has no store for blobs: set blobs.store on all nodes";
        self.settings.as_ref().ok_or_else(|| ApiError::new(Reason::Unsupported, text))
    }

    /// Fails if an encrypted node would store a new blob unencrypted.
    pub(crate) fn check_key(&self, map: &ClusterMap) -> Result<(), ApiError> {
        let BlobSettings { keys, requires_key, .. } = self.settings()?;
        if keys.is_none() && *requires_key && map.writable_level() >= ENCRYPTED_COPIES_LEVEL {
            let text = "this node has storage.key_file, and would store the blob unencrypted: set blobs.key_file on \
                        all nodes, or blobs.accept_exposure";
            return Err(ApiError::new(Reason::Unsupported, text));
        }
        Ok(())
    }

    /// The objects of a cluster in this node's store. Several clusters may share a store, and each writes only its own
    /// objects.
    pub(crate) fn area(&self, cluster: ClusterId) -> Result<Area, ApiError> {
        let BlobSettings { store, keys, .. } = self.settings()?;
        Ok(Area::new(Store::new(Content::Blobs, Arc::clone(store), keys.clone(), Arc::clone(&self.metrics)), cluster))
    }

    /// Admits an upload or a download, which holds one part of its blob in memory.
    pub(crate) fn begin_transfer(&self, caller: u64) -> Result<Transfer, ApiError> {
        self.settings()?;
        self.transfers.begin(caller)
    }

    /// Whether a message names a blob, and its topic isn't registered yet. [`Blobs::register`] must then succeed before
    /// the message is appended, because the clean-up searches only registered topics.
    pub(crate) fn needs_registration(&self, topic: TopicId, record: &Record) -> bool {
        self.settings.is_some() && BlobId::of(record).is_some() && !self.registered().contains(&topic)
    }

    /// Records in the store that a topic's messages may name blobs.
    pub(crate) fn register(&self, map: Arc<ClusterMap>, topic: TopicId) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let Some(cluster) = map.id else { return Ok(()) };
            self.area(cluster)?.register(topic).await?;
            let mut registered = self.registered();
            registered.retain(|known| map.topic_by_id(*known).is_some());
            registered.insert(topic);
            Ok(())
        })
    }

    fn registered(&self) -> MutexGuard<'_, BTreeSet<TopicId>> {
        self.registered.lock()
    }
}
