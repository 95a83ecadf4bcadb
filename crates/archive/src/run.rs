//! The format of a backup (docs/internals/data-layout.md). A run lists every file that it needs, and is written after
//! them.

pub(crate) mod blobs;
pub(crate) mod groups;
pub(crate) mod marks;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use prost::Message;
use quorate_model::meta::maps::SharedMap;
use quorate_model::meta::{ExportedOwners, LaterSettings, Level5Settings};
use quorate_model::partition::import::{JobPositions, Positions};
use quorate_model::partition::schedules::DetailsBySchedule;
use quorate_model::{ClusterId, ClusterMap, GroupId, MapSupplement, PartitionId, RecordBatch, TopicName};
use quorate_proto::v1::ExportedBatch;
use serde::{Deserialize, Serialize};

use crate::access::AccessSummary;
use crate::backup::Incomplete;
use crate::cluster::Cursor;
use crate::{Error, Result, Store, blocks};

/// The oldest format of a run.
const FIRST_FORMAT: u32 = 1;
/// The format of new runs. It adds gaps, blocks, blobs, queues and stopped subscriptions.
const FORMAT: u32 = 2;
/// The directory of the files that runs list.
pub(crate) const DATA: &str = "data";
pub(crate) const RUNS: &str = "runs";

#[derive(Serialize, Deserialize)]
pub(crate) struct Run {
    format: u32,
    pub(crate) cluster: ClusterId,
    /// Nothing in the run is newer than this, by the cluster's clock.
    pub(crate) time_ms: u64,
    /// The file with the cluster map.
    pub(crate) map: String,
    pub(crate) partitions: BTreeMap<GroupId, Partition>,
    /// The state of access control. `None`: an older version wrote the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) access: Option<AccessSummary>,
    /// The topics' deduplication windows. They and the following settings aren't in the file with the map.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) deduplication_windows: quorate_model::meta::deduplication::DeduplicationWindows,
    /// Pauses, circuit breakers and push destinations.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) delivery_controls: quorate_model::meta::details::Controls,
    /// The settings of subscriptions that the cluster map stores by number, such as rate limits.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub(crate) subscription_settings: quorate_model::meta::numbered::SettingsBySubscription,
    /// The topics' Kafka settings, and the real names of the topics that have an alias in the file with the map.
    #[serde(default, skip_serializing_if = "quorate_model::meta::kafka_export::KafkaTopics::is_empty")]
    pub(crate) kafka_topics: quorate_model::meta::kafka_export::KafkaTopics,
    /// The settings of queues and of compaction.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub(crate) cleanup: quorate_model::meta::cleanup::CleanupByTopic,
    /// The settings that feature level 5 has added.
    #[serde(default, skip_serializing_if = "Level5Settings::is_empty")]
    level_5_settings: Level5Settings,
    /// All later settings, in base64.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    later_settings: String,
    /// The committed offsets of consumer groups, by coordinator.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) coordinators: BTreeMap<u32, groups::Coordinator>,
    /// The owners of subscriptions. `None`: an older version wrote the run, or exported the map.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) owners: Option<Arc<ExportedOwners>>,
    /// Whether the run has the cluster's blobs, if there were any.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) has_blobs: bool,
    /// The subscriptions whose push secrets the cluster has hidden. `None`: an older version wrote the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) hidden_push_secrets: Option<Arc<std::collections::BTreeSet<String>>>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Partition {
    pub(crate) id: PartitionId,
    pub(crate) start: u64,
    pub(crate) end: u64,
    /// The file with the positions.
    pub(crate) positions: String,
    /// The handled messages of a queue, in base64. They aren't in the file with the positions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) jobs: Option<String>,
    /// The details of the schedules' progress.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) schedule_details: DetailsBySchedule,
    /// The files with the messages. They are consecutive up to `end`, and the first may begin before `start`.
    pub(crate) segments: Vec<Segment>,
    /// Set if the partition couldn't be read up to the time of the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) stale: Option<Stale>,
    /// The offset that the source's next record would have got, if that lies beyond `end`; otherwise 0. It does if a
    /// restore or promotion has left offsets unused at the end of the source's log.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) append_offset: u64,
    /// Kafka's `DeleteRecords` had removed the messages before this offset.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) removed_before: u64,
    /// The offset of the first record of an open Kafka transaction. The transaction's records are gaps in this run, so
    /// the next run copies again from this offset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) open_from: Option<u64>,
    /// The generation of the log when the run began: a number that changes with every rewrite of the log, such as a
    /// compaction. The files of another generation aren't reused.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) generation: u64,
    /// The source had compacted up to this offset. Before it, the files may lack records whose keys have later records.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) compacted_offset: u64,
    /// The compacted offset when the run began, if a compaction has finished during it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) first_compacted_offset: Option<u64>,
    /// The number of rewrites in which the source had erased deleted messages. The positions have the offsets that the
    /// last of those rewrites erased, but not those of earlier ones.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) freeing_rounds: u64,
    /// The files have no message that was deleted before this erasure; 0: none, or unknown.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) erasure: u64,
    /// Whether that erasure may have left values that later records of their keys have replaced.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) keeps_replaced: bool,
    /// Whether retention or compaction removed messages that the positions need, before they were copied.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) overtaken: bool,
    /// Whether the messages were searched for blobs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_scanned: bool,
    /// The file with the list of blobs; `None`: none were found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) blobs: Option<String>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Stale {
    /// The time of the state that the run has instead; `None`: it has nothing of the partition.
    pub(crate) as_of_ms: Option<u64>,
    pub(crate) why: String,
}

