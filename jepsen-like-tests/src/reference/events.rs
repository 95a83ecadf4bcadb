//! The resources that a step touches, and the changes of state that it causes. A run records these events for the list
//! of known faults, and the generator looks for rare combinations of them.

use std::collections::BTreeMap;
use std::fmt;

use super::model::{Model, Place};
use super::operations::{Name, Step, TopicName};

/// The state of each message in each subscription, in the words of [`Model::describe`].
#[derive(Default)]
pub(super) struct MessageStates(BTreeMap<(Name, TopicName, Place), &'static str>);

/// A message's change of state in one subscription.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Transition {
    pub(super) subscription: Name,
    pub(super) topic: TopicName,
    pub(super) from: &'static str,
    pub(super) to: &'static str,
}

impl fmt::Display for Transition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} > {}", self.subscription, self.from, self.to)
    }
}

impl MessageStates {
    /// Takes the model's states, and returns each different change since the last call.
    pub(super) fn update(&mut self, model: &Model) -> Vec<Transition> {
        let mut states = BTreeMap::new();
        for subscription in model.subscriptions.values() {
            for place in subscription.entries.keys().copied() {
                states.insert((subscription.name, subscription.topic, place), model.describe(subscription, place));
            }
        }

        let mut transitions = Vec::new();
        for key @ (subscription, topic, _) in self.0.keys().chain(states.keys()) {
            let from = self.0.get(key).copied().unwrap_or("new");
            let to = states.get(key).copied().unwrap_or("gone");
            if from != to {
                transitions.push(Transition { subscription: *subscription, topic: *topic, from, to });
            }
        }
        transitions.sort_unstable();
        transitions.dedup();
        self.0 = states;
        transitions
    }
}

impl Step {
    /// The subscription that the step acts on.
    pub(super) fn subscription(self) -> Option<Name> {
        match self {
            Self::CreateSubscription { name, .. }
            | Self::UpdateSubscription { name, .. }
            | Self::Pause { name }
            | Self::Resume { name }
            | Self::Adopt { name }
            | Self::Seek { name, .. }
            | Self::SeekToTime { name, .. }
            | Self::SeekToMessage { name, .. }
            | Self::Snapshot { name }
            | Self::SeekToSnapshot { name }
            | Self::Redrive { name }
            | Self::DeleteSubscription { name, .. }
            | Self::Cancel { name, .. }
            | Self::Pull { name, .. }
            | Self::Settle { name, .. } => Some(name),
            _ => None,
        }
    }

    /// The messages that the step names by their positions.
    pub(super) fn targets(self, model: &Model) -> Vec<Place> {
        match self {
            Self::SeekToMessage { message, .. }
            | Self::Cancel { message, .. }
            | Self::DeleteMessage { message, .. } => {
                let topic = self.topic(model).and_then(|topic| model.topics.get(&topic));
                Vec::from_iter(topic.and_then(|topic| topic.place_at(message)))
            }
            Self::Settle { name, only, .. } => {
                model.subscriptions.get(&name).map(|it| it.held(only)).unwrap_or_default()
            }
            _ => Vec::new(),
        }
    }

    /// Whether a message that the step names in one model is gone in a later model.
    pub(super) fn has_lost_target(self, earlier: &Model, later: &Model) -> bool {
        let topic = self.topic(earlier).and_then(|name| later.topics.get(&name));
        self.targets(earlier).iter().any(|place| topic.is_some_and(|topic| !topic.messages.contains_key(place)))
    }

    /// The topic that the step acts on. `None`: the step concerns the whole cluster, or names nothing that exists.
    pub(super) fn topic(self, model: &Model) -> Option<TopicName> {
        match self {
            Self::CreateTopic { topic, .. }
            | Self::UpdateTopic { topic, .. }
            | Self::Compact { topic }
            | Self::DeleteTopic { topic }
            | Self::CreateSubscription { topic, .. }
            | Self::Publish { topic, .. }
            | Self::PublishOnce { topic }
            | Self::Hold { topic }
            | Self::DeleteMessage { topic, .. }
            | Self::Purge { topic }
            | Self::PutSchedule { topic, .. }
            | Self::SetGroupOffsets { topic, .. }
            | Self::Grant { topic, .. }
            | Self::Revoke { topic, .. }
            | Self::TransferLeaders { topic } => Some(topic),
            Self::Decide { .. } => model.half_messages.first().map(|half| half.topic),
            Self::PauseSchedule { name }
            | Self::ResumeSchedule { name }
            | Self::RunSchedule { name }
            | Self::DeleteSchedule { name } => model.schedules.get(&name).map(|schedule| schedule.topic),
            _ => model.subscriptions.get(&self.subscription()?).map(|subscription| subscription.topic),
        }
    }
}

/// The events of each topic since its creation, and those of the whole cluster.
#[derive(Default)]
pub(super) struct Events(BTreeMap<Option<TopicName>, Vec<String>>);

impl Events {
    /// Notes an accepted step. `model` is the state before the step.
    pub(super) fn note_step(&mut self, step: Step, model: &Model) {
        if let Step::CreateTopic { topic, .. } = step {
            self.0.remove(&Some(topic));
        }
        match step.topic(model) {
            Some(topic) => self.note(topic, step.to_string()),
            None => TopicName::ALL.iter().for_each(|topic| self.note(*topic, step.to_string())),
        }
        self.0.entry(None).or_default().push(step.to_string());
    }

    pub(super) fn note_transition(&mut self, transition: Transition) {
        self.note(transition.topic, transition.to_string());
    }

    fn note(&mut self, topic: TopicName, event: String) {
        self.0.entry(Some(topic)).or_default().push(event);
    }

    pub(super) fn of(&self, topic: Option<TopicName>) -> &[String] {
        self.0.get(&topic).map_or(&[], Vec::as_slice)
    }
}
