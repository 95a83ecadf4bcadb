//! Draws one step after another. The model's state only helps to name things that exist.

use fastrand::Rng;

use crate::reference::model::Model;
use crate::reference::operations::{
    Action, Caller, Consumer, CopyMethod, Filter, IntervalStart, Key, Kind, LogEnd, MessageOptions, Name, Protocol,
    Resource, Role, Step, SubscriptionChange, SubscriptionOptions, TopicChange, TopicName, Unhandled,
};

/// Draws a step at a topic. `None`: the model has nothing that the operation could act on.
type Operation = fn(&mut Drawing, &Model, TopicName) -> Option<Step>;

/// Each operation with its weight. Those that take seconds at a broker are rarer.
const OPERATIONS: &[(u32, Operation)] = &[
    // No sequence omits the first `ESSENTIAL` ones.
    (6, Drawing::create_topic),
    (14, Drawing::create_subscription),
    (24, Drawing::publish),
    (30, Drawing::pull),
    (40, Drawing::settle),
    (7, |_, _, _| Some(Step::Audit {})),
    (12, |it, _, topic| Some(Step::UpdateTopic { topic, change: it.topic_change() })),
    (2, |_, _, topic| Some(Step::Compact { topic })),
    (1, |_, _, topic| Some(Step::DeleteTopic { topic })),
    (12, Drawing::update_subscription),
    (2, |it, model, topic| Some(Step::Pause { name: it.subscription(model, topic)? })),
    (3, |it, model, topic| Some(Step::Resume { name: it.subscription(model, topic)? })),
    (2, |it, model, topic| Some(Step::Adopt { name: it.subscription(model, topic)? })),
    (3, |it, model, topic| Some(Step::Seek { name: it.subscription(model, topic)?, to: it.pick(LogEnd::ALL) })),
    (2, |it, model, topic| Some(Step::SeekToMessage { name: it.subscription(model, topic)?, message: it.position() })),
    (2, |it, model, topic| Some(Step::Snapshot { name: it.subscription(model, topic)? })),
    (4, |it, model, topic| Some(Step::SeekToSnapshot { name: it.subscription(model, topic)? })),
    (10, |it, model, topic| Some(Step::Redrive { name: it.subscription(model, topic)? })),
    (7, |it, model, topic| {
        Some(Step::DeleteSubscription { name: it.subscription(model, topic)?, force: it.rng.bool() })
    }),
    (3, |it, model, topic| {
        let name = it.subscription(model, topic)?;
        Some(Step::SeekToTime { name, minutes_ago: it.pick(&[0, 15, 1_000]), force: it.one_in(3) })
    }),
    (2, |_, _, topic| Some(Step::PublishOnce { topic })),
    (1, |_, _, topic| Some(Step::Hold { topic })),
    (3, |it, _, _| Some(Step::Decide { publish: it.rng.bool() })),
    (6, |it, model, topic| {
        let name = it.subscription(model, topic)?;
        Some(Step::Cancel { name, message: it.position(), even_if_running: it.rng.bool() })
    }),
    (3, |it, _, topic| Some(Step::DeleteMessage { topic, message: it.position() })),
    (1, |_, _, topic| Some(Step::Purge { topic })),
    (1, |it, _, topic| {
        let start = it.sometimes(2, IntervalStart::ALL);
        Some(Step::PutSchedule { name: it.pick(Name::ALL), topic, by: it.caller(), start })
    }),
    (1, |it, model, _| Some(Step::PauseSchedule { name: it.schedule(model)? })),
    (1, |it, model, _| Some(Step::ResumeSchedule { name: it.schedule(model)? })),
    (1, |it, model, _| Some(Step::RunSchedule { name: it.schedule(model)? })),
    (2, |it, model, _| Some(Step::DeleteSchedule { name: it.schedule(model)? })),
    (1, |it, _, topic| Some(Step::SetGroupOffsets { name: it.pick(Name::ALL), topic })),
    (1, |it, _, _| Some(Step::DeleteGroup { name: it.pick(Name::ALL) })),
    (2, |it, _, _| Some(Step::SetMode { closed: !it.one_in(4) })),
    (2, |it, model, _| {
        model.is_closed.then(|| Step::Grant { topic: it.pick(TopicName::ALL), role: it.pick(Role::ALL) })
    }),
    (4, |it, model, _| {
        model.is_closed.then(|| Step::Revoke { topic: it.pick(TopicName::ALL), role: it.pick(Role::ALL) })
    }),
    (1, |it, _, _| Some(Step::SetQuota { of: it.pick(Resource::ALL), limit: it.pick(&[0, 2, 3, 4]) })),
    (1, |_, _, _| Some(Step::Erase {})),
    (1, |_, _, _| Some(Step::Restart {})),
    (1, |_, _, _| Some(Step::Kill {})),
    (4, |_, _, topic| Some(Step::TransferLeaders { topic })),
    (1, |it, _, _| Some(Step::Copy { method: it.pick(CopyMethod::ALL), paused: it.one_in(3) })),
    (4, |_, model, _| model.retry_times_ms().any(|due_ms| due_ms > model.now_ms).then_some(Step::Wait {})),
    (5, |it, _, _| Some(Step::Advance { minutes: it.pick(&[30, 30, 120, 120, 1_500, 1_500, 11_520]) })),
];

