//! Writes a backup from the logs in data directories, for a cluster that has lost its majority
//! (docs/design/recovery.md).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use quorate_model::RecordBatch;
use quorate_model::coordinator::{GROUPS_TOPIC, Groups};
use quorate_model::inventory::{self, Method};
use quorate_model::partition::import::{ImportedBatch, LogPart, Positions};
use quorate_model::{ClusterMap, GroupId, PartitionId, TopicName};
use quorate_proto::v1::ExportedBatch;
use serde::Serialize;

use crate::access::AccessSummary;
use crate::backup::{Incomplete, Summary};
use crate::cluster::groups;
use crate::group_offsets::{ByCoordinator, GroupOffsets};
use crate::original::Original;
use crate::run::groups::Coordinator;
use crate::run::{DATA, Partition, Run, Stale, marks};
use crate::segments::SegmentWriter;
use crate::{Error, Result, Store, blocks};

/// The surviving log of a partition.
pub trait Log {
    /// Reads the next batches; `None` at the end of the log, or at damage.
    fn next_batches(&mut self) -> impl Future<Output = Option<Vec<LogPart>>>;

    /// The oldest offset that retention had kept, as of the batches that were read.
    fn start(&self) -> u64;

    /// The state after the batches that were read.
    fn state(&self) -> LogState;

    /// The consumer groups as of the batches that were read, if the partition is a coordinator's.
    fn groups(&self) -> &Groups;
}

/// The state of a partition at the end of its surviving log.
pub struct LogState {
    /// The offset that the next record would have got.
    pub append_offset: u64,
    /// Kafka's `DeleteRecords` has removed the messages before this offset.
    pub removed_before: u64,
    /// Messages before this offset are known to be committed.
    pub committed_end: u64,
    /// Subscriptions, deletions, pending transactions, and the end of the log.
    pub positions: Positions,
    /// From the first to the last record of each open Kafka transaction. `positions` has its records as deleted.
    pub open_transactions: Vec<Range<u64>>,
    /// The error that ended the log early.
    pub damage: Option<String>,
}

/// The result of [`create`].
#[derive(Debug, Serialize)]
pub struct Salvaged {
    /// The new run.
    #[serde(flatten)]
    pub run: Summary,
    /// Partitions that no directory holds, or whose log is damaged.
    pub incomplete: Vec<Incomplete>,
    /// Messages in the backup whose publishers may or may not have received an acknowledgement.
    pub uncertain: Vec<Uncertain>,
    /// Kafka transactions whose outcome a log lacks. Their records are left out, although they may have been committed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub open_transactions: Vec<Uncertain>,
    /// The kinds of state that the run doesn't have.
    pub left_out: Vec<&'static str>,
}

/// Offsets of a log that its replica didn't know to be committed.
#[derive(Debug, Serialize)]
pub struct Uncertain {
    /// The topic.
    pub topic: TopicName,
    /// The partition's index.
    pub partition: u32,
    /// The messages.
    pub offsets: Range<u64>,
}

/// Writes the first run of a backup. `open` returns a partition's log, or why there is none.
///
/// # Errors
/// If the store fails or already holds a backup.
pub async fn create<L: Log>(
    store: &Store,
    map: &ClusterMap,
    with_access: bool,
    open: impl AsyncFn(PartitionId, GroupId) -> Result<L, String>,
) -> Result<Salvaged> {
    // A salvage never shares a location with a backup. A later run would reuse the salvaged files, whose messages the
    // cluster may never commit.
    if !Run::list(store).await?.is_empty() {
        return Err(Error::Refused(format!("{} holds a backup already; choose a new location", store.location)));
    }
    if map.id.is_none() {
        return Err(Error::Refused("the cluster has no id: its version has no backups".to_owned()));
    }

    let access =
        AccessSummary { mode: map.access.mode.to_string(), rules: map.access.rules(), is_included: with_access };
    let exported = map.encode_for_export(with_access);
    let owners = map.owners_for_export();
    let mut map = ClusterMap::decode(&exported)?.with_supplement(map.supplement());
    map.exported_owners = Some(Arc::new(owners));
    let map = Arc::new(map);

    let originals: Vec<_> = Original::all(&map, None).into_iter().filter(|it| !it.is_partial()).collect();
    let mut partitions = BTreeMap::new();
    let mut uncertain = Vec::new();
    let mut time_ms = 0;
    let mut open_transactions = Vec::new();
    for original in &originals {
        time_ms = time_ms.max(original.topic.created_ms);
        for ((id, _), group) in original.topic.partition_ids().zip(groups(&original.topic)) {
            let partition = match open(id, group).await {
                Ok(log) => {
                    let (partition, committed_end, open) = copy(store, id, group, log, &mut time_ms).await?;
                    let listed = |offsets| Uncertain { topic: original.name.clone(), partition: id.index, offsets };
                    open_transactions.extend(open.into_iter().map(listed));
                    let offsets = committed_end.max(partition.start)..partition.end;
                    if !offsets.is_empty() {
                        uncertain.push(listed(offsets));
                    }
                    partition
                }
                Err(why) => Partition::missing(store, &map, id, group, why).await?,
            };
            partitions.insert(group, partition);
        }
    }

    marks::hold_back(store, &originals, &mut partitions, None).await?;
    let mut run = Run::new(&map, store.put(&format!("{DATA}/map"), exported).await?, time_ms, partitions);
    run.coordinators = coordinators(store, &map, open).await?;
    run.access = Some(access);
    run.save(store).await?;

    let left_out = inventory::left_out(Method::Salvage, if with_access { &["--with-access"] } else { &[] });
    Ok(Salvaged { run: Summary::from(&run), incomplete: run.incomplete(&map), uncertain, open_transactions, left_out })
}

