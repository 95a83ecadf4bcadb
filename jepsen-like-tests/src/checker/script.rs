//! Builds histories for the checkers' tests.

use crate::checker::Operations;
use crate::history::{Action, DeadLetter, DeliveryOptions, History, Op, Phase, Purpose, Recorder, Seen, Settled};
use crate::trace::Trace;

/// A message at an offset of partition 0.
#[derive(Clone, Copy)]
pub(crate) struct Record {
    offset: u64,
    message: &'static str,
    key: &'static str,
}

/// A record without an ordering key.
pub(crate) const fn record(offset: u64, message: &'static str) -> Record {
    Record { offset, message, key: "" }
}

impl Record {
    pub(crate) const fn with_key(self, key: &'static str) -> Self {
        Self { key, ..self }
    }
}

/// A history that is written line by line.
pub(crate) struct Script {
    pub(crate) trace: Trace,
    recorder: Recorder,
    /// The active fault.
    fault: Option<(Op, Action)>,
}

impl Script {
    pub(crate) fn new() -> Self {
        let trace = Trace::new();
        Self { recorder: Recorder::new(trace.clone()), trace, fault: None }
    }

    /// A topic with retention.
    pub(crate) fn keeping(self, messages: u64) -> Self {
        self.remark(Action::Create { partitions: 1, keep_messages: Some(messages), is_queue: false })
    }

    /// A topic that is a queue.
    pub(crate) fn queue(self) -> Self {
        self.remark(Action::Create { partitions: 1, keep_messages: None, is_queue: true })
    }

    /// An operation that begins and ends.
    pub(crate) fn ended(self, process: &str, action: Action, phase: Phase) -> Self {
        let op = self.recorder.invoke(process, action.clone());
        self.recorder.end(&op, phase, action);
        self
    }

    /// A publish to partition 0 that begins and ends.
    pub(crate) fn publish(self, process: &str, message: &str, phase: Phase, offset: Option<u64>) -> Self {
        let action = |offset| Action::Publish {
            message: message.to_owned(),
            partition: 0,
            terms: DeliveryOptions::default(),
            offset,
            why: String::new(),
        };
        let op = self.recorder.invoke(process, action(None));
        self.recorder.end(&op, phase, action(offset));
        self
    }

    /// An acknowledged publish to partition 0, with a delay, an expiry or a region.
    pub(crate) fn published_on(self, message: &str, offset: u64, terms: DeliveryOptions) -> Self {
        let message = message.to_owned();
        let why = String::new();
        let action = Action::Publish { message, partition: 0, terms, offset: Some(offset), why };
        let op = self.recorder.invoke("a", action.clone());
        self.recorder.end(&op, Phase::Ok, action);
        self
    }

    /// A publish to partition 0 that is acknowledged.
    pub(crate) fn published(self, message: &str, offset: u64) -> Self {
        self.publish("a", message, Phase::Ok, Some(offset))
    }

    /// A publish that never ends.
    pub(crate) fn pending(self, message: &str) -> Self {
        let action = Action::Publish {
            message: message.to_owned(),
            partition: 0,
            terms: DeliveryOptions::default(),
            offset: None,
            why: String::new(),
        };
        let _ = self.recorder.invoke("a", action);
        self
    }

    /// A read of partition 0.
    pub(crate) fn read(self, purpose: Purpose, phase: Phase, seen: &[(u64, &str)]) -> Self {
        let action = |seen| Action::Read { purpose, seen, why: String::new() };
        let op = self.recorder.invoke("r", action(Vec::new()));
        let seen =
            seen.iter().map(|(offset, message)| Seen { partition: 0, offset: *offset, message: (*message).to_owned() });
        self.recorder.end(&op, phase, action(seen.collect()));
        self
    }

    /// A complete read.
    pub(crate) fn snapshot(self, seen: &[(u64, &str)]) -> Self {
        self.read(Purpose::Snapshot, Phase::Ok, seen)
    }

    /// A complete read, and a message that was published while it went on.
    pub(crate) fn overtaken(self, seen: &[(u64, &str)], message: &str, offset: u64) -> Self {
        let action = |seen| Action::Read { purpose: Purpose::Snapshot, seen, why: String::new() };
        let op = self.recorder.invoke("r", action(Vec::new()));
        let script = self.published(message, offset);
        let seen =
            seen.iter().map(|(offset, message)| Seen { partition: 0, offset: *offset, message: (*message).to_owned() });
        script.recorder.end(&op, Phase::Ok, action(seen.collect()));
        script
    }

    /// A complete read at the end.
    pub(crate) fn finally(self, seen: &[(u64, &str)]) -> Self {
        self.read(Purpose::Final, Phase::Ok, seen)
    }

    pub(crate) fn subscription(self, subscription: &str, ordered: bool) -> Self {
        let subscription = subscription.to_owned();
        self.remark(Action::Subscription { subscription, ordered, region: None, max_attempts: None })
    }

