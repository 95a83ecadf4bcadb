//! [`BlobFile`]: the objects of one blob.
//!
//! ```text
//! part-NUMBER.CHECKSUM             the content, in order; the checksum is the object's XXH3-64
//! encrypted-NUMBER.CHECKSUM.SIZE   the same, encrypted; SIZE is that of the plain content
//! renewed                          empty; written before each message that names the blob is published
//! retired                          empty; no new message may name the blob
//! ```
//!
//! A publisher may reuse a blob while the clean-up deletes it. Each of the two first writes its own object, and then
//! looks for the other's object, so at least one of them backs off:
//!
//! ```text
//! publisher                          clean-up
//! writes `renewed`                   writes `retired`
//! finds no `retired` ─▶ publishes    finds `renewed` unchanged ─▶ deletes the parts, then `retired`
//! finds it ─▶ uploads a new blob     finds it changed ─▶ keeps the blob
//! ```

use bytes::Bytes;
use quorate_model::Reason;
use xxhash_rust::xxh3::xxh3_64;

use crate::platform::error::ApiError;
use crate::platform::objects::{Store, cipher};
use crate::platform::settings::StoredObject;

const RENEWED: &str = "renewed";
const RETIRED: &str = "retired";
const PART: &str = "part-";
const ENCRYPTED: &str = "encrypted-";

/// The objects of one blob.
#[derive(Clone)]
pub(crate) struct BlobFile {
    store: Store,
    directory: String,
}

/// An object with one part of a blob's content.
pub(crate) struct Part {
    pub(crate) name: String,
    number: u64,
    checksum: u64,
    is_encrypted: bool,
    /// The size of the plain content.
    pub(crate) bytes: u64,
}

/// A summary of a blob's objects. It changes with every write to the blob, except the write of `retired`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    objects: usize,
    modified_ms_sum: u64,
}

impl Fingerprint {
    pub(crate) fn of(objects: &[StoredObject]) -> Self {
        let times = objects.iter().filter(|object| !object.name.ends_with(RETIRED)).map(|object| object.modified_ms);
        Self { objects: times.clone().count(), modified_ms_sum: times.fold(0, u64::wrapping_add) }
    }
}

impl BlobFile {
    pub(super) fn new(store: Store, directory: String) -> Self {
        Self { store, directory }
    }

    /// Makes a new blob visible to the clean-up, before any of its content is written.
    pub(super) async fn create(&self) -> Result<(), ApiError> {
        self.store.put(&self.name(RENEWED), Bytes::new()).await
    }

    pub(crate) async fn write_part(&self, number: u64, content: Bytes) -> Result<(), ApiError> {
        let Some(keys) = &self.store.keys() else {
            return self.store.put(&self.name(&format!("{PART}{number:08}.{:016x}", xxh3_64(&content))), content).await;
        };
        let stored = cipher::encrypt(keys, &self.context(number), &content);
        let size = content.len();
        drop(content);
        self.store.put(&self.name(&format!("{ENCRYPTED}{number:08}.{:016x}.{size}", xxh3_64(&stored))), stored).await
    }

    /// Restarts the grace period. Returns whether a new message may name the blob.
    pub(crate) async fn renew(&self, size: u64) -> Result<bool, ApiError> {
        self.store.put(&self.name(RENEWED), Bytes::new()).await?;
        // `retired` is read by itself, because a listing isn't atomic. It could show the parts just before the clean-up
        // deletes them, and miss `retired`, which is deleted next.
        if self.store.get(&self.name(RETIRED)).await?.is_some() {
            return Ok(false);
        }
        Ok(is_complete(&self.list_parts().await?, size))
    }

    /// Lists the parts of a blob of this size, in order.
    pub(crate) async fn parts(&self, size: u64) -> Result<Vec<Part>, ApiError> {
        let parts = self.list_parts().await?;
        if is_complete(&parts, size) {
            return Ok(parts);
        }
        if parts.is_empty() {
            return Err(not_found());
        }
        let stored = stored_bytes(&parts);
        Err(ApiError::new(Reason::BlobDamaged, format!("the store has {stored} bytes of a blob of {size} bytes")))
    }

