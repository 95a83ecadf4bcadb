//! Keeps copies of topics in a second cluster. The process is stateless: it resumes at the end of the target's logs.
//!
//! One follower task per partition copies messages as they arrive. A *sync* records the source's subscription positions
//! and log ends (a *cut*), waits until a topic's followers have passed those ends, and then writes its
//! subscriptions and positions. So no position is ever ahead of its log.

mod consumer_groups;
mod follower;
mod pending;
mod promotion;
mod replacing;
mod status;
mod sync_plan;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_client::Client;
use quorate_model::meta::import::ImportCommand;
use quorate_model::partition::import::Positions;
use quorate_model::{ClusterMap, GroupId, TopicId, TopicName};
use quorate_proto::v1::SourceMarks;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use self::consumer_groups::WrittenOffsets;
use self::follower::{BlobStores, Follower, Link, Pair};
use self::pending::{Followers, PendingSync};
pub use self::promotion::{Promoted, PromotionOptions, promote, promotions};
use self::replacing::LastWritten;
pub use self::status::{Status, status};
use crate::blobs::NamedBlobs;
use crate::cluster::{Cluster, groups, secret_warnings};
use crate::cut::{Cut, Failures, TransactionWait, replace_state};
use crate::original::Original;
use crate::owners::SentOwners;
use crate::removals::has_missed_deletions;
use crate::{AT_ONCE, Error, Result, Selection, catalog, each, settings};

/// Unchanged positions are written again after this time, in case a slower mirror has overwritten them.
const REWRITE_AFTER: Duration = Duration::from_secs(300);

/// For how long a sync waits for all of its topics, before it writes those that are ready.
const SLOW_TOPIC_WAIT: Duration = Duration::from_secs(1);
/// The pause before a sync checks its other topics again.
const PENDING_PAUSE: Duration = Duration::from_millis(200);
/// The limit on syncs that wait for their followers. Each keeps the positions of all partitions in memory.
const PENDING_SYNCS_MAX: usize = 8;

/// How a mirror runs.
#[derive(Clone, Debug)]
pub struct Options {
    /// The topics, including those that are created later.
    pub topics: Selection,
    /// Time between two syncs.
    pub sync_every: Duration,
    /// Whether to continue when retention at the source removes messages before they are copied. The mirror then drops
    /// its copy of the partition and resumes at the source's log start.
    pub accept_gap: bool,
    /// Whether to copy from a secured cluster into an open one.
    pub accept_exposure: bool,
}

/// Mirrors until the future is dropped. Passes problems to `report`, again at every retry.
///
/// # Errors
/// If at the start a cluster doesn't answer or refuses the caller, both are the same, or only the source is secured.
pub async fn run(
    source: &Client,
    target: &Client,
    options: Options,
    report: impl Fn(String) + Send + Sync + 'static,
) -> Result<Infallible> {
    let source = Cluster::new(source);
    let target = Cluster::new(target);
    let there = source.export(false).await?;
    let here = target.export(false).await?;
    let blob_stores = BlobStores::of(&there, &here);
    let map = there.map;
    let target_id = here.map.id;
    if map.id == target_id {
        return Err(Error::Refused("source and target are the same cluster; name the target with --server".to_owned()));
    }

    // This command changes nothing. It fails early if the caller lacks the permission to import.
    target.change(ImportCommand::Synced(Vec::new(), 0)).await?;
    if let Err(error) = options.topics.check("topic", map.topics.keys()) {
        report(format!("{error} yet"));
    }

    let link = Arc::new(Link {
        source,
        target,
        target_id,
        options,
        blob_stores: watch::Sender::new(blob_stores),
        page_permits: Semaphore::new(AT_ONCE),
        report: Box::new(report),
    });
    link.check_exposure().await?;
    let mut mirror = Mirror {
        link,
        followers: BTreeMap::new(),
        pending: Vec::new(),
        written: BTreeMap::new(),
        freeing_rounds: BTreeMap::new(),
        written_offsets: WrittenOffsets::default(),
        sent_owners: SentOwners::default(),
        check_topics: BTreeSet::new(),
        cleared_at: Instant::now(),
    };

    loop {
        let next = Instant::now() + mirror.link.options.sync_every;
        if let Err(error) = mirror.round(next).await {
            (mirror.link.report)(format!("no sync: {error}"));
        }
        sleep_until(next).await;
    }
}

