//! Section `blobs`.

use std::path::PathBuf;

use quorate_objects::Location;

/// Section `blobs`.
#[derive(Clone, Debug)]
pub struct BlobsConfig {
    /// Where blobs are kept; `None`: the node accepts and serves none.
    pub store: Option<Location>,
    /// The master keys that encrypt blobs; `None`: new blobs aren't encrypted.
    pub key_file: Option<PathBuf>,
    /// The size of the largest blob.
    pub max_bytes: u64,
    /// The most uploads and downloads at a time.
    pub transfers: usize,
    /// How long a blob must be unused before it is deleted.
    pub grace_ms: u64,
}
