//! The settings of blobs and of the tier, and [`BlobStore`]: the operations that the broker needs of an object store.

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_encryption::KeyFile;

/// The feature level from which an encrypted node refuses unencrypted blobs and backups. Until then, an upgrade can be
/// held while the operator installs their keys.
pub(crate) const ENCRYPTED_COPIES_LEVEL: u32 = 7;

/// Section `blobs`, with the opened store.
#[derive(Clone, Debug)]
pub struct BlobSettings {
    /// The store.
    pub store: Arc<dyn BlobStore>,
    /// The master keys, if blobs are encrypted. The first key encrypts new blobs, and any of them can decrypt.
    pub keys: Option<Arc<KeyFile>>,
    /// Whether the node's disk is encrypted, and the operator hasn't accepted unencrypted blobs.
    pub requires_key: bool,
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

/// Section `tier`, with the opened store.
#[derive(Clone, Debug)]
pub struct TierSettings {
    /// The store. Its listings include the files of interrupted writes.
    pub store: Arc<dyn BlobStore>,
    /// The master keys, if the tier is encrypted. The first key encrypts new objects, and any of them can decrypt.
    pub keys: Option<Arc<KeyFile>>,
    /// The file from which a running node reloads `keys`.
    pub key_file: Option<std::path::PathBuf>,
    /// Whether the node's disk is encrypted, so that it uploads nothing without a key.
    pub requires_key: bool,
    /// The sizes, rates and times that limit the tier's work.
    pub limits: TierLimits,
}

/// The sizes, rates and times in section `tier`.
#[derive(Clone, Copy, Debug)]
pub struct TierLimits {
    /// How long an object must be unused before it is deleted.
    pub grace: Duration,
    /// The memory for blocks that were read or prefetched.
    pub cache_bytes: u64,
    /// The most uploads at a time.
    pub uploads: usize,
    /// The rate of all uploads together; 0 pauses them.
    pub upload_bytes_per_second: u64,
    /// The daily download limit for checks of randomly chosen objects.
    pub check_bytes_per_day: u64,
}

/// Named objects that all nodes share. Names are paths with `/`. Once an operation has returned, every node must see
/// its effect. Every operation must end within a limited time.
pub trait BlobStore: Debug + Send + Sync {
    /// Creates or replaces an object, atomically and durably.
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, io::Result<()>>;

    /// Reads an object. `None`: it doesn't exist.
    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Bytes>>>;

    /// Reads a part of an object, or less if the object ends within it. `None`: it doesn't exist.
    fn get_range<'a>(&'a self, name: &'a str, range: Range<u64>) -> BoxFuture<'a, io::Result<Option<Bytes>>> {
        let part = move |all: Bytes| {
            let [start, end] = [range.start, range.end].map(|at| at.try_into().unwrap_or(usize::MAX).min(all.len()));
            all.slice(start..end)
        };
        Box::pin(async move { Ok(self.get(name).await?.map(part)) })
    }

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
    /// The object's whole path in the store.
    pub name: String,
    /// The object's size.
    pub bytes: u64,
    /// When it was last written, in ms since 1970, by the store's clock.
    pub modified_ms: u64,
}