/// A file of length-delimited [`ExportedBatch`]es.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(crate) file: String,
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) bytes: u64,
    /// The `released_ms` of the segment's last batch: the time after which that batch's delayed messages become due,
    /// even if their delivery time is earlier.
    pub(crate) released_ms: u64,
    /// The offsets of gaps and placeholders.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) gaps: Vec<Range<u64>>,
    /// The offsets without records in its blocks; `None`: it has no block.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) removed: Option<u64>,
}

impl Run {
    /// A run without consumer groups, blobs and access control. `file` holds the exported form of `map`.
    pub(crate) fn new(map: &ClusterMap, file: String, time_ms: u64, partitions: BTreeMap<GroupId, Partition>) -> Self {
        let MapSupplement {
            deduplication_windows,
            delivery_controls,
            kafka_topics,
            subscription_settings,
            cleanup,
            level_5,
            later,
        } = map.supplement();

        Self {
            format: FORMAT,
            cluster: map.id.unwrap_or_default(),
            time_ms,
            map: file,
            partitions,
            access: None,
            deduplication_windows,
            delivery_controls,
            subscription_settings,
            kafka_topics,
            cleanup,
            level_5_settings: level_5,
            later_settings: BASE64_STANDARD.encode(later.encode()),
            coordinators: BTreeMap::new(),
            owners: map.exported_owners.clone(),
            has_blobs: false,
            hidden_push_secrets: Some(Arc::default()),
        }
    }

    /// Time and file of each run, the oldest first.
    pub(crate) async fn list(store: &Store) -> Result<Vec<(u64, String)>> {
        store.list_by_time(RUNS).await
    }

    /// Like [`Run::list`], but fails if there is none.
    pub(crate) async fn list_some(store: &Store) -> Result<Vec<(u64, String)>> {
        let none = || Error::Refused(format!("{} holds no backup; `quorate backup create` makes one", store.location));
        Some(Self::list(store).await?).filter(|runs| !runs.is_empty()).ok_or_else(none)
    }

