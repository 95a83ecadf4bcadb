//! The committed offsets of Kafka's consumer groups: exports and imports.
//!
//! They are read before the ends of the logs, like the positions of subscriptions, so that a copy has every message
//! that an offset counts as consumed.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use quorate_model::coordinator::Groups;
use quorate_model::limits::IMPORT_OFFSETS_MAX;
use quorate_model::{PartitionId, TopicId};
use quorate_proto::v1::{ExportGroupOffsetsRequest, ExportedGroupOffsets, ExportedOffset, ImportGroupOffsetsRequest};

use crate::cluster::Cluster;
use crate::{Result, each, each_up_to};

/// Coordinators that are read at the same time. Each one without a leader takes a whole timeout.
const COORDINATORS_AT_ONCE: usize = 16;

/// Committed offsets, by consumer group and partition.
#[derive(Clone, Default)]
pub(crate) struct GroupOffsets(pub(crate) BTreeMap<String, BTreeMap<PartitionId, ExportedOffset>>);

/// The offsets of each coordinator, or why they couldn't be read.
pub(crate) type ByCoordinator = BTreeMap<u32, Result<GroupOffsets>>;

impl GroupOffsets {
    pub(crate) fn of(groups: &Groups) -> Self {
        let mut all = Self::default();
        for (name, group) in groups.iter().filter(|(_, group)| !group.offsets.is_empty()) {
            let offsets = group.offsets.iter().map(|(id, it)| ExportedOffset {
                topic_id: id.topic.get(),
                partition: id.index,
                offset: it.offset,
                metadata: it.metadata.clone(),
            });
            all.add(ExportedGroupOffsets { group: name.to_owned(), offsets: offsets.collect() });
        }
        all
    }

    fn add(&mut self, ExportedGroupOffsets { group, offsets }: ExportedGroupOffsets) {
        let keyed = offsets.into_iter().map(|it| (PartitionId::new(TopicId::new(it.topic_id), it.partition), it));
        self.0.entry(group).or_default().extend(keyed);
    }

    /// Encodes the offsets as length-delimited [`ExportedGroupOffsets`].
    pub(crate) fn encode(&self) -> Bytes {
        let encoded = self.0.iter().flat_map(|(group, offsets)| {
            let offsets = offsets.values().cloned().collect();
            ExportedGroupOffsets { group: group.clone(), offsets }.encode_length_delimited_to_vec()
        });
        encoded.collect()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Result<Self, prost::DecodeError> {
        let mut all = Self::default();
        while !bytes.is_empty() {
            all.add(ExportedGroupOffsets::decode_length_delimited(&mut bytes)?);
        }
        Ok(all)
    }

    /// The topic of each offset.
    pub(crate) fn topics(&self) -> impl Iterator<Item = TopicId> {
        self.0.values().flat_map(BTreeMap::keys).map(|partition| partition.topic)
    }

    /// Keeps the offsets in the partitions of `ends`, and lowers each to the end of its partition's copy. A consumer
    /// whose offset lies beyond that end would reset, or skip new messages.
    pub(crate) fn within(mut self, ends: &BTreeMap<PartitionId, u64>) -> Self {
        for offsets in self.0.values_mut() {
            offsets.retain(|partition, it| {
                let Some(end) = ends.get(partition) else { return false };
                it.offset = it.offset.min(i64::try_from(*end).unwrap_or(i64::MAX));
                true
            });
        }
        self.0.retain(|_, offsets| !offsets.is_empty());
        self
    }

    /// Returns the offsets that `other` lacks, or that differ from those in `other` according to `is_same`.
    pub(crate) fn without(&self, other: &Self, is_same: impl Fn(&ExportedOffset, &ExportedOffset) -> bool) -> Self {
        let mut rest = self.clone();
        for (group, offsets) in &mut rest.0 {
            let others = other.0.get(group);
            offsets
                .retain(|partition, it| !others.and_then(|all| all.get(partition)).is_some_and(|own| is_same(it, own)));
        }
        rest.0.retain(|_, offsets| !offsets.is_empty());
        rest
    }

    /// Splits the offsets into parts that each belong to one consumer group, and fit into one request.
    fn parts(&self) -> Vec<(String, Vec<ExportedOffset>)> {
        let mut parts = Vec::new();
        for (group, offsets) in &self.0 {
            let offsets: Vec<_> = offsets.values().cloned().collect();
            parts.extend(offsets.chunks(IMPORT_OFFSETS_MAX).map(|part| (group.clone(), part.to_vec())));
        }
        parts
    }
}

impl Cluster {
    /// Reads the offsets of all coordinators.
    pub(crate) async fn group_offsets(&self) -> Result<ByCoordinator> {
        let count = self.archive().export_group_offsets(ExportGroupOffsetsRequest::default()).await?.coordinators;
        let read = (0..count).map(async |index| Ok((index, self.isolate(self.offsets_at(index).await).await?)));
        Ok(each_up_to(COORDINATORS_AT_ONCE, read).await?.into_iter().collect())
    }

    async fn offsets_at(&self, coordinator: u32) -> Result<GroupOffsets> {
        let mut request = ExportGroupOffsetsRequest { coordinator: Some(coordinator), ..Default::default() };
        let mut all = GroupOffsets::default();
        loop {
            let page = self.archive().export_group_offsets(request.clone()).await?;
            let last = page.groups.last().and_then(|it| Some((&it.group, it.offsets.last()?))).filter(|_| page.more);
            let has_more = last.is_some();
            if let Some((group, offset)) = last {
                request.after_group.clone_from(group);
                request.after_topic_id = offset.topic_id;
                request.after_partition = offset.partition;
            }
            page.groups.into_iter().for_each(|group| all.add(group));
            if !has_more {
                return Ok(all);
            }
        }
    }

    /// Sets and removes offsets in topics that are being imported.
    pub(crate) async fn import_group_offsets(&self, set: &GroupOffsets, removed: &GroupOffsets) -> Result<()> {
        let request = |group, offsets, removed| ImportGroupOffsetsRequest { group, offsets, removed };
        let sets = set.parts().into_iter().map(|(group, part)| request(group, part, Vec::new()));
        let removals = removed.parts().into_iter().map(|(group, part)| request(group, Vec::new(), part));
        let requests: Vec<_> = sets.chain(removals).collect();
        let imports = requests.into_iter().map(async |it| Ok(self.archive().import_group_offsets(it).await?));
        each(imports).await.map(drop)
    }
}
