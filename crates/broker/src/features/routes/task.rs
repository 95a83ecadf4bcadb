//! Routes: a node takes the messages of the partitions that it leads, and publishes them to other topics in
//! transactions that acknowledge them. So each message arrives once, also when leaders change.

pub(crate) mod health;
pub(crate) mod rule;

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::{RaftGroup, Repeats};
use quorate_model::access::AccessMode;
use quorate_model::partition::subscription::deliver::{DispatchLimits, Return};
use quorate_model::partition::subscription::limited_error;
use quorate_model::partition::{Acknowledged, Payload, RouteTransaction, Transaction, TransactionRejected};
use quorate_model::{
    AckId, ClusterMap, PartitionCommand, PartitionId, Reason, Record, Reply, Route, SubscriptionId, SubscriptionInfo,
    TopicId,
};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::warn;

use self::rule::{Rule, Unroutable};
use crate::access::caller::Caller;
use crate::delivery::consumers::attach::Attachments;
use crate::delivery::consumers::settle;
use crate::delivery::dispatch::{
    AckAction, ConsumerIdentity, ConsumerKind, Credit, CreditWindow, Delivery, Event, PrefetchProgress, content_bytes,
};
use crate::features::transactions::engine::batches::{New, routed_batches};
use crate::log::read::filtering::makes_dead_letters;
use crate::platform::background::{Background, Wake, report};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{
    DELIVERY_OVERHEAD_BYTES, SETTLEMENT_TIMEOUT, TRANSACTION_DATA_BYTES, TRANSACTION_MESSAGES_MAX,
};
use crate::platform::partition::Partition;
use crate::platform::yielding::pace;
use crate::routing::router::Routing;
use crate::session::broker::Broker;

/// How often a node checks which partitions it leads, while there are routes.
const EVERY: Duration = Duration::from_millis(500);

/// Pause before retrying a transaction.
const PAUSE: Duration = Duration::from_millis(100);

/// A route worker's credit: enough for the transaction that is being committed, and for the next.
const CREDIT: Credit =
    Credit { messages: 2 * TRANSACTION_MESSAGES_MAX as u64, bytes: 2 * TRANSACTION_DATA_BYTES as u64 };

/// Bytes of input that a route worker transforms before it yields to other tasks.
const YIELD_BYTES: usize = 256 << 10;

/// The route workers of one node.
#[derive(Default)]
struct RouteWorkers {
    /// The worker for each route and source partition.
    workers: BTreeMap<(SubscriptionId, u32), RunningWorker>,
    /// Rate-limits the warnings about rules that can't be read.
    unreadable: Repeats,
}

pub(crate) fn start(tasks: &Background, broker: &Arc<Broker>) {
    tasks.follow("routes", broker.cluster.map.watch(), Arc::clone(broker), |broker, state| {
        Box::pin(ready(update_workers(broker, state)))
    });
}

/// Keeps one worker for each source partition of a route that this node leads.
fn update_workers(broker: &Arc<Broker>, state: &mut RouteWorkers) -> Wake {
    let RouteWorkers { workers, unreadable } = state;
    let map = broker.cluster.map.current();
    let mut wanted = wanted(broker, &map);
    workers.retain(|key, running| {
        // Stop workers that are unwanted or have an outdated rule. A replacement starts only after the old one ends.
        if wanted.get(key).is_none_or(|found| found.subscription.etag != running.etag) {
            running.stopping.cancel();
        }
        !running.task.is_finished()
    });

    wanted.retain(|key, _| !workers.contains_key(key));
    workers.extend(wanted.into_iter().filter_map(|(key, found)| Some((key, found.start(broker, unreadable)?))));
    Wake::polling_if(!map.routes.is_empty() || !workers.is_empty(), EVERY)
}

/// A running route worker.
struct RunningWorker {
    etag: u64,
    stopping: CancellationToken,
    _stop_on_drop: DropGuard,
    task: JoinHandle<()>,
}

/// A source partition that needs a route worker.
struct SourcePartition {
    subscription: Arc<SubscriptionInfo>,
    route: Route,
    partition: Partition,
    group: RaftGroup,
}