    pub(crate) async fn load(store: &Store, file: &str) -> Result<Self> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let content = store.get(file).await?;
        let Head { format } = serde_json::from_slice(&content).map_err(|error| Error::damaged(file, &error))?;
        if !(FIRST_FORMAT..=FORMAT).contains(&format) {
            return Err(Error::Refused(format!(
                "{file} has format {format}, and this version reads up to {FORMAT}; use a newer one"
            )));
        }
        serde_json::from_slice(&content).map_err(|error| Error::damaged(file, &error))
    }

    /// Stores the run, and returns its file.
    pub(crate) async fn save(&self, store: &Store) -> Result<String> {
        let content = serde_json::to_vec(self).expect("all keys are numbers or text");
        store.put(&format!("{RUNS}/{:015}", self.time_ms), content.into()).await
    }

    /// The files that the run names itself. The files with the blobs are named in its lists of blobs instead.
    pub(crate) fn files(&self) -> impl Iterator<Item = &String> {
        let offsets = self.coordinators.values().filter_map(|it| it.file.as_ref());
        self.partitions.values().flat_map(Partition::files).chain(offsets).chain([&self.map])
    }

    /// Whether a command line from before 0.4.0 wrote the run. Every later version sets `hidden_push_secrets`, and asks
    /// for the record of handled jobs.
    pub(crate) fn is_of_older_command(&self) -> bool {
        self.hidden_push_secrets.is_none()
    }

    /// The last erasure that every partition includes; 0: none, or unknown.
    pub(crate) fn erasure(&self) -> u64 {
        let is_missing = |it: &Partition| it.stale.as_ref().is_some_and(|stale| stale.as_of_ms.is_none());
        self.partitions.values().filter(|it| !is_missing(it)).map(|it| it.erasure).min().unwrap_or(0)
    }

    /// The [overtaken](Partition::overtaken) partitions, as `TOPIC/INDEX`.
    pub(crate) fn overtaken(&self, map: &ClusterMap) -> Vec<String> {
        let ids = self.partitions.values().filter(|it| it.overtaken).map(|it| it.id);
        ids.filter_map(|id| Some(format!("{}/{}", map.topic_by_id(id.topic)?.name, id.index))).collect()
    }

    pub(crate) fn incomplete(&self, map: &ClusterMap) -> Vec<Incomplete> {
        let partitions = self.partitions.values().filter_map(|it| it.incomplete(&map.topic_by_id(it.id.topic)?.name));
        partitions.chain(self.incomplete_coordinators()).collect()
    }

    pub(crate) async fn map(&self, store: &Store) -> Result<Arc<ClusterMap>> {
        let content = store.get(&self.map).await?;
        let mut map = ClusterMap::decode(&content).map_err(|error| Error::damaged(&self.map, &error))?;
        map.exported_owners.clone_from(&self.owners);
        let later = BASE64_STANDARD.decode(&self.later_settings).map_err(|error| Error::damaged(&self.map, &error))?;
        let later = LaterSettings::decode(&later).map_err(|error| Error::damaged(&self.map, &error))?;
        Ok(Arc::new(map.with_supplement(MapSupplement {
            deduplication_windows: self.deduplication_windows.clone(),
            delivery_controls: self.delivery_controls.clone(),
            subscription_settings: self.subscription_settings.clone(),
            kafka_topics: self.kafka_topics.clone(),
            cleanup: self.cleanup.clone(),
            level_5: self.level_5_settings.clone(),
            later,
        })))
    }
}

impl Partition {
    pub(crate) fn new(id: PartitionId, offsets: Range<u64>, positions: String, segments: Vec<Segment>) -> Self {
        Self {
            id,
            start: offsets.start,
            end: offsets.end,
            positions,
            jobs: None,
            schedule_details: DetailsBySchedule::new(),
            segments,
            stale: None,
            append_offset: 0,
            removed_before: 0,
            open_from: None,
            generation: 0,
            compacted_offset: 0,
            first_compacted_offset: None,
            freeing_rounds: 0,
            keeps_replaced: false,
            erasure: 0,
            overtaken: false,
            is_scanned: false,
            blobs: None,
        }
    }

    /// The offset after all offsets that the source had used or skipped.
    pub(crate) fn used_end(&self) -> u64 {
        self.end.max(self.append_offset)
    }

