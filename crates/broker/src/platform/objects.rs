//! [`Store`]: calls the object store of blobs or of the tier, and reports its failures.

pub(crate) mod cipher;
pub(crate) mod markers;

use std::io;
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use parking_lot::RwLock;
use quorate_consensus::Repeats;
use quorate_encryption::KeyFile;
use quorate_model::Reason;
use tracing::warn;

use super::error::ApiError;
use super::metrics::Metrics;
use super::settings::{BlobStore, StoredObject};

const DELETIONS_AT_ONCE: usize = 16;

/// Rate-limits warnings about the store.
static FAILURES: LazyLock<Repeats> = LazyLock::new(Repeats::default);

/// Which kind of objects a store holds.
#[derive(Clone, Copy)]
pub(crate) enum Content {
    Blobs,
    Tier,
}

impl Content {
    /// The section of the configuration that has this store's settings.
    fn section(self) -> &'static str {
        match self {
            Self::Blobs => "blobs",
            Self::Tier => "tier",
        }
    }
}

/// An object store whose failures are logged and counted. The errors that callers get have no details, because those
/// would show clients the names of objects and the store's address.
#[derive(Clone)]
pub(crate) struct Store {
    objects: Arc<dyn BlobStore>,
    metrics: Arc<Metrics>,
    content: Content,
    keys: Arc<RwLock<Option<Arc<KeyFile>>>>,
}

impl Store {
    pub(crate) fn new(
        content: Content,
        objects: Arc<dyn BlobStore>,
        keys: Option<Arc<KeyFile>>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self { content, objects, metrics, keys: Arc::new(RwLock::new(keys)) }
    }

    /// The master keys, if the store is encrypted. The first key encrypts new objects, and any of them can decrypt.
    pub(crate) fn keys(&self) -> Option<Arc<KeyFile>> {
        self.keys.read().clone()
    }

    pub(crate) fn set_keys(&self, keys: KeyFile) {
        *self.keys.write() = Some(Arc::new(keys));
    }

    pub(crate) async fn put(&self, name: &str, content: Bytes) -> Result<(), ApiError> {
        self.objects.put(name, content).await.map_err(|error| self.failed("write", &error))
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Option<Bytes>, ApiError> {
        self.objects.get(name).await.map_err(|error| self.failed("read", &error))
    }

    pub(crate) async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, ApiError> {
        self.objects.get_range(name, range).await.map_err(|error| self.failed("read", &error))
    }

    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<StoredObject>, ApiError> {
        self.objects.list(directory).await.map_err(|error| self.failed("list", &error))
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), ApiError> {
        self.objects.delete(name).await.map_err(|error| self.failed("delete from", &error))
    }

    pub(crate) async fn delete_all(&self, names: &[&str]) -> Result<(), ApiError> {
        for names in names.chunks(DELETIONS_AT_ONCE) {
            futures::future::try_join_all(names.iter().map(|name| self.delete(name))).await?;
        }
        Ok(())
    }

    pub(crate) async fn delete_directory(&self, directory: &str) -> Result<(), ApiError> {
        self.objects.delete_directory(directory).await.map_err(|error| self.failed("delete from", &error))
    }

    fn failed(&self, operation: &str, error: &io::Error) -> ApiError {
        let (errors, reason, name) = match self.content {
            Content::Blobs => (&self.metrics.blobs.store_errors, Reason::BlobStoreUnavailable, "the blob store"),
            Content::Tier => (&self.metrics.tier.store_errors, Reason::TierUnavailable, "tier.store"),
        };
        errors.inc();
        if let Some(times) = FAILURES.note(self.content as u64, operation) {
            warn!(operation, %error, times, "{name} failed");
        }
        ApiError::new(reason, format!("the node can't {operation} {name}; see its log"))
    }
}
