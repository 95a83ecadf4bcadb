//! A directory as the tier's store. The `object_store` crate hides the temporary files `NAME#N` that a killed node
//! leaves behind. They hold messages, so this module lists and deletes files itself.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fs, io};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_broker::settings::{BlobStore, StoredObject};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{ObjectBlobStore, TIMEOUT};

#[derive(Debug)]
pub(super) struct TierDirectory {
    pub(super) files: ObjectBlobStore,
    pub(super) root: PathBuf,
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Lists the files in one directory. It doesn't recurse, because the directories that the tier lists have no
/// subdirectories.
fn list(root: &Path, directory: &str) -> io::Result<Vec<StoredObject>> {
    // Fail if the root is missing: a network file system that has gone is an outage, and not an empty store.
    root.metadata()?;
    let mut objects = Vec::new();
    for entry in unless_missing(fs::read_dir(root.join(directory)))?.into_iter().flatten() {
        let entry = entry?;
        let Some(file) = unless_missing(entry.metadata())?.filter(fs::Metadata::is_file) else { continue };
        let modified_ms = file.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let name = format!("{directory}/{}", entry.file_name().display());
        objects.push(StoredObject { name, bytes: file.len(), modified_ms: modified_ms.try_into().unwrap_or(u64::MAX) });
    }
    Ok(objects)
}

impl BlobStore for TierDirectory {
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, io::Result<()>> {
        self.files.put(name, content)
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Bytes>>> {
        self.files.get(name)
    }

    fn get_range<'a>(&'a self, name: &'a str, range: Range<u64>) -> BoxFuture<'a, io::Result<Option<Bytes>>> {
        Box::pin(async move {
            let read = self.files.get_range(name, range).await?;
            if read.is_none() {
                timeout(TIMEOUT, tokio::fs::metadata(&self.root)).await??;
            }
            Ok(read)
        })
    }

    fn list<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, io::Result<Vec<StoredObject>>> {
        let root = self.root.clone();
        let directory = directory.to_owned();
        Box::pin(async move { timeout(TIMEOUT, spawn_blocking(move || list(&root, &directory))).await?? })
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            unless_missing(timeout(TIMEOUT, tokio::fs::remove_file(self.root.join(name))).await?).map(drop)
        })
    }

    fn delete_directory<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.files.delete_directory(directory)
    }
}
