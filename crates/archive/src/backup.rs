//! Creates, lists, verifies and prunes backups. A backup consists of runs, each a restorable point in time.

mod deleting;
mod maintenance;
mod source_cut;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_client::Client;
use quorate_model::inventory::{self, Method, State};
use quorate_model::{ClusterMap, GroupId, TopicId, TopicName};
use quorate_proto::v1::RecordBackupRequest;
use serde::Serialize;

pub use self::maintenance::{Tally, Verified, list, prune, verify};
use self::source_cut::{CUT_ATTEMPTS, OVERTAKEN_ATTEMPTS, SourceCut};
use self::writer::{CopiedBlobs, Writer};
use crate::access::AccessSummary;
use crate::cluster::{Cluster, Exported, secret_warnings};
use crate::cut::{Cut, Failures};
use crate::run::blobs::Content;
use crate::run::groups::Coordinator;
use crate::run::{DATA, Partition, Run, Stale, marks};
use crate::{Error, MissingBlob, Result, Store, authority, each};

/// The options of [`create`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Includes the access mode, grants, quotas and the hashes of keys.
    pub with_access: bool,
    /// Includes the certificate authority, with its private key.
    pub with_ca: bool,
    /// Writes an unencrypted backup of an encrypted cluster.
    pub accept_exposure: bool,
    /// The age from which the cluster reports its last complete backup as late; zero: never. `None`: unchanged.
    pub alert_after: Option<Duration>,
}

/// The summary of a run: one point in time that a backup can restore.
#[derive(Debug, Serialize)]
pub struct Summary {
    /// The time that the run restores, in ms since 1970.
    pub time_ms: u64,
    /// Number of topics.
    pub topics: u64,
    /// Number of messages, including deleted ones that retention hadn't removed.
    pub messages: u64,
    /// Size of the message files, including those shared with other runs.
    pub bytes: u64,
    /// Number of partitions that the run has in an older state, or not at all.
    pub incomplete_partitions: u64,
    /// The run has no message that was deleted before the cluster's erasure with this number; 0: none, or unknown.
    pub erasure: u64,
    /// Number of partitions in which that erasure may have left replaced values.
    pub uncompacted_partitions: u64,
}

/// A partition that couldn't be read up to the time of a run.
#[derive(Debug, Serialize)]
pub struct Incomplete {
    /// The topic.
    pub topic: TopicName,
    /// The partition's index.
    pub partition: u32,
    /// The time of the state that the run has instead, in ms since 1970; `None`: it has no messages of the partition.
    pub as_of_ms: Option<u64>,
    /// The error.
    pub why: String,
}

/// The result of [`create`].
#[derive(Debug, Serialize)]
pub struct Created {
    /// The new run.
    #[serde(flatten)]
    pub run: Summary,
    /// Size of the message files and blobs that this run added.
    pub copied_bytes: u64,
    /// Messages that retention removed before a run could copy them, apart from those of queues and compacted topics.
    pub missed_messages: u64,
    /// Topics that were skipped because they are still being imported and have no complete copy yet.
    pub skipped: Vec<TopicName>,
    /// A warning for each subscription that is copied without its push secrets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hidden_secrets: Vec<String>,
    /// The partitions that couldn't be read.
    pub incomplete: Vec<Incomplete>,
    /// The partitions, as `TOPIC/INDEX`, in which retention or compaction kept removing unsettled messages before they
    /// were copied. Those that a subscription moved to another topic during the run may be in neither.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub overtaken_partitions: Vec<String>,
    /// The damaged run files that are newer than the run on which this run builds.
    pub damaged_runs: Vec<String>,
    /// Why the cluster wasn't informed of the run. Its metrics then show an older one.
    pub unrecorded: Option<String>,
    /// Blobs that messages name, and that the run lacks.
    pub missing_blobs: Vec<MissingBlob>,
    /// Partitions with an open Kafka transaction, whose records the run leaves out.
    pub open_transactions: Vec<OpenTransaction>,
    /// The kinds of state that the run doesn't have.
    pub left_out: Vec<&'static str>,
}

/// A partition with an open Kafka transaction.
#[derive(Debug, Serialize)]
pub struct OpenTransaction {
    /// The topic.
    pub topic: TopicName,
    /// The partition's index.
    pub partition: u32,
    /// The first record that is left out.
    pub offset: u64,
}

impl From<&Run> for Summary {
    fn from(run: &Run) -> Self {
        let partitions = || run.partitions.values();
        Self {
            time_ms: run.time_ms,
            topics: partitions().filter(|it| it.id.index == 0).count() as u64,
            messages: partitions().map(Partition::messages).sum(),
            bytes: partitions().flat_map(|it| &it.segments).map(|it| it.bytes).sum(),
            incomplete_partitions: (partitions().filter(|it| it.stale.is_some()).count()
                + run.incomplete_coordinators().count()) as u64,
            erasure: run.erasure(),
            uncompacted_partitions: partitions().filter(|it| it.keeps_replaced).count() as u64,
        }
    }
}

