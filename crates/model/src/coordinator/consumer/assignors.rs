//! The assignors: they give each partition to one of its topic's subscribers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use serde::{Deserialize, Serialize};

use super::Partitions;
use crate::{PartitionId, TopicId};

/// The most lookups that `uniform` spends on balancing. Only large groups whose members subscribe to different topics
/// reach this limit. Their assignment is then valid, but less even.
const BALANCE_STEPS_MAX: usize = 2_000_000;

/// When `uniform` moves a partition between two members, it compares at most this many topics to choose one.
const CANDIDATE_TOPICS: usize = 8;

/// A way to assign partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Assignor {
    /// Gives all members the same number of partitions, as far as their subscriptions allow, and moves as few
    /// partitions as it can.
    Uniform,
    /// Gives each member a range of each topic's partitions. A member gets the same range in topics that have the same
    /// number of partitions and the same subscribers.
    Range,
}

/// A member, as an assignor sees it.
pub(super) struct Subscriber<'a> {
    pub(super) topics: BTreeSet<TopicId>,
    /// The member's target assignment before this computation.
    pub(super) previous: &'a Partitions,
}

impl Assignor {
    /// The name in `group.remote.assignor`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Looks an assignor up by its name.
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Uniform, Self::Range].into_iter().find(|it| it.name() == name)
    }

    /// Returns the target of each member. `counts` has the number of partitions of each subscribed topic.
    pub(super) fn assign(self, counts: &BTreeMap<TopicId, u32>, members: &[Subscriber<'_>]) -> Vec<Partitions> {
        let mut topics: BTreeMap<TopicId, Topic> = BTreeMap::new();
        for (member, subscriber) in members.iter().enumerate() {
            for (&id, &count) in subscriber.topics.iter().filter_map(|id| counts.get_key_value(id)) {
                topics.entry(id).or_insert(Topic { id, count, subscribers: Vec::new() }).subscribers.push(member);
            }
        }
        let topics = topics.into_values().collect();
        match self {
            Self::Uniform => uniform(topics, counts, members),
            Self::Range => range(topics, members.len()),
        }
    }
}

struct Topic {
    id: TopicId,
    count: u32,
    /// Positions in the list of members, in ascending order. Never empty.
    subscribers: Vec<usize>,
}

impl Topic {
    fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        (0..self.count).map(|index| PartitionId::new(self.id, index))
    }
}

fn range(topics: Vec<Topic>, members: usize) -> Vec<Partitions> {
    let mut targets = vec![Partitions::new(); members];
    for topic in topics {
        let count = topic.count as usize;
        let mut partitions = topic.partitions();
        let each = count / topic.subscribers.len();
        let extra = count % topic.subscribers.len();
        for (place, member) in topic.subscribers.iter().enumerate() {
            targets[*member].extend(partitions.by_ref().take(each + usize::from(place < extra)));
        }
    }
    targets
}

/// The partitions of one member during `uniform`.
#[derive(Default)]
struct MemberPartitions {
    /// The indexes of the member's partitions in each topic in which it has any. The indexes at the end of a list were
    /// added last, and are the first to move to another member.
    topics: BTreeMap<TopicId, Vec<u32>>,
    /// The number of the member's partitions in all topics.
    load: usize,
}

impl MemberPartitions {
    fn add(&mut self, partition: PartitionId) {
        self.topics.entry(partition.topic).or_default().push(partition.index);
        self.load += 1;
    }

    fn take(&mut self, topic: TopicId) -> Option<PartitionId> {
        let indexes = self.topics.get_mut(&topic)?;
        let index = indexes.pop()?;
        if indexes.is_empty() {
            self.topics.remove(&topic);
        }
        self.load -= 1;
        Some(PartitionId::new(topic, index))
    }
}

