//! The settings of blobs, and [`BlobStore`]: the operations that the broker needs of an object store.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_encryption::KeyFile;

/// Section `blobs`, with the opened store.
#[derive(Clone, Debug)]
pub struct BlobSettings {
    /// The store.
    pub store: Arc<dyn BlobStore>,
    /// The first key encrypts new blobs, and all decrypt.
    pub keys: Option<Arc<KeyFile>>,
    /// The size of the largest blob.
    pub max_bytes: u64,
    /// The most uploads and downloads at a time.
    pub transfers: usize,
    /// How long a blob must be unused before it is deleted.
    pub grace: Duration,
}

impl BlobSettings {
    /// The time between two clean-up passes.
    pub(crate) fn cleanup_interval(&self) -> Duration {
        self.grace / 4
    }
}

/// Named objects that all nodes share. Names are paths with `/`. Once an operation has returned, every node must see
/// its effect. Every operation must end within a limited time.
pub trait BlobStore: Debug + Send + Sync {
    /// Creates or replaces an object, atomically and durably.
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, io::Result<()>>;

    /// Reads an object. `None`: it doesn't exist.
    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Bytes>>>;

    /// Lists the objects at any depth under a directory, in any order.
    fn list<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, io::Result<Vec<StoredObject>>>;

    /// Deletes an object, if it exists.
    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<()>>;

    /// Deletes a directory with its objects, and with what interrupted writes have left in it.
    fn delete_directory<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, io::Result<()>>;
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredObject {
    /// The full name.
    pub name: String,
    /// The size.
    pub bytes: u64,
    /// When it was last written, in ms since 1970, by the store's clock.
    pub modified_ms: u64,
}
