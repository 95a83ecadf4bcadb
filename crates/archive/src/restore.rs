//! Imports a backup into a cluster. An interrupted restore resumes at the end of the target's logs.

mod consumer_groups;
mod partition;
mod risks;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use quorate_client::Client;
use quorate_model::{ClusterMap, GroupId, TopicId, TopicName};
use serde::Serialize;

use crate::backup::Incomplete;
use crate::cluster::{Cluster, groups};
use crate::original::Original;
use crate::run::{Partition, Run};
use crate::{Error, Result, Selection, Store, access, authority, catalog, each, settings};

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
    /// Refuses to open closed data, to lower a replication factor, or to restore an incomplete partition.
    pub strict: bool,
}

/// The result of [`restore`].
#[derive(Debug, Serialize)]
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
}

/// Restores topics, and then opens the complete ones to clients. Calls `warn` before it changes anything.
///
/// # Errors
/// If a name is taken, the run or its cluster map is damaged, or the cluster fails. Incomplete topics stay closed.
pub async fn restore(store: &Store, client: &Client, options: &Options, warn: impl Fn(&str)) -> Result<Restored> {
    let restorer = Restorer::new(store, Cluster::new(client), options).await?;
    let (run, target) = (restorer.first_run(), &restorer.target);
    let ((mut map, _), access) = (target.map().await?, target.access().await?);
    let (originals, skipped) = unfinished(restorer.select(&map).await?, options, &map)?;
    let warnings = restorer.risks(&originals, &map, access.as_ref());
    let incomplete_partitions = restorer.incomplete_partitions(&originals);
    if options.strict {
        let gaps = incomplete_partitions
            .iter()
            .map(|it| format!("the backup lacks messages of {}/{}", it.topic, it.partition));
        let objections: Vec<_> = warnings.iter().cloned().chain(gaps).collect();
        if !objections.is_empty() {
            return Err(Error::Refused(format!("--strict: nothing was restored\n{}", objections.join("\n"))));
        }
    }
    let mut not_restored = if options.topics.0.is_empty() { restorer.access_left_out() } else { Vec::new() };
    if options.with_access && !run.access.as_ref().is_some_and(|it| it.is_included) {
        return Err(Error::Refused("--with-access: that run of the backup was created without it".to_owned()));
    }
    let ca = if options.with_ca { Some(authority::load(store, run.time_ms).await?) } else { None };
    warnings.iter().for_each(|warning| warn(warning));
    let mut ca_awaits_rotation = false;
    if options.with_access {
        let wanted = Arc::clone(&run.map(store).await?.access);
        // This comes first, so that the topics of a closed cluster are never open.
        not_restored.extend(access::restore_rules(target, &wanted).await?);
        // A cluster that leaves the open mode without a certificate authority creates its own.
        if let Some(ca) = ca {
            ca_awaits_rotation = target.import_authority(ca).await?;
        }
        access::restore_mode(target, wanted.mode).await?;
    }
    for plan in [settings::topic, settings::subscriptions, catalog::retirement] {
        let problems;
        (map, problems) = settings::reconcile(target, &originals, plan).await?;
        problems.into_values().next().map_or(Ok(()), Err)?;
    }
    let copies = || originals.iter().filter_map(|original| Some((original, original.importing_in(&map)?)));
    if let Some((_, copy)) = copies().next().filter(|_| options.topics.0.is_empty()) {
        not_restored.extend(catalog::copy_unowned(target, &*run.map(store).await?, copy.id).await?);
    }
    let partitions = copies().flat_map(|(original, copy)| {
        groups(&original.topic).zip(copy.partition_ids()).map(move |pair| (original, pair))
    });
    let outcomes = each(partitions.map(async |(original, (from, (id, to)))| {
        Ok((original.topic.id, restorer.partition(original, from, (id, to.group), &map).await?))
    }));
    let outcomes = outcomes.await?;
    let skip_too_few: BTreeSet<_> = outcomes.iter().filter(|(_, it)| it.skip.is_too_low).map(|(id, _)| *id).collect();
    let outcomes: Vec<_> = outcomes.into_iter().map(|(_, outcome)| outcome).collect();
    let skipped_offsets = outcomes.iter().map(|it| it.skip.count).max().unwrap_or_default();
    let messages = outcomes.iter().map(|it| it.messages).sum();
    let undeleted_messages = outcomes.iter().map(|it| it.undeleted).sum();
    let mut damaged: Vec<_> = outcomes.into_iter().flat_map(|it| it.damage).collect();
    damaged.sort_by(|one, other| one.file.cmp(&other.file));
    let closed: BTreeSet<_> = damaged.iter().filter(|_| !options.skip_damaged).map(|it| it.topic.clone()).collect();
    let complete = || copies().filter(|(original, _)| !closed.contains(&original.name));
    let (consumer_groups, notes) = restorer.consumer_groups(complete().map(|(it, _)| it).collect()).await?;
    not_restored.extend(notes);
    let (newest, now_ms) = target.map().await?;
    each(complete().map(|(_, copy)| catalog::restart_clocks(target, &newest, copy, now_ms))).await?;
    each(complete().map(|(_, copy)| target.fence(copy))).await?;
    each(complete().map(|(_, copy)| target.open(copy))).await?;
    let names = |is_listed: &dyn Fn(&Original) -> bool| -> Vec<TopicName> {
        complete().filter(|(it, _)| is_listed(it)).map(|(it, _)| it.name.clone()).collect()
    };
    let time_ms = restorer.runs().map(|run| run.time_ms.min(options.until_ms.unwrap_or(u64::MAX))).max();
    Ok(Restored {
        time_ms: time_ms.unwrap_or_default(),
        topics: names(&|_| true),
        skipped,
        incomplete: names(&|it| restorer.is_incomplete(it)),
        subscriptions: complete().flat_map(|(it, _)| it.subscriptions()).count() as u64,
        consumer_groups,
        messages,
        closed: closed.iter().cloned().collect(),
        damaged,
        incomplete_partitions,
        undeleted_messages,
        skipped_offsets,
        reusing_ids: names(&|it| {
            skip_too_few.contains(&it.topic.id) || !(it.is_renamed() || it.skips(options.skip_offsets, &map))
        }),
        ca_awaits_rotation,
        not_restored,
        warnings,
    })
}

