//! [`Objects`]: the one client for directories and buckets. Backups, ledgers, blobs and the tier use it
//! (docs/design/tier.md).

mod bucket;
mod clients;
mod conditions;
mod location;
mod place;
mod silence;

use std::fs::{File, TryLockError};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
pub use object_store::{Error, GetResult, ObjectMeta, Result};
use object_store::{ObjectStore, ObjectStoreExt, PutMode, UpdateVersion};

use self::bucket::Bucket;
use self::clients::{Clients, is_timeout};
pub use self::location::{Location, Provider};
use self::place::Place;
pub use self::place::notify_with;

/// The size up to which an upload is small, and should be answered quickly. A larger one may take long in a healthy
/// store.
const SMALL_BYTES: usize = 64 << 10;

/// Attempts of an upload that times out.
const UPLOAD_ATTEMPTS: u32 = 3;

/// Attempts of a conditional write that conflicts with another, and the pause between them.
const CONFLICT_ATTEMPTS: u32 = 20;
const CONFLICT_PAUSE: Duration = Duration::from_millis(100);

/// Attempts to lock a file, with [`CONFLICT_PAUSE`] between them.
const LOCK_ATTEMPTS: u32 = 50;

/// The kind of process that sends the requests, which decides timeouts and retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A command, which waits out an outage of three minutes.
    Command,
    /// A node. It gives up within seconds if the store refuses, because its clients retry at any node.
    Node,
}

/// The objects of a [`Location`]. A write is atomic, and durable when it returns.
#[derive(Debug)]
pub struct Objects {
    place: Arc<Place>,
    caller: Caller,
    /// `None` for a bucket.
    directory: Option<PathBuf>,
    /// Whether [`Objects::test_conditions`] has seen the store replace an object despite a wrong version.
    ignores_versions: AtomicBool,
}

impl Objects {
    /// Opens a location. Sends no request, and creates no directory.
    ///
    /// # Errors
    /// If the directory is missing, or the environment's settings are invalid.
    pub fn open(location: &Location, caller: Caller) -> Result<Self, String> {
        match location {
            Location::Directory(root) => {
                let files = LocalFileSystem::new_with_prefix(root).map_err(|error| error.to_string())?;
                // Empty directories are removed only for a node. A command creates private directories, which would
                // lose their mode if they were removed and created again.
                let files = Arc::new(files.with_fsync(true).with_automatic_cleanup(caller == Caller::Node));
                let place = Place::Only(Arc::new(Clients::of_directory(files)));
                Ok(Self {
                    place: Arc::new(place),
                    caller,
                    directory: Some(root.clone()),
                    ignores_versions: false.into(),
                })
            }
            Location::Bucket { provider, name, prefix } => {
                let place =
                    Place::of_bucket(&Bucket::from_env(*provider, name, prefix, caller)?, name, prefix, caller)?;
                Ok(Self { place: Arc::new(place), caller, directory: None, ignores_versions: false.into() })
            }
        }
    }

    /// An empty store in memory, for simulations.
    #[must_use]
    pub fn in_memory() -> Self {
        let place = Place::Only(Arc::new(Clients::of_directory(Arc::new(InMemory::new()))));
        Self { place: Arc::new(place), caller: Caller::Command, directory: None, ignores_versions: false.into() }
    }

    /// The directory; `None` for a bucket.
    pub fn directory(&self) -> Option<&std::path::Path> {
        self.directory.as_deref()
    }

    /// Begins to read an object; `None` if it doesn't exist.
    pub async fn get(&self, name: &str) -> Result<Option<GetResult>> {
        unless_missing(
            self.place.clients(false).await?.send(|client| async move { client.get(&Path::from(name)).await }).await,
        )
    }

    /// Reads a whole object; `None` if it doesn't exist.
    pub async fn read(&self, name: &str) -> Result<Option<Bytes>> {
        let Some(object) = self.get(name).await? else { return Ok(None) };
        object.bytes().await.map(Some)
    }

    /// Reads a part of an object; `None` if it doesn't exist.
    pub async fn read_range(&self, name: &str, Range { start, end }: Range<u64>) -> Result<Option<Bytes>> {
        unless_missing(
            self.place
                .clients(false)
                .await?
                .send(|client| async move { client.get_range(&Path::from(name), start..end).await })
                .await,
        )
    }

