//! Imports a backup into a cluster. An interrupted restore resumes at the end of the target's logs.

mod blobs;
mod consumer_groups;
mod continued;
mod partition;
mod restorer;
mod risks;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use quorate_client::Client;
use quorate_model::{ClusterMap, TopicId, TopicName, TopicState};
use quorate_proto::v1::CertificateAuthority;
use serde::Serialize;

use self::blobs::{BlobReport, FoundBlobs};
use self::partition::Outcome;
use self::restorer::Restorer;
use crate::backup::{self, Incomplete};
use crate::cluster::{Cluster, groups};
use crate::original::Original;
use crate::owners::{self, SentOwners};
use crate::{
    Error, MissingBlob, Result, Selection, Sender, Store, access, authority, catalog, each, senders, settings,
};

/// The part of a backup to restore.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The topics.
    pub topics: Selection,
    /// Restores the messages of the one selected topic into a new topic with this name.
    pub rename: Option<TopicName>,
    /// Leaves out messages appended after this time, and takes the positions of the last run before it.
    pub until_ms: Option<u64>,
    /// Restores a partition without its damaged files. Otherwise its topic stays closed.
    pub skip_damaged: bool,
    /// Leaves this many offsets unused after the last one that the backup knows, in each partition. `None`: an
    /// estimate of those that the source has used since. 0: the offsets continue after the restored messages.
    pub skip_offsets: Option<u64>,
    /// Also restores keys, grants, quotas and the access mode.
    pub with_access: bool,
    /// Also restores the certificate authority. Needs `with_access`.
    pub with_ca: bool,
    /// Refuses the restore if it would lower a replication factor, restore an incomplete partition, or leave out blobs.
    pub strict: bool,
    /// Restores the backup of a secured cluster into an open one.
    pub accept_exposure: bool,
    /// Receives the step that the restore has begun last.
    pub step: tokio::sync::watch::Sender<String>,
}

impl Options {
    fn begin_step(&self, step: impl Into<String>) {
        self.step.send_replace(step.into());
    }
}

/// The result of [`restore`].
#[derive(Debug, Default, Serialize)]
pub struct Restored {
    /// The moment that was restored, in ms since 1970.
    pub time_ms: u64,
    /// The topics that were restored.
    pub topics: Vec<TopicName>,
    /// Topics that an earlier restore had finished. They weren't touched.
    pub skipped: Vec<TopicName>,
    /// Topics that may lack messages of that moment: they were deleted or trimmed before the next run.
    pub incomplete: Vec<TopicName>,
    /// Number of subscriptions and routes.
    pub subscriptions: u64,
    /// Number of consumer groups with restored offsets.
    pub consumer_groups: u64,
    /// Number of messages that this call imported.
    pub messages: u64,
    /// Topics that stay closed to clients, because a file of theirs is damaged.
    pub closed: Vec<TopicName>,
    /// The damaged files.
    pub damaged: Vec<Damage>,
    /// Partitions that the backup has in an older state, or not at all.
    pub incomplete_partitions: Vec<Incomplete>,
    /// Number of messages that were deleted at an unknown time, and are readable again.
    pub undeleted_messages: u64,
    /// Topics with a partition that was restored to the last run before `time_ms`, because the partition was compacted
    /// before the next run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub compacted_since: Vec<TopicName>,
    /// The most offsets that a partition has left unused.
    pub skipped_offsets: u64,
    /// Topics whose new messages may get the ids and offsets of messages that weren't restored.
    pub reusing_ids: Vec<TopicName>,
    /// Whether the restored certificate authority is only trusted so far, because the cluster had another one.
    pub ca_awaits_rotation: bool,
    /// Other state of the original cluster that wasn't restored.
    pub not_restored: Vec<String>,
    /// The warnings that were reported before the first change.
    pub warnings: Vec<String>,
    /// The warnings that concern messages or blobs which the restored topics lack.
    #[serde(skip)]
    pub gaps: Vec<String>,
    /// Remarks on the backup. Unlike warnings, they never make [`Options::strict`] refuse a restore.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// Number of blobs of which the cluster now has its own copy.
    pub blobs: u64,
    /// Blobs that restored messages name, and that neither the backup nor the cluster's store has.
    pub missing_blobs: Vec<MissingBlob>,
    /// The subscriptions that deliver nothing, because an owner has lost a permission.
    pub stopped: Vec<String>,
    /// The schedules and push subscriptions of the restored topics, and those of `skipped` that are still paused.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub senders: Vec<Sender>,
    /// The kinds of state that this restore doesn't copy.
    pub left_out: Vec<&'static str>,
}