struct Mirror {
    link: Arc<Link>,
    followers: Followers,
    /// The syncs that wait for followers, the oldest first. Each topic waits in at most one.
    pending: Vec<PendingSync>,
    /// The positions that were last written to each partition of the target. Unchanged positions aren't written again,
    /// so an idle partition gets no log entry for each sync.
    written: BTreeMap<GroupId, Bytes>,
    /// The [`SourceMarks::freeing_rounds`] that were last written to each partition of the target.
    freeing_rounds: BTreeMap<GroupId, u64>,
    written_offsets: WrittenOffsets,
    sent_owners: SentOwners,
    /// The topics to which half messages of the selected topics send their check-backs. They are mirrored too.
    check_topics: BTreeSet<TopicId>,
    cleared_at: Instant,
}

/// The time up to which a sync that began at `time_ms` is complete. If the source's topic is itself a mirror, it is
/// complete only up to its own last sync.
fn complete_until(original: &Original, time_ms: u64) -> u64 {
    let upstream = original.map.imports.get(&original.topic.id).filter(|it| !it.is_finished);
    upstream.map_or(time_ms, |it| it.synced_ms.min(time_ms))
}

/// Pairs the Raft groups of a topic's partitions in the source with those in the target. The result is empty if the
/// copy accepts no imports.
fn pairs(original: &Original, target: &ClusterMap) -> Vec<(GroupId, GroupId)> {
    groups(&original.topic).zip(original.importing_in(target).into_iter().flat_map(|copy| groups(copy))).collect()
}

impl Mirror {
    async fn round(&mut self, until: Instant) -> Result<()> {
        let link = Arc::clone(&self.link);
        let there = link.source.export(false).await?;
        let here = link.target.export(false).await?;
        link.check_exposure().await?;
        link.blob_stores.send_replace(BlobStores::of(&there, &here));
        let map = there.map;
        let time_ms = there.time_ms;
        let target = here.map;
        secret_warnings(&there.hidden_secrets).for_each(&link.report);
        let mut all = Original::all(&map, None);
        for original in &mut all {
            original.hidden_secrets = Some(Arc::clone(&there.hidden_secrets));
        }
        // With mirrors in both directions, the source has copies of the target's own topics.
        all.retain(|it| {
            map.imports.get(&it.topic.id).is_none_or(|it| it.is_finished || Some(it.origin.cluster) != target.id)
        });
        for Original { name, .. } in all.extract_if(.., |it| it.is_partial()) {
            if link.options.topics.has(&name) {
                (link.report)(format!("{name} isn't synced yet: the source is still importing it"));
            }
        }
        let mut topics = link.options.topics.clone();
        let may_add = |it: &Original| it.copy_in(&target).is_ok();
        self.check_topics.retain(|id| map.topic_by_id(*id).is_some());
        topics.add(&self.check_topics, &all, may_add);
        let mut originals = topics.with_destinations(all, may_add);
        let (target, problems) = settings::reconcile(&link.target, &originals, settings::topic).await?;
        self.leave_out(&mut originals, &problems);
        for Original { name, .. } in originals.extract_if(.., |it| it.importing_in(&target).is_none()) {
            (link.report)(format!(
                "{name} isn't synced: it was promoted or restored here, and may have messages that exist nowhere else; \
                 this mirror is obsolete for it"
            ));
        }
        self.follow(&originals, &target);

        self.write_ready().await?;
        self.begin_sync(time_ms, originals, &map).await?;
        while !self.pending.is_empty() {
            let all = join_all(self.pending.iter().map(|sync| sync.wait(&self.followers)));
            _ = timeout_at(until.min(Instant::now() + SLOW_TOPIC_WAIT), all).await;
            self.write_ready().await?;
            if Instant::now() >= until {
                break;
            } else if !self.pending.is_empty() {
                sleep(PENDING_PAUSE).await;
            }
        }
        Ok(())
    }

