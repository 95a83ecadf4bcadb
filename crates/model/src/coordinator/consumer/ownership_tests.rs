//! Consumers that join, stall, restart and lose responses never own a partition together.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::tests::{World, beat, join};
use super::*;

const CONSUMERS: usize = 4;
const TOPICS: [&str; 3] = ["t", "u", "v"];

/// A simulated client. It sends a field only when that has changed, and all fields after an error.
#[derive(Clone, Default)]
struct Consumer {
    id: String,
    instance: Option<String>,
    epoch: i32,
    names: BTreeSet<String>,
    assignor: Option<Assignor>,
    /// The partitions that the client consumes.
    owned: Partitions,
    /// The last assignment that the client received.
    assigned: Partitions,
    sends_all: bool,
    sends_owned: bool,
}

impl Consumer {
    fn heartbeat(&mut self) -> Heartbeat {
        let is_complete = self.sends_all || self.epoch == JOIN_EPOCH;
        let sends_owned = self.sends_owned;
        self.sends_all = false;
        self.sends_owned = false;
        let fields =
            if is_complete { Heartbeat { epoch: self.epoch, ..join(&self.id) } } else { beat(&self.id, self.epoch) };
        Heartbeat {
            instance_id: self.instance.clone(),
            names: is_complete.then(|| self.names.clone()),
            assignor: self.assignor,
            owned: (is_complete || sends_owned).then(|| self.owned.clone()),
            ..fields
        }
    }

    fn receive(&mut self, response: Result<Progress, HeartbeatRefused>) {
        let Ok(Progress { epoch, assigned, .. }) = response else { return self.reset() };
        self.epoch = epoch;
        if let Some(assigned) = assigned {
            self.owned.extend(&assigned);
            self.assigned = assigned;
        }
    }

    fn revoke(&mut self) {
        self.sends_owned |= self.owned != self.assigned;
        self.owned.clone_from(&self.assigned);
    }

    fn reset(&mut self) {
        self.epoch = JOIN_EPOCH;
        self.owned = Partitions::new();
        self.assigned = Partitions::new();
    }
}

struct Run {
    world: World,
    consumers: Vec<Consumer>,
    /// Consumers that were removed without noticing it.
    zombies: Vec<Consumer>,
    /// The epochs and partitions with which consumers may still have commits in flight.
    commits: BTreeSet<(String, i32, Partitions)>,
    /// Changes that a former leader has proposed, and that are applied only after a later change.
    late: Vec<Change>,
    ids: u64,
}

impl Run {
    fn new() -> Self {
        let consumer = |number: usize| Consumer {
            id: number.to_string(),
            instance: number.is_multiple_of(2).then(|| format!("instance {number}")),
            names: BTreeSet::from(["t".to_owned(), "u".to_owned()]),
            ..Consumer::default()
        };
        let consumers = (0..CONSUMERS).map(consumer).collect();
        Self {
            world: World::new(5),
            consumers,
            zombies: Vec::new(),
            commits: BTreeSet::new(),
            late: Vec::new(),
            ids: 9,
        }
    }

    /// Lets the consumer with the index `who` perform an action. `value` chooses the action's topic or assignor.
    fn step(&mut self, action: u8, who: usize, value: usize) {
        let consumer = &mut self.consumers[who];
        let topic = TOPICS[value % TOPICS.len()].to_owned();
        self.ids += 1;

        match action {
            0..=9 => {
                let response = self.world.beat(&consumer.heartbeat());
                assert!(!matches!(response, Err(HeartbeatRefused::FencedEpoch { .. })), "a live member was fenced");
                consumer.receive(response);
            }
            10..=14 => consumer.revoke(),
            15 | 16 => {
                let _lost = self.world.beat(&consumer.heartbeat());
                consumer.sends_all = true;
            }
            17 => {
                // The leader fails after it has proposed the change, and another change is committed first.
                let change = self.world.decide(&consumer.heartbeat()).ok().and_then(|(_, change)| change);
                self.late.extend(change);
                consumer.sends_all = true;
            }
            18 => {
                if !consumer.names.remove(&topic) {
                    consumer.names.insert(topic);
                }
                consumer.assignor = Some([Assignor::Range, Assignor::Uniform][value % 2]);
                consumer.sends_all = true;
            }
            19 => {
                let epoch = if consumer.instance.is_some() { RESTART_EPOCH } else { LEAVE_EPOCH };
                let _ = self.world.beat(&Heartbeat { epoch, ..consumer.heartbeat() });
                consumer.reset();
                consumer.id = self.ids.to_string();
            }
            20 => {
                if let Some(change) = self.world.group().remove([consumer.id.as_str()]) {
                    self.world.apply(change).expect("it follows the current state");
                }
                self.zombies.push(consumer.clone());
                consumer.reset();
                consumer.id = self.ids.to_string();
            }
            21 => self.world.topics.entry(topic).or_insert((TopicId::new(self.ids), 0)).1 += 2,
            _ => _ = self.world.topics.remove(&topic),
        }

        // A former leader's change must be rejected once another change has been applied.
        let revision = self.world.group().revision;
        for change in self.late.extract_if(.., |it| it.revision < revision) {
            assert_eq!(self.world.apply(change), Err(GroupRejected::Outdated));
        }
    }

    fn check(&mut self) {
        let mut owners = BTreeMap::new();
        for consumer in &self.consumers {
            for partition in &consumer.owned {
                assert_eq!(owners.insert(*partition, &consumer.id), None, "{partition:?} has two owners");
            }
            self.commits.insert((consumer.id.clone(), consumer.epoch, consumer.owned.clone()));
        }
        for (id, epoch, partitions) in &self.commits {
            let has_other_owner = partitions.iter().any(|it| owners.get(it).is_some_and(|owner| *owner != id));
            assert!(!has_other_owner || self.world.commit(id, *epoch).is_err(), "{id} committed for another owner");
        }
        for zombie in self.zombies.iter().filter(|it| it.epoch > JOIN_EPOCH) {
            assert!(self.world.decide(&zombie.clone().heartbeat()).is_err(), "{} came back", zombie.id);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, rng_seed: RngSeed::Fixed(848), ..ProptestConfig::default() })]

    #[test]
    fn no_partition_ever_has_two_consumers_and_each_has_one_once_the_group_is_stable(
        steps in vec((0..23_u8, 0..CONSUMERS, 0..6_usize), 0..120),
    ) {
        let mut run = Run::new();
        let calm = (0..8 * CONSUMERS).flat_map(|turn| [(0, turn % CONSUMERS, 0), (10, turn % CONSUMERS, 0)]);
        for (action, who, value) in steps.into_iter().chain(calm) {
            run.step(action, who, value);
            run.check();
        }
        let is_subscribed = |name: &String| run.consumers.iter().any(|it| it.names.contains(name));
        let subscribed = run.world.topics.iter().filter(|(name, _)| is_subscribed(name));
        let all: Partitions =
            subscribed.flat_map(|(_, &(id, count))| (0..count).map(move |index| PartitionId::new(id, index))).collect();
        let owned: Partitions = run.consumers.iter().flat_map(|it| &it.owned).copied().collect();
        prop_assert_eq!(owned, all);
        prop_assert_eq!(run.world.group().state_name(), "Stable");
    }
}
