//! [`Store`]: the files of a backup. Each name ends in the SHA-256 of the content, so no file ever changes and every
//! read is checked. In an encrypted backup, that is the hash of the ciphertext.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::time::{Duration, SystemTime};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use futures::TryStreamExt;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, ClientConfigKey, ObjectStore, ObjectStoreExt, RetryConfig};

use crate::encryption::{Keys, refuse_encrypted_run};
use crate::run::{DATA, RUNS};
use crate::{Error, Result};

/// How long a request to S3 is retried. Its signature must stay valid meanwhile.
const RETRY_TIME: Duration = Duration::from_secs(180);

/// More retries than fit into [`RETRY_TIME`].
const RETRIES_MAX: usize = 10_000;

/// The longest pause between two attempts.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The default timeout of one request, including its body. Eight files of 16 MiB take that long at 1.2 Mbit/s.
const REQUEST_TIMEOUT: &str = "15m";

/// The location of a backup: a directory, or a prefix in an S3 bucket.
pub struct Store {
    pub(crate) files: Box<dyn ObjectStore>,
    pub(crate) location: String,
    /// `None`: files aren't encrypted.
    pub(crate) keys: Option<Keys>,
}

impl Store {
    /// Opens a directory, or `s3://BUCKET/PREFIX` with the `AWS_…` environment variables.
    ///
    /// # Errors
    /// If the location is another kind of URL, or a directory that doesn't exist.
    pub fn open(location: &str) -> Result<Self> {
        let refused = |why: &str| Error::Refused(format!("{location}: {why}"));
        let files: Box<dyn ObjectStore> = match location.split_once("://") {
            Some(("s3", rest)) if !rest.is_empty() && !rest.starts_with('/') => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let s3 = s3_from_env();
                let setting = |key| s3.get_config_value(&key).unwrap_or_default();
                if setting(AmazonS3ConfigKey::Endpoint).starts_with("http:")
                    && setting(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp)) == "false"
                {
                    return Err(refused("AWS_ENDPOINT_URL has no TLS; use https, or set AWS_ALLOW_HTTP=true"));
                }
                let backoff = BackoffConfig { max_backoff: RETRY_PAUSE_MAX, ..BackoffConfig::default() };
                let retry = RetryConfig { retry_timeout: RETRY_TIME, max_retries: RETRIES_MAX, backoff };
                Box::new(PrefixStore::new(s3.with_bucket_name(bucket).with_retry(retry).build()?, prefix))
            }
            Some(_) => return Err(refused("expected a directory, or s3://BUCKET/PREFIX")),
            None if !std::path::Path::new(location).is_dir() => return Err(refused("there is no such directory")),
            None => Box::new(LocalFileSystem::new_with_prefix(location)?.with_fsync(true)),
        };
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
        let hash: String = digest(&SHA256, content).as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{stem}.{hash}")
    }

    /// Writes a file durably, and returns its name. `stem` isn't encrypted, so it must not depend on messages.
    pub(crate) async fn put(&self, stem: &str, content: Bytes) -> Result<String> {
        self.put_raw(stem, self.encrypted(stem, content)?).await
    }

    /// Like [`Store::put`], without encryption.
    pub(crate) async fn put_raw(&self, stem: &str, content: Bytes) -> Result<String> {
        let name = Self::name(stem, &content);
        self.files.put(&Path::from(name.as_str()), content.into()).await?;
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
        let content = match self.files.get(&Path::from(name)).await {
            Err(object_store::Error::NotFound { .. }) => return Err(Error::damaged(name, "it is missing")),
            found => found?.bytes().await?,
        };
        let is_intact = name.rsplit_once('.').is_some_and(|(stem, _)| Self::name(stem, &content) == name);
        if is_intact { Ok(content) } else { Err(Error::damaged(name, "it is damaged: its SHA-256 differs")) }
    }

    /// Lists the files under a directory with their modification times. Skips files that don't belong to a backup.
    pub(crate) async fn list(&self, directory: &str) -> Result<BTreeMap<String, SystemTime>> {
        let listed = self
            .files
            .list(Some(&Path::from(directory)))
            .map_ok(|file| (file.location.to_string(), SystemTime::from(file.last_modified)));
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
        match self.files.delete(&Path::from(name)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

fn create_private_directory(location: &str, name: &str) -> Result<()> {
    if location.is_empty() || location.contains("://") {
        return Ok(());
    }
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(format!("{location}/{name}"));
    created.map_err(|error| Error::Refused(format!("{location} can't be created: {error}")))
}

/// Reads the `AWS_…` variables, over defaults that suit backups.
fn s3_from_env() -> AmazonS3Builder {
    // Files are deleted one per request anyway, and several stores lack `DeleteObjects`.
    let mut s3 = AmazonS3Builder::new()
        .with_disable_bulk_delete(true)
        .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), REQUEST_TIMEOUT);
    // A bucket with Object Lock refuses uploads without a checksum.
    let mut checksum = "sha256".to_owned();
    for (name, value) in std::env::vars_os() {
        let key = name.to_str().filter(|name| name.starts_with("AWS_")).map(|name| name.to_ascii_lowercase().parse());
        match (key, value.into_string()) {
            (Some(Ok(AmazonS3ConfigKey::Checksum)), Ok(value)) => checksum = value,
            (Some(Ok(key)), Ok(value)) => s3 = s3.with_config(key, value),
            _ => {}
        }
    }
    if checksum == "none" { s3 } else { s3.with_config(AmazonS3ConfigKey::Checksum, checksum) }
}
