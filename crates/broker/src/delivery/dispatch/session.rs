//! Consumer sessions as dispatch actors see them: their credit and their event channel.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use quorate_model::partition::subscription::deliver::SessionId;
use quorate_model::{AckId, PartitionId};
use tokio::sync::{mpsc, watch};

use super::memory::SessionMemory;
use super::{AckKind, AckOutcome, ConsumerIdentity, Delivery};
use crate::platform::limits::{CREDIT_BYTES_MAX, CREDIT_LENT_BYTES, CREDIT_MESSAGES_MAX};
use crate::platform::memory::MemoryPool;

/// A consumer's session. The dispatch actor of each of its partitions has a clone.
#[derive(Clone)]
pub(crate) struct ConsumerSession {
    pub(crate) id: SessionId,
    pub(crate) window: CreditWindow,
    pub(crate) memory: SessionMemory,
    /// Set if the client prefetches messages. A delivery then counts as an attempt only once the application has taken
    /// it. Otherwise every delivery counts.
    pub(crate) taken: Option<PrefetchProgress>,
    /// Whether the session gets [`Event::InFlight`].
    pub(crate) follows_leases: bool,
    /// Whether the session gets only one message of an ordering key at a time, although `taken` is set.
    pub(crate) one_per_key: bool,
    /// Whether its messages stay in flight when leadership is transferred.
    pub(crate) keeps_leases: bool,
    /// Whether the session gets [`Event::Recalled`] and [`Event::Detached`].
    pub(crate) answers_recalls: bool,
    /// The consumer, as the subscription's status lists it.
    pub(crate) identity: Arc<ConsumerIdentity>,
    events: mpsc::UnboundedSender<Event>,
}

/// How a session ends, which decides what becomes of its messages in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaveMode {
    /// The messages stay in flight until their ack deadlines.
    Keeps,
    /// The messages are redelivered. The subscriber's node has reported which of them count as attempts.
    Returns,
    /// The stream from the subscriber's node broke or stalled. The messages are redelivered, and the oldest always
    /// counts as an attempt.
    CutOff,
}

impl LeaveMode {
    /// The mode for a session that its own node closes in an orderly way.
    pub(crate) fn announced(keeps: bool) -> Self {
        if keeps { Self::Keeps } else { Self::Returns }
    }
}

/// An event from an actor to a session. The channel is unbounded, but the session's credit limits how many deliveries
/// are queued in it.
#[derive(Debug)]
pub(crate) enum Event {
    Delivered(Vec<Delivery>),
    /// The actor has messages ready, but the session has no credit.
    Waiting,
    /// The session has credit left, but the actor has no message ready.
    Idle,
    AckResult(AckResult),
    /// Leases have ended, for any reason. Holds the partition's index and what is still in flight there.
    InFlight(u32, Credit),
    /// The client should return each of these deliveries, unless it has already started to process it.
    Recalled(Vec<AckId>),
    /// The session's attachment to a partition has ended. The next actor can't recall the earlier deliveries.
    Detached(PartitionId),
}

/// The result of an ack, nack or extension of one delivery.
#[derive(Clone, Copy, Debug)]
pub struct AckResult {
    /// The delivery.
    pub delivery: AckId,
    /// Whether the consumer sent an ack, a nack or an extension.
    pub action: AckKind,
    /// Whether that action took effect, or why it didn't.
    pub outcome: AckOutcome,
}

/// The channel for ack results.
#[derive(Clone)]
pub(crate) enum AckSink {
    /// A subscriber's event stream.
    Session(mpsc::UnboundedSender<Event>),
    /// A dedicated channel of the caller.
    Alone(mpsc::UnboundedSender<AckResult>),
}

/// An action on one delivery that awaits its result. Dropping it reports [`AckOutcome::Unknown`].
pub(crate) struct PendingAck {
    pub(crate) delivery: AckId,
    action: AckKind,
    /// `None` once the result is sent.
    answers: Option<AckSink>,
}

impl PendingAck {
    pub(crate) fn new(delivery: AckId, action: AckKind, answers: AckSink) -> Self {
        Self { delivery, action, answers: Some(answers) }
    }

    /// Whether the action comes straight from a subscriber's stream, and so in the order in which it was sent.
    pub(crate) fn is_from_local_stream(&self) -> bool {
        matches!(self.answers, Some(AckSink::Session(_)))
    }

    pub(crate) fn answer(mut self, outcome: AckOutcome) {
        self.send_result(outcome);
    }

