//! A node's stores for blobs and for the tier: each a directory, or a prefix in a bucket.

mod tier_directory;

use std::fs::{self, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use quorate_broker::settings::{BlobSettings, BlobStore, StoredObject, TierSettings};
use quorate_encryption::KeyFile;
use quorate_objects::{Caller, Location, ObjectMeta, Objects};

use self::tier_directory::TierDirectory;
use crate::config::{BlobsConfig, TierConfig};

/// The longest wait for a deletion, for the next entry of a listing, and for any use of a directory. A network file
/// system may hang.
const TIMEOUT: Duration = Duration::from_secs(60);

const SET_GROUP_ID: u32 = 0o2000;

#[derive(Debug)]
struct ObjectBlobStore(Objects);

/// Opens the store that a section of the configuration names. Sends no request, so that a node starts while its bucket
/// is unreachable.
fn open_store(section: &str, location: &Location) -> Result<ObjectBlobStore, String> {
    match location {
        // A missing directory isn't created: if a network file system isn't mounted, this node would otherwise write to
        // a local directory that no other node sees.
        Location::Directory(root) if !root.is_dir() => {
            Err(format!("{section}.store: there is no directory {}", root.display()))
        }
        _ => {
            quorate_objects::notify_with(|text| tracing::warn!("{text}"));
            Objects::open(location, Caller::Node).map(ObjectBlobStore).map_err(|why| format!("{section}.store: {why}"))
        }
    }
}

fn load_keys(section: &str, file: Option<&Path>) -> Result<Option<Arc<KeyFile>>, String> {
    Ok(file.map(KeyFile::load).transpose().map_err(|error| format!("{section}.key_file: {error}"))?.map(Arc::new))
}

pub(crate) fn open(config: &BlobsConfig) -> Result<Option<BlobSettings>, String> {
    let BlobsConfig { store: Some(ref location), requires_key, max_bytes, transfers, grace_ms, .. } = *config else {
        return Ok(None);
    };
    let store = Arc::new(open_store("blobs", location)?);
    let keys = load_keys("blobs", config.key_file.as_deref())?;
    Ok(Some(BlobSettings { store, keys, requires_key, max_bytes, transfers, grace: Duration::from_millis(grace_ms) }))
}

pub(crate) fn open_tier(config: &TierConfig) -> Result<Option<TierSettings>, String> {
    let store: Arc<dyn BlobStore> = match (&config.opened, &config.store) {
        (Some(opened), _) => Arc::clone(opened),
        (None, None) => return Ok(None),
        (None, Some(location @ Location::Directory(root))) => {
            Arc::new(TierDirectory { files: open_store("tier", location)?, root: root.clone() })
        }
        (None, Some(bucket)) => Arc::new(open_store("tier", bucket)?),
    };
    Ok(Some(TierSettings {
        store,
        keys: load_keys("tier", config.key_file.as_deref())?,
        key_file: config.key_file.clone(),
        requires_key: config.requires_key,
        limits: config.limits,
    }))
}

/// Limits the time of an operation.
async fn timed<T>(operation: impl Future<Output = quorate_objects::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(TIMEOUT, operation).await?.map_err(io::Error::other)
}

/// Keeps other users out of the directories that exist in the stores already: `tier`, and one for the
/// blobs of each cluster, which has markers. A store's root is the operator's, and may hold other files too.
pub(crate) fn make_existing_private(stores: [Option<&Location>; 2]) {
    let is_own = |directory: &Path| directory.ends_with("tier") || directory.join("markers").is_dir();
    for store in stores {
        let Some(Location::Directory(root)) = store else { continue };
        // A root that can't be listed fails the store's operations, which report it.
        for entry in fs::read_dir(root).into_iter().flatten().flatten() {
            if is_own(&entry.path()) {
                make_private(&entry.path());
            }
        }
    }
}

/// Creates a private directory directly below a store's root. Fails if the root is missing, as when a network file
/// system has gone, because `object_store` would create it as a local directory.
fn create_private(directory: &Path) -> io::Result<()> {
    match fs::create_dir(directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => make_private(directory),
    }
    Ok(())
}

fn make_private(directory: &Path) {
    let Ok(mode) = fs::metadata(directory).map(|metadata| metadata.permissions().mode()) else { return };
    // Nodes that run as different users share a directory through its group, which the set-group-ID bit marks.
    let others = if mode & SET_GROUP_ID == 0 { 0o077 } else { 0o007 };
    if mode & others != 0 {
        // This fails if another user owns the directory, or the file system has no modes. The store works all the same.
        drop(fs::set_permissions(directory, Permissions::from_mode(mode & !others)));
    }
}

impl ObjectBlobStore {
    /// Runs a transfer, with a timeout if the store is a directory. A bucket needs none here, because its client ends a
    /// transfer when the store is silent.
    async fn transfer<T>(&self, operation: impl Future<Output = quorate_objects::Result<T>>) -> io::Result<T> {
        if self.0.directory().is_some() { timed(operation).await } else { operation.await.map_err(io::Error::other) }
    }
}

impl BlobStore for ObjectBlobStore {
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            if let Some((root, (top, _))) = self.0.directory().zip(name.split_once('/')) {
                let top = root.join(top);
                tokio::time::timeout(TIMEOUT, tokio::task::spawn_blocking(move || create_private(&top))).await???;
            }
            self.transfer(self.0.put(name, content)).await
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Bytes>>> {
        self.transfer(self.0.read(name)).boxed()
    }

    fn get_range<'a>(&'a self, name: &'a str, range: Range<u64>) -> BoxFuture<'a, io::Result<Option<Bytes>>> {
        self.transfer(self.0.read_range(name, range)).boxed()
    }

    fn list<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, io::Result<Vec<StoredObject>>> {
        Box::pin(async move {
            let mut listing = self.0.list(directory);
            let mut objects = Vec::new();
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
            // The directory is removed as a whole, because a listing would omit the temporary files of interrupted
            // writes.
            match tokio::time::timeout(TIMEOUT, tokio::fs::remove_dir_all(root.join(directory))).await? {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed,
            }
        })
    }
}
