//! Appends the outbox entries of transactions to their destination partitions. The leader of the transaction's primary
//! partition does this; a new leader resumes from the replicated state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use quorate_consensus::{ProposeError, RaftGroup};
use quorate_model::partition::OutboxBatch;
use quorate_model::{GroupId, Offset, PartitionCommand, PartitionId, Reason, Reply};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::Transactions;
use crate::log::append::Append;
use crate::platform::background::{Background, report, report_cause};
use crate::platform::limits::{
    OUTGOING_AT_ONCE, OUTGOING_CONFIRM_PAUSE, OUTGOING_PAUSE, OUTGOING_STUCK_AT_ONCE, SETTLEMENT_TIMEOUT,
};
use crate::routing::cluster::Cluster;

/// The batches of a log entry that have arrived, by their number in the entry, each with its first offset if that is
/// known.
type Arrived = BTreeMap<u32, Option<Offset>>;

/// The active outboxes of the primary partitions that this node leads.
#[derive(Default)]
pub(crate) struct Outboxes(Mutex<BTreeMap<GroupId, Arc<OutboxState>>>);

/// State shared between a primary partition's outbox sender and its waiting clients.
#[derive(Default)]
struct OutboxState {
    wake: Notify,
    /// Log entries whose clients wait for their batches to arrive, by id.
    waiting: Mutex<BTreeMap<u128, watch::Sender<Arrived>>>,
}

/// Tracks which batches of a transaction have reached their destinations, until it is dropped.
pub(crate) struct Arrivals {
    outbox: Arc<OutboxState>,
    transaction: u128,
    arrived: watch::Receiver<Arrived>,
}

impl Arrivals {
    /// Waits until a batch is in its partition, and returns its offset if known. Fails if this node stops leading the
    /// primary partition.
    pub(crate) async fn of(&self, nth: u32) -> Result<Option<Offset>, watch::error::RecvError> {
        let mut arrived = self.arrived.clone();
        let arrived = arrived.wait_for(|arrived| arrived.contains_key(&nth)).await?;
        Ok(arrived.get(&nth).copied().flatten())
    }

    /// Wakes the sender to check the outbox.
    pub(crate) fn wake(&self) {
        self.outbox.wake.notify_one();
    }
}

impl Drop for Arrivals {
    fn drop(&mut self) {
        self.outbox.waiting.lock().remove(&self.transaction);
        // The sender may now be idle and able to exit.
        self.outbox.wake.notify_one();
    }
}

impl Transactions {
    /// Starts tracking a transaction that is about to commit in a partition led here, and starts the outbox sender.
    pub(crate) fn arrivals(self: &Arc<Self>, group: &RaftGroup, primary: PartitionId, transaction: u128) -> Arrivals {
        let (sender, arrived) = watch::channel(Arrived::new());
        let outbox = self.ensure_sender(group, primary, |outbox| _ = outbox.waiting.lock().insert(transaction, sender));
        Arrivals { outbox, transaction, arrived }
    }

    /// Starts or wakes the partition's outbox sender, if this node leads it and the outbox isn't empty.
    pub(crate) fn send_outgoing(self: &Arc<Self>, group: &RaftGroup) {
        let primary =
            group.look(|it| (!it.outgoing().is_empty() && !it.is_importing()).then(|| it.partition())).flatten();
        if let Some(primary) = primary.filter(|_| group.leadership().is_self) {
            // A running sender is woken too, because it may not know of an entry that was applied after its proposal
            // timed out.
            self.ensure_sender(group, primary, |outbox| outbox.wake.notify_one());
        }
    }

    /// Starts the partition's sender unless it is running, and returns its state. `then` is called with the lock held,
    /// so the sender can't exit as idle before that.
    fn ensure_sender(
        self: &Arc<Self>,
        group: &RaftGroup,
        partition: PartitionId,
        then: impl FnOnce(&OutboxState),
    ) -> Arc<OutboxState> {
        let mut outboxes = self.outgoing.0.lock();
        if let Some(outbox) = outboxes.get(&group.id()) {
            then(outbox);
            return Arc::clone(outbox);
        }
        let outbox = Arc::new(OutboxState::default());
        then(&outbox);
        outboxes.insert(group.id(), Arc::clone(&outbox));
        let sender =
            Sender { transactions: Arc::clone(self), group: group.clone(), partition, outbox: Arc::clone(&outbox) };
        self.cluster.until_draining().spawn("outbox", sender, Sender::run);
        outbox
    }
}

/// Sends the outbox entries of one primary partition.
#[derive(Clone)]
struct Sender {
    transactions: Arc<Transactions>,
    group: RaftGroup,
    partition: PartitionId,
    outbox: Arc<OutboxState>,
}