    /// Whether the segment reaches into a Kafka transaction that was open, so that a later run may have other messages
    /// at its offsets.
    pub(crate) fn is_provisional(&self, segment: &Segment) -> bool {
        self.open_from.is_some_and(|offset| segment.end > offset)
    }

    /// The entry of a partition of which nothing could be read. Its empty log starts where the subscriptions do, so
    /// that they skip no new messages after a restore.
    pub(crate) async fn missing(
        store: &Store,
        map: &ClusterMap,
        id: PartitionId,
        group: GroupId,
        why: String,
    ) -> Result<Self> {
        let start = map.subscriptions_of(id.topic).iter().map(|it| it.start_of(id.index).get()).max().unwrap_or(0);
        let positions = store.put(&format!("{DATA}/{group}/positions"), Positions::default().encode()).await?;
        Ok(Self { stale: Some(Stale { as_of_ms: None, why }), ..Self::new(id, start..start, positions, Vec::new()) })
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &String> {
        self.segments.iter().map(|it| &it.file).chain([&self.positions]).chain(&self.blobs)
    }

    /// Counts the messages, without gaps.
    pub(crate) fn messages(&self) -> u64 {
        let gaps = self.segments.iter().flat_map(|it| &it.gaps);
        let skipped: u64 = gaps.map(|gap| gap.end.saturating_sub(gap.start.max(self.start))).sum();
        self.end
            .saturating_sub(self.start)
            .saturating_sub(skipped + self.segments.iter().filter_map(|it| it.removed).sum::<u64>())
    }

    pub(crate) fn incomplete(&self, topic: &TopicName) -> Option<Incomplete> {
        let Stale { as_of_ms, why } = self.stale.clone()?;
        Some(Incomplete { topic: topic.clone(), partition: self.id.index, as_of_ms, why })
    }

    pub(crate) async fn positions(&self, store: &Store) -> Result<Positions> {
        let damaged = |error: &dyn Display| Error::damaged(&self.positions, &error);
        let mut positions = Positions::decode(&store.get(&self.positions).await?).map_err(|error| damaged(&error))?;
        if let Some(jobs) = &self.jobs {
            let jobs = BASE64_STANDARD.decode(jobs).map_err(|error| damaged(&error))?;
            positions.set_jobs(JobPositions::decode(&jobs).map_err(|error| damaged(&error))?);
        }
        positions.schedule_details.clone_from(&self.schedule_details);
        Ok(positions)
    }
}

/// Splits positions into the content of their file, [`Partition::jobs`] and [`Partition::schedule_details`].
pub(crate) fn split_positions(mut positions: Positions) -> (Bytes, Option<String>, DetailsBySchedule) {
    let jobs = positions.take_jobs().map(|jobs| BASE64_STANDARD.encode(jobs.encode()));
    let schedule_details = std::mem::take(&mut positions.schedule_details);
    (positions.encode(), jobs, schedule_details)
}

impl Segment {
    /// Reads the batches, and checks their checksums and offsets.
    pub(crate) async fn batches(&self, store: &Store, partition: PartitionId) -> Result<Vec<ExportedBatch>> {
        let mut content = store.get(&self.file).await?;
        let mut batches = Vec::new();
        let mut next = self.start;
        while next < self.end {
            let batch = ExportedBatch::decode_length_delimited(&mut content)
                .map_err(|error| Error::damaged(&self.file, &error))?;
            if blocks::is_block(&batch) {
                blocks::decode(&batch, partition).map_err(|why| Error::damaged(&self.file, &why))?;
            } else if batch.gap_offsets == 0 {
                let checked = RecordBatch::decode(batch.batch.clone(), partition);
                checked.map_err(|error| Error::damaged(&self.file, &error))?;
            }
            if batch.base_offset != next {
                return Err(Error::damaged(&self.file, &format!("offset {next} is missing")));
            }
            next = Cursor::after(&batch).offset;
            batches.push(batch);
        }
        Ok(batches)
    }
}