    /// Reads a part, and verifies its checksum.
    pub(crate) async fn read(&self, part: &Part) -> Result<Bytes, ApiError> {
        let content = self.store.get(&part.name).await?.ok_or_else(not_found)?;
        if xxh3_64(&content) != part.checksum {
            let text = format!("part {} of the stored blob doesn't match its checksum", part.number);
            return Err(ApiError::new(Reason::BlobDamaged, text));
        }
        if !part.is_encrypted {
            return Ok(content);
        }
        cipher::decrypt(&self.store, &self.context(part.number), &content)
    }

    /// Reads the part with this [`Part::name`]. `None`: no part of this blob can have the name.
    pub(crate) async fn read_named(&self, name: &str) -> Option<Result<Bytes, ApiError>> {
        name.strip_prefix(&self.name("")).filter(|object| !object.contains('/'))?;
        Some(self.read(&Part::of(StoredObject { name: name.to_owned(), bytes: 0, modified_ms: 0 })?).await)
    }

    /// Keeps new messages from naming the blob. It stays readable.
    pub(crate) async fn retire(&self) -> Result<(), ApiError> {
        self.store.put(&self.name(RETIRED), Bytes::new()).await
    }

    /// Deletes the blob, unless it was written to or renewed since it had this fingerprint. Returns whether it did.
    pub(crate) async fn delete_unless_changed(&self, seen: Fingerprint) -> Result<bool, ApiError> {
        self.retire().await?;
        let objects = self.store.list(&self.directory).await?;
        if Fingerprint::of(&objects) != seen {
            return Ok(false);
        }
        for part in objects.into_iter().filter_map(Part::of) {
            self.store.delete(&part.name).await?;
        }
        self.discard().await.map(|()| true)
    }

    /// Deletes all objects of the blob. The caller must know that no publisher can reuse it.
    pub(super) async fn discard(&self) -> Result<(), ApiError> {
        self.store.delete_directory(&self.directory).await
    }

    async fn list_parts(&self) -> Result<Vec<Part>, ApiError> {
        let mut parts: Vec<Part> = self.store.list(&self.directory).await?.into_iter().filter_map(Part::of).collect();
        parts.sort_by_key(|part| part.number);
        // A repeated import encrypts its parts again, which gives each part a second object with another checksum.
        parts.dedup_by_key(|part| part.number);
        Ok(parts)
    }

    /// The associated data of a part's encryption: the blob's token, and the part's number.
    fn context(&self, number: u64) -> String {
        format!("{}/{number}", self.directory.rsplit('/').next().unwrap_or_default())
    }

    fn name(&self, object: &str) -> String {
        format!("{}/{object}", self.directory)
    }
}

impl Part {
    fn of(StoredObject { name, bytes, .. }: StoredObject) -> Option<Self> {
        let object = name.rsplit('/').next()?;
        let (object, bytes, is_encrypted) = match object.strip_prefix(ENCRYPTED) {
            Some(rest) => rest.rsplit_once('.').and_then(|(rest, size)| Some((rest, size.parse().ok()?, true)))?,
            None => (object.strip_prefix(PART)?, bytes, false),
        };
        let (number, checksum) = object.split_once('.')?;
        let number = number.parse().ok()?;
        let checksum = u64::from_str_radix(checksum, 16).ok()?;
        Some(Self { name, number, checksum, is_encrypted, bytes })
    }
}

fn is_complete(parts: &[Part], size: u64) -> bool {
    parts.iter().zip(0..).all(|(part, number)| part.number == number) && stored_bytes(parts) == size
}

fn stored_bytes(parts: &[Part]) -> u64 {
    parts.iter().map(|part| part.bytes).fold(0, u64::saturating_add)
}

fn not_found() -> ApiError {
    ApiError::new(Reason::BlobNotFound, "the message's blob isn't in this node's blob store")
}

#[cfg(test)]
#[path = "file_tests.rs"]
mod tests;