    /// Takes a cut, and adds a pending sync for the topics that aren't waiting in an earlier sync.
    async fn begin_sync(&mut self, time_ms: u64, originals: Vec<Original>, source: &ClusterMap) -> Result<()> {
        let link = Arc::clone(&self.link);
        let is_pending = |id: &TopicId| self.pending.iter().any(|sync| sync.unwritten.contains(id));
        let unwritten: BTreeSet<_> = originals.iter().map(|it| it.topic.id).filter(|id| !is_pending(id)).collect();
        if unwritten.is_empty() || self.pending.len() >= PENDING_SYNCS_MAX {
            return Ok(());
        }
        let group_offsets = link.source.group_offsets().await?;
        let mut failures = Failures::new();
        let before = pending::progress(&self.followers);
        let Some(cut) = link.source.cut(&originals, &mut failures, TransactionWait::Later).await? else {
            return Ok(());
        };
        if self.finds_check_topics(&cut, &originals, source)? {
            return Ok(());
        }
        for original in &originals {
            if let Some(error) = groups(&original.topic).find_map(|group| failures.get(&group)) {
                (link.report)(format!("{} isn't synced: {error}", original.name));
            }
        }
        self.pending.push(PendingSync::new(time_ms, originals, unwritten, cut, before, group_offsets));
        Ok(())
    }

    /// Writes the topics of all pending syncs whose followers have passed the cut. If writing fails, those topics leave
    /// their sync, and get a new cut in a later round.
    async fn write_ready(&mut self) -> Result<()> {
        let mut result = Ok(());
        for mut sync in std::mem::take(&mut self.pending) {
            if result.is_ok() {
                result = self.write_ready_of(&mut sync).await;
            }
            self.pending.extend(Some(sync).filter(|sync| !sync.unwritten.is_empty()));
        }
        result
    }

    async fn write_ready_of(&mut self, sync: &mut PendingSync) -> Result<()> {
        let ready = sync.ready(&self.followers, &self.link);
        if ready.is_empty() {
            return Ok(());
        }
        self.link.check_exposure().await?;
        let target = self.link.target.map().await?.0;
        let mut prepared = Vec::new();
        let written = LastWritten { positions: &self.written, freeing_rounds: &self.freeing_rounds };
        for original in ready {
            let id = original.topic.id;
            match sync.replacements.prepare(&self.link, &original, &target, &sync.cut, &written).await {
                Ok(false) => continue,
                Ok(true) => prepared.push(original),
                Err(error) => (self.link.report)(format!("{} isn't synced: {error}", original.name)),
            }
            sync.unwritten.remove(&id);
        }
        if prepared.is_empty() { Ok(()) } else { self.write(sync, prepared, &target).await }
    }

    /// Remembers the topics to which the cut's half messages send their check-backs. Returns whether one of them is new
    /// and not among `originals`. The cut is then incomplete, and the next round takes another.
    fn finds_check_topics(&mut self, cut: &Cut, originals: &[Original], source: &ClusterMap) -> Result<bool> {
        let mut is_any_new = false;
        for partition in cut.values().filter(|_| !self.link.options.topics.0.is_empty()) {
            for id in Positions::decode(&partition.positions)?.check_topics() {
                let is_new = source.topic_by_id(id).is_some() && self.check_topics.insert(id);
                is_any_new |= is_new && originals.iter().all(|it| it.topic.id != id);
            }
        }
        Ok(is_any_new)
    }