    /// A subscription that filters by region, and dead-letters a message after three attempts.
    pub(crate) fn filtered(self, subscription: &str, ordered: bool, region: &str) -> Self {
        let subscription = subscription.to_owned();
        let region = Some(region.to_owned());
        self.remark(Action::Subscription { subscription, ordered, region, max_attempts: Some(3) })
    }

    /// A reader sees a dead letter that came from partition 0. `letter` is its offset in the dead-letter topic.
    pub(crate) fn dead(self, letter: u64, subscription: &str, record: Record, attempts: u32) -> Self {
        let Record { offset, message, .. } = record;
        let [subscription, message] = [subscription, message].map(ToOwned::to_owned);
        let letter = DeadLetter { letter, subscription, message, partition: 0, offset, attempts };
        self.remark(Action::DeadLetter { letter })
    }

    /// A subscriber receives a message of partition 0. Returns the delivery's operation number.
    pub(crate) fn deliver(self, subscriber: &str, subscription: &str, record: Record, attempt: u32) -> (Self, u64) {
        let Record { offset, message, key } = record;
        let [subscription, message, key] = [subscription, message, key].map(ToOwned::to_owned);
        let action = Action::Deliver { subscription, message, partition: 0, offset, key, attempt };
        let number = self.recorder.occurrence(subscriber, action);
        (self, number)
    }

    /// A subscriber acks a delivery.
    pub(crate) fn acknowledge(self, delivery: u64, phase: Phase, settled: Option<Settled>) -> Self {
        self.add_reply(delivery, phase, |subscription, message, is_end| Action::Acknowledge {
            subscription,
            message,
            delivery,
            settled: settled.filter(|_| is_end),
            why: String::new(),
        })
    }

    /// A subscriber nacks a delivery.
    pub(crate) fn nack(self, delivery: u64, phase: Phase, settled: Option<Settled>) -> Self {
        self.add_reply(delivery, phase, |subscription, message, is_end| Action::Return {
            subscription,
            message,
            delivery,
            pause_ms: None,
            settled: settled.filter(|_| is_end),
            why: String::new(),
        })
    }

    fn add_reply(self, delivery: u64, phase: Phase, action: impl Fn(String, String, bool) -> Action) -> Self {
        let delivered = self.history().events.into_iter().find(|event| event.op == delivery);
        let Some(Action::Deliver { subscription, message, .. }) = delivered.map(|event| event.action) else {
            panic!("there is no delivery {delivery}")
        };
        let op = self.recorder.invoke("s", action(subscription.clone(), message.clone(), false));
        self.recorder.end(&op, phase, action(subscription, message, true));
        self
    }

    pub(crate) fn remark(self, action: Action) -> Self {
        self.recorder.remark("nemesis", action);
        self
    }

    pub(crate) fn fault(self, fault: &str, phase: Phase) -> Self {
        let op = self.recorder.invoke("nemesis", a_fault(fault, false));
        self.recorder.end(&op, phase, a_fault(fault, false));
        self
    }

    /// A fault that begins.
    pub(crate) fn begin_fault(&self, spares_majority: bool) -> Op {
        self.recorder.invoke("nemesis", a_fault("a fault", spares_majority))
    }

    pub(crate) fn end_fault(self, fault: &Op) -> Self {
        self.recorder.end(fault, Phase::Ok, a_fault("a fault", false));
        self
    }

    /// An operation of another kind that begins and ends.
    pub(crate) fn end_of(self, action: impl Fn() -> Action, phase: Phase) -> Self {
        let op = self.recorder.invoke("setup", action());
        self.recorder.end(&op, phase, action());
        self
    }

    /// Begins a fault that lasts until [`Self::fault_ends`], optionally against a partition's leader.
    pub(crate) fn fault_begins(mut self, number: u32, fault: &str, partition: Option<u32>) -> Self {
        let detail = "n1".to_owned();
        let action = Action::Fault { number, fault: fault.to_owned(), partition, detail, spares_majority: false };
        self.fault = Some((self.recorder.invoke("nemesis", action.clone()), action));
        self
    }

    pub(crate) fn fault_ends(mut self, phase: Phase) -> Self {
        let (op, action) = self.fault.take().expect("a fault is under way");
        self.recorder.end(&op, phase, action);
        self
    }

    pub(crate) fn at(self, now_ms: u64) -> Self {
        self.trace.advance_to(now_ms);
        self
    }

    pub(crate) fn history(&self) -> History {
        self.recorder.history()
    }

    /// How many complaints a checker has.
    pub(crate) fn complaints(&self, check: impl Fn(&Operations<'_>) -> Vec<String>) -> usize {
        check(&Operations::of(&self.history())).len()
    }
}

fn a_fault(fault: &str, spares_majority: bool) -> Action {
    Action::Fault { number: 0, fault: fault.to_owned(), partition: None, detail: "n1".to_owned(), spares_majority }
}