const ESSENTIAL: usize = 6;

/// Publishing stops at so many messages in a topic, because an audit asks for each message's state.
const MESSAGES_MAX: usize = 16;

/// The random state of one sequence.
pub(super) struct Drawing {
    rng: Rng,
    operations: Vec<(u32, Operation)>,
    /// The topic of the next step.
    topic: TopicName,
}

impl Drawing {
    /// Half of the sequences omit half of the operations, so that the others meet more often.
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let omits = rng.bool();
        let kept = OPERATIONS.iter().enumerate().filter(|(position, _)| *position < ESSENTIAL || !omits || rng.bool());
        let operations = kept.map(|(_, operation)| *operation).collect();
        Self { rng, operations, topic: TopicName::T1 }
    }

    pub(super) fn next_step(&mut self, model: &Model) -> Option<Step> {
        if !model.topics.contains_key(&self.topic) && !self.one_in(10) {
            return self.create_topic(model, self.topic);
        }
        let mut drawn = self.rng.u32(..self.operations.iter().map(|(weight, _)| weight).sum::<u32>());
        for (weight, operation) in self.operations.clone() {
            match drawn.checked_sub(weight) {
                Some(rest) => drawn = rest,
                None => return operation(self, model, self.topic),
            }
        }
        None
    }

    /// Four steps in five stay at the topic of the previous step.
    pub(super) fn move_on(&mut self, previous: Option<TopicName>) {
        self.topic = if self.one_in(5) { self.pick(TopicName::ALL) } else { previous.unwrap_or(self.topic) };
    }

    pub(super) fn one_in(&mut self, count: u32) -> bool {
        self.rng.u32(..count) == 0
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.usize(..choices.len())]
    }

    /// Picks one of the choices, once in `count` calls.
    fn sometimes<T: Copy>(&mut self, count: u32, choices: &[T]) -> Option<T> {
        self.one_in(count).then(|| self.pick(choices))
    }

    fn position(&mut self) -> usize {
        self.rng.usize(..MESSAGES_MAX)
    }

    fn caller(&mut self) -> Option<Caller> {
        self.sometimes(2, &[Caller::Team])
    }

    fn subscription(&mut self, model: &Model, topic: TopicName) -> Option<Name> {
        let names = Vec::from_iter(model.subscriptions_of(topic).map(|subscription| subscription.name));
        self.sometimes(50, Name::ALL).or_else(|| self.rng.choice(names))
    }

    fn schedule(&mut self, model: &Model) -> Option<Name> {
        self.sometimes(20, Name::ALL).or_else(|| self.rng.choice(model.schedules.keys().copied()))
    }

    fn create_topic(&mut self, _: &Model, topic: TopicName) -> Option<Step> {
        let is_queue = self.rng.bool();
        let change = TopicChange {
            partitions: self.sometimes(5, &[2]),
            queue: is_queue.then_some(true),
            compact: self.sometimes(7, &[true]),
            tiered: self.sometimes(10, &[true]),
            unhandled: self.sometimes(2, Unhandled::ALL).filter(|_| is_queue),
            max_messages: self.sometimes(if is_queue { 3 } else { 8 }, &[2, 4, 8]),
            age_minutes: self.sometimes(8, &[0, 1_440]),
            acknowledged_minutes: self.sometimes(6, &[10, 1_440]),
        };
        Some(Step::CreateTopic { topic, keyed: self.one_in(10), change })
    }

    fn topic_change(&mut self) -> TopicChange {
        let mut change = TopicChange::default();
        match self.rng.u8(..8) {
            0 => change.queue = Some(self.rng.bool()),
            1 => change.partitions = Some(self.rng.u32(1..=3)),
            2 => change.compact = Some(self.rng.bool()),
            3 => change.unhandled = Some(self.pick(Unhandled::ALL)),
            4 => change.max_messages = Some(self.pick(&[0, 2, 4, 8])),
            5 => change.age_minutes = Some(self.pick(&[0, 1_440, 14_400])),
            6 => change.acknowledged_minutes = Some(self.pick(&[0, 10, 1_440])),
            _ => change.tiered = Some(self.rng.bool()),
        }
        change
    }

    fn create_subscription(&mut self, _: &Model, topic: TopicName) -> Option<Step> {
        let route_to = self.sometimes(4, TopicName::ALL);
        let dead_letters = (!self.one_in(3)).then(|| self.pick(TopicName::ALL));
        let change = SubscriptionChange {
            filter: self.sometimes(2, &Filter::ALL[1..]),
            backoff: self.sometimes(8, &[true]),
            attempts: dead_letters.map(|_| self.rng.u32(1..=3)),
            dead_letters,
            route_to,
            transforms: route_to.is_some() && self.rng.bool(),
        };
        let options = SubscriptionOptions {
            consumer: self.sometimes(2, &Consumer::ALL[1..]).filter(|_| route_to.is_none()),
            start: self.sometimes(2, &[LogEnd::Earliest, LogEnd::Earliest, LogEnd::Latest]),
            ordered: self.one_in(5),
            paused: self.one_in(15),
            by: self.caller(),
        };
        Some(Step::CreateSubscription { name: self.pick(Name::ALL), topic, options, change })
    }

    fn update_subscription(&mut self, model: &Model, topic: TopicName) -> Option<Step> {
        let name = self.subscription(model, topic)?;
        let is_route = model.subscriptions.get(&name).is_some_and(|subscription| subscription.route.is_some());

        // Only a route accepts a new destination, so a route gets that change more often.
        let mut change = SubscriptionChange::default();
        match self.rng.u8(..if is_route { 12 } else { 8 }) {
            0..3 => change.filter = Some(self.pick(Filter::ALL)),
            3 => change.backoff = Some(self.rng.bool()),
            4 => change.attempts = Some(0),
            5 | 6 => {
                change.attempts = Some(self.rng.u32(1..=3));
                change.dead_letters = Some(self.pick(TopicName::ALL));
            }
            _ => {
                change.route_to = Some(self.pick(TopicName::ALL));
                change.transforms = self.rng.bool();
            }
        }
        Some(Step::UpdateSubscription { name, change })
    }

    fn publish(&mut self, model: &Model, topic: TopicName) -> Option<Step> {
        if model.topics.get(&topic).is_some_and(|topic| topic.messages.len() >= MESSAGES_MAX) {
            return None;
        }
        let options = MessageOptions {
            key: self.sometimes(2, Key::ALL),
            kind: (!self.one_in(5)).then(|| self.pick(Kind::ALL)),
            priority: self.sometimes(5, &[3, 7]),
            delay_minutes: self.sometimes(5, &[60, 4_320]),
            expiry_minutes: self.sometimes(8, &[60, 2_880]),
        };
        let count = self.pick(&[1, 1, 2, 3]);
        let via = self.sometimes(4, &Protocol::ALL[1..]);
        Some(Step::Publish { topic, count, partition: self.sometimes(3, &[1, 2]), via, options })
    }

    /// Most pulls that would get nothing are left out.
    fn pull(&mut self, model: &Model, topic: TopicName) -> Option<Step> {
        let name = self.subscription(model, topic)?;
        let has_messages = model.subscriptions.get(&name).is_some_and(|it| !model.deliverable(it).is_empty());
        (has_messages || self.one_in(6)).then(|| Step::Pull { name, count: self.pick(&[1, 2, 3, 100]) })
    }

    fn settle(&mut self, model: &Model, topic: TopicName) -> Option<Step> {
        let action = match self.rng.u8(..4) {
            0 => Action::Ack,
            1 => self.pick(&[Action::Ack, Action::Nack, Action::DeadLetter]),
            2 => self.pick(&[Action::Nack, Action::DeadLetter]),
            _ => self.pick(Action::ALL),
        };
        Some(Step::Settle { name: self.subscription(model, topic)?, action, only: self.sometimes(3, &[0, 1, 2]) })
    }
}
