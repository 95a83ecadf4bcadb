//! Draws sequences, and selects those with rare situations.
//!
//! A sequence costs seconds at a broker, and milliseconds in the model alone. So the generator runs many sequences on
//! the model, and sends only the one with the most unusual situations to a broker. It has no prepared sequence, and no
//! weight for a particular fault.

mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::mem::discriminant;

use fastrand::Rng;

use self::steps::Drawing;
use super::events::MessageStates;
use super::model::{Answer, BACKOFF_MS, MINUTE_MS, Model, Rejection};
use super::operations::{Consumer, Name, Step, TopicName};
use super::sequence::{Sequence, Setup};

/// The sequences that are run on the model for each one that reaches a broker.
const CANDIDATES: usize = 12;

/// One in so many steps that the broker must refuse is kept, because a refusal changes nothing.
const KEPT_REFUSALS_ONE_IN: u32 = 8;

/// About the time that a step takes at a simulated broker.
const STEP_MS: u64 = 200;

/// An endless source of sequences. The same seed gives the same sequences.
pub struct Selector {
    rng: Rng,
    steps: usize,
    /// For each situation, the number of selected sequences that have it.
    seen: BTreeMap<Situation, u32>,
}

/// The hash of an operation, the kinds of its topic and consumer, and either a message's change of state or the
/// preceding administrative change.
type Situation = u64;

pub(super) struct Drawn {
    pub(super) sequence: Sequence,
    situations: BTreeSet<Situation>,
}

impl Selector {
    /// Each sequence has so many steps.
    #[must_use]
    pub fn new(seed: u64, steps: usize) -> Self {
        Self { rng: Rng::with_seed(seed), steps, seen: BTreeMap::new() }
    }

    /// Returns the next sequence.
    pub fn select(&mut self) -> Sequence {
        let rarity = |situation: &Situation| 1.0 / f64::from(1 + self.seen.get(situation).unwrap_or(&0)).powi(2);
        let score = |drawn: &Drawn| drawn.situations.iter().map(rarity).sum::<f64>();
        let setup = draw_setup(&mut self.rng);
        let mut best = draw_in(setup, self.rng.u64(..), self.steps);
        for _ in 1..CANDIDATES {
            let candidate = draw_in(setup, self.rng.u64(..), self.steps);
            if score(&candidate) > score(&best) {
                best = candidate;
            }
        }

        for situation in best.situations {
            *self.seen.entry(situation).or_default() += 1;
        }
        best.sequence
    }
}

fn draw_setup(rng: &mut Rng) -> Setup {
    Setup {
        nodes: if rng.u8(..5) == 0 { 3 } else { 1 },
        partitions_per_node: (rng.u8(..5) == 0).then(|| rng.u32(3..=5)),
        compares_every_step: rng.bool(),
    }
}

/// Draws one sequence without a selection.
#[cfg(test)]
pub(super) fn draw(seed: u64, steps: usize) -> Drawn {
    draw_in(draw_setup(&mut Rng::with_seed(seed)), seed, steps)
}

fn draw_in(setup: Setup, seed: u64, step_count: usize) -> Drawn {
    let mut drawing = Drawing::new(seed);
    let mut model = Model::new(setup, 0);
    let mut states = MessageStates::default();
    let mut drawn = Drawn { sequence: Sequence { setup, steps: Vec::new() }, situations: BTreeSet::new() };
    let mut last_changes: BTreeMap<Option<TopicName>, u64> = BTreeMap::new();

    while drawn.sequence.steps.len() < step_count {
        let Some(step) = drawing.next_step(&model) else { continue };
        let topic = step.topic(&model);
        let context = context_of(step, &model);
        let answer = match model.apply(step) {
            Ok(answer) => answer,
            Err(Rejection::Refused(reason)) if drawing.one_in(KEPT_REFUSALS_ONE_IN) => {
                drawn.sequence.steps.push(step);
                drawn.situations.insert(hash_of(&(operation_of(step), reason)));
                continue;
            }
            Err(_) => continue,
        };
        drawn.sequence.steps.push(step);
        drawing.move_on(topic);
        act_as_broker(&mut model, step, answer);

        for transition in states.update(&model) {
            let consumer = consumer_of(transition.subscription, &model);
            drawn.situations.insert(hash_of(&(context, consumer, transition.from, transition.to)));
        }
        // A change in a topic without messages can't lose any.
        if topic.is_none_or(|topic| model.topics.get(&topic).is_some_and(|topic| !topic.messages.is_empty())) {
            drawn.situations.insert(hash_of(&(context, last_changes.get(&topic))));
        }
        if !matches!(step, Step::Publish { .. } | Step::Pull { .. } | Step::Settle { .. } | Step::Audit {}) {
            last_changes.insert(topic, operation_of(step));
        }
    }
    drawn
}

