//! The blobs of a run. Each partition has a list of those that its messages name, and each part of a blob is a file.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use serde::{Deserialize, Serialize};

use super::{Partition, Run, Segment};
use crate::blobs::{Blob, NamedBlobs};
use crate::{Error, Result, Store, each};

/// An entry in a partition's list of blobs.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ListedBlob {
    #[serde(flatten)]
    pub(crate) blob: Blob,
    /// The offset of the newest message that names the blob; `None` if only a pending transaction names it.
    pub(crate) offset: Option<u64>,
    pub(crate) content: Content,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Content {
    /// The files with the parts, in order.
    Files(Vec<String>),
    /// The cluster's store didn't have the blob, for this reason. The next run asks again.
    Lost(String),
    /// The clean-up had deleted the blob, because its message was deleted.
    Deleted,
    /// The blob wasn't copied, for this reason. The next run tries again.
    NotCopied(String),
}

impl ListedBlob {
    pub(crate) fn files(&self) -> &[String] {
        if let Content::Files(files) = &self.content { files } else { &[] }
    }

    pub(crate) fn read<'a>(&'a self, store: &'a Store) -> impl Stream<Item = Result<Bytes>> + 'a {
        stream::iter(self.files()).then(|file| store.get(file))
    }
}

pub(crate) async fn load(store: &Store, file: &str) -> Result<Vec<ListedBlob>> {
    serde_json::from_slice(&store.get(file).await?).map_err(|error| Error::damaged(file, &error))
}

impl Partition {
    /// The list of blobs; empty if there is none.
    pub(crate) async fn blobs(&self, store: &Store) -> Result<Vec<ListedBlob>> {
        match &self.blobs {
            Some(file) => load(store, file).await,
            None => Ok(Vec::new()),
        }
    }

    /// Finds the blobs that the messages in these files name.
    pub(crate) async fn scan(&self, store: &Store, segments: &[Segment], named: &mut NamedBlobs) -> Result<()> {
        for segment in segments {
            segment.batches(store, self.id).await?.iter().for_each(|batch| named.add_batch(batch));
        }
        Ok(())
    }
}

/// A cache of the lists of blobs of the run that was read last: for the file of each list, the files with its blobs.
#[derive(Default)]
pub(crate) struct BlobFiles(BTreeMap<String, Vec<String>>);

impl BlobFiles {
    /// The files with the blobs of a run. Reads only the lists that the previous run didn't have.
    pub(crate) async fn of(&mut self, store: &Store, run: &Run) -> Result<BTreeSet<String>> {
        let lists: BTreeSet<_> = run.partitions.values().filter_map(|it| it.blobs.as_ref()).collect();
        let unread = lists.iter().filter(|list| !self.0.contains_key(**list)).map(async |list| {
            Ok(((*list).clone(), load(store, list).await?.iter().flat_map(ListedBlob::files).cloned().collect()))
        });
        let read = each(unread).await?;
        self.0.extend(read);
        self.0.retain(|list, _| lists.contains(list));
        Ok(self.0.values().flatten().cloned().collect())
    }
}