/// A damaged or missing file of a partition.
#[derive(Debug, Serialize)]
pub struct Damage {
    /// The topic.
    pub topic: TopicName,
    /// The partition's index.
    pub partition: u32,
    /// The file's path within the backup.
    pub file: String,
    /// The problem with the file.
    pub why: String,
    /// The messages in the file; `None`: it holds the positions, deletions and pending transactions.
    pub offsets: Option<Range<u64>>,
    /// Whether the file belongs to a blob, or lists blobs. `offsets` then has the newest message that names the blob.
    pub is_of_blob: bool,
}

/// Restores topics, and then opens the complete ones to clients, with their schedules and push subscriptions paused.
/// Calls `warn` with the risks before it changes anything.
///
/// # Errors
/// If a name is taken, secured data would become public, the run or its cluster map is damaged, or the cluster fails.
/// Incomplete topics stay closed.
pub async fn restore(store: &Store, client: &Client, options: &Options, warn: impl Fn(&str)) -> Result<Restored> {
    options.begin_step("reading the backup's settings and the cluster's");
    let restorer = Restorer::new(store, Cluster::new(client), options).await?;
    let run = restorer.first_run();
    let target = &restorer.target;
    let exported = target.export(false).await?;

    // These steps only read, so a refusal leaves the target unchanged.
    restorer.check_exposure().await?;
    let (originals, skipped, paused) = unfinished(restorer.select(&exported.map).await?, &exported.map)?;
    let blobs = restorer.find_blobs(&originals, &exported).await?;
    let mut report = restorer.check(&originals, &exported.map, &blobs).await?;
    let ca = if options.with_ca { Some(authority::load(store, run.time_ms).await?) } else { None };
    report.warnings.iter().for_each(|warning| warn(warning));
    report.senders = paused;

    // Access control is restored before the topics, so that the topics of a closed cluster are never open.
    if options.with_access {
        restorer.restore_access(ca, &mut report).await?;
    }
    options.begin_step("creating topics and subscriptions");
    let map = copy_settings(target, &originals).await?;
    let copies: Vec<TopicPair<'_>> =
        originals.iter().filter_map(|original| Some((original, original.importing_in(&map)?))).collect();
    if let Some((_, copy)) = copies.first().filter(|_| options.topics.0.is_empty()) {
        report.not_restored.extend(catalog::copy_unowned(target, &*run.map(store).await?, copy.id).await?);
    }

    let outcomes = restorer.restore_partitions(&copies, &map).await?;
    options.begin_step("copying blobs");
    let blobs = restorer.import_blobs(blobs, &map).await?;
    options.begin_step("opening the topics");
    let complete = restorer.report_imports(&copies, outcomes, blobs, &mut report);
    let (consumer_groups, notes) = restorer.consumer_groups(complete.clone()).await?;
    report.not_restored.extend(notes);
    restorer.open_topics(&originals, &copies, &complete, &mut report).await?;

    let time_ms = restorer.runs().map(|run| run.time_ms.min(options.until_ms.unwrap_or(u64::MAX))).max();
    Ok(Restored {
        time_ms: time_ms.unwrap_or_default(),
        skipped,
        consumer_groups,
        stopped: owners::stopped(&originals, &map),
        left_out: backup::left_out(run, options.with_access, options.with_ca),
        ..report
    })
}

/// A topic of the backup, and its copy in the target.
type TopicPair<'a> = (&'a Original, &'a Arc<TopicState>);

