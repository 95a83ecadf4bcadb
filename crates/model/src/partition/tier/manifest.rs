//! The formats of the tier. Each stored part is verified by a hash, which is kept in the structure that points to the
//! part:
//!
//! ```text
//! checkpoint ──▶ manifest ──▶ index at the end of an object ──▶ blocks of that object
//! ```

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::ids::{ClusterId, GroupId, Offset};

const VERSION: u8 = 1;

/// The name of an object or a manifest. It is never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ObjectName {
    /// The cluster.
    pub cluster: ClusterId,
    /// The partition's Raft group.
    pub group: GroupId,
    /// The [version](super::Tier::version) at the upload.
    pub version: u64,
    /// A random number, which distinguishes uploads that have the same version.
    pub token: u64,
}

/// Consecutive bytes of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The position of the extent's first byte.
    pub start: u64,
    /// The position after the extent's last byte.
    pub end: u64,
    /// The hash of the extent's stored bytes.
    pub sha256: [u8; 32],
}

/// A manifest's name, with the figures that are needed while the store is unavailable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestPointer {
    /// The manifest's name.
    pub name: ObjectName,
    /// The extent that covers the whole stored manifest.
    pub extent: Extent,
    /// The offsets that the manifest's objects cover.
    pub offsets: Range<Offset>,
    /// The number of the manifest's objects.
    pub objects: u64,
    /// The size of all objects that the manifest lists.
    pub stored_bytes: u64,
    /// The greatest timestamp of any record.
    pub max_timestamp_ms: u64,
}

/// The objects of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The objects, in the order of their offsets. Each begins where the one before ends.
    pub objects: Vec<Object>,
    /// The covered offsets that have no record, in order.
    pub absent: Vec<Range<Offset>>,
}

/// An object: some [blocks](crate::partition::block::Block), and then their [`ObjectIndex`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    /// The object's name.
    pub name: ObjectName,
    /// The offsets that the object covers.
    pub offsets: Range<Offset>,
    /// The number of the object's records.
    pub records: u64,
    /// The bytes of the object's batches before the blocks' compression.
    pub batch_bytes: u64,
    /// The greatest timestamp of any record.
    pub max_timestamp_ms: u64,
    /// The id of the master key that encrypts the object.
    pub key: Option<String>,
    /// The extent of the object's index, with which the object ends.
    pub index: Extent,
}

/// The blocks of an object, in order. Each begins where the one before ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectIndex(pub Vec<BlockEntry>);

/// A block in an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockEntry {
    /// The offsets that the block covers.
    pub offsets: Range<Offset>,
    /// The memory that the block takes when it is decoded.
    pub memory_bytes: u64,
    /// The greatest timestamp of any record.
    pub max_timestamp_ms: u64,
    /// The block's extent in its object.
    pub extent: Extent,
}

impl ObjectName {
    /// The directory that holds all objects and manifests of a cluster.
    pub fn root(cluster: ClusterId) -> String {
        format!("tier/{cluster}")
    }

    /// The directory with a partition's objects and manifests.
    pub fn directory(cluster: ClusterId, group: GroupId) -> String {
        format!("{}/{}", Self::root(cluster), group.get())
    }

    /// Parses the version from the path of an object or a manifest, or of an unfinished upload of one. Returns `None`
    /// for any other path.
    pub fn version_in(path: &str) -> Option<u64> {
        let (version, token) = path.rsplit('/').next()?.split('#').next()?.split_once('-')?;
        version.parse().ok().filter(|_| token.len() == 16 && u64::from_str_radix(token, 16).is_ok())
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}-{:016x}", Self::directory(self.cluster, self.group), self.version, self.token)
    }
}

impl Manifest {
    /// The objects that end after `offset`.
    pub fn objects_from(&self, offset: Offset) -> &[Object] {
        &self.objects[self.objects.partition_point(|it| it.offsets.end <= offset)..]
    }

    /// Adds an object, in which the offsets `absent` have no record. Drops the objects that it overlaps.
    pub fn insert(&mut self, object: Object, absent: Vec<Range<Offset>>) {
        let Range { start, end } = object.offsets;
        let first = self.objects.partition_point(|it| it.offsets.end <= start);
        let after = self.objects.partition_point(|it| it.offsets.start < end);
        self.objects.splice(first..after, [object]);
        let first = self.absent.partition_point(|it| it.end <= start);
        let after = self.absent.partition_point(|it| it.start < end);
        self.absent.splice(first..after, absent);
    }

    /// Drops the objects that end at or before `log_start`.
    pub fn trim_to(&mut self, log_start: Offset) {
        self.objects.retain(|it| it.offsets.end > log_start);
        self.absent.retain(|it| it.end > log_start);
    }

    /// The pointer to the stored manifest. `None` if it has no object, or its objects aren't consecutive.
    pub fn pointer(&self, name: ObjectName, extent: Extent) -> Option<ManifestPointer> {
        self.objects.is_sorted_by(|one, next| one.offsets.end == next.offsets.start).then_some(ManifestPointer {
            name,
            extent,
            offsets: self.objects.first()?.offsets.start..self.objects.last()?.offsets.end,
            objects: self.objects.len() as u64,
            stored_bytes: self.objects.iter().map(|it| it.index.end).sum(),
            max_timestamp_ms: self.objects.iter().map(|it| it.max_timestamp_ms).max()?,
        })
    }

    /// Encodes the manifest.
    pub fn encode(&self) -> Bytes {
        codec::encode(VERSION, self)
    }

    /// Decodes [`Manifest::encode`]. The caller has checked the hash, so the size needs no limit.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode("manifest", VERSION, bytes.len(), bytes)
    }
}

impl ObjectIndex {
    /// The position of the first block that ends after `offset`.
    pub fn position(&self, offset: Offset) -> usize {
        self.0.partition_point(|it| it.offsets.end <= offset)
    }

    /// Encodes the index.
    pub fn encode(&self) -> Bytes {
        codec::encode(VERSION, self)
    }

    /// Decodes [`ObjectIndex::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode("index of an object", VERSION, bytes.len(), bytes)
    }
}