fn wanted(broker: &Broker, map: &ClusterMap) -> BTreeMap<(SubscriptionId, u32), SourcePartition> {
    let mut wanted = BTreeMap::new();
    for (id, route) in &*map.routes {
        let Some(subscription) = map.subscription_by_id(*id) else { continue };
        let Some(topic) = map.topic_by_id(subscription.topic) else { continue };
        if map.is_importing(topic.id) || route.to.iter().any(|to| map.is_importing(to.topic)) {
            continue;
        }
        if map.delivery_revoked(subscription).is_some() {
            continue;
        }
        for partition in Partition::all(topic).unwrap_or_default() {
            let group = broker.cluster.router.groups().get(partition.group).filter(|group| group.leadership().is_self);
            if let Some(group) = group {
                let subscription = Arc::clone(subscription);
                let route = route.clone();
                wanted.insert((*id, partition.id.index), SourcePartition { subscription, route, partition, group });
            }
        }
    }
    wanted
}

impl SourcePartition {
    fn start(self, broker: &Arc<Broker>, unreadable: &Repeats) -> Option<RunningWorker> {
        let Self { subscription, route, partition, group } = self;
        let rule = match Rule::of(&route) {
            Ok(rule) => rule,
            Err(error) => {
                // A node of another version accepted the rule. Warn once per route, as all partitions share it.
                if let Some(times) = unreadable.note(0, &format!("{}: {error}", subscription.name)) {
                    let route = &subscription.name;
                    warn!(%route, %error, times, "a route is stopped: this version can't read its rule");
                }
                return None;
            }
        };
        let etag = subscription.etag;
        let stopping = CancellationToken::new();
        let worker = RouteWorker {
            broker: Arc::clone(broker),
            subscription,
            partition,
            group,
            rule,
            warnings: Repeats::default(),
            stopping: stopping.clone(),
        };
        let task = broker.cluster.until_draining().spawn_worker("route", Box::pin(worker.run()));
        Some(RunningWorker { etag, _stop_on_drop: stopping.clone().drop_guard(), stopping, task })
    }
}

/// Publishes the messages of one partition to the topics of a route.
struct RouteWorker {
    broker: Arc<Broker>,
    subscription: Arc<SubscriptionInfo>,
    partition: Partition,
    group: RaftGroup,
    rule: Rule,
    warnings: Repeats,
    stopping: CancellationToken,
}

/// A delivery, and the messages that the route makes of it.
struct RoutedDelivery {
    ack: AckId,
    messages: Vec<New>,
    /// Why the message doesn't reach some or all of its destinations.
    error: Option<String>,
}

impl RouteWorker {
    async fn run(mut self) {
        let window = CreditWindow::new(CREDIT);
        // The worker never reports prefetch progress, so all its deliveries look prefetched. The messages that go back
        // when it stops then don't count as failed attempts.
        let (mut session, mut events) = self.broker.dispatch.session(window.clone(), Some(PrefetchProgress::default()));
        session.identity = ConsumerIdentity::of_broker(ConsumerKind::Route, self.broker.cluster.node);
        let partitions = vec![self.partition.clone()];
        let mut attached =
            Attachments::of(&self.broker.dispatch, &self.subscription, partitions, &session, Routing::Direct);
        drop(session);

        loop {
            let event = tokio::select! {
                event = events.recv() => event,
                _ = attached.lost() => return,
                () = self.stopping.cancelled() => return,
            };
            let Some(mut event) = event else { return };

            // Take the deliveries that have already arrived too, so that they share a transaction.
            let mut deliveries = Vec::new();
            loop {
                if let Event::Delivered(more) = event {
                    deliveries.extend(more);
                }
                match events.try_recv() {
                    Ok(next) if deliveries.len() < TRANSACTION_MESSAGES_MAX => event = next,
                    Ok(next) => {
                        // This event is received already, so include it; `route_deliveries` splits the transactions.
                        if let Event::Delivered(more) = next {
                            deliveries.extend(more);
                        }
                        break;
                    }
                    Err(_) => break,
                }
            }

            let bytes = deliveries.iter().map(|delivery| delivery.record.data.len()).sum::<usize>() as u64;
            let spent = Credit { messages: deliveries.len() as u64, bytes };
            let result = self.route_deliveries(deliveries).await;
            report(format_args!("partition {1} of {0}", self.subscription.name, self.partition.id.index), &result);
            if result.is_err() {
                // Back off before the next worker starts.
                sleep(PAUSE).await;
                return;
            }
            window.put(spent);
        }
    }

