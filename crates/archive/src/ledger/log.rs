//! [`Log`]: the files of one partition's tree. Every hash that it returns is verified against the checkpoint.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use futures::TryStreamExt as _;

use super::checkpoint::Checkpoint;
use super::key::Key;
use super::merkle::{Hash, consistency_ranges, node_hash, root_of};
use super::refused;
use super::tree::{HEIGHT, Tile, Tree, WIDTH, within_tile};
use crate::{Error, Result, Store};

pub(super) const CHECKPOINT: &str = "checkpoint";

/// The object with which a signer tests a bucket's conditional writes.
const WRITE_TEST: &str = "write-test";

/// The size limit of a file that is read. The largest kind of file is a signer's step, which has less than 3 MiB.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// A partition's directory in the store.
pub(super) struct Directory<'a> {
    store: &'a Store,
    topic: String,
    partition: u32,
}

pub(super) struct Log<'a> {
    pub(super) directory: Directory<'a>,
    pub(super) checkpoint: Checkpoint,
    /// The signed form of `checkpoint`.
    pub(super) note: String,
    pub(super) tree: Tree,
    /// The full tile that was read last on each level, with its index.
    cache: BTreeMap<usize, (u64, Vec<Hash>)>,
}

impl<'a> Directory<'a> {
    pub(super) fn new(store: &'a Store, topic: &str, partition: u32) -> Self {
        Self { store, topic: topic.to_owned(), partition }
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{}/{name}", self.topic, self.partition)
    }

    /// An error about a file, which names its whole path.
    pub(super) fn fault(&self, name: &str, why: &str) -> Error {
        refused(format!("{}/{}: {why}", self.store.location, self.path(name)))
    }

    pub(super) async fn get(&self, name: &str) -> Result<Option<Bytes>> {
        let Some(file) = self.store.files.get(&self.path(name)).await? else { return Ok(None) };
        if file.meta.size > FILE_BYTES_MAX {
            return Err(self.fault(name, &format!("the file is larger than the limit of {FILE_BYTES_MAX} bytes")));
        }
        Ok(Some(file.bytes().await?))
    }

    pub(super) async fn put(&self, name: &str, content: Vec<u8>) -> Result<()> {
        self.store.files.put(&self.path(name), content.into()).await?;
        Ok(())
    }

    /// Writes a file unless it exists, atomically.
    pub(super) async fn put_if_missing(&self, name: &str, content: Vec<u8>) -> Result<()> {
        Ok(self.store.files.create(&self.path(name), content.into()).await?)
    }

    /// Returns whether the store keeps an existing file in [`Directory::put_if_missing`].
    pub(super) async fn test_conditions(&self) -> Result<bool> {
        Ok(self.store.files.test_conditions(&self.path(WRITE_TEST)).await?)
    }

    /// Stores a signed checkpoint, unless another signer has stored one of at least that size. Returns `false` if the
    /// store had neither a lock nor a conditional write, so that a newer checkpoint may have been replaced.
    pub(super) async fn advance_checkpoint(&self, checkpoint: &Checkpoint, note: &str, key: &Key) -> Result<bool> {
        let is_kept = |present: &[u8]| {
            let present = Checkpoint::open(&String::from_utf8_lossy(present), key);
            present.is_ok_and(|it| it.origin == checkpoint.origin && it.size >= checkpoint.size)
        };
        Ok(self.store.files.replace_unless(&self.path(CHECKPOINT), note.to_owned().into(), is_kept).await?)
    }

    /// Deletes the partial versions of a tile that is full now.
    pub(super) async fn delete_partial(&self, tile: Tile) -> Result<()> {
        let prefix = self.path(&format!("{}.p", tile.full().path()));
        let files: Vec<_> = self.store.files.list(&prefix).try_collect().await?;
        crate::each(files.iter().map(async |file| Ok(self.store.files.delete(file.location.as_ref()).await?)))
            .await
            .map(drop)
    }

    /// Reads a tile. A partial one may have been replaced by its full version.
    async fn tile(&self, tile: Tile) -> Result<Bytes> {
        if tile.width == 0 {
            return Ok(Bytes::new());
        }
        for stored in [tile, tile.full()] {
            match self.get(&stored.path()).await? {
                Some(content) if content.len() == stored.bytes() => return Ok(content.slice(..tile.bytes())),
                Some(_) => return Err(self.fault(&stored.path(), "the tile has a wrong length")),
                None => {}
            }
        }
        Err(self.fault(&tile.path(), "the tile is missing"))
    }

    async fn hashes(&self, tile: Tile) -> Result<Vec<Hash>> {
        Ok(self.tile(tile).await?.as_chunks().0.to_vec())
    }
}

