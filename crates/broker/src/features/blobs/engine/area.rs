//! [`Area`]: one cluster's objects in the store.
//!
//! ```text
//! CLUSTER/files/TOPIC/TOKEN/…              the objects of one blob
//! CLUSTER/sha256/TOPIC/SHA256/TOKEN.SIZE   empty; finds a blob by its content
//! CLUSTER/topics/TOPIC                     empty; the topic's messages may name blobs
//! CLUSTER/markers/NODE.KEY                 empty; see `markers`
//! CLUSTER/references/TOPIC.PARTITION       the blobs that a large log names up to an offset; only saves reading it
//! ```
//!
//! The files include the cluster's copies of imported blobs. With a master key, SHA256 is a keyed hash of the content's
//! hash, so that a name doesn't reveal the content.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_model::blob::{BlobId, BlobReference};
use quorate_model::{ClusterId, NodeId, PartitionId, TopicId};

use super::file::BlobFile;
use crate::platform::error::ApiError;
use crate::platform::objects::markers::Markers;
use crate::platform::objects::{Store, cipher};
use crate::platform::settings::StoredObject;

/// The objects of every blob, finished or not.
pub(crate) type Inventory = BTreeMap<BlobId, Vec<StoredObject>>;

/// An empty object whose name leads from the hash of a content to a blob with that content.
pub(crate) struct IndexEntry {
    pub(crate) id: BlobId,
    size: u64,
    name: String,
}

/// One cluster's objects. Objects with unknown names are ignored.
#[derive(Clone)]
pub(crate) struct Area {
    pub(crate) store: Store,
    pub(crate) cluster: ClusterId,
}

impl Area {
    pub(super) fn new(store: Store, cluster: ClusterId) -> Self {
        Self { store, cluster }
    }

    /// See [`Store::update_markers`].
    pub(crate) async fn update_markers(&self, node: NodeId) -> Result<Markers, ApiError> {
        self.store.update_markers(&self.cluster.to_string(), node).await
    }

    pub(crate) fn file(&self, id: BlobId) -> BlobFile {
        BlobFile::new(self.store.clone(), format!("{}/files/{}/{:032x}", self.cluster, id.topic, id.token))
    }

    /// Finds a topic's blob with this content, and renews it. The clean-up then keeps it for the grace period.
    pub(crate) async fn reuse(&self, topic: TopicId, sha256: &str) -> Result<Option<BlobReference>, ApiError> {
        for object in self.store.list(&self.index_directory(topic, sha256)).await? {
            let Some(IndexEntry { id, size, .. }) = self.parse_index_entry(object.name) else { continue };
            if self.file(id).renew(size).await? {
                return Ok(Some(BlobReference { id, sha256: sha256.to_owned(), size }));
            }
        }
        Ok(None)
    }

    /// Makes a complete blob available to [`Area::reuse`].
    pub(super) async fn add_to_index(&self, blob: &BlobReference) -> Result<(), ApiError> {
        self.store.put(&self.index_entry(blob), Bytes::new()).await
    }

    pub(crate) async fn remove_from_index(&self, entry: &IndexEntry) -> Result<(), ApiError> {
        self.store.delete(&entry.name).await
    }

    pub(crate) async fn index(&self) -> Result<Vec<IndexEntry>, ApiError> {
        let objects = self.store.list(&format!("{}/sha256", self.cluster)).await?;
        Ok(objects.into_iter().filter_map(|object| self.parse_index_entry(object.name)).collect())
    }

    pub(crate) async fn inventory(&self) -> Result<Inventory, ApiError> {
        let mut inventory = Inventory::new();
        for object in self.store.list(&format!("{}/files", self.cluster)).await? {
            let id = match object.name.split('/').collect::<Vec<_>>()[..] {
                [_, _, topic, token, _] => self.parse_id(topic, token),
                _ => None,
            };
            if let Some(id) = id {
                inventory.entry(id).or_default().push(object);
            }
        }
        Ok(inventory)
    }

    pub(super) async fn register(&self, topic: TopicId) -> Result<(), ApiError> {
        self.store.put(&format!("{}/topics/{topic}", self.cluster), Bytes::new()).await
    }

    pub(crate) async fn unregister(&self, topic: TopicId) -> Result<(), ApiError> {
        self.store.delete(&format!("{}/topics/{topic}", self.cluster)).await
    }

    pub(crate) async fn registered(&self) -> Result<BTreeSet<TopicId>, ApiError> {
        let objects = self.store.list(&format!("{}/topics", self.cluster)).await?;
        Ok(objects.iter().filter_map(|object| object.name.rsplit('/').next()?.parse().ok()).map(TopicId::new).collect())
    }

    pub(crate) async fn references(&self, partition: PartitionId) -> Result<Option<Bytes>, ApiError> {
        self.store.get(&self.references_name(partition)).await
    }

    pub(crate) async fn save_references(&self, partition: PartitionId, content: Bytes) -> Result<(), ApiError> {
        self.store.put(&self.references_name(partition), content).await
    }

    pub(crate) async fn delete_references_unless(&self, exists: impl Fn(PartitionId) -> bool) -> Result<(), ApiError> {
        let partition_of = |name: &str| {
            let (topic, index) = name.rsplit('/').next()?.split_once('.')?;
            Some(PartitionId::new(TopicId::new(topic.parse().ok()?), index.parse().ok()?))
        };
        for object in self.store.list(&format!("{}/references", self.cluster)).await? {
            if partition_of(&object.name).is_some_and(|partition| !exists(partition)) {
                self.store.delete(&object.name).await?;
            }
        }
        Ok(())
    }

    fn references_name(&self, partition: PartitionId) -> String {
        format!("{}/references/{}.{}", self.cluster, partition.topic, partition.index)
    }

    fn index_directory(&self, topic: TopicId, sha256: &str) -> String {
        let name =
            self.store.keys().as_ref().map_or_else(|| sha256.to_owned(), |keys| cipher::index_name(keys, sha256));
        format!("{}/sha256/{topic}/{name}", self.cluster)
    }

    fn index_entry(&self, BlobReference { id, sha256, size }: &BlobReference) -> String {
        format!("{}/{:032x}.{size}", self.index_directory(id.topic, sha256), id.token)
    }

    fn parse_index_entry(&self, name: String) -> Option<IndexEntry> {
        let [_, _, topic, _, entry] = name.split('/').collect::<Vec<_>>()[..] else { return None };
        let (token, size) = entry.split_once('.')?;
        Some(IndexEntry { id: self.parse_id(topic, token)?, size: size.parse().ok()?, name })
    }

    fn parse_id(&self, topic: &str, token: &str) -> Option<BlobId> {
        BlobId::parse(&format!("{}-{topic}-{token}", self.cluster))
    }
}