    /// Routes deliveries in order, in transactions that are as large as the limits allow.
    async fn route_deliveries(&mut self, deliveries: Vec<Delivery>) -> Result<(), ApiError> {
        self.rule.blocked = self.blocked();
        self.rule.unhealthy = health::unhealthy(&self.broker, self.subscription.id, self.rule.topics());

        let has_policy = makes_dead_letters(&self.subscription, &self.broker.cluster.map.current());
        let mut failed: BTreeMap<String, Vec<AckId>> = BTreeMap::new();
        let mut pending: Vec<RoutedDelivery> = Vec::new();
        let mut count = 0;
        let mut bytes = 0;
        let mut unyielded = 0;
        for delivery in deliveries {
            unyielded += DELIVERY_OVERHEAD_BYTES + content_bytes(&delivery.record);
            if unyielded > YIELD_BYTES {
                unyielded = 0;
                tokio::task::yield_now().await;
            }
            pace(self.rule.take_cost()).await;

            let routed = self.attempt(delivery).await?;
            if let Some(error) = &routed.error {
                // Without a policy, no destination gets its copy until all take theirs, because another attempt would
                // repeat the copies that were published.
                if !has_policy {
                    failed.entry(error.clone()).or_default().push(routed.ack);
                    continue;
                } else if routed.messages.is_empty() {
                    self.nack(vec![routed.ack], Some(0), error.clone()).await;
                    continue;
                }
            }

            let messages = &routed.messages;
            let size: usize = messages.iter().map(|new| content_bytes(&new.record)).sum();
            let is_full = count + messages.len() > TRANSACTION_MESSAGES_MAX || bytes + size > TRANSACTION_DATA_BYTES;
            // One dead letter per transaction keeps the dead-letter outbox within its limit.
            let has_letter = pending.last().is_some_and(|it| it.error.is_some());
            if !pending.is_empty() && (is_full || has_letter || pending.len() >= TRANSACTION_MESSAGES_MAX) {
                self.commit(std::mem::take(&mut pending)).await?;
                count = 0;
                bytes = 0;
            }

            count += messages.len();
            bytes += size;
            pending.push(routed);
        }
        for (error, acks) in failed {
            self.nack(acks, None, error).await;
        }
        self.commit(pending).await
    }

    /// The route's destinations that take no messages now: the source's outbox for them is stalled, or they have
    /// reached their storage quota.
    fn blocked(&self) -> BTreeSet<TopicId> {
        let map = self.broker.cluster.map.current();
        let now_ms = self.broker.cluster.env.wall_clock_ms();
        let stalled = self.group.look(|machine| machine.stalled(now_ms)).unwrap_or_default();
        let is_full =
            |name: &str| self.broker.access.quotas.on(&map, &Caller::system(), [name]).check_storage().is_err();
        let is_blocked = |id: &TopicId| {
            stalled.iter().any(|to| to.topic == *id)
                || map.topic_by_id(*id).is_some_and(|topic| is_full(topic.name.as_str()))
        };
        self.rule.topics().filter(is_blocked).collect()
    }

    /// Makes the copies of a delivery. Fails only for reasons that have nothing to do with its message.
    async fn attempt(&mut self, delivery: Delivery) -> Result<RoutedDelivery, ApiError> {
        let ack = delivery.ack_id;
        let (messages, failure) = match self.route(delivery).await {
            Ok(routed) => routed,
            // The next worker has the current rule.
            Err(why @ Unroutable::Outdated) => return Err(ApiError::new(Reason::TopicNotFound, why.to_string())),
            Err(Unroutable::Unchecked(error)) => return Err(error),
            Err(why) => {
                if let Some(times) = self.warnings.note(0, "failed") {
                    let route = &self.subscription.name;
                    let partition = self.partition.label();
                    let offset = ack.position.offset();
                    warn!(%route, partition, %offset, why = why.without_data(), times, "a route fails for a message");
                }
                (Vec::new(), Some(why))
            }
        };
        Ok(RoutedDelivery { ack, messages, error: failure.map(|why| limited_error(why.to_string())) })
    }

