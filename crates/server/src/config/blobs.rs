//! Section `blobs`.

use std::path::PathBuf;

/// Section `blobs`.
#[derive(Clone, Debug)]
pub struct BlobsConfig {
    /// Where blobs are kept; `None`: the node accepts and serves none.
    pub store: Option<BlobLocation>,
    /// The size of the largest blob.
    pub max_bytes: u64,
    /// The most uploads and downloads at a time.
    pub transfers: usize,
    /// How long a blob must be unused before it is deleted.
    pub grace_ms: u64,
}

/// The value of `blobs.store`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlobLocation {
    /// A directory that all nodes share.
    Directory(PathBuf),
    /// A prefix in an S3 bucket.
    Bucket {
        /// The bucket's name.
        name: String,
        /// May be empty.
        prefix: String,
    },
}

impl BlobLocation {
    /// `None`: the text is a URL of another kind, or names no bucket.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let Some((scheme, rest)) = text.split_once("://") else { return Some(Self::Directory(text.into())) };
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        (scheme == "s3" && !name.is_empty()).then(|| Self::Bucket { name: name.to_owned(), prefix: prefix.to_owned() })
    }
}