impl Restorer<'_> {
    /// Begins the report with the warnings and notes. Fails if the options forbid the restore, or ask for something
    /// that the run lacks.
    async fn check(&self, originals: &[Original], target: &ClusterMap, blobs: &FoundBlobs<'_>) -> Result<Restored> {
        let gaps = Vec::from_iter(self.overtaken_topics(originals).into_iter().chain(blobs.warning.clone()));
        let mut warnings = Vec::from_iter(risks::lowered_replicas(originals, target).into_iter().chain(gaps.clone()));
        let incomplete_partitions = self.incomplete_partitions(originals);
        if self.options.strict {
            let gaps = incomplete_partitions
                .iter()
                .map(|it| format!("the backup lacks messages of {}/{}", it.topic, it.partition));
            let objections: Vec<_> = warnings.iter().cloned().chain(gaps).chain(blobs.objection()).collect();
            if !objections.is_empty() {
                return Err(Error::Refused(format!("--strict: nothing was restored\n{}", objections.join("\n"))));
            }
        }

        // A subscription without its secrets is paused, so `strict` doesn't object to it.
        warnings.extend(self.missing_push_secrets(originals));
        let notes = Vec::from_iter(self.older_command_note().await?);
        let not_restored = if self.options.topics.0.is_empty() { self.access_left_out() } else { Vec::new() };
        if self.options.with_access && !self.first_run().access.as_ref().is_some_and(|it| it.is_included) {
            return Err(Error::Refused("--with-access: that run of the backup was created without it".to_owned()));
        }
        Ok(Restored { warnings, gaps, notes, not_restored, incomplete_partitions, ..Restored::default() })
    }

    /// Restores keys, grants, quotas, the certificate authority if there is one, and the access mode.
    async fn restore_access(&self, ca: Option<CertificateAuthority>, report: &mut Restored) -> Result<()> {
        let wanted = Arc::clone(&self.first_run().map(self.store).await?.access);
        report.not_restored.extend(access::restore_rules(&self.target, &wanted).await?);
        // The authority comes before the mode, because a cluster that leaves the open mode without one creates its own.
        if let Some(ca) = ca {
            report.ca_awaits_rotation = self.target.import_authority(ca).await?;
        }
        access::restore_mode(&self.target, wanted.mode).await
    }

    /// Restores the messages and positions of all partitions. Returns each outcome with the id of the original topic.
    async fn restore_partitions(&self, copies: &[TopicPair<'_>], map: &ClusterMap) -> Result<Vec<(TopicId, Outcome)>> {
        let partitions = copies.iter().copied().flat_map(|(original, copy)| {
            groups(&original.topic).zip(copy.partition_ids()).map(move |pair| (original, pair))
        });
        let outcomes = each(partitions.map(async |(original, (from, (id, to)))| {
            Ok((original.topic.id, self.partition(original, from, id, to.group, map).await?))
        }));
        outcomes.await
    }

    /// Adds the results of importing messages and blobs to the report. Returns the topics that may be opened: those
    /// without a damaged file, or all of them with `skip_damaged`.
    fn report_imports<'a>(
        &self,
        copies: &[TopicPair<'a>],
        outcomes: Vec<(TopicId, Outcome)>,
        blobs: BlobReport,
        report: &mut Restored,
    ) -> Vec<TopicPair<'a>> {
        let options = self.options;
        let skip_too_few: BTreeSet<_> =
            outcomes.iter().filter(|(_, it)| it.skip.is_too_low).map(|(id, _)| *id).collect();
        let compacted: BTreeSet<_> =
            outcomes.iter().filter(|(_, it)| it.is_compacted_since).map(|(id, _)| *id).collect();
        report.skipped_offsets = outcomes.iter().map(|(_, it)| it.skip.count).max().unwrap_or_default();
        report.messages = outcomes.iter().map(|(_, it)| it.messages).sum();
        report.undeleted_messages = outcomes.iter().map(|(_, it)| it.undeleted).sum();
        report.blobs = blobs.imported;
        report.missing_blobs = blobs.missing;

        report.damaged = outcomes.into_iter().flat_map(|(_, it)| it.damage).chain(blobs.damaged).collect();
        report.damaged.sort_by(|one, other| one.file.cmp(&other.file));
        let closed: BTreeSet<_> =
            report.damaged.iter().filter(|_| !options.skip_damaged).map(|it| it.topic.clone()).collect();
        let complete: Vec<_> = copies.iter().copied().filter(|(it, _)| !closed.contains(&it.name)).collect();
        report.closed = closed.into_iter().collect();

        let names = |is_listed: &dyn Fn(&Original) -> bool| -> Vec<TopicName> {
            complete.iter().filter(|(it, _)| is_listed(it)).map(|(it, _)| it.name.clone()).collect()
        };
        report.topics = names(&|_| true);
        report.incomplete = names(&|it| self.is_incomplete(it));
        report.compacted_since = names(&|it| compacted.contains(&it.topic.id));
        report.reusing_ids =
            names(&|it| skip_too_few.contains(&it.topic.id) || !(it.is_renamed() || it.skips(options.skip_offsets)));
        report.subscriptions = complete.iter().flat_map(|(it, _)| it.subscriptions()).count() as u64;
        complete
    }

    /// Opens the `complete` topics among `copies` to clients. Reports their schedules and push subscriptions, and the
    /// schemas and owners that the copies lack.
    async fn open_topics(
        &self,
        originals: &[Original],
        copies: &[TopicPair<'_>],
        complete: &[TopicPair<'_>],
        report: &mut Restored,
    ) -> Result<()> {
        let target = &self.target;
        let (newest, now_ms) = target.map().await?;
        report.not_restored.extend(originals.iter().filter_map(|it| risks::dropped_schema(it, &newest)));
        report.not_restored.extend(originals.iter().filter_map(|it| risks::dropped_kept_time(it, &newest)));

        each(complete.iter().map(|(_, copy)| catalog::restart_clocks(target, &newest, copy, now_ms))).await?;
        each(complete.iter().map(|(_, copy)| target.fence(copy))).await?;
        each(complete.iter().map(|(_, copy)| target.open(copy, true))).await?;

        let opened = target.map_for_report(&newest).await;
        let unowned = copies.iter().flat_map(|(original, copy)| owners::lost(original, copy.id, &opened));
        report.not_restored.extend(risks::lost_owners(&Vec::from_iter(unowned)));
        let senders = complete.iter().flat_map(|(_, copy)| senders::of_opened(copy.id, &newest, &opened, true));
        report.senders.extend(senders);
        Ok(())
    }
}

/// Creates the topics with their subscriptions, owners and documents. Returns the target's map.
async fn copy_settings(target: &Cluster, originals: &[Original]) -> Result<Arc<ClusterMap>> {
    let reconcile = async |plan: settings::Plan| {
        let (map, problems) = settings::reconcile(target, originals, plan).await?;
        problems.into_values().next().map_or(Ok(map), Err)
    };
    reconcile(settings::topic).await?;
    let (map, now_ms) = target.map().await?;
    let copies = originals.iter().filter_map(|it| it.importing_in(&map));
    each(copies.map(|copy| target.raise_leader_epochs(copy.id, now_ms))).await?;
    let map = reconcile(settings::subscriptions).await?;
    if SentOwners::default().sync(target, originals, &map).await? {
        // The plan is applied again, because a subscription that its restored owner now stops needs no pause.
        reconcile(settings::subscriptions).await?;
    }
    reconcile(catalog::retirement).await
}

/// Splits the selected topics into those to restore, and the names of those that an earlier restore has finished.
/// Also returns the senders of the finished topics that are still paused.
fn unfinished(selected: Vec<Original>, map: &ClusterMap) -> Result<(Vec<Original>, Vec<TopicName>, Vec<Sender>)> {
    let mut originals = Vec::new();
    let mut finished = Vec::new();
    let mut paused = Vec::new();
    for original in selected {
        let begun =
            map.topics.get(&original.name).and_then(|copy| map.imports.get(&copy.id)).filter(|it| !it.is_finished);
        if let Some(until_ms) =
            begun.and_then(|it| it.origin.until_ms).filter(|it| Some(*it) != original.origin.until_ms)
        {
            return Err(Error::OtherTime { topic: original.name, until_ms });
        }
        match original.copy_in(map)?.and_then(|copy| map.imports.get_key_value(&copy.id)) {
            Some((copy, import)) if import.is_finished => {
                paused.extend(senders::still_paused(&original, *copy, map));
                finished.push(original.name);
            }
            Some((_, import)) if import.synced_ms > 0 => {
                return Err(Error::Refused(format!("topic {} is a mirror; promote it or delete it", original.name)));
            }
            _ => originals.push(original),
        }
    }
    Ok((originals, finished, paused))
}
