//! The blob store of a node: a directory, or a prefix in an S3 bucket.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig};
use quorate_broker::settings::{BlobSettings, BlobStore, StoredObject};

use crate::config::{BlobLocation, BlobsConfig};

/// How long a request to S3 is retried. Clients retry after that, at any node.
const RETRY_TIME: Duration = Duration::from_secs(3);

/// The longest wait for a write, a read, a deletion, or the next entry of a listing. A network file system may hang.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct ObjectBlobStore {
    objects: Box<dyn ObjectStore>,
    /// The directory; `None` for a bucket.
    root: Option<PathBuf>,
}

/// Opens the configured store. Sends no request, so that a node starts while its bucket is unreachable.
pub(crate) fn open(config: &BlobsConfig) -> Result<Option<BlobSettings>, String> {
    let store = match &config.store {
        None => return Ok(None),
        Some(BlobLocation::Bucket { name, prefix }) => {
            ObjectBlobStore { objects: Box::new(PrefixStore::new(bucket(name)?, prefix.as_str())), root: None }
        }
        // The directory isn't created: a share that isn't mounted would become a directory of this node alone.
        Some(BlobLocation::Directory(root)) if !root.is_dir() => {
            return Err(format!("there is no directory {}", root.display()));
        }
        Some(BlobLocation::Directory(root)) => {
            let files = LocalFileSystem::new_with_prefix(root).map_err(|error| error.to_string())?;
            let objects = Box::new(files.with_fsync(true).with_automatic_cleanup(true));
            ObjectBlobStore { objects, root: Some(root.clone()) }
        }
    };
    let BlobsConfig { max_bytes, transfers, grace_ms, .. } = *config;
    Ok(Some(BlobSettings { store: Arc::new(store), max_bytes, transfers, grace: Duration::from_millis(grace_ms) }))
}

fn bucket(name: &str) -> Result<impl ObjectStore + use<>, String> {
    // Unlike `from_env`, accepts `AWS_CHECKSUM_ALGORITHM=none`, so that nodes and backups can share their variables.
    let variables = std::env::vars_os().filter_map(|(name, value)| {
        let key: AmazonS3ConfigKey =
            name.to_str().filter(|name| name.starts_with("AWS_"))?.to_ascii_lowercase().parse().ok()?;
        Some((key, value.into_string().ok()?))
    });
    let s3 = variables
        .filter(|(key, value)| *key != AmazonS3ConfigKey::Checksum || value != "none")
        .fold(AmazonS3Builder::new(), |s3, (key, value)| s3.with_config(key, value));
    let setting = |key| s3.get_config_value(&key).unwrap_or_default();
    if setting(AmazonS3ConfigKey::Endpoint).starts_with("http:")
        && setting(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp)) == "false"
    {
        return Err("AWS_ENDPOINT_URL has no TLS; use https, or set AWS_ALLOW_HTTP=true".to_owned());
    }
    let retry = RetryConfig { retry_timeout: RETRY_TIME, ..RetryConfig::default() };
    // Several stores lack `DeleteObjects`.
    s3.with_disable_bulk_delete(true).with_bucket_name(name).with_retry(retry).build().map_err(|it| it.to_string())
}

/// Limits the time of an operation. `None`: the object doesn't exist.
async fn timed<T>(operation: impl Future<Output = object_store::Result<T>>) -> io::Result<Option<T>> {
    match tokio::time::timeout(TIMEOUT, operation).await? {
        Ok(result) => Ok(Some(result)),
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// Like [`timed`], for operations that find nothing only if the bucket is missing.
async fn required<T>(operation: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(TIMEOUT, operation).await?.map_err(io::Error::other)
}

impl BlobStore for ObjectBlobStore {
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, io::Result<()>> {
        async move { required(self.objects.put(&Path::from(name), content.into())).await.map(drop) }.boxed()
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Bytes>>> {
        timed(async move { self.objects.get(&Path::from(name)).await?.bytes().await }).boxed()
    }

    fn list<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, io::Result<Vec<StoredObject>>> {
        Box::pin(async move {
            let (mut listing, mut objects) = (self.objects.list(Some(&Path::from(directory))), Vec::new());
            while let Some(ObjectMeta { location, size, last_modified, .. }) = required(listing.try_next()).await? {
                let modified_ms = u64::try_from(last_modified.timestamp_millis()).unwrap_or_default();
                objects.push(StoredObject { name: location.into(), bytes: size, modified_ms });
            }
            Ok(objects)
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<()>> {
        async move { timed(self.objects.delete(&Path::from(name))).await.map(drop) }.boxed()
    }

    fn delete_directory<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let Some(root) = &self.root else {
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