    fn leave_out(&self, originals: &mut Vec<Original>, problems: &BTreeMap<TopicName, Error>) {
        problems.iter().for_each(|(name, error)| (self.link.report)(format!("{name} isn't synced: {error}")));
        originals.retain(|it| !problems.contains_key(&it.name));
    }

    /// Starts a follower for each partition of `originals` that has none, and stops all other followers.
    fn follow(&mut self, originals: &[Original], target: &ClusterMap) {
        let mut running = std::mem::take(&mut self.followers);
        for original in originals {
            let was_synced = target.imports.get(&original.topic.id).is_some_and(|import| import.synced_ms > 0);
            for (index, (from, to)) in pairs(original, target).into_iter().enumerate() {
                let start = || {
                    let pair = Pair { label: format!("{}/{index}", original.name), topic: original.topic.id, from, to };
                    Follower::start(&self.link, pair, was_synced)
                };
                self.followers.insert((from, to), running.remove(&(from, to)).unwrap_or_else(start));
            }
        }
        for (_, to) in running.keys() {
            self.written.remove(to);
            self.freeing_rounds.remove(to);
        }
    }

    /// Returns an error for each topic whose source has erased deleted messages, and forgotten their offsets, before
    /// the copy got those deletions. For the partitions of the other topics, returns the [`SourceMarks`] that must be
    /// stored after their positions, which record how many such rewrites of the source the copy has seen.
    async fn check_deletions(
        &self,
        originals: &[Original],
        target: &ClusterMap,
        cut: &Cut,
    ) -> Result<(BTreeMap<TopicName, Error>, Vec<(GroupId, SourceMarks)>)> {
        let mut problems = BTreeMap::new();
        let mut marks = Vec::new();
        for original in originals {
            let mut of_topic = Vec::new();
            for (from, to) in pairs(original, target) {
                let freeing_rounds = cut.get(&from).map_or(0, |it| it.freeing_rounds);
                if freeing_rounds == self.freeing_rounds.get(&to).copied().unwrap_or(0) {
                    continue;
                }
                let stored = self.link.target.offsets(to).await?.source.unwrap_or_default();
                if has_missed_deletions(freeing_rounds, stored.freeing_rounds) {
                    let why = format!(
                        "the source has erased messages whose deletion the copy has missed; {}",
                        follower::COPY_AGAIN
                    );
                    problems.insert(original.name.clone(), Error::Source(why));
                }
                of_topic
                    .push((to, SourceMarks { freeing_rounds: freeing_rounds.max(stored.freeing_rounds), ..stored }));
            }
            marks.extend(of_topic.into_iter().filter(|_| !problems.contains_key(&original.name)));
        }
        Ok((problems, marks))
    }

    /// Gives the copies of `originals` the settings, positions and consumer groups' offsets of a sync, and records the
    /// time of that sync. `map` is the target's cluster map.
    async fn write(&mut self, sync: &PendingSync, mut originals: Vec<Original>, map: &ClusterMap) -> Result<()> {
        let time_ms = sync.time_ms;
        let cut = &sync.cut;
        // Another mirror may have written a newer sync.
        originals.retain(|it| {
            map.imports.get(&it.topic.id).is_some_and(|import| import.synced_ms < complete_until(it, time_ms))
        });
        let (problems, marks) = self.check_deletions(&originals, map, cut).await?;
        self.leave_out(&mut originals, &problems);

        let rewrites = self.cleared_at.elapsed() > REWRITE_AFTER;
        if rewrites {
            self.written = BTreeMap::new();
            self.sent_owners = SentOwners::default();
            self.cleared_at = Instant::now();
        }

        let map = self.write_settings(&mut originals).await?;
        self.write_positions(&originals, &map, cut).await?;
        let target = &self.link.target;
        for (to, marks) in marks.into_iter().filter(|(to, _)| self.written.contains_key(to)) {
            target.set_source_marks(to, marks).await?;
            self.freeing_rounds.insert(to, marks.freeing_rounds);
        }
        let importing: Vec<_> = originals.iter().filter(|it| it.importing_in(&map).is_some()).cloned().collect();
        self.written_offsets.sync(&self.link, &sync.group_offsets, &importing, cut, rewrites).await;

        let mut by_time: BTreeMap<u64, Vec<_>> = BTreeMap::new();
        for original in &originals {
            by_time.entry(complete_until(original, time_ms)).or_default().push(original.topic.id);
        }
        each(by_time.into_iter().map(|(ms, topics)| target.change(ImportCommand::Synced(topics, ms)))).await.map(drop)
    }