/// Stores the committed offsets at the end of each coordinator's log, or at its first damaged entry.
async fn coordinators<L: Log>(
    store: &Store,
    map: &ClusterMap,
    open: impl AsyncFn(PartitionId, GroupId) -> Result<L, String>,
) -> Result<BTreeMap<u32, Coordinator>> {
    let mut all = ByCoordinator::new();
    let mut damaged = BTreeMap::new();
    for (id, partition) in map.topic(GROUPS_TOPIC).into_iter().flat_map(|topic| topic.partition_ids()) {
        let reading = async {
            let mut log = open(id, partition.group).await?;
            while log.next_batches().await.is_some() {}
            damaged.extend(log.state().damage.map(|why| (id.index, why)));
            Ok(GroupOffsets::of(log.groups()))
        };
        all.insert(id.index, reading.await.map_err(Error::Source));
    }
    let mut coordinators = Coordinator::store_all(store, all, None, &BTreeSet::new()).await?;
    for (index, why) in damaged {
        let why = format!("the commits from a damaged entry on; the earlier offsets are kept: {why}");
        coordinators.entry(index).and_modify(|it| it.stale = Some(Stale { as_of_ms: None, why }));
    }
    Ok(coordinators)
}

/// Copies one log, and raises `time_ms` to the time of its last append. Returns the partition's entry, the offset up to
/// which its messages are known to be committed, and the offsets of its open Kafka transactions.
async fn copy(
    store: &Store,
    id: PartitionId,
    group: GroupId,
    mut log: impl Log,
    time_ms: &mut u64,
) -> Result<(Partition, u64, Vec<Range<u64>>)> {
    let mut writer = SegmentWriter::new(store, group, id, Vec::new(), 0);
    let mut newest_ms = None;
    while let Some(batches) = log.next_batches().await {
        for part in batches {
            let exported = match part {
                LogPart::Block(block) => blocks::exported(&block, writer.cursor.released_ms),
                LogPart::Batch(ImportedBatch { base_offset, appended_ms, released_ms, batch, .. }) => {
                    let base_offset = base_offset.get();
                    let (batch, publishers) = RecordBatch::split_stored(batch);
                    ExportedBatch { base_offset, appended_ms, released_ms, batch, publishers, ..Default::default() }
                }
            };
            if exported.base_offset != writer.cursor.offset && exported.base_offset <= log.start() {
                writer.restart_at(exported.base_offset);
            }
            writer.skip_to(exported.base_offset);
            let times = blocks::batches(&exported).map(|it| it.appended_ms).chain([exported.appended_ms]);
            newest_ms = newest_ms.max(times.max());
            writer.push(&exported).await?;
        }
    }

    *time_ms = newest_ms.unwrap_or_default().max(*time_ms);
    let LogState { append_offset, removed_before, committed_end, positions, open_transactions, damage } = log.state();
    let start = log.start();
    let end = positions.end.get();
    writer.skip_to(end);
    let mut segments = writer.finish().await?;
    segments.retain(|it| it.end > start);

    let (positions, jobs, schedule_details) = crate::run::split_positions(positions);
    let positions = store.put(&format!("{DATA}/{group}/positions"), positions).await?;
    let stale = damage.map(|why| Stale { as_of_ms: newest_ms, why });
    let append_offset = if append_offset > end { append_offset } else { 0 };
    let partition = Partition {
        stale,
        jobs,
        schedule_details,
        append_offset,
        removed_before,
        ..Partition::new(id, start..end, positions, segments)
    };
    Ok((partition, committed_end, open_transactions))
}