    /// Applies the rule to a message. Returns a copy for each destination that accepts it, and the reason of the first
    /// destination that refuses its copy.
    async fn route(&mut self, delivery: Delivery) -> Result<(Vec<New>, Option<Unroutable>), Unroutable> {
        let offset = delivery.ack_id.position.offset();
        let record = delivery.record;
        let now_ms = self.broker.cluster.env.wall_clock_ms();
        let source = self.partition.id;
        let record = self.rule.transform(self.partition.topic.as_str(), source, offset, record)?;
        let mut record = Record { timestamp_ms: now_ms, ..record };
        // Only a redrive may address a message. A route could forge an address, or return a copy to its topic.
        record.remove_address();
        // A redrive publishes a dead letter to the topic that its attribute names as the source. A route that changes
        // messages could forge that attribute, so in a closed cluster the attribute is marked as untrusted.
        if record.source_topic().is_some()
            && self.rule.changes_messages()
            && self.broker.cluster.map.current().access.mode == AccessMode::Closed
        {
            record.distrust_source_topic();
        }
        let chosen = self.rule.partitions(&self.broker.cluster, source, &record)?;
        let chosen = chosen.validated(&self.broker.cluster, &record).await?;
        for (topic, why) in &chosen.left_out {
            if let Some(times) = self.warnings.note(topic.get(), "left out") {
                let route = &self.subscription.name;
                let partition = self.partition.label();
                warn!(%route, partition, %offset, why = why.without_data(), times, "a topic of a route is left out");
            }
            self.broker.cluster.metrics.transactions.count_left_out(self.subscription.id, *topic);
        }
        let new = |partition: Partition| New {
            topic: partition.topic.to_string(),
            partition: Some(partition.id.index),
            record: record.clone(),
        };
        Ok((chosen.to.into_iter().map(new).collect(), chosen.left_out.into_iter().next().map(|(_, why)| why)))
    }

    /// Counts a failed attempt of each message. Without `pause_ms`, the next one follows the route's retry policy.
    async fn nack(&self, acks: Vec<AckId>, pause_ms: Option<u64>, error: String) {
        let action = AckAction::Nack(Return::Failed { pause_ms, error });
        let deadline = Deadline::after(SETTLEMENT_TIMEOUT);
        settle::settle_at_leaders(&self.broker.dispatch, &self.subscription, &action, acks, deadline).await;
    }

    /// Publishes the results of deliveries and acknowledges these in one transaction. After an error they are
    /// redelivered.
    async fn commit(&self, mut pending: Vec<RoutedDelivery>) -> Result<(), ApiError> {
        let Some(generation) = pending.first().map(|routed| routed.ack.generation) else { return Ok(()) };
        let mut id = fastrand::u128(..);
        loop {
            let acknowledged = Acknowledged {
                subscription: self.subscription.id,
                generation,
                positions: pending.iter().map(|routed| routed.ack.position).collect(),
            };
            let Err(error) = self.transact(id, acknowledged, &pending).await else {
                return Ok(());
            };

            let is_settled = |routed: &RoutedDelivery| {
                let state = |machine: &quorate_model::PartitionMachine| {
                    let subscription = machine.subscriptions().get(self.subscription.id);
                    subscription.is_none_or(|state| state.is_settled(routed.ack.position))
                };
                self.group.look(state).unwrap_or(true)
            };
            if error.reason() == Reason::DeliveryLost && pending.iter().any(is_settled) {
                // Another consumer or a cancellation has settled some of the messages, and this node's dispatcher
                // doesn't know that yet. The transaction is repeated without them, under a new id.
                let (settled, rest): (Vec<_>, Vec<_>) = pending.into_iter().partition(is_settled);
                let settled = settled.iter().map(|routed| routed.ack.position).collect();
                self.broker.dispatch.settled_by_transaction(&self.group, self.subscription.id, settled).await;
                if rest.is_empty() {
                    return Ok(());
                }
                pending = rest;
                id = fastrand::u128(..);
                continue;
            }

            let may_be_committed = error.may_be_executed();
            let is_retryable = may_be_committed || matches!(error.reason(), Reason::Overloaded | Reason::RateLimited);
            // Give up if the worker is stopping or the blocked topics changed: the next one chooses destinations again.
            let is_over = !may_be_committed && (self.stopping.is_cancelled() || self.blocked() != self.rule.blocked);
            if !is_retryable || is_over || !self.group.leadership().is_self {
                return Err(error);
            }
            // The transaction keeps its id, so that it is committed once.
            sleep(PAUSE).await;
        }
    }

