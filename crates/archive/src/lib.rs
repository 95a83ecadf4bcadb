//! Backup, restore and mirroring of topics. Uses only the SDK: brokers never connect to an object store or another
//! cluster.
//!
//! ```text
//!  source ─ export ─▶ backup ─▶ store ─▶ restore ─ import ─▶ target
//!         └──────────────────▶ mirror ─────────────┘
//! ```

mod access;
mod authority;
pub mod backup;
mod blobs;
mod blocks;
mod catalog;
mod cluster;
mod cut;
mod deletions;
mod encryption;
mod group_offsets;
mod import;
pub mod ledger;
pub mod mirror;
mod original;
mod owners;
mod placeholders;
mod removals;
mod replacement;
pub mod restore;
mod run;
pub mod salvage;
mod segments;
mod senders;
mod settings;
mod skipping;
mod store;

use quorate_client::ClientError;
use quorate_model::{CodecError, TopicName};

pub use blobs::MissingBlob;
pub use original::Selection;
pub use quorate_objects::notify_with;
pub use senders::{Sender, SenderState};
pub use skipping::SKIP_OFFSETS_MAX;
pub use store::Store;

/// Partitions that are copied at the same time. Each holds one file in memory.
const AT_ONCE: usize = 8;

/// Why a backup, restore or mirror failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A cluster refused, or didn't answer.
    #[error(transparent)]
    Cluster(#[from] ClientError),
    /// The directory or bucket can't be read or written.
    #[error(transparent)]
    Store(#[from] quorate_objects::Error),
    /// A cluster's answer has a format that this version doesn't know.
    #[error("{0}; use the version of quorate that the cluster runs")]
    Format(#[from] CodecError),
    /// A file of a backup is missing or damaged.
    #[error("{file}: {why}")]
    Damaged {
        /// Its path within the backup.
        file: String,
        /// The problem with the file.
        why: String,
    },
    /// A partition of the source holds a damaged batch.
    #[error("{0}")]
    Source(String),
    /// A cluster's store lacks a blob, or has a damaged one.
    #[error("{0}")]
    BlobLost(String),
    /// The target has an unrelated topic with this name.
    #[error("topic {0} exists already, with another history")]
    NameTaken(TopicName),
    /// An interrupted restore of the topic targets a different point in time.
    #[error("topic {topic} is partly restored, to another time")]
    OtherTime {
        /// The topic.
        topic: TopicName,
        /// The target time of the interrupted restore, in ms since 1970.
        until_ms: u64,
    },
    /// The request is invalid or impossible. The text gives the reason and the remedy.
    #[error("{0}")]
    Refused(String),
}

type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    fn damaged(file: &str, why: &(impl ToString + ?Sized)) -> Self {
        Self::Damaged { file: file.to_owned(), why: why.to_string() }
    }
}

/// Awaits `work`, [`AT_ONCE`] at a time, and stops at the first error. The results are in no particular order.
async fn each<T>(work: impl IntoIterator<Item = impl Future<Output = Result<T>>>) -> Result<Vec<T>> {
    each_up_to(AT_ONCE, work).await
}

/// Like [`each`], but awaits `at_once` futures at a time.
async fn each_up_to<T>(
    at_once: usize,
    work: impl IntoIterator<Item = impl Future<Output = Result<T>>>,
) -> Result<Vec<T>> {
    use futures::{StreamExt, TryStreamExt};
    futures::stream::iter(work).buffer_unordered(at_once).try_collect().await
}
