//! Publishes checks for overdue half messages, and discards expired half messages, in the partitions that this node
//! leads. A check is a message in the half message's check topic, which asks a client for the decision.
//!
//! Checks aren't replicated: a new leader checks again at once, and a duplicate check is harmless.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_consensus::RaftGroup;
use quorate_model::access::AccessMode;
use quorate_model::partition::Payload;
use quorate_model::partition::commit::{CheckBack, Decision, HalfMessage, Handle, Request, partition_in_transaction};
use quorate_model::{GroupId, PartitionId};
use tracing::warn;

use crate::access::activity::AuditedAction;
use crate::access::caller::Caller;
use crate::log::append::Append;
use crate::log::rules::{Origin, TopicRules};
use crate::platform::background::report;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::SETTLEMENT_TIMEOUT;
use crate::session::broker::Broker;

/// How often half messages are scanned.
const EVERY: Duration = Duration::from_secs(1);

/// The most checks and expiries that one node has in flight.
const AT_ONCE: usize = 256;

/// Identifies a half message: the Raft group of its primary partition, and its id.
type Key = (GroupId, u128);

/// This leader's attempts for one half message.
#[derive(Clone, Copy, Default)]
struct Attempts {
    /// The half message's age when its last check was published.
    checked_at_ms: Option<u64>,
    /// When the last attempt began. The half message that has waited longest goes first, so that the checks for a topic
    /// that is down can't starve the other half messages.
    began_ms: u64,
    in_flight: bool,
}

/// A half message to check or to discard.
struct Overdue {
    group: RaftGroup,
    primary: PartitionId,
    id: u128,
    held: HalfMessage,
    age_ms: u64,
    /// The check to publish. `None` if the half message has expired, and is to be discarded.
    check: Option<CheckBack>,
}

/// Runs for as long as the node does.
pub(crate) async fn run(broker: Arc<Broker>) {
    let mut attempts: BTreeMap<Key, Attempts> = BTreeMap::new();
    let mut working: FuturesUnordered<BoxFuture<'_, (Key, Option<u64>)>> = FuturesUnordered::new();
    let mut period = tokio::time::interval(EVERY);
    period.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            Some((key, done_at_ms)) = working.next() => if let Some(attempts) = attempts.get_mut(&key) {
                attempts.in_flight = false;
                attempts.checked_at_ms = done_at_ms.or(attempts.checked_at_ms);
            },
            _ = period.tick() => for overdue in take_overdue(&broker, &mut attempts, AT_ONCE - working.len()) {
                working.push(Box::pin(overdue.handle(&broker)));
            },
        }
    }
}

/// Finds at most `most` overdue half messages, and marks them as in flight. Also drops the attempts of half messages
/// that were decided, or whose partition this node no longer leads.
fn take_overdue(broker: &Broker, attempts: &mut BTreeMap<Key, Attempts>, most: usize) -> Vec<Overdue> {
    let now_ms = broker.cluster.env.wall_clock_ms();
    // A wrong clock must not discard anything.
    let may_expire = !broker.cluster.env.is_time_uncertain();
    let earlier = std::mem::take(attempts);
    let mut overdue = Vec::new();
    for group in broker.cluster.router.groups().list().into_iter().filter(|group| group.leadership().is_self) {
        let _ = group.look(|machine| {
            for (&id, held) in machine.commits().held().iter().filter(|_| !machine.is_importing()) {
                let so_far = earlier.get(&(group.id(), id)).copied().unwrap_or_default();
                attempts.insert((group.id(), id), so_far);
                let age_ms = now_ms.saturating_sub(held.time_ms);
                let has_expired = may_expire && age_ms >= held.expire_after_ms;
                let check = held.check.filter(|check| !has_expired && age_ms >= check.due_at_ms(so_far.checked_at_ms));
                if !so_far.in_flight && (has_expired || check.is_some()) {
                    let group = group.clone();
                    let primary = machine.partition();
                    let held = held.clone();
                    overdue.push(Overdue { group, primary, id, held, age_ms, check });
                }
            }
        });
    }
    overdue.sort_by_key(|overdue| attempts[&overdue.key()].began_ms);
    overdue.truncate(most);
    for overdue in &overdue {
        attempts.entry(overdue.key()).and_modify(|attempts| (attempts.in_flight, attempts.began_ms) = (true, now_ms));
    }
    overdue
}

impl Overdue {
    fn key(&self) -> Key {
        (self.group.id(), self.id)
    }

    /// Publishes a check for the half message, or discards it. Returns its age on success.
    async fn handle(self, broker: &Arc<Broker>) -> (Key, Option<u64>) {
        let handle = self.held.handle(self.primary, self.id);
        let handled = match self.check {
            Some(check) => self.ask(broker, &handle, check).await,
            None => self.expire(broker, &handle).await,
        };
        report(&handle, &handled);
        (self.key(), handled.ok().map(|()| self.age_ms))
    }

    async fn expire(&self, broker: &Arc<Broker>, handle: &Handle) -> Result<(), ApiError> {
        let request =
            Arc::new(Request::Decide { id: self.id, topics: handle.topics.clone(), decision: Decision::Expire });
        if !broker
            .transactions
            .commit_here(&self.group, request, &[], Deadline::after(SETTLEMENT_TIMEOUT))
            .await?
            .repeated
        {
            warn!(%handle, transaction_id = self.held.name, "a half message was discarded: nobody decided in time");
            if broker.cluster.map.current().access.mode != AccessMode::Open {
                let name = handle.topics.first().map(ToString::to_string).unwrap_or_default();
                broker
                    .access
                    .activity
                    .count(AuditedAction { action: "transactions.expire", name, ..AuditedAction::default() }, 1);
            }
        }
        Ok(())
    }

    async fn ask(&self, broker: &Broker, handle: &Handle, check: CheckBack) -> Result<(), ApiError> {
        let Some(partitions) = broker.cluster.find(|map| Some(map.topic_by_id(check.topic)?.partition_count())).await?
        else {
            warn!(%handle, "nobody is asked about a half message: its check topic was deleted");
            return Ok(());
        };
        let time_ms = broker.cluster.env.wall_clock_ms();
        let message = self.held.check_message(handle, time_ms)?;
        let index = partition_in_transaction(self.id, &message.ordering_key, check.topic.partitioner(), partitions);
        let to = broker.cluster.partition(check.topic, index).await?;
        let batch = Payload::of(to.id, [message])?.batch()?;
        let batch = TopicRules::of_partition(&broker.cluster, &to, Origin::CheckBack).accept_own(batch)?;
        broker.access.publishing(&Caller::system(), [(to.topic.as_str(), batch.len_bytes())].into_iter())?.charge();
        broker.cluster.append_own(&to, Append::of_broker(&batch, time_ms), SETTLEMENT_TIMEOUT).await??;
        Ok(())
    }
}
