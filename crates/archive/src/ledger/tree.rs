//! [`Tree`]: the right edge of a tiled tree, as in C2SP's tlog-tiles. No I/O.
//!
//! A tile of level 0 has the hashes of 256 leaves. A tile of the next level has the roots of 256 full tiles. The last
//! tile of each level is partial, and those tiles together give the root.

use super::entry::{ENTRY_BYTES, Entry};
use super::merkle::{Hash, leaf_hash, root_of};

/// Each level of tiles spans this many levels of the tree.
pub(super) const HEIGHT: usize = 8;
pub(super) const WIDTH: usize = 1 << HEIGHT;

/// The size of an entry in a bundle, where two bytes of length precede it.
pub(super) const BUNDLED_BYTES: usize = 2 + ENTRY_BYTES;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Tree {
    pub(super) size: u64,
    /// The partial tile of each level, which may be empty.
    pub(super) edge: Vec<Vec<Hash>>,
    /// The partial entry bundle.
    pub(super) bundle: Vec<u8>,
}

/// A tile of hashes, or with the level `None` a bundle of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tile {
    pub(super) level: Option<usize>,
    pub(super) index: u64,
    pub(super) width: usize,
}

/// The position of the hash or entry with this number within its tile.
pub(super) fn within_tile(number: u64) -> usize {
    number.to_le_bytes()[0].into()
}

impl Tile {
    /// The last tile of a level in a tree of this size. Its width may be 0.
    pub(super) fn last(level: Option<usize>, size: u64) -> Self {
        let count = size >> (HEIGHT * level.unwrap_or(0));
        Self { level, index: count >> HEIGHT, width: within_tile(count) }
    }

    pub(super) fn full(self) -> Self {
        Self { width: WIDTH, ..self }
    }

    pub(super) fn bytes(self) -> usize {
        self.width * self.level.map_or(BUNDLED_BYTES, |_| size_of::<Hash>())
    }

    /// The path, such as `tile/0/x001/234.p/17`.
    pub(super) fn path(self) -> String {
        let mut index = format!("{:03}", self.index % 1000);
        let mut higher = self.index / 1000;
        while higher > 0 {
            index = format!("x{:03}/{index}", higher % 1000);
            higher /= 1000;
        }
        let level = self.level.map_or_else(|| "entries".to_owned(), |level| level.to_string());
        let partial = if self.width < WIDTH { format!(".p/{}", self.width) } else { String::new() };
        format!("tile/{level}/{index}{partial}")
    }
}

impl Tree {
    /// The number of tile levels in a tree of this size.
    pub(super) fn levels(size: u64) -> usize {
        size.checked_ilog2().map_or(0, |height| height as usize / HEIGHT + 1)
    }

    pub(super) fn root(&self) -> Hash {
        let mut right: Option<Hash> = None;
        for tile in self.edge.iter().filter(|tile| !tile.is_empty()) {
            right = Some(root_of(&tile.iter().copied().chain(right).collect::<Vec<_>>()));
        }
        right.unwrap_or_else(|| root_of(&[]))
    }

    /// Whether the bundle has the entries of the last tile of leaves.
    pub(super) fn has_valid_bundle(&self) -> bool {
        let hashes = self.bundle.chunks(BUNDLED_BYTES).map(|bundled| leaf_hash(&bundled[2..]));
        hashes.eq(self.edge.first().into_iter().flatten().copied())
    }

    /// Returns the tree with more entries, and the tiles that are new in it.
    pub(super) fn extended(&self, entries: &[Entry]) -> (Self, Vec<(Tile, Vec<u8>)>) {
        let mut tree = self.clone();
        let mut tiles = Vec::new();
        for entry in entries {
            tree.push(entry, &mut tiles);
        }
        let edge = tree.edge.iter().enumerate().map(|(level, hashes)| (Some(level), hashes.concat()));
        for (level, content) in edge.chain([(None, tree.bundle.clone())]) {
            let tile = Tile::last(level, tree.size);
            if tile.width > 0 && tile != Tile::last(level, self.size) {
                tiles.push((tile, content));
            }
        }
        (tree, tiles)
    }

    fn push(&mut self, entry: &Entry, full: &mut Vec<(Tile, Vec<u8>)>) {
        self.bundle.extend_from_slice(&ENTRY_BYTES.to_be_bytes()[size_of::<usize>() - 2..]);
        self.bundle.extend_from_slice(entry);
        if self.bundle.len() == WIDTH * BUNDLED_BYTES {
            full.push((Tile::last(None, self.size).full(), std::mem::take(&mut self.bundle)));
        }
        self.edge.resize_with(Self::levels(self.size + 1), Vec::new);
        let mut hash = leaf_hash(entry);
        for (level, tile) in self.edge.iter_mut().enumerate() {
            tile.push(hash);
            if tile.len() < WIDTH {
                break;
            }
            hash = root_of(tile);
            full.push((Tile::last(Some(level), self.size).full(), std::mem::take(tile).concat()));
        }
        self.size += 1;
    }
}