/// Adds a run with everything that was acknowledged before the call. Copies only what the last run lacks. A partition
/// that can't be read keeps its state of the last run, and is listed in [`Created::incomplete`].
///
/// # Errors
/// If no partition can be read, the store fails or holds the backup of another cluster, or the cluster is encrypted and
/// the store isn't. Earlier runs stay intact.
pub async fn create(client: &Client, store: &Store, options: Options) -> Result<Created> {
    let source = Cluster::new(client);
    let Options { with_access, with_ca, alert_after, .. } = options;
    let ca = if with_ca { Some(source.authority().await?) } else { None };
    let runs = Run::list(store).await?;
    let (last, damaged_runs) = newest_readable(store, &runs).await?;
    let present = store.list(DATA).await?;
    let reusable = last.iter().flat_map(Run::files).filter(|file| present.contains_key(*file)).collect();
    let mut writer = Writer { source, store, present: &present, reusable, blobs: None };

    let mut partitions = BTreeMap::<GroupId, Partition>::new();
    let (source_cut, deleted) = copy_partitions(&mut writer, last.as_ref(), options, &mut partitions).await?;
    let SourceCut { exported, group_offsets, cut, failures, originals, partial } = source_cut;
    let Exported { map, time_ms, hidden_secrets, .. } = exported;
    partitions.retain(|group, _| cut.contains_key(group) && !failures.contains_key(group));
    release_holds(&writer.source, &cut, &partitions).await?;
    let access = writer.source.access().await?;

    add_unreadable_partitions(&writer, last.as_ref(), &map, failures, &mut partitions).await?;
    partitions.retain(|_, it| !deleted.contains(&it.id.topic));
    marks::hold_back(store, &originals, &mut partitions, last.as_ref()).await?;

    let time_ms = cut.values().map(|it| it.time_ms).chain(runs.last().map(|(ms, _)| ms + 1)).fold(time_ms, u64::max);
    let map_file = writer.put(&format!("{DATA}/map"), map.encode_for_export(with_access)).await?;
    let mut run = Run::new(&map, map_file, time_ms, partitions);
    run.coordinators = Coordinator::store_all(store, group_offsets, last.as_ref(), &writer.reusable).await?;
    run.access = access.map(|it| AccessSummary { is_included: with_access, ..it });
    run.has_blobs = true;
    run.hidden_push_secrets = Some(hidden_secrets.clone());

    let missing_blobs = missing_blobs(store, &run, &map).await?;
    if let Some(ca) = &ca {
        authority::save(store, run.time_ms, ca).await?;
    }
    deleting::save_complete(store, &run).await?;

    let summary = Summary::from(&run);
    let record = record_request(&summary, &missing_blobs, alert_after);
    let unrecorded = writer.source.record_backup(record).await.err().map(|error| error.to_string());
    let added = run.partitions.values().flat_map(|it| &it.segments).filter(|it| !writer.reusable.contains(&it.file));
    Ok(Created {
        run: summary,
        copied_bytes: added.map(|it| it.bytes).chain(writer.blobs.iter().map(CopiedBlobs::bytes)).sum(),
        missed_messages: missed_messages(&run, last.as_ref(), &map),
        hidden_secrets: secret_warnings(&hidden_secrets).collect(),
        skipped: partial.into_iter().map(|it| it.name).collect(),
        incomplete: run.incomplete(&map),
        overtaken_partitions: run.overtaken(&map),
        damaged_runs,
        unrecorded,
        missing_blobs,
        open_transactions: open_transactions(&cut, &map),
        left_out: left_out(&run, with_access, with_ca),
    })
}

/// Takes a *cut*, which is the subscriptions' positions and the log end of each partition, and copies the partitions up
/// to those ends, into `partitions`. Repeats that while the source removes messages before they are copied. Returns the
/// last cut, and the topics that were deleted while it was copied.
async fn copy_partitions(
    writer: &mut Writer<'_>,
    last: Option<&Run>,
    options: Options,
    partitions: &mut BTreeMap<GroupId, Partition>,
) -> Result<(SourceCut, BTreeSet<TopicId>)> {
    let mut attempt = 0;
    loop {
        let mut taken = SourceCut::take(&writer.source, options, last, writer.store).await?;
        if taken.exported.has_blob_store {
            writer.blobs.get_or_insert_default();
        }
        let (deleted, outrun) = taken.copy(writer, last, partitions).await?;

        attempt += 1;
        let is_overtaken = attempt <= OVERTAKEN_ATTEMPTS && partitions.values().any(|it| it.overtaken);
        if (outrun.is_empty() && !is_overtaken) || attempt == CUT_ATTEMPTS {
            let why =
                || Error::Source(format!("it has removed messages before they were copied, {CUT_ATTEMPTS} times"));
            taken.failures.extend(outrun.into_iter().map(|group| (group, why())));
            return Ok((taken, deleted));
        }
    }
}

/// Lets the queues among the `copied` partitions free the messages that they have held for this backup.
async fn release_holds(source: &Cluster, cut: &Cut, copied: &BTreeMap<GroupId, Partition>) -> Result<()> {
    let held = cut.iter().filter(|(group, it)| it.needed_offset.is_some() && copied.contains_key(group));
    let releases = held.map(async |(group, _)| {
        source.release(*group).await;
        Ok(())
    });
    each(releases).await.map(drop)
}