    fn send_result(&mut self, outcome: AckOutcome) {
        let answered = AckResult { delivery: self.delivery, action: self.action, outcome };
        // The receiver may be gone.
        match self.answers.take() {
            Some(AckSink::Session(events)) => _ = events.send(Event::AckResult(answered)),
            Some(AckSink::Alone(waiting)) => _ = waiting.send(answered),
            None => {}
        }
    }
}

impl Drop for PendingAck {
    fn drop(&mut self) {
        self.send_result(AckOutcome::Unknown);
    }
}

/// Credit, shared by all actors that deliver to a session.
#[derive(Clone)]
pub(crate) struct CreditWindow {
    credit: Arc<Mutex<Credit>>,
    /// Notified when credit was added.
    filled: Arc<watch::Sender<()>>,
    /// Whether the owner gets [`Event::Waiting`] and [`Event::Idle`], and grants credit only on request.
    on_demand: bool,
    /// Whether [`CreditWindow::end`] was called, so that new credit is dropped. It is read and written only while
    /// `credit` is locked.
    has_ended: Arc<AtomicBool>,
}

/// Per partition, the last prefetched delivery that the application took.
#[derive(Clone, Default)]
pub(crate) struct PrefetchProgress {
    last: Arc<Mutex<BTreeMap<PartitionId, AckId>>>,
    changed: Arc<watch::Sender<()>>,
}

impl PrefetchProgress {
    /// Records that the application took this delivery, and all earlier ones of its partition.
    pub(crate) fn note(&self, delivery: AckId) {
        self.lock().insert(delivery.partition, delivery);
        self.changed.send_replace(());
    }

    /// The last delivery of a partition that the application took.
    pub(crate) fn last(&self, partition: PartitionId) -> Option<AckId> {
        self.lock().get(&partition).copied()
    }

    /// Resets a partition's progress, because a new dispatcher uses different lease ids.
    pub(crate) fn forget(&self, partition: PartitionId) {
        self.lock().remove(&partition);
    }

    /// Returns a receiver that is notified whenever the application takes a delivery.
    pub(crate) fn watch(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<PartitionId, AckId>> {
        self.last.lock()
    }
}

/// Flow-control credit: how many messages and bytes may be delivered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Credit {
    /// The number of messages.
    pub messages: u64,
    /// Bytes of message data, without keys and attributes.
    pub bytes: u64,
}

impl ConsumerSession {
    pub(super) fn new(
        id: SessionId,
        window: CreditWindow,
        taken: Option<PrefetchProgress>,
        memory: &MemoryPool,
    ) -> (Self, mpsc::UnboundedReceiver<Event>) {
        let (events, receiver) = mpsc::unbounded_channel();
        (
            Self {
                id,
                memory: SessionMemory::new(memory, window.clone()),
                window,
                taken,
                follows_leases: false,
                one_per_key: false,
                keeps_leases: false,
                answers_recalls: false,
                identity: Arc::default(),
                events,
            },
            receiver,
        )
    }

    /// Returns a sink that sends ack results to this session's stream.
    pub(crate) fn answers(&self) -> AckSink {
        AckSink::Session(self.events.clone())
    }

    /// Sends an event. Ignores a closed receiver: that session has left, or is about to.
    pub(crate) fn send(&self, event: Event) {
        let _ = self.events.send(event);
    }
}

impl CreditWindow {
    /// Creates a window whose owner adds credit without being asked.
    pub(crate) fn new(credit: Credit) -> Self {
        Self {
            credit: Arc::new(Mutex::new(credit)),
            filled: Arc::default(),
            on_demand: false,
            has_ended: Arc::default(),
        }
    }

    /// Creates an empty window whose owner adds credit on request.
    pub(crate) fn on_demand() -> Self {
        Self { on_demand: true, ..Self::new(Credit::default()) }
    }

    /// Adds credit, up to the limits for one stream.
    pub(crate) fn put(&self, more: Credit) {
        let mut credit = self.credit.lock();
        if self.has_ended.load(Ordering::Relaxed) {
            return;
        }
        credit.messages = credit.messages.saturating_add(more.messages).min(CREDIT_MESSAGES_MAX);
        credit.bytes = credit.bytes.saturating_add(more.bytes).min(CREDIT_BYTES_MAX);
        drop(credit);
        self.wake();
    }

    /// Empties the window for good: credit that is added or refunded later is dropped too.
    pub(crate) fn end(&self) {
        let mut credit = self.credit.lock();
        *credit = Credit::default();
        self.has_ended.store(true, Ordering::Relaxed);
    }

