//! [`PendingSync`]: a cut whose topics wait until their followers have copied the logs up to it. Each topic is written
//! as soon as it is ready, so a slow topic delays only the topics whose messages may have moved to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_model::{GroupId, TopicId};

use super::follower::{Follower, Link, Progress};
use super::replacing::Replacements;
use crate::cluster::groups;
use crate::cut::Cut;
use crate::group_offsets::{ByCoordinator, GroupOffsets};
use crate::original::Original;

/// Once a Kafka transaction has been open for this time, syncs go on without its topic.
const TRANSACTION_WAIT: Duration = Duration::from_secs(30);

/// The followers, by the Raft groups of their partition in the source and in the target.
pub(super) type Followers = BTreeMap<(GroupId, GroupId), Follower>;

pub(super) struct PendingSync {
    pub(super) time_ms: u64,
    /// All topics of the cut.
    originals: Vec<Original>,
    /// The topics whose settings and positions this sync has yet to write.
    pub(super) unwritten: BTreeSet<TopicId>,
    pub(super) cut: Cut,
    /// The progress of the followers before the cut, by source group.
    before: BTreeMap<GroupId, Progress>,
    /// The source's Raft groups that are ready or have failed. Their readiness is final, and isn't computed again.
    decided: BTreeMap<GroupId, Readiness>,
    /// The offsets of consumer groups, read before the ends of the logs.
    pub(super) group_offsets: ByCoordinator,
    pub(super) replacements: Replacements,
}

/// Whether a copy has every message that the cut's positions need. The variants are ordered from best to worst, so
/// `max` gives the readiness of several partitions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Readiness {
    Ready,
    Waiting,
    /// The copy can't take the positions of this cut, and gets those of a later one.
    Failed,
}

/// The progress of the followers, by source group.
pub(super) fn progress(followers: &Followers) -> BTreeMap<GroupId, Progress> {
    followers.iter().map(|((from, _), it)| (*from, it.progress().unwrap_or_default())).collect()
}

fn follower_of(followers: &Followers, from: GroupId) -> Option<&Follower> {
    followers.range((from, GroupId::new(0))..).next().filter(|((first, _), _)| *first == from).map(|(_, it)| it)
}

impl PendingSync {
    pub(super) fn new(
        time_ms: u64,
        originals: Vec<Original>,
        unwritten: BTreeSet<TopicId>,
        cut: Cut,
        before: BTreeMap<GroupId, Progress>,
        group_offsets: ByCoordinator,
    ) -> Self {
        let decided = BTreeMap::new();
        let replacements = Replacements::default();
        Self { time_ms, originals, unwritten, cut, before, decided, group_offsets, replacements }
    }

    /// Waits until the followers of the unwritten topics have passed the cut, or have stopped.
    pub(super) async fn wait(&self, followers: &Followers) {
        let unwritten = self.originals.iter().filter(|it| self.unwritten.contains(&it.topic.id));
        for group in unwritten.flat_map(|it| groups(&it.topic)) {
            if let Some((follower, cut)) = follower_of(followers, group).zip(self.cut.get(&group)) {
                follower.reaches(cut.end_offset).await;
            }
        }
    }

    /// Returns the unwritten topics that are ready. Removes the topics that have failed from this sync.
    pub(super) fn ready(&mut self, followers: &Followers, link: &Link) -> Vec<Original> {
        let mut states = BTreeMap::new();
        for original in &self.originals {
            let mut worst = Readiness::Ready;
            for group in groups(&original.topic) {
                let known = self.decided.get(&group).copied();
                let state = known.unwrap_or_else(|| self.state_of(original, group, followers, link));
                self.decided.extend((state != Readiness::Waiting).then_some((group, state)));
                worst = worst.max(state);
            }
            states.insert(original.topic.id, worst);
        }
        self.follow_destinations(&mut states);
        self.unwritten.retain(|id| states.get(id).is_some_and(|state| *state != Readiness::Failed));
        let is_ready =
            |it: &&Original| self.unwritten.contains(&it.topic.id) && states[&it.topic.id] == Readiness::Ready;
        self.originals.iter().filter(is_ready).cloned().collect()
    }

    fn state_of(&self, original: &Original, group: GroupId, followers: &Followers, link: &Link) -> Readiness {
        let progress = follower_of(followers, group).and_then(Follower::progress);
        let Some((cut, progress)) = self.cut.get(&group).zip(progress) else { return Readiness::Failed };
        let has_passed = progress.end >= cut.end_offset;
        let why = if has_passed && progress.has_outrun(self.before.get(&group).copied().unwrap_or_default(), cut) {
            "the source has removed messages before they were copied; the next sync tries again".to_owned()
        } else if has_passed {
            return Readiness::Ready;
        } else if progress.blocked_since.is_some_and(|since| since.elapsed() >= TRANSACTION_WAIT) {
            format!("a Kafka transaction is still open at offset {}", progress.end)
        } else {
            return Readiness::Waiting;
        };
        if self.unwritten.contains(&original.topic.id) {
            (link.report)(format!("{} isn't synced: {why}", original.name));
        }
        Readiness::Failed
    }

    /// Gives each topic the worst readiness among the topics to which its messages move. A topic's positions must not
    /// count a message as moved while the copy of the destination lacks it.
    fn follow_destinations(&self, states: &mut BTreeMap<TopicId, Readiness>) {
        let is_any_waiting = states.values().any(|state| *state == Readiness::Waiting);
        let with_offsets: BTreeSet<TopicId> =
            self.group_offsets.values().flatten().flat_map(GroupOffsets::topics).collect();
        let mut sources: BTreeMap<TopicId, Vec<TopicId>> = BTreeMap::new();
        for original in &self.originals {
            let id = original.topic.id;
            let cuts = || groups(&original.topic).filter_map(|group| self.cut.get(&group));
            let of_transactions = cuts().flat_map(|it| &it.transaction_topic_ids).map(|id| TopicId::new(*id));
            for destination in original.destinations().into_iter().chain(of_transactions) {
                sources.entry(destination).or_default().push(id);
            }
            // A consumer may publish to any topic before it acknowledges or commits, and the copy must not have the ack
            // without that message. So a topic with consumers isn't ready while any other topic still waits for its
            // followers.
            let has_workers = original.subscriptions().any(|it| !original.map.routes.contains_key(&it.id));
            if is_any_waiting && (has_workers || with_offsets.contains(&id)) {
                states.entry(id).and_modify(|state| *state = Readiness::Waiting.max(*state));
            }
        }
        let mut changed = Vec::from_iter(states.keys().copied());
        while let Some(destination) = changed.pop() {
            let state = states[&destination];
            for source in sources.get(&destination).into_iter().flatten() {
                if states[source] < state {
                    states.insert(*source, state);
                    changed.push(*source);
                }
            }
        }
    }
}