impl<'a> Log<'a> {
    /// Reads the checkpoint and the last tile of each level. Returns `None` if the partition has no checkpoint.
    pub(super) async fn open(directory: Directory<'a>, key: &Key) -> Result<Option<Self>> {
        let Some(note) = directory.get(CHECKPOINT).await? else { return Ok(None) };
        let note = String::from_utf8_lossy(&note).into_owned();
        let checkpoint =
            Checkpoint::open(&note, key).map_err(|error| directory.fault(CHECKPOINT, &error.to_string()))?;
        let origin = &checkpoint.origin;
        let size = checkpoint.size;
        if origin.topic != directory.topic || origin.partition != directory.partition {
            return Err(directory.fault(CHECKPOINT, &format!("the checkpoint belongs to {origin}")));
        }
        let mut tree = Tree { size, edge: Vec::new(), bundle: directory.tile(Tile::last(None, size)).await?.into() };
        for level in 0..Tree::levels(size) {
            tree.edge.push(directory.hashes(Tile::last(Some(level), size)).await?);
        }
        if tree.root() != checkpoint.root || !tree.has_valid_bundle() {
            return Err(directory.fault("tile", "the last tiles don't match the checkpoint"));
        }
        Ok(Some(Self { directory, checkpoint, note, tree, cache: BTreeMap::new() }))
    }

    /// Fails if the cluster's topic is not the one that the tree was made from.
    pub(super) fn check_topic(&self, topic_id: u64) -> Result<()> {
        let origin = &self.checkpoint.origin;
        if origin.topic_id == topic_id {
            return Ok(());
        }
        let why = format!("the ledger is of another topic named {}; a new topic needs a new store", origin.topic);
        Err(self.directory.fault(CHECKPOINT, &why))
    }

    /// The leaf hash of an offset in the tree.
    pub(super) async fn leaf(&mut self, offset: u64) -> Result<Hash> {
        self.subtree(offset - self.checkpoint.origin.first_offset, 0).await
    }

    /// Computes the root hash of each range of leaves. Together they are a proof.
    pub(super) async fn path(&mut self, ranges: Vec<Range<u64>>) -> Result<Vec<Hash>> {
        let mut path = Vec::new();
        for Range { start, mut end } in ranges {
            // A range consists of complete subtrees, the smallest on the right.
            let mut right = None;
            while end > start {
                let height = (end - start).trailing_zeros() as usize;
                end -= 1 << height;
                let left = self.subtree(end, height).await?;
                right = Some(right.map_or(left, |right| node_hash(&left, &right)));
            }
            path.extend(right);
        }
        Ok(path)
    }

    /// Proves that the tree extends an earlier checkpoint, or fails if it doesn't.
    pub(super) async fn consistency(&mut self, old: &Checkpoint) -> Result<Vec<Hash>> {
        self.checkpoint.check_follows(old)?;
        let path = self.path(consistency_ranges(old.size, self.tree.size)).await?;
        self.checkpoint.check_extends(old, &path)?;
        Ok(path)
    }

    /// Returns the root hash of the complete subtree of this height that begins at leaf `start`.
    async fn subtree(&mut self, start: u64, height: usize) -> Result<Hash> {
        let wanted = height / HEIGHT;
        let number = |level: usize| start >> (HEIGHT * level);
        // The tiles are verified from the top level down, each against its hash in the tile above.
        for level in (wanted..self.tree.edge.len()).rev() {
            let index = number(level) >> HEIGHT;
            if self.known(level, index).is_some() {
                continue;
            }
            let tile = Tile { level: Some(level), index, width: WIDTH };
            let hashes = self.directory.hashes(tile).await?;
            let expected = self.known(level + 1, index >> HEIGHT).and_then(|above| above.get(within_tile(index)));
            if expected != Some(&root_of(&hashes)) {
                return Err(self.directory.fault(&tile.path(), "the tile doesn't match the checkpoint"));
            }
            self.cache.insert(level, (index, hashes));
        }
        let tile = self.known(wanted, number(wanted) >> HEIGHT);
        let first = within_tile(number(wanted));
        let hashes = tile.and_then(|tile| tile.get(first..first + (1 << (height % HEIGHT))));
        hashes.map(root_of).ok_or_else(|| refused(format!("leaf {start} is outside the tree")))
    }

    /// A verified tile that is in memory.
    fn known(&self, level: usize, index: u64) -> Option<&[Hash]> {
        let edge = self.tree.edge.get(level)?;
        if index == Tile::last(Some(level), self.tree.size).index {
            return Some(edge);
        }
        self.cache.get(&level).filter(|(cached, _)| *cached == index).map(|(_, hashes)| &hashes[..])
    }
}
