//! [`Store`]: the files of a backup. Each name ends in the SHA-256 of the content, so no file ever changes and every
//! read is checked. In an encrypted backup, that is the hash of the ciphertext.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::time::SystemTime;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use futures::TryStreamExt;
use quorate_model::text::hex;
use quorate_objects::{Caller, Location, Objects};

use crate::encryption::{Keys, refuse_encrypted_run};
use crate::run::{DATA, RUNS};
use crate::{Error, Result};

/// The location of a backup: a directory, or a prefix in a bucket.
pub struct Store {
    pub(crate) files: Objects,
    pub(crate) location: String,
    /// `None`: files aren't encrypted.
    pub(crate) keys: Option<Keys>,
}

impl Store {
    /// Opens a directory, or a bucket with its provider's environment variables.
    ///
    /// # Errors
    /// If the location is another kind of URL, or a directory that doesn't exist.
    pub fn open(location: &str) -> Result<Self> {
        let refused = |why: &str| Error::Refused(format!("{location}: {why}"));
        let parsed = Location::parse(location).ok_or_else(|| refused(&format!("expected {}", Location::FORMS)))?;
        if matches!(&parsed, Location::Directory(path) if !path.is_dir()) {
            return Err(refused("there is no such directory"));
        }
        let files = Objects::open(&parsed, Caller::Command).map_err(|why| refused(&why))?;
        Ok(Self { files, location: location.to_owned(), keys: None })
    }

    /// Like [`Store::open`], but creates missing directories with mode 0700. That includes the data subdirectory, so
    /// messages stay private in an existing directory too.
    ///
    /// # Errors
    /// If a directory can't be created, or as [`Store::open`].
    pub fn create(location: &str) -> Result<Self> {
        create_private_directory(location, DATA)?;
        Self::open(location)
    }

    /// An empty store in memory, for simulations.
    #[must_use]
    pub fn in_memory() -> Self {
        Self { files: Objects::in_memory(), location: "memory://".to_owned(), keys: None }
    }

    /// Creates a subdirectory with mode 0700, unless the store is a bucket.
    pub(crate) fn create_private_directory(&self, name: &str) -> Result<()> {
        create_private_directory(&self.location, name)
    }

    /// Waits until the store answers.
    ///
    /// # Errors
    /// If it refuses the caller, or stays unreachable for three minutes.
    pub async fn check(&self) -> Result<()> {
        self.list(RUNS).await.map(drop)
    }

    /// The name that [`Store::put`] gives to this content.
    pub(crate) fn name_for(&self, stem: &str, content: Bytes) -> Result<String> {
        Ok(Self::name(stem, &self.encrypted(stem, content)?))
    }

    fn encrypted(&self, stem: &str, content: Bytes) -> Result<Bytes> {
        match &self.keys {
            Some(keys) => keys.encrypt(stem, &content),
            None => Ok(content),
        }
    }

    fn name(stem: &str, content: &[u8]) -> String {
        format!("{stem}.{}", hex(digest(&SHA256, content).as_ref()))
    }

    /// Writes a file durably, and returns its name: `stem`, followed by the hash of the content. Names aren't
    /// encrypted, so `stem` must reveal nothing about messages.
    pub(crate) async fn put(&self, stem: &str, content: Bytes) -> Result<String> {
        self.put_raw(stem, self.encrypted(stem, content)?).await
    }

    /// Like [`Store::put`], without encryption.
    pub(crate) async fn put_raw(&self, stem: &str, content: Bytes) -> Result<String> {
        let name = Self::name(stem, &content);
        self.files.put(&name, content).await?;
        Ok(name)
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Bytes> {
        let content = self.get_raw(name).await?;
        match &self.keys {
            Some(keys) => keys.decrypt(name, &content),
            None => refuse_encrypted_run(name, &content).map(|()| content),
        }
    }

    /// Like [`Store::get`], without decryption.
    pub(crate) async fn get_raw(&self, name: &str) -> Result<Bytes> {
        let content = self.files.read(name).await?.ok_or_else(|| Error::damaged(name, "it is missing"))?;
        let is_intact = name.rsplit_once('.').is_some_and(|(stem, _)| Self::name(stem, &content) == name);
        if is_intact { Ok(content) } else { Err(Error::damaged(name, "it is damaged: its SHA-256 differs")) }
    }

    /// Lists the files under a directory with their modification times. Skips files that don't belong to a backup.
    pub(crate) async fn list(&self, directory: &str) -> Result<BTreeMap<String, SystemTime>> {
        let listed =
            self.files.list(directory).map_ok(|file| (file.location.to_string(), SystemTime::from(file.last_modified)));
        let mut files: BTreeMap<String, SystemTime> = listed.try_collect().await?;
        let is_hash =
            |text: &str| text.len() == 2 * SHA256.output_len() && text.bytes().all(|digit| digit.is_ascii_hexdigit());
        files.retain(|name, _| name.rsplit('.').next().is_some_and(is_hash));
        Ok(files)
    }

    /// Lists the files under a directory that are named by a time, the oldest first.
    pub(crate) async fn list_by_time(&self, directory: &str) -> Result<Vec<(u64, String)>> {
        let timed = |file: String| Some((file.split(['/', '.']).nth(1)?.parse().ok()?, file));
        Ok(self.list(directory).await?.into_keys().filter_map(timed).collect())
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<()> {
        Ok(self.files.delete(name).await?)
    }
}

fn create_private_directory(location: &str, name: &str) -> Result<()> {
    if location.is_empty() || location.contains("://") {
        return Ok(());
    }
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(format!("{location}/{name}"));
    created.map_err(|error| Error::Refused(format!("{location} can't be created: {error}")))
}