/// Splits the selected topics into those to restore, and the names of those that an earlier restore has finished.
fn unfinished(selected: Vec<Original>, options: &Options, map: &ClusterMap) -> Result<(Vec<Original>, Vec<TopicName>)> {
    let (mut originals, mut finished) = (Vec::new(), Vec::new());
    for original in selected {
        let begun =
            map.topics.get(&original.name).and_then(|copy| map.imports.get(&copy.id)).filter(|it| !it.is_finished);
        if let Some(until_ms) = begun.and_then(|it| it.origin.until_ms).filter(|it| Some(*it) != options.until_ms) {
            return Err(Error::OtherTime { topic: original.name, until_ms });
        }
        match original.copy_in(map)?.and_then(|copy| map.imports.get(&copy.id)) {
            Some(import) if import.is_finished => finished.push(original.name),
            Some(import) if import.synced_ms > 0 => {
                return Err(Error::Refused(format!("topic {} is a mirror; promote it or delete it", original.name)));
            }
            _ => originals.push(original),
        }
    }
    Ok((originals, finished))
}

struct Restorer<'a> {
    store: &'a Store,
    target: Cluster,
    options: &'a Options,
    /// The last run at or before `until_ms`. It is restored completely.
    before: Option<Run>,
    /// The next run, which has the messages between `before` and `until_ms`.
    after: Option<Run>,
    /// For skipping offsets: the highest end of each partition in any run from `before` on, and the time of that state.
    newest_ends: BTreeMap<GroupId, (u64, Option<u64>)>,
}

impl<'a> Restorer<'a> {
    async fn new(store: &'a Store, target: Cluster, options: &'a Options) -> Result<Self> {
        let (runs, until_ms) = (Run::list_some(store).await?, options.until_ms);
        let (before, after) =
            runs.split_at(runs.partition_point(|(time_ms, _)| *time_ms <= until_ms.unwrap_or(u64::MAX)));
        let mut newest_ends = BTreeMap::new();
        let skips = options.skip_offsets != Some(0) && options.rename.is_none();
        for (_, file) in before.last().into_iter().chain(after).filter(|_| skips) {
            let run = match Run::load(store, file).await {
                Err(Error::Damaged { .. }) => continue,
                run => run?,
            };
            for (group, partition) in run.partitions {
                let as_of_ms = partition.stale.map_or(Some(run.time_ms), |stale| stale.as_of_ms);
                let newest: &mut (u64, Option<u64>) = newest_ends.entry(group).or_default();
                *newest = (partition.end, as_of_ms).max(*newest);
            }
        }
        let load = async |run: Option<&(u64, String)>| match run {
            Some((_, file)) => Run::load(store, file).await.map(Some),
            None => Ok(None),
        };
        // If `until_ms` is exactly a run's time, use only that run, so that a damaged next run doesn't matter.
        let after = after.first().filter(|_| before.last().map(|(time_ms, _)| *time_ms) != until_ms);
        Ok(Self { store, target, options, before: load(before.last()).await?, after: load(after).await?, newest_ends })
    }