    /// Lists the objects under a directory, at any depth.
    pub fn list(&self, directory: &str) -> BoxStream<'static, Result<ObjectMeta>> {
        let place = Arc::clone(&self.place);
        let directory = Path::from(directory);
        let first_page = async move {
            let begin = |client: Arc<dyn ObjectStore>| {
                let mut all = client.list(Some(&directory)).fuse();
                async move { all.try_next().await.map(|first| stream::iter(first.map(Ok)).chain(all).boxed()) }
            };
            place.clients(false).await?.send(begin).await
        };
        stream::once(first_page).try_flatten().boxed()
    }

    /// Deletes an object, if it exists.
    pub async fn delete(&self, name: &str) -> Result<()> {
        unless_missing(
            self.place.clients(false).await?.send(|client| async move { client.delete(&Path::from(name)).await }).await,
        )
        .map(drop)
    }

    /// Creates or replaces an object.
    pub async fn put(&self, name: &str, content: Bytes) -> Result<()> {
        let clients = self.place.clients(true).await?;
        let Some((plain, is_needed)) = &clients.without_checksum else {
            return self.upload(name, &content, &PutMode::Overwrite).await;
        };
        let first = match is_needed.load(Ordering::Relaxed) {
            true => None,
            false => match self.upload(name, &content, &PutMode::Overwrite).await {
                Err(error) if is_unsupported(&error) || matches!(error, Error::PermissionDenied { .. }) => Some(error),
                result => return result,
            },
        };
        let stored = plain.put(&Path::from(name), content.into()).await;
        is_needed.store(stored.is_ok(), Ordering::Relaxed);
        stored.map(drop).map_err(|error| first.unwrap_or(error))
    }

    /// Creates an object, unless it exists. Fails with [`Error::NotSupported`] in a store without conditional writes.
    /// Some stores ignore the condition instead, so call [`Objects::test_conditions`] first.
    pub async fn create(&self, name: &str, content: Bytes) -> Result<()> {
        let mut retries = 1..CONFLICT_ATTEMPTS;
        loop {
            match self.upload_if(name, &content, &PutMode::Create).await {
                // S3 also reports a conflict while another write is under way, which may yet fail. So the conflict
                // counts only if the object exists.
                Err(error) if is_conflict(&error) && self.get(name).await?.is_some() => return Ok(()),
                Err(error) if is_conflict(&error) && retries.next().is_some() => {
                    tokio::time::sleep(CONFLICT_PAUSE).await
                }
                result => return result,
            }
        }
    }

    /// Writes a small object, unless `is_kept` is true for its present content. If the store has conditional
    /// replacement or file locks, concurrent calls take effect one after the other. Returns `false` if this call has
    /// replaced the object without either protection.
    pub async fn replace_unless(&self, name: &str, content: Bytes, is_kept: impl Fn(&[u8]) -> bool) -> Result<bool> {
        let lock = self.lock(name).await?;
        let mut retries = 1..CONFLICT_ATTEMPTS;
        let mut refused = None;
        loop {
            let mut mode = PutMode::Create;
            if let Some(present) = self.get(name).await? {
                let ObjectMeta { e_tag, version, size, .. } = present.meta.clone();
                if size <= SMALL_BYTES as u64 && is_kept(&present.bytes().await?) {
                    return Ok(true);
                }
                mode = PutMode::Update(UpdateVersion { e_tag, version });
                // If the store has refused the very version that it still has, it lacks conditional replacement. So
                // does a directory. The object is then overwritten.
                if self.directory.is_some() || refused.as_ref() == Some(&mode) {
                    mode = PutMode::Overwrite;
                }
            }
            let is_update = matches!(mode, PutMode::Update(_));
            let is_refusal =
                |error: &Error| is_update && (matches!(error, Error::Precondition { .. }) || is_unsupported(error));
            let is_conditional = mode != PutMode::Overwrite && !self.ignores_versions.load(Ordering::Relaxed);
            match self.upload_if(name, &content, &mode).await {
                Err(error) if is_refusal(&error) && retries.next().is_some() => refused = Some(mode),
                Err(error) if is_conflict(&error) && retries.next().is_some() => {
                    tokio::time::sleep(CONFLICT_PAUSE).await
                }
                result => return result.map(|()| lock.is_some() || is_conditional),
            }
        }
    }

    /// Locks a file beside the object, because a directory has no conditional replacement. Returns `None` for a bucket,
    /// if the file system has no locks, or if the lock's holder hangs. The writer then continues without a lock.
    async fn lock(&self, name: &str) -> Result<Option<File>> {
        let Some(path) = self.directory().map(|root| root.join(format!("{name}.lock"))) else { return Ok(None) };
        let locking = tokio::task::spawn_blocking(move || {
            // The lock file may belong to another user. Opening it for reading is enough to lock it.
            let file = File::create(&path).or_else(|_| File::open(&path)).ok()?;
            let mut retries = 1..LOCK_ATTEMPTS;
            loop {
                match file.try_lock() {
                    Err(TryLockError::WouldBlock) if retries.next().is_some() => std::thread::sleep(CONFLICT_PAUSE),
                    locked => return locked.ok().map(|()| file),
                }
            }
        });
        Ok(locking.await?)
    }

    /// Uploads with a condition. The first attempt has no retries, because `object_store` would retry for minutes if
    /// the store answers that it has no conditional writes (status 501).
    async fn upload_if(&self, name: &str, content: &Bytes, mode: &PutMode) -> Result<()> {
        let is_update = matches!(mode, PutMode::Update(_));
        match put(&*self.place.clients(true).await?.without_retries, name, content, mode).await {
            Err(error) if *mode == PutMode::Create && is_not_implemented(&error) => {
                let why = format!(
                    "the store has no conditional writes (If-None-Match), which a ledger needs; use another store, or a \
                     directory. It answered: {error}"
                );
                Err(Error::NotSupported { source: why.into() })
            }
            Err(error) if !(is_conflict(&error) || (is_update && is_unsupported(&error))) => {
                self.upload(name, content, mode).await
            }
            stored => stored,
        }
    }

    /// Uploads an object, and repeats the upload after a timeout. `object_store` itself repeats neither a conditional
    /// write that times out, nor an upload that outlasts its time for retries.
    async fn upload(&self, name: &str, content: &Bytes, mode: &PutMode) -> Result<()> {
        let is_small = content.len() <= SMALL_BYTES;
        // An unconditional upload needs no repetition here if it is small, which `object_store` repeats, or if it is a
        // node's, whose tasks and clients repeat it.
        let is_repeated = (is_small || self.caller == Caller::Node) && *mode == PutMode::Overwrite;
        let request = |client: Arc<dyn ObjectStore>| async move {
            let mut retries = 1..if is_repeated { 1 } else { UPLOAD_ATTEMPTS };
            loop {
                match put(&*client, name, content, mode).await {
                    Err(error) if is_timeout(&error) && retries.next().is_some() => {}
                    result => return result,
                }
            }
        };
        let clients = self.place.clients(true).await?;
        if is_small { clients.send(request).await } else { request(Arc::clone(&clients.plain)).await }
    }
}

async fn put(client: &dyn ObjectStore, name: &str, content: &Bytes, mode: &PutMode) -> Result<()> {
    client.put_opts(&Path::from(name), content.clone().into(), mode.clone().into()).await.map(drop)
}

fn unless_missing<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::NotFound { .. }) => Ok(None),
        result => result.map(Some),
    }
}

fn is_conflict(error: &Error) -> bool {
    matches!(error, Error::AlreadyExists { .. } | Error::Precondition { .. })
}

/// Whether the store says that it doesn't implement the request. Alibaba's OSS answers with the code `NotImplemented`,
/// and the status 400 or 501.
fn is_not_implemented(error: &Error) -> bool {
    let text = error.to_string();
    text.contains("501 Not Implemented") || text.contains("NotImplemented")
}

/// Whether the store may lack a feature that the request uses. `object_store` has the HTTP status only in the error's
/// text.
fn is_unsupported(error: &Error) -> bool {
    let text = error.to_string();
    text.contains("400 Bad Request") || text.contains("501 Not Implemented")
}