    /// Notifies the receivers of [`CreditWindow::watch`], so that the session's actors try to deliver again.
    pub(super) fn wake(&self) {
        self.filled.send_replace(());
    }

    /// Returns a receiver that is notified whenever credit is added.
    pub(crate) fn watch(&self) -> watch::Receiver<()> {
        self.filled.subscribe()
    }

    /// Whether a message can be delivered.
    pub(crate) fn has_credit(&self) -> bool {
        let credit = self.credit.lock();
        credit.messages > 0 && credit.bytes > 0
    }

    pub(crate) fn is_on_demand(&self) -> bool {
        self.on_demand
    }

    /// Takes the credit for one message of this size, and returns what it took. One byte of credit is enough for a
    /// message of any size. Returns `None` if no message or no byte is left.
    pub(crate) fn spend(&self, bytes: u32) -> Option<Credit> {
        let mut credit = self.credit.lock();
        if credit.messages == 0 || credit.bytes == 0 {
            return None;
        }
        let spent = Credit { messages: 1, bytes: credit.bytes.min(bytes.into()) };
        credit.messages -= spent.messages;
        credit.bytes -= spent.bytes;
        Some(spent)
    }

    /// Takes credit for up to `messages` messages, with a proportional share of the bytes.
    pub(crate) fn split(&self, messages: u64) -> Credit {
        let mut credit = self.credit.lock();
        if credit.messages == 0 || credit.bytes == 0 {
            return Credit::default();
        }
        let messages = messages.min(credit.messages);
        let bytes = u128::from(credit.bytes) * u128::from(messages) / u128::from(credit.messages);
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX).clamp(1, CREDIT_LENT_BYTES);
        credit.messages -= messages;
        credit.bytes -= bytes;
        Credit { messages, bytes }
    }

    /// Bytes of messages that may be delivered.
    pub(crate) fn bytes(&self) -> u64 {
        self.credit.lock().bytes
    }

    /// Takes all remaining credit.
    pub(crate) fn empty(&self) -> Credit {
        std::mem::take(&mut *self.credit.lock())
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::partition::subscription::Position;
    use quorate_model::partition::subscription::deliver::LeaseId;
    use quorate_model::{Offset, SubscriptionId, TopicId};

    use super::*;

    fn delivery() -> AckId {
        AckId {
            partition: PartitionId::new(TopicId::new(1), 0),
            subscription: SubscriptionId::new(1),
            generation: 1,
            term: 1,
            lease: LeaseId(1),
            position: Position::at(Offset::ZERO),
        }
    }

    #[test]
    fn a_pending_ack_reports_one_result_even_when_dropped() {
        let (answers, mut answered) = mpsc::unbounded_channel();
        let answers = AckSink::Alone(answers);
        let pending = || PendingAck::new(delivery(), AckKind::Nack, answers.clone());
        pending().answer(AckOutcome::Done);
        drop(pending());
        let outcomes: Vec<_> = std::iter::from_fn(|| answered.try_recv().ok()).map(|one| one.outcome).collect();
        assert_eq!(outcomes, [AckOutcome::Done, AckOutcome::Unknown]);
    }

    #[test]
    fn refunding_a_delivery_restores_the_original_credit() {
        let credit = Credit { messages: 2, bytes: 1 };
        let window = CreditWindow::new(credit);
        let spent = window.spend(16 << 20).expect("there is some credit");
        assert_eq!(window.spend(1), None, "no byte is left");
        window.put(spent);
        assert_eq!(window.empty(), credit);
    }

    #[test]
    fn credit_that_another_node_returns_does_not_refill_an_ended_window() {
        let window = CreditWindow::new(Credit { messages: 4, bytes: 100 });
        let lent = window.split(2);
        window.end();
        window.put(lent);
        assert_eq!(window.empty(), Credit::default());
    }

    #[test]
    fn splitting_credit_divides_bytes_in_proportion_to_messages_with_a_minimum_of_one() {
        let window = CreditWindow::new(Credit { messages: 4, bytes: 101 });
        assert_eq!(window.split(3), Credit { messages: 3, bytes: 75 });
        assert_eq!(window.split(3), Credit { messages: 1, bytes: 26 });
        assert_eq!(window.split(3), Credit::default());
        window.put(Credit { messages: 9, bytes: 1 });
        assert_eq!(window.split(3), Credit { messages: 3, bytes: 1 });
        assert_eq!(window.split(3), Credit::default(), "without a byte nothing can be delivered");
    }
}