/// Keeps the previous targets, gives each other partition to the subscriber that has fewest, and then balances.
fn uniform(mut topics: Vec<Topic>, counts: &BTreeMap<TopicId, u32>, members: &[Subscriber<'_>]) -> Vec<Partitions> {
    let mut shares: Vec<MemberPartitions> = members.iter().map(|_| MemberPartitions::default()).collect();
    let mut kept = Partitions::new();
    for (member, share) in members.iter().zip(&mut shares) {
        let exists = |it: &PartitionId| counts.get(&it.topic).is_some_and(|count| it.index < *count);
        let valid = member.previous.iter().filter(|it| member.topics.contains(&it.topic) && exists(it));
        valid.filter(|it| kept.insert(**it)).for_each(|it| share.add(*it));
    }
    // The topics with the fewest subscribers leave the least choice, so they come first.
    topics.sort_by_key(|topic| topic.subscribers.len());
    for topic in &topics {
        let mut by_load: BinaryHeap<_> = topic.subscribers.iter().map(|&it| Reverse((shares[it].load, it))).collect();
        for partition in topic.partitions().filter(|it| !kept.contains(it)) {
            let Some(Reverse((load, member))) = by_load.pop() else { break };
            shares[member].add(partition);
            by_load.push(Reverse((load + 1, member)));
        }
    }
    let mut steps = 0;
    while balance(&mut shares, members, &mut steps) {}
    let partitions = |share: MemberPartitions| {
        let of = |(topic, indexes): (TopicId, Vec<u32>)| indexes.into_iter().map(move |it| PartitionId::new(topic, it));
        share.topics.into_iter().flat_map(of).collect()
    };
    shares.into_iter().map(partitions).collect()
}

/// Moves partitions from the members that have most to subscribers that have at least two fewer. Returns whether it
/// moved any. The caller then repeats it, because a move may enable another one from a member that was already visited.
fn balance(shares: &mut [MemberPartitions], members: &[Subscriber<'_>], steps: &mut usize) -> bool {
    let mut by_load: BTreeSet<(usize, usize)> = shares.iter().map(|it| it.load).zip(0..).collect();
    let mut has_moved = false;
    while *steps < BALANCE_STEPS_MAX
        && let Some((load, from)) = by_load.pop_last()
    {
        let mut receivers = by_load.iter().take_while(|(less, _)| less + 1 < load);
        let found = receivers.find_map(|&(_, to)| {
            let shared = shares[from].topics.iter().filter(|(topic, _)| {
                *steps += 1;
                members[to].topics.contains(*topic)
            });
            // Prefers the topic in which the two members' numbers of partitions differ most, so that each topic is
            // spread too.
            let surplus = |(topic, indexes): &(&TopicId, &Vec<u32>)| {
                indexes.len().saturating_sub(shares[to].topics.get(*topic).map_or(0, Vec::len))
            };
            shared.take(CANDIDATE_TOPICS).max_by_key(surplus).map(|(topic, _)| (to, *topic))
        });
        if let Some((to, topic)) = found
            && let Some(partition) = shares[from].take(topic)
        {
            by_load.remove(&(shares[to].load, to));
            shares[to].add(partition);
            by_load.extend([(shares[to].load, to), (shares[from].load, from)]);
            has_moved = true;
        }
    }
    has_moved
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn assign(
        assignor: Assignor,
        counts: &[u32],
        topics: &[BTreeSet<u64>],
        previous: &[Partitions],
    ) -> Vec<Partitions> {
        let counts = (0..).map(TopicId::new).zip(counts.iter().copied()).collect();
        let none = Partitions::new();
        let members: Vec<_> = (topics.iter().enumerate())
            .map(|(member, topics)| Subscriber {
                topics: topics.iter().copied().map(TopicId::new).collect(),
                previous: previous.get(member).unwrap_or(&none),
            })
            .collect();
        assignor.assign(&counts, &members)
    }

    fn shown(targets: &[Partitions]) -> Vec<String> {
        let show = |it: &PartitionId| format!("{}/{}", it.topic.get(), it.index);
        targets.iter().map(|target| target.iter().map(show).collect::<Vec<_>>().join(" ")).collect()
    }

    #[test]
    fn range_gives_a_member_the_same_partitions_of_equal_topics() {
        let targets = assign(Assignor::Range, &[5, 5], &vec![BTreeSet::from([0, 1]); 2], &[]);
        assert_eq!(shown(&targets), ["0/0 0/1 0/2 1/0 1/1 1/2", "0/3 0/4 1/3 1/4"]);
    }

    #[test]
    fn uniform_gives_a_new_member_a_part_of_each_topic() {
        let all = BTreeSet::from([0, 1]);
        let alone = assign(Assignor::Uniform, &[4, 4], std::slice::from_ref(&all), &[]);
        let targets = assign(Assignor::Uniform, &[4, 4], &[all.clone(), all], &alone);
        assert_eq!(shown(&targets), ["0/0 0/1 1/0 1/1", "0/2 0/3 1/2 1/3"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 200, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn each_partition_goes_to_one_subscriber_and_no_move_would_improve_uniform(
            counts in vec(1..12_u32, 4),
            before in vec(btree_set(0..4_u64, 0..4), 1..7),
            after in vec(btree_set(0..4_u64, 0..4), 1..7),
        ) {
            for assignor in [Assignor::Range, Assignor::Uniform] {
                let targets = assign(assignor, &counts, &after, &assign(assignor, &counts, &before, &[]));
                for (topic, count) in (0..).zip(&counts) {
                    let subscribers = || targets.iter().zip(&after).filter(|(_, topics)| topics.contains(&topic));
                    let least = subscribers().map(|(target, _)| target.len()).min();
                    for partition in (0..*count).map(|index| PartitionId::new(TopicId::new(topic), index)) {
                        let owners: Vec<_> = targets.iter().filter(|it| it.contains(&partition)).collect();
                        prop_assert_eq!(owners.len(), usize::from(least.is_some()));
                        prop_assert_eq!(subscribers().filter(|(it, _)| it.contains(&partition)).count(), owners.len());
                        let is_even = owners.iter().all(|it| Some(it.len() - 1) <= least);
                        prop_assert!(is_even || assignor == Assignor::Range, "{:?}", shown(&targets));
                    }
                }
            }
        }

        #[test]
        fn uniform_moves_only_the_partitions_of_a_member_that_joins_or_leaves(
            counts in vec(1..20_u32, 3),
            members in 1..9_usize,
        ) {
            let all = vec![BTreeSet::from([0, 1, 2]); members + 1];
            let first = assign(Assignor::Uniform, &counts, &all[1..], &[]);
            let joined = assign(Assignor::Uniform, &counts, &all, &first);
            prop_assert!(first.iter().zip(&joined).all(|(before, after)| after.is_subset(before)));
            let left = assign(Assignor::Uniform, &counts, &all[1..], &joined[1..]);
            prop_assert!(joined[1..].iter().zip(&left).all(|(before, after)| before.is_subset(after)));
        }
    }
}