/// The outcome of one attempt to send an outbox batch.
#[derive(Default)]
struct SendOutcome {
    /// How many of the outbox batch's entries, from the first on, need no further attempt.
    done: usize,
    /// The offset of the outbox batch's first message in its destination, if that is known.
    offset: Option<Offset>,
}

type Sending = FuturesUnordered<BoxFuture<'static, (PartitionId, OutboxBatch, SendOutcome)>>;

/// The numbers of the outbox entries that are still to be sent, by destination, in order.
#[derive(Default)]
struct Queues {
    waiting: BTreeMap<PartitionId, VecDeque<u64>>,
    /// Destinations with an outbox batch in flight.
    busy: BTreeSet<PartitionId>,
    /// Destinations whose last attempt failed.
    stuck: BTreeSet<PartitionId>,
    /// The destination that was served last.
    last: Option<PartitionId>,
    /// The number of the first outbox entry that isn't queued yet.
    next: u64,
}

impl Queues {
    /// Notes that the batches for a destination have arrived up to this number; `None`: the attempt failed.
    fn tried(&mut self, to: PartitionId, arrived: Option<u64>) {
        self.busy.remove(&to);
        let Some(arrived) = arrived else {
            self.stuck.insert(to);
            return;
        };
        self.stuck.remove(&to);
        if let Some(waiting) = self.waiting.get_mut(&to) {
            waiting.drain(..waiting.partition_point(|number| *number <= arrived));
            if waiting.is_empty() {
                self.waiting.remove(&to);
            }
        }
    }

