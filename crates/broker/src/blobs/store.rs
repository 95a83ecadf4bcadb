//! [`Store`]: calls the blob store, and reports its failures.

use std::io;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use quorate_consensus::Repeats;
use quorate_encryption::KeyFile;
use quorate_model::Reason;
use tracing::warn;

use crate::error::ApiError;
use crate::metrics::Metrics;
use crate::settings::{BlobStore, StoredObject};

/// Rate-limits warnings about the store.
static FAILURES: LazyLock<Repeats> = LazyLock::new(Repeats::default);

/// A store whose failures are logged and counted. Callers don't get the details, which name objects and addresses.
#[derive(Clone)]
pub(super) struct Store {
    objects: Arc<dyn BlobStore>,
    metrics: Arc<Metrics>,
    /// The keys for the parts of blobs.
    pub(super) keys: Option<Arc<KeyFile>>,
}

impl Store {
    pub(super) fn new(objects: Arc<dyn BlobStore>, keys: Option<Arc<KeyFile>>, metrics: Arc<Metrics>) -> Self {
        Self { objects, metrics, keys }
    }

    pub(super) async fn put(&self, name: &str, content: Bytes) -> Result<(), ApiError> {
        self.objects.put(name, content).await.map_err(|error| self.failed("write", &error))
    }

    pub(super) async fn get(&self, name: &str) -> Result<Option<Bytes>, ApiError> {
        self.objects.get(name).await.map_err(|error| self.failed("read", &error))
    }

    pub(super) async fn list(&self, directory: &str) -> Result<Vec<StoredObject>, ApiError> {
        self.objects.list(directory).await.map_err(|error| self.failed("list", &error))
    }

    pub(super) async fn delete(&self, name: &str) -> Result<(), ApiError> {
        self.objects.delete(name).await.map_err(|error| self.failed("delete from", &error))
    }

    pub(super) async fn delete_directory(&self, directory: &str) -> Result<(), ApiError> {
        self.objects.delete_directory(directory).await.map_err(|error| self.failed("delete from", &error))
    }

    fn failed(&self, operation: &str, error: &io::Error) -> ApiError {
        self.metrics.blobs.store_errors.inc();
        if let Some(times) = FAILURES.note(0, operation) {
            warn!(operation, %error, times, "the blob store failed");
        }
        ApiError::new(Reason::BlobStoreUnavailable, format!("the node can't {operation} the blob store; see its log"))
    }
}