/// Adds an entry for each partition that couldn't be read: its state in the `last` run if all of those files still
/// exist, and otherwise an empty log. Fails if no partition at all could be read.
async fn add_unreadable_partitions(
    writer: &Writer<'_>,
    last: Option<&Run>,
    map: &ClusterMap,
    mut failures: Failures,
    partitions: &mut BTreeMap<GroupId, Partition>,
) -> Result<()> {
    if partitions.is_empty()
        && let Some((_, error)) = failures.pop_first()
    {
        return Err(error);
    }

    for (group, error) in failures {
        let Some((id, _)) = map.partition(group) else { continue };
        let why = error.to_string();
        let earlier = last.and_then(|run| run.partitions.get(&group));
        let partition = match earlier.filter(|it| it.files().all(|file| writer.reusable.contains(file))) {
            Some(earlier) => {
                let as_of_ms = earlier.stale.as_ref().map_or(last.map(|it| it.time_ms), |it| it.as_of_ms);
                Partition { stale: Some(Stale { as_of_ms, why }), ..earlier.clone() }
            }
            None => Partition::missing(writer.store, map, id, group, why).await?,
        };
        partitions.insert(group, partition);
    }
    Ok(())
}

/// Builds the report of a run for the cluster's metrics. A partition also counts as incomplete if one of its messages
/// names a blob that the run lacks, unless the source had lost that blob too.
fn record_request(run: &Summary, missing_blobs: &[MissingBlob], alert_after: Option<Duration>) -> RecordBackupRequest {
    let lacking_blobs: BTreeSet<_> =
        missing_blobs.iter().filter(|it| !it.was_lost).map(|it| (&it.topic, it.partition)).collect();
    RecordBackupRequest {
        time_ms: run.time_ms,
        incomplete_partitions: run.incomplete_partitions + lacking_blobs.len() as u64,
        alert_after_ms: alert_after.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX)),
    }
}

/// Counts the messages that retention removed between the end of the `last` run and the start of this one. A queue and
/// a compacted topic keep no history, so a run that has their present messages lacks nothing.
fn missed_messages(run: &Run, last: Option<&Run>, map: &ClusterMap) -> u64 {
    let mut missed = 0;
    for (group, now) in &run.partitions {
        let cleanup = map.cleanup(now.id.topic);
        let Some(earlier) = last.and_then(|last| last.partitions.get(group)) else { continue };
        if !cleanup.is_queue && !cleanup.compacts {
            missed += now.start.saturating_sub(earlier.used_end().max(now.removed_before));
        }
    }
    missed
}

/// Lists the kinds of state that a restore of the run leaves out, given the flags `--with-access` and `--with-ca`.
pub(crate) fn left_out(run: &Run, with_access: bool, with_ca: bool) -> Vec<&'static str> {
    let flags = [(with_access, "--with-access"), (with_ca, "--with-ca")];
    let flags: Vec<_> = flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).collect();
    let lacking = [(run.owners.is_none(), State::Owners), (!run.has_blobs, State::Blobs)];
    let lacking = lacking.into_iter().filter_map(|(is_lacking, state)| is_lacking.then_some(state.name()));
    lacking.chain(inventory::left_out(Method::Backup, &flags)).collect()
}

fn open_transactions(cut: &Cut, map: &ClusterMap) -> Vec<OpenTransaction> {
    let open = cut.iter().filter_map(|(group, cut)| {
        let offset = cut.open_transactions.iter().map(|it| it.start_offset).min()?;
        let id = map.partition(*group)?.0;
        Some(OpenTransaction { topic: map.topic_by_id(id.topic)?.name.clone(), partition: id.index, offset })
    });
    open.collect()
}

async fn missing_blobs(store: &Store, run: &Run, map: &ClusterMap) -> Result<Vec<MissingBlob>> {
    let mut missing = Vec::new();
    for partition in run.partitions.values() {
        let Some(topic) = map.topic_by_id(partition.id.topic) else { continue };
        for it in partition.blobs(store).await? {
            let (was_lost, why) = match it.content {
                Content::Files(_) | Content::Deleted => continue,
                Content::Lost(why) => (true, why),
                Content::NotCopied(why) => (false, why),
            };
            let topic = topic.name.clone();
            let partition = partition.id.index;
            missing.push(MissingBlob { topic, partition, offset: it.offset, was_lost, why });
        }
    }
    Ok(missing)
}

/// Loads the newest run that isn't damaged, and lists the damaged ones after it. Fails if all are damaged, because the
/// backup's cluster is then unknown.
async fn newest_readable(store: &Store, runs: &[(u64, String)]) -> Result<(Option<Run>, Vec<String>)> {
    let mut damaged = Vec::new();
    for (index, (_, file)) in runs.iter().enumerate().rev() {
        match Run::load(store, file).await {
            Err(Error::Damaged { file, .. }) if index > 0 => damaged.push(file),
            run => return Ok((Some(run?), damaged)),
        }
    }
    Ok((None, damaged))
}