    /// Copies subscriptions, owners and catalog documents. Removes the topics for which that fails from `originals`,
    /// and returns the target's new cluster map.
    async fn write_settings(&mut self, originals: &mut Vec<Original>) -> Result<Arc<ClusterMap>> {
        let target = &self.link.target;
        let (mut map, problems) = settings::reconcile(target, originals, settings::subscriptions).await?;
        self.leave_out(originals, &problems);

        if self.sent_owners.sync(target, originals, &map).await? {
            // The subscriptions are planned again, because their owners decide which of them need a pause.
            let problems;
            (map, problems) = settings::reconcile(target, originals, settings::subscriptions).await?;
            self.leave_out(originals, &problems);
        }

        if originals.iter().any(Original::is_retired) {
            let problems;
            (map, problems) = settings::reconcile(target, originals, catalog::retirement).await?;
            self.leave_out(originals, &problems);
        }

        if let Some(any) = originals.first().filter(|_| self.link.options.topics.0.is_empty()) {
            for problem in catalog::copy_unowned(target, &any.map, any.topic.id).await? {
                (self.link.report)(format!("not synced: {problem}"));
            }
        }
        Ok(map)
    }

    /// Writes the positions of the cut that have changed since they were last written.
    ///
    /// A dead-letter topic marks the dead letters that were redriven. Those marks must not get ahead of the
    /// subscriptions that got the messages back. So the marks are written last, and stay as they are if one of those
    /// subscriptions isn't part of this sync.
    async fn write_positions(&mut self, originals: &[Original], map: &ClusterMap, cut: &Cut) -> Result<()> {
        let target = &self.link.target;
        let synced: BTreeSet<_> = originals.iter().map(|it| it.topic.id).collect();
        let unsynced =
            map.subscriptions.values().filter(|it| map.is_importing(it.topic) && !synced.contains(&it.topic));
        let keep_marks: BTreeSet<_> = unsynced.filter_map(|it| Some(it.dead_letter.as_ref()?.topic)).collect();

        let mut changed = Vec::new();
        let mut marked = Vec::new();
        for original in originals {
            let marks = original.redrive_marks().and_then(|it| Some((it.id, map.subscriptions.get(&it.name)?.id)));
            for (from, to) in pairs(original, map) {
                let mut positions = Positions::decode(&cut[&from].positions)?;
                if let Some((id, copy)) = marks.filter(|_| keep_marks.contains(&original.topic.id)) {
                    replace_state(&mut positions, id, target.state_of(to, copy).await?);
                }
                let mut named = NamedBlobs::default();
                if self.link.blob_stores.borrow().at_source {
                    named.add_pending(&positions);
                }
                let positions = original.translate(positions, map);
                if self.written.get(&to) != Some(&positions) {
                    self.link.copy_blobs(original.name.as_str(), original.topic.id, &named).await?;
                    self.written.remove(&to);
                    if marks.is_some() { marked.push((to, positions)) } else { changed.push((to, positions)) }
                }
            }
        }

        for changed in [changed, marked] {
            each(changed.iter().map(|(to, positions)| target.set_positions(*to, positions.clone()))).await?;
            self.written.extend(changed);
        }
        Ok(())
    }
}
