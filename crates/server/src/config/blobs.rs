//! The sections `blobs` and `tier`.

use std::path::PathBuf;
use std::sync::Arc;

use quorate_broker::settings::{BlobStore, TierLimits};
use quorate_objects::Location;

/// Section `blobs`.
#[derive(Clone, Debug)]
pub struct BlobsConfig {
    /// Where blobs are kept; `None`: the node accepts and serves none.
    pub store: Option<Location>,
    /// The master keys that encrypt blobs; `None`: new blobs aren't encrypted.
    pub key_file: Option<PathBuf>,
    /// Whether the node has `storage.key_file` without `blobs.accept_exposure`. New blobs then need `key_file`.
    pub requires_key: bool,
    /// The size of the largest blob.
    pub max_bytes: u64,
    /// The most uploads and downloads at a time.
    pub transfers: usize,
    /// How long a blob must be unused before it is deleted.
    pub grace_ms: u64,
}

/// Section `tier`.
#[derive(Clone, Debug)]
pub struct TierConfig {
    /// Where older messages are kept; `None`: they stay on the nodes.
    pub store: Option<Location>,
    /// A store that is used in place of `store`, in a simulation.
    pub opened: Option<Arc<dyn BlobStore>>,
    /// The master keys that encrypt objects; `None`: new objects aren't encrypted.
    pub key_file: Option<PathBuf>,
    /// Whether the node has `storage.key_file`. It then uploads nothing unless `key_file` is set too.
    pub requires_key: bool,
    /// The tier's grace period, cache size, and limits on uploads and checks.
    pub limits: TierLimits,
}