    fn runs(&self) -> impl Iterator<Item = &Run> {
        self.before.iter().chain(&self.after)
    }

    /// The run that supplies the settings.
    fn first_run(&self) -> &Run {
        self.runs().next().expect("the backup has a run")
    }

    /// The selected topics, with the topics that their routes, dead letters and check-backs go to.
    async fn select(&self, target: &ClusterMap) -> Result<Vec<Original>> {
        let (all, mut topics) = (self.originals().await?, self.options.topics.clone());
        if all.is_empty() {
            return Err(Error::Refused("the backup has no topics at that time; see `quorate backup ls`".to_owned()));
        }
        topics.check("topic of that run (--until chooses an earlier one)", all.iter().map(|it| &it.name))?;
        if let Some(name) = &self.options.rename {
            let renamed =
                all.into_iter().filter(|it| topics.has(&it.name)).map(|it| Original { name: name.clone(), ..it });
            return match renamed.collect::<Vec<_>>() {
                one if one.len() == 1 => Ok(one),
                many => Err(Error::Refused(format!("--as takes one topic, and --topic selects {}", many.len()))),
            };
        }
        let may_add = |it: &Original| it.copy_in(target).is_ok();
        loop {
            let chosen = topics.with_destinations(all.clone(), may_add);
            if topics.0.is_empty() {
                return Ok(chosen);
            }
            let checks = self.check_topics(&chosen).await?;
            let added = all.iter().filter(|it| checks.contains(&it.topic.id) && may_add(it) && !topics.has(&it.name));
            let added: Vec<_> = added.map(|it| it.name.to_string()).collect();
            if added.is_empty() {
                return Ok(chosen);
            }
            topics.0.extend(added);
        }
    }

    /// The topics in which the half messages of these topics ask for their decisions.
    async fn check_topics(&self, originals: &[Original]) -> Result<BTreeSet<TopicId>> {
        let partitions = originals.iter().flat_map(|it| groups(&it.topic)).filter_map(|group| self.parts(group)[0]);
        let checks = each(partitions.map(async |it| match it.positions(self.store).await {
            // The restore of the partition reports it.
            Err(Error::Damaged { .. }) => Ok(Vec::new()),
            positions => Ok(positions?.held.values().filter_map(|held| Some(held.check?.topic)).collect()),
        }));
        Ok(checks.await?.into_iter().flatten().collect())
    }

    fn incomplete_partitions(&self, originals: &[Original]) -> Vec<Incomplete> {
        let partitions = originals.iter().flat_map(|it| groups(&it.topic).map(|group| (&it.name, group)));
        let incomplete = partitions.filter_map(|(name, group)| {
            let [before, after] = self.parts(group);
            after.or(before)?.incomplete(name)
        });
        let has_offsets = originals.iter().any(|it| !it.is_renamed());
        incomplete.chain(self.before.iter().filter(|_| has_offsets).flat_map(Run::incomplete_coordinators)).collect()
    }

    /// The topics that existed at `until_ms`. A topic in both runs has the settings of the earlier run and the
    /// partitions of the later one.
    async fn originals(&self) -> Result<Vec<Original>> {
        let mut by_name: BTreeMap<TopicName, Original> = BTreeMap::new();
        let mut names = BTreeMap::new();
        for run in self.runs() {
            for original in Original::all(&run.map(self.store).await?, self.options.until_ms) {
                let is_younger = self.options.until_ms.is_some_and(|until_ms| original.topic.created_ms > until_ms);
                if is_younger || !run.partitions.contains_key(&original.origin.group) {
                    continue;
                }
                // A topic that was retired between the runs has two names.
                let name = names.entry(original.origin.group).or_insert_with(|| original.name.clone());
                match by_name.get_mut(&*name) {
                    Some(earlier) if earlier.origin == original.origin => {
                        Arc::make_mut(&mut earlier.topic).partitions.clone_from(&original.topic.partitions);
                    }
                    _ => _ = by_name.insert(original.name.clone(), original),
                }
            }
        }
        Ok(by_name.into_values().collect())
    }

    /// A partition's entries in the two runs. Omits the later one if retention has left a gap between them.
    fn parts(&self, group: GroupId) -> [Option<&Partition>; 2] {
        let [before, after] = [&self.before, &self.after].map(|run| run.as_ref()?.partitions.get(&group));
        [before, after.filter(|after| before.is_none_or(|before| after.start <= before.end))]
    }

    /// Whether messages up to the wanted time may have been removed before the next run could copy them.
    fn is_incomplete(&self, original: &Original) -> bool {
        groups(&original.topic).any(|group| match self.parts(group) {
            [None, Some(after)] => after.start > 0,
            [_, after] => after.is_none() && self.after.is_some(),
        })
    }
}