    /// Destinations with batches to send and none in flight, beginning behind the one served last so that each gets its
    /// turn.
    fn ready(&self) -> Vec<PartitionId> {
        let behind = self.waiting.range((self.last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let before = self.last.into_iter().flat_map(|last| self.waiting.range(..=last));
        behind.chain(before).map(|(to, _)| *to).filter(|to| !self.busy.contains(to)).collect()
    }
}

impl Sender {
    async fn run(self) {
        let mut leadership = self.group.watch_leadership();
        let mut sending: Sending = FuturesUnordered::new();
        let mut queues = Queues::default();
        // Entries that have arrived, but whose removal from the outbox isn't committed yet.
        let mut unconfirmed: Vec<u64> = Vec::new();
        let mut confirming: Option<BoxFuture<'static, Result<(), Vec<u64>>>> = None;

        while leadership.borrow_and_update().is_self {
            self.begin(&mut sending, &mut queues);
            if !unconfirmed.is_empty() && confirming.is_none() {
                confirming = Some(confirm(self.group.clone(), std::mem::take(&mut unconfirmed)).boxed());
            }
            if sending.is_empty() && confirming.is_none() && self.ends() {
                return;
            }

            tokio::select! {
                Some((to, outbox_batch, sent)) = sending.next(), if !sending.is_empty() => {
                    let arrived = &outbox_batch.batches()[..sent.done];
                    queues.tried(to, arrived.last().map(|(number, _)| *number));
                    unconfirmed.extend(arrived.iter().map(|(number, _)| number));
                    self.report(&outbox_batch, &sent);
                }
                confirmed = finished(&mut confirming) => {
                    confirming = None;
                    if let Err(numbers) = confirmed {
                        unconfirmed.extend(numbers);
                    }
                }
                () = self.outbox.wake.notified() => {}
                changed = leadership.changed() => if changed.is_err() { break },
            }
        }

        self.transactions.outgoing.0.lock().remove(&self.group.id());
        // Dropping the channels fails the waiting clients.
        self.outbox.waiting.lock().clear();
    }

    /// Tells waiting clients where their batches have arrived.
    fn report(&self, outbox_batch: &OutboxBatch, sent: &SendOutcome) {
        let waiting = self.outbox.waiting.lock();
        let mut offset = sent.offset;
        for (_, staged) in &outbox_batch.batches()[..sent.done] {
            if let Some(waiting) = waiting.get(&staged.transaction) {
                waiting.send_modify(|arrived| _ = arrived.insert(staged.nth, offset));
            }
            offset = offset.and_then(|offset| offset.checked_add(staged.batch.count().into()));
        }
    }

    /// Starts sending an outbox batch to every destination that has none in flight.
    fn begin(&self, sending: &mut Sending, queues: &mut Queues) {
        let _ = self.group.look(|machine| {
            for (number, batch) in machine.outgoing().staged_from(queues.next) {
                queues.next = number + 1;
                queues.waiting.entry(batch.to).or_default().push_back(number);
            }
        });

        let mut stuck = queues.busy.intersection(&queues.stuck).count();
        for to in queues.ready() {
            if sending.len() >= OUTGOING_AT_ONCE {
                return;
            }
            let is_stuck = queues.stuck.contains(&to);
            // Partitions without a leader must not keep others waiting.
            if is_stuck && stuck >= OUTGOING_STUCK_AT_ONCE {
                continue;
            }

            // One entry is enough to find out whether a stuck destination is back.
            let numbers = queues.waiting[&to].iter().copied().take(if is_stuck { 1 } else { usize::MAX });
            let Some(outbox_batch) =
                self.group.look(|machine| machine.outgoing().outbox_batch(numbers.clone())).flatten()
            else {
                // The entries have left the outbox, because an earlier leader has sent them.
                let last = numbers.max();
                queues.tried(to, last);
                self.outbox.wake.notify_one();
                continue;
            };

            stuck += usize::from(is_stuck);
            queues.busy.insert(to);
            queues.last = Some(to);
            let transactions = Arc::clone(&self.transactions);
            let primary = self.partition;
            sending.push(Box::pin(async move {
                let sent = send(&transactions.cluster, primary, to, &outbox_batch).await;
                if sent.done == 0 {
                    sleep(OUTGOING_PAUSE).await;
                }
                (to, outbox_batch, sent)
            }));
        }
    }

    /// Unregisters the sender if it is idle, and returns whether it was. The next transaction starts a new one.
    fn ends(&self) -> bool {
        let mut outboxes = self.transactions.outgoing.0.lock();
        let is_idle = self.outbox.waiting.lock().is_empty()
            && self.group.look(|machine| machine.outgoing().is_empty()).unwrap_or(true);
        if is_idle {
            outboxes.remove(&self.group.id());
        }
        is_idle
    }
}

/// Appends an outbox batch to its destination. This is idempotent, also across leaders.
async fn send(cluster: &Cluster, primary: PartitionId, to: PartitionId, outbox_batch: &OutboxBatch) -> SendOutcome {
    let partition = match cluster.partition(to.topic, to.index).await {
        Ok(_) if cluster.map.current().is_importing(to.topic) => return SendOutcome::default(),
        Ok(partition) => partition,
        Err(error) if matches!(error.reason(), Reason::TopicNotFound | Reason::PartitionNotFound) => {
            let messages: u64 = outbox_batch.batches().iter().map(|(_, staged)| u64::from(staged.batch.count())).sum();
            warn!(home = %primary, %to, messages, "messages of transactions are dropped: their topic was deleted");
            cluster.metrics.transactions.dropped.inc_by(messages);
            return SendOutcome { done: outbox_batch.batches().len(), offset: None };
        }
        Err(_) => return SendOutcome::default(),
    };
    let append = match Append::of_outbox(outbox_batch, primary, cluster.env.wall_clock_ms()) {
        Ok(append) => append,
        Err(error) => {
            report_cause(&partition.label(), Some(&format!("outbox entries of {primary} can't be read: {error}")));
            return SendOutcome::default();
        }
    };
    let appended = cluster.append_own(&partition, append, SETTLEMENT_TIMEOUT).await;
    let Ok(answer) = appended else {
        report(partition.label(), &appended);
        return SendOutcome::default();
    };
    let done = outbox_batch.arrived(&answer);
    let rejected = answer.as_ref().err().filter(|_| done == 0).map(ToString::to_string);
    report_cause(&partition.label(), rejected.as_deref());
    SendOutcome { done, offset: answer.ok().map(|appended| appended.base_offset) }
}

/// Commits the removal of delivered entries from the outbox. On failure, returns their numbers after a pause.
async fn confirm(group: RaftGroup, numbers: Vec<u64>) -> Result<(), Vec<u64>> {
    let command = PartitionCommand::OutboxEntriesSent { numbers: numbers.clone() }.encode();
    let proposed: Result<Result<Reply, ProposeError>, _> = timeout(SETTLEMENT_TIMEOUT, group.propose(command)).await;
    match proposed {
        Ok(Ok(_)) => {
            sleep(OUTGOING_CONFIRM_PAUSE).await;
            Ok(())
        }
        _ => {
            sleep(OUTGOING_PAUSE).await;
            Err(numbers)
        }
    }
}

async fn finished<T>(work: &mut Option<BoxFuture<'static, T>>) -> T {
    match work {
        Some(work) => work.await,
        None => std::future::pending().await,
    }
}

/// Checks every second for outbox entries that earlier leaders left unsent.
pub(crate) fn resume(tasks: &Background, transactions: &Arc<Transactions>) {
    tasks.every("outbox_resume", Duration::from_secs(1), Arc::clone(transactions), |transactions, (): &mut ()| {
        transactions.cluster.router.groups().list().iter().for_each(|group| transactions.send_outgoing(group));
        Box::pin(async { Ok(()) })
    });
}
