//! [`Restorer`]: chooses the runs and the topics of a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_model::{ClusterMap, GroupId, TopicId, TopicName};

use super::Options;
use crate::backup::Incomplete;
use crate::cluster::{Cluster, groups};
use crate::original::Original;
use crate::run::{Partition, Run};
use crate::{Error, Result, Store, each};

pub(super) struct Restorer<'a> {
    pub(super) store: &'a Store,
    pub(super) target: Cluster,
    pub(super) options: &'a Options,
    /// The last run at or before `until_ms`. It is restored completely.
    pub(super) before: Option<Run>,
    /// The next run, which has the messages between `before` and `until_ms`.
    pub(super) after: Option<Run>,
    /// The highest end of each partition in any run from `before` on, and the time at which it had that end. The
    /// restore skips offsets beyond it, so that no message id is used twice.
    pub(super) newest_ends: BTreeMap<GroupId, (u64, Option<u64>)>,
}

impl<'a> Restorer<'a> {
    pub(super) async fn new(store: &'a Store, target: Cluster, options: &'a Options) -> Result<Self> {
        let runs = Run::list_some(store).await?;
        let until_ms = options.until_ms;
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
                let as_of_ms = partition.stale.as_ref().map_or(Some(run.time_ms), |stale| stale.as_of_ms);
                let newest: &mut (u64, Option<u64>) = newest_ends.entry(group).or_default();
                *newest = (partition.used_end(), as_of_ms).max(*newest);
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

    pub(super) fn runs(&self) -> impl Iterator<Item = &Run> {
        self.before.iter().chain(&self.after)
    }

    /// The time that the target stores to identify this restore of a topic. A later run may have the records of a Kafka
    /// transaction that was open in this one. In that case the run's own time is stored, so that an interrupted restore
    /// can't continue with a later run.
    fn until_ms(&self, original: &Original) -> Option<u64> {
        let has_open = |run: &&Run| {
            groups(&original.topic).any(|group| run.partitions.get(&group).is_some_and(|it| it.open_from.is_some()))
        };
        self.options.until_ms.or(self.before.as_ref().filter(has_open).map(|run| run.time_ms))
    }

    /// The run that supplies the settings.
    pub(super) fn first_run(&self) -> &Run {
        self.runs().next().expect("the backup has a run")
    }

    /// The selected topics, with the topics that their routes, dead letters and check-backs go to.
    pub(super) async fn select(&self, target: &ClusterMap) -> Result<Vec<Original>> {
        let all = self.originals().await?;
        let mut topics = self.options.topics.clone();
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
            if !topics.add(&self.check_topics(&chosen).await?, &all, may_add) {
                return Ok(chosen);
            }
        }
    }

    /// The topics to which the half messages of `originals` send their check-backs.
    async fn check_topics(&self, originals: &[Original]) -> Result<BTreeSet<TopicId>> {
        let partitions = originals.iter().flat_map(|it| groups(&it.topic)).filter_map(|group| self.parts(group)[0]);
        let checks = each(partitions.map(async |it| match it.positions(self.store).await {
            // The restore of the partition reports the damaged file.
            Err(Error::Damaged { .. }) => Ok(Vec::new()),
            positions => Ok(positions?.check_topics().collect()),
        }));
        Ok(checks.await?.into_iter().flatten().collect())
    }

    pub(super) fn incomplete_partitions(&self, originals: &[Original]) -> Vec<Incomplete> {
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
            for mut original in Original::all(&run.map(self.store).await?, None) {
                original.origin.until_ms = self.until_ms(&original);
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
    pub(super) fn parts(&self, group: GroupId) -> [Option<&Partition>; 2] {
        let [before, after] = [&self.before, &self.after].map(|run| run.as_ref()?.partitions.get(&group));
        [before, after.filter(|after| before.is_none_or(|before| after.start <= before.end))]
    }

    /// Whether messages up to the wanted time may have been removed before the next run could copy them.
    pub(super) fn is_incomplete(&self, original: &Original) -> bool {
        groups(&original.topic).any(|group| match self.parts(group) {
            [None, Some(after)] => after.start > 0,
            [_, after] => after.is_none() && self.after.is_some(),
        })
    }
}