    /// Proposes one transaction. Doesn't wait for its messages to arrive in their topics.
    async fn transact(&self, id: u128, acknowledged: Acknowledged, pending: &[RoutedDelivery]) -> Result<(), ApiError> {
        let Self { broker, group, partition, .. } = self;
        let messages: Vec<&New> = pending.iter().flat_map(|routed| &routed.messages).collect();
        let charges = broker.access.publishing(
            &Caller::system(),
            messages.iter().map(|new| (new.topic.as_str(), content_bytes(&new.record))),
        )?;

        // Only the copies of a single message can exceed the limit, because `route_deliveries` gives them a transaction
        // of their own. The command then holds the message once, with a list of its further destinations.
        let are_copies = messages.iter().map(|new| content_bytes(&new.record)).sum::<usize>() > TRANSACTION_DATA_BYTES;
        let mut batches = Vec::new();
        for part in messages.chunks(if are_copies { 1 } else { usize::MAX }) {
            let part: Vec<_> = part.iter().map(|new| Ok(New::clone(new))).collect();
            batches.extend(routed_batches(&broker.cluster, id, part).await?.batches);
        }

        let time_ms = broker.cluster.env.wall_clock_ms();
        let stalled = group.look(|machine| machine.stalled(time_ms)).unwrap_or_default();
        if batches.iter().any(|(to, _)| stalled.contains(to)) {
            return Err(TransactionRejected::Stalled.into());
        }

        let positions = acknowledged.positions.clone();
        let (own, copies) = batches.split_at(if are_copies { 1 } else { batches.len() });
        let transaction = Transaction { id, time_ms, acknowledged: Some(acknowledged), batches: own.to_vec() };
        let command = self.command(transaction, copies, pending)?.encode();
        let _permit = broker.cluster.admission.admit(command.len())?;
        let reply = broker.cluster.router.execute(
            partition.target(),
            command,
            Routing::Direct,
            Deadline::after(SETTLEMENT_TIMEOUT),
        );
        match reply.await.map_err(|error| broker.cluster.route_error(error, partition, Routing::Direct))? {
            Reply::Transacted(committed) => committed?,
            other => {
                return Err(ApiError::internal(format!("{} answered a transaction with {other:?}", partition.label())));
            }
        };

        charges.charge();
        broker.transactions.send_outgoing(group);
        for (to, batch) in batches {
            let header = *batch.batch()?.header();
            broker.cluster.metrics.transactions.count_routed(
                self.subscription.id,
                to.topic,
                header.count,
                header.uncompressed_len,
            );
        }
        broker.dispatch.settled_by_transaction(group, self.subscription.id, positions).await;
        Ok(())
    }

    /// Builds the command for a transaction. It also names the `copies`, which are further destinations of the
    /// transaction's first batch, and the deliveries that have failed. Fails while the dead-letter outbox has no room.
    fn command(
        &self,
        transaction: Transaction,
        copies: &[(PartitionId, Payload)],
        pending: &[RoutedDelivery],
    ) -> Result<PartitionCommand, ApiError> {
        let failures = pending.iter().filter_map(|routed| Some((routed.ack.position, routed.error.clone()?)));
        let failures: BTreeMap<_, _> = failures.collect();
        if copies.is_empty() && failures.is_empty() {
            return Ok(PartitionCommand::Transact(transaction));
        }
        let dead_letters = !failures.is_empty();
        let is_outbox_full = |machine: &quorate_model::PartitionMachine| {
            let all = machine.subscriptions();
            let id = self.subscription.id;
            all.get(id).is_some_and(|state| state.outbox().len() >= DispatchLimits::among(all.len()).dead_letters)
        };
        if dead_letters && self.group.look(is_outbox_full) == Some(true) {
            return Err(TransactionRejected::Stalled.into());
        }
        let copies = copies.iter().map(|(to, _)| *to).collect();
        Ok(PartitionCommand::TransactRoute(RouteTransaction { transaction, copies, failures, dead_letters }))
    }
}