/// Makes the broker's choices, and lets the step's time pass.
fn act_as_broker(model: &mut Model, step: Step, answer: Answer) {
    if let (Step::Pull { name, .. }, Answer::Delivered(count)) = (step, answer) {
        model.deliver_first(name, count);
    }
    let passed_ms = match step {
        Step::Advance { minutes } => minutes * MINUTE_MS,
        Step::Wait {} => BACKOFF_MS,
        _ => 0,
    };
    model.advance_to(model.now_ms + passed_ms + STEP_MS);
    model.end_removals_under_way();
    model.append_awaited();

    for name in Name::ALL.iter().copied() {
        let Some(subscription) = model.subscriptions.get(&name) else { continue };
        if subscription.consumer == Consumer::Push {
            model.deliver_first(name, usize::MAX);
        } else if model.needs_pull(subscription) {
            model.reach_messages(name);
        }
    }
    if matches!(step, Step::Advance { .. } | Step::Audit {}) {
        for topic in TopicName::ALL.iter().copied() {
            let removed = model.adopt_removed(topic, &model.removable(topic));
            debug_assert_eq!(removed, Ok(()), "the model refuses a removal that it allows");
        }
    }
}

fn hash_of(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The kind of a step, and the settings that it changes, without names and amounts.
fn operation_of(step: Step) -> u64 {
    let detail = match step {
        Step::UpdateTopic { change, .. } => {
            let limits = [change.max_messages, change.age_minutes, change.acknowledged_minutes].map(|it| it.is_some());
            hash_of(&(
                change.queue,
                change.compact,
                change.tiered,
                change.unhandled,
                change.partitions.is_some(),
                limits,
            ))
        }
        Step::UpdateSubscription { change, .. } => {
            let policy = (change.attempts.is_some(), change.dead_letters.is_some());
            hash_of(&(change.filter.is_some(), change.route_to.is_some(), policy))
        }
        Step::CreateSubscription { options, .. } => hash_of(&options.start),
        Step::Settle { action, .. } => hash_of(&action),
        Step::Seek { to, .. } => hash_of(&to),
        Step::SeekToTime { force, .. } | Step::DeleteSubscription { force, .. } => hash_of(&force),
        Step::Copy { method, paused } => hash_of(&(method, paused)),
        _ => 0,
    };
    hash_of(&(discriminant(&step), detail))
}

/// An operation with the kind of its topic.
fn context_of(step: Step, model: &Model) -> u64 {
    let topic = step.topic(model).and_then(|topic| model.topics.get(&topic)).map(|topic| topic.settings);
    let kind = topic.map(|it| (it.is_queue, it.is_compacted, it.is_tiered || it.is_keyed));
    hash_of(&(operation_of(step), kind))
}

fn consumer_of(name: Name, model: &Model) -> Option<(Consumer, bool)> {
    model.subscriptions.get(&name).map(|subscription| (subscription.consumer, subscription.route.is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_the_same_sequences_each_time() {
        let first_two = |seed| {
            let mut selector = Selector::new(seed, 30);
            [selector.select(), selector.select()]
        };
        assert_eq!(first_two(1), first_two(1));
        assert_ne!(first_two(1), first_two(2));
    }

    #[test]
    fn selected_sequences_have_more_situations_than_as_many_blind_ones() {
        let mut selector = Selector::new(1, 100);
        let mut blind = BTreeSet::new();
        for seed in 0..10 {
            selector.select();
            blind.extend(draw(seed, 100).situations);
        }
        assert!(selector.seen.len() > blind.len() * 11 / 10, "{} against {}", selector.seen.len(), blind.len());
    }
}
