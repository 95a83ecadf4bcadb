//! Encodes, reads and checks the extents of objects. An extent is one byte that says whether it is encrypted, and then
//! a block, an index or a manifest.

use std::cmp::Reverse;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use quorate_model::Reason;
use quorate_model::partition::tier::manifest::{Extent, Manifest, ManifestPointer, Object, ObjectIndex, ObjectName};
use quorate_model::sabotage::{Bug, is_planted};

use super::TierStore;
use crate::platform::error::ApiError;
use crate::platform::objects::cipher;

const PLAIN: u8 = 0;
const ENCRYPTED: u8 = 1;

/// The most files that the search for a manifest reads.
const MANIFEST_CANDIDATES_MAX: usize = 64;

/// The reason why an extent can't be read.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Fault {
    #[error("object {0} is missing")]
    Missing(ObjectName),
    #[error("object {0} has changed")]
    Changed(ObjectName),
    /// The store has failed.
    #[error("{0}")]
    Unavailable(String),
    /// The stored bytes are intact, but the node lacks their key, or doesn't know their format.
    #[error("{0}")]
    Unreadable(String),
}

impl From<Fault> for ApiError {
    fn from(fault: Fault) -> Self {
        Self::new(Reason::TierUnavailable, fault.to_string())
    }
}

impl From<quorate_model::CodecError> for Fault {
    fn from(error: quorate_model::CodecError) -> Self {
        Self::Unreadable(error.to_string())
    }
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

impl TierStore {
    /// Appends an extent to the bytes of an object.
    pub(super) fn append_extent(&self, name: ObjectName, object: &mut Vec<u8>, content: &[u8]) -> Extent {
        let start = object.len();
        let encrypted =
            self.store.keys().as_ref().map(|keys| cipher::encrypt(keys, &format!("{name}@{start}"), content));
        object.push(if encrypted.is_some() { ENCRYPTED } else { PLAIN });
        object.extend_from_slice(encrypted.as_deref().unwrap_or(content));
        Extent { start: start as u64, end: object.len() as u64, sha256: sha256(&object[start..]) }
    }

    /// Checks the stored bytes of an extent, and returns its content.
    fn open_extent(&self, name: ObjectName, extent: &Extent, stored: &Bytes) -> Result<Bytes, Fault> {
        match stored.first().filter(|_| sha256(stored) == extent.sha256 || is_planted(Bug::TierHashUnchecked)) {
            Some(&PLAIN) => Ok(stored.slice(1..)),
            Some(_) => cipher::decrypt(&self.store, &format!("{name}@{}", extent.start), &stored[1..])
                .map_err(|error| Fault::Unreadable(error.message().to_owned())),
            None => Err(Fault::Changed(name)),
        }
    }

    async fn download(&self, name: ObjectName, start: u64, end: u64) -> Result<Bytes, Fault> {
        let read = self.store.get_range(&name.to_string(), start..end).await;
        let stored =
            read.map_err(|error| Fault::Unavailable(error.message().to_owned()))?.ok_or(Fault::Missing(name))?;
        self.metrics.tier.downloaded_bytes.inc_by(stored.len() as u64);
        if stored.len() as u64 == end - start { Ok(stored) } else { Err(Fault::Changed(name)) }
    }

    /// Reads the content of an extent, without the cache.
    pub(super) async fn read_extent(&self, name: ObjectName, extent: &Extent) -> Result<Bytes, Fault> {
        self.open_extent(name, extent, &self.download(name, extent.start, extent.end).await?)
    }

    /// Reads a manifest, without the cache.
    pub(crate) async fn read_manifest(&self, pointer: &ManifestPointer) -> Result<Manifest, Fault> {
        Ok(Manifest::decode(&self.read_extent(pointer.name, &pointer.extent).await?)?)
    }

    /// Whether a manifest is intact, and is encrypted with the current key, or unencrypted if the node has no key.
    pub(crate) async fn has_current_key(&self, pointer: &ManifestPointer) -> Result<bool, Fault> {
        let stored = match self.download(pointer.name, pointer.extent.start, pointer.extent.end).await {
            Err(Fault::Missing(_) | Fault::Changed(_)) => return Ok(false),
            stored => stored?,
        };
        let is_current = match (stored.split_first(), self.store.keys()) {
            (Some((&ENCRYPTED, encrypted)), Some(keys)) => cipher::has_current_key(&keys, encrypted),
            (Some((&PLAIN, _)), None) => true,
            _ => false,
        };
        Ok(is_current && sha256(&stored) == pointer.extent.sha256)
    }

    /// Finds the newest manifest in the directory of `name` that has a later version than `name`. No pointer has that
    /// manifest's hash, so it can't be verified. Its objects can, because the manifest has their hashes.
    pub(super) async fn newest_manifest(&self, name: ObjectName) -> Result<Manifest, Fault> {
        let unavailable = |error: ApiError| Fault::Unavailable(error.message().to_owned());
        let listed = self.store.list(&ObjectName::directory(name.cluster, name.group)).await.map_err(unavailable)?;
        let named = listed.iter().filter_map(|it| {
            let token = u64::from_str_radix(it.name.rsplit('-').next()?, 16).ok()?;
            Some((ObjectName { version: ObjectName::version_in(&it.name)?, token, ..name }, it.bytes))
        });
        // Names don't tell manifests from objects. Of the files of one version, the manifest is usually the smallest.
        let mut files: Vec<_> = named.filter(|(other, _)| other.version > name.version).collect();
        files.sort_unstable_by_key(|(other, bytes)| (Reverse(other.version), *bytes));
        for (other, bytes) in files.into_iter().take(MANIFEST_CANDIDATES_MAX) {
            let stored = self.download(other, 0, bytes).await?;
            let extent = Extent { start: 0, end: bytes, sha256: sha256(&stored) };
            let manifest = self.open_extent(other, &extent, &stored).ok().and_then(|it| Manifest::decode(&it).ok());
            if let Some(manifest) = manifest.filter(|it| it.pointer(other, extent).is_some()) {
                return Ok(manifest);
            }
        }
        Err(Fault::Missing(name))
    }

    /// Reads a whole object without the cache, and passes each encoded block to `check`.
    pub(crate) async fn verify(
        &self,
        object: &Object,
        mut check: impl FnMut(&[u8]) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let stored = self.download(object.name, 0, object.index.end).await?;
        let open = |extent: &Extent| {
            let [start, end] =
                [extent.start, extent.end].map(|at| at.try_into().unwrap_or(usize::MAX).min(stored.len()));
            self.open_extent(object.name, extent, &stored.slice(start..end))
        };
        for entry in ObjectIndex::decode(&open(&object.index)?)?.0 {
            check(&open(&entry.extent)?)?;
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
