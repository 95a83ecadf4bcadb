//! The blob store of a node: a directory, or a prefix in a bucket.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use quorate_broker::settings::{BlobSettings, BlobStore, StoredObject};
use quorate_encryption::KeyFile;
use quorate_objects::{Caller, Location, ObjectMeta, Objects};

use crate::config::BlobsConfig;

/// The longest wait for a write, a read, a deletion, or the next entry of a listing. A network file system may hang.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct ObjectBlobStore(Objects);

/// Opens the configured store. Sends no request, so that a node starts while its bucket is unreachable.
pub(crate) fn open(config: &BlobsConfig) -> Result<Option<BlobSettings>, String> {
    let store = match &config.store {
        None => return Ok(None),
        // The directory isn't created: a share that isn't mounted would become a directory of this node alone.
        Some(Location::Directory(root)) if !root.is_dir() => {
            return Err(format!("blobs.store: there is no directory {}", root.display()));
        }
        Some(location) => {
            ObjectBlobStore(Objects::open(location, Caller::Node).map_err(|why| format!("blobs.store: {why}"))?)
        }
    };
    let BlobsConfig { max_bytes, transfers, grace_ms, .. } = *config;
    let keys = config.key_file.as_deref().map(KeyFile::load).transpose();
    let keys = keys.map_err(|error| format!("blobs.key_file: {error}"))?.map(Arc::new);
    Ok(Some(BlobSettings {
        store: Arc::new(store),
        keys,
        max_bytes,
        transfers,
        grace: Duration::from_millis(grace_ms),
    }))
}

/// Limits the time of an operation.
async fn timed<T>(operation: impl Future<Output = quorate_objects::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(TIMEOUT, operation).await?.map_err(io::Error::other)
}

impl BlobStore for ObjectBlobStore {
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, io::Result<()>> {
        timed(self.0.put(name, content)).boxed()
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Bytes>>> {
        timed(self.0.read(name)).boxed()
    }

    fn list<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, io::Result<Vec<StoredObject>>> {
        Box::pin(async move {
            let (mut listing, mut objects) = (self.0.list(directory), Vec::new());
            while let Some(ObjectMeta { location, size, last_modified, .. }) = timed(listing.try_next()).await? {
                let modified_ms = u64::try_from(last_modified.timestamp_millis()).unwrap_or_default();
                objects.push(StoredObject { name: location.into(), bytes: size, modified_ms });
            }
            Ok(objects)
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<()>> {
        timed(self.0.delete(name)).boxed()
    }

    fn delete_directory<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let Some(root) = self.0.directory() else {
                for object in self.list(directory).await? {
                    self.delete(&object.name).await?;
                }
                return Ok(());
            };
            // Listings omit the temporary files of interrupted writes.
            match tokio::time::timeout(TIMEOUT, tokio::fs::remove_dir_all(root.join(directory))).await? {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed,
            }
        })
    }
}
