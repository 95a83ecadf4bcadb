//! The Merkle tree of RFC 6962. A proof is the hashes of some ranges of leaves, listed from the bottom of the tree up.

use std::ops::Range;

use aws_lc_rs::digest::{Context, SHA256};

pub(super) type Hash = [u8; 32];

pub(super) fn sha256(parts: &[&[u8]]) -> Hash {
    let mut context = Context::new(&SHA256);
    let mut hash = [0; 32];
    parts.iter().for_each(|part| context.update(part));
    hash.copy_from_slice(context.finish().as_ref());
    hash
}

pub(super) fn leaf_hash(entry: &[u8]) -> Hash {
    sha256(&[&[0], entry])
}

pub(super) fn node_hash(left: &Hash, right: &Hash) -> Hash {
    sha256(&[&[1], left, right])
}

/// Computes the root above `hashes`. They are either leaves, or the roots of subtrees of equal size, of which the last
/// may be smaller.
pub(super) fn root_of(hashes: &[Hash]) -> Hash {
    match hashes {
        [] => sha256(&[]),
        [only] => *only,
        _ => {
            let (left, right) = hashes.split_at(1 << (hashes.len() - 1).ilog2());
            node_hash(&root_of(left), &root_of(right))
        }
    }
}

/// The first leaf of a subtree's right child. The subtree has at least two leaves.
fn middle(subtree: &Range<u64>) -> u64 {
    subtree.start + (1 << (subtree.end - subtree.start - 1).ilog2())
}

/// Descends from the root towards a leaf until `is_reached`. Returns that subtree, and the siblings from the bottom up.
fn descend(size: u64, leaf: u64, is_reached: impl Fn(&Range<u64>) -> bool) -> (Range<u64>, Vec<Range<u64>>) {
    assert!(leaf < size, "leaf {leaf} is outside a tree of {size}");
    let mut subtree = 0..size;
    let mut siblings = Vec::new();
    while !is_reached(&subtree) {
        let left = subtree.start..middle(&subtree);
        let right = middle(&subtree)..subtree.end;
        let (next, sibling) = if left.contains(&leaf) { (left, right) } else { (right, left) };
        siblings.push(sibling);
        subtree = next;
    }
    siblings.reverse();
    (subtree, siblings)
}

/// The ranges whose hashes prove that a leaf is in the tree.
pub(super) fn inclusion_ranges(index: u64, size: u64) -> Vec<Range<u64>> {
    descend(size, index, |subtree| subtree.end - subtree.start == 1).1
}

pub(super) fn is_included(leaf: Hash, index: u64, size: u64, root: Hash, path: &[Hash]) -> bool {
    if index >= size {
        return false;
    }
    let ranges = inclusion_ranges(index, size);
    let up = |hash: Hash, (range, sibling): (&Range<u64>, &Hash)| {
        if range.start > index { node_hash(&hash, sibling) } else { node_hash(sibling, &hash) }
    };
    ranges.len() == path.len() && ranges.iter().zip(path).fold(leaf, up) == root
}

/// The ranges whose hashes prove that a tree of `size` leaves extends its earlier state with `old` leaves. `old` must
/// not exceed `size`.
pub(super) fn consistency_ranges(old: u64, size: u64) -> Vec<Range<u64>> {
    if old == 0 {
        return Vec::new();
    }
    let (last, mut ranges) = descend(size, old - 1, |subtree| subtree.end == old);
    // If that subtree begins at leaf 0, it is the whole old tree. The verifier knows its root, so the proof omits it.
    if last.start > 0 {
        ranges.insert(0, last);
    }
    ranges
}

pub(super) fn is_consistent(old: u64, old_root: Hash, size: u64, root: Hash, path: &[Hash]) -> bool {
    if old == 0 || old > size {
        return old == 0 && path.is_empty();
    }
    let ranges = consistency_ranges(old, size);
    let mut before = old_root;
    let mut after = old_root;
    for (range, hash) in ranges.iter().zip(path) {
        if range.end == old {
            before = *hash;
            after = *hash;
        } else if range.end < old {
            before = node_hash(hash, &before);
            after = node_hash(hash, &after);
        } else {
            after = node_hash(&after, hash);
        }
    }
    ranges.len() == path.len() && before == old_root && after == root
}
