//! Marks dead letters as redriven: they are acknowledged in the subscription `quorate.redrive.TOPIC` of their topic.
//! `quorate dlq redrive` uses the same subscription, so neither repeats the other's work.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_model::partition::Acknowledged;
use quorate_model::partition::commit::Request;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::partition::subscription::{EndsStep, Position, Snapshot};
use quorate_model::{
    ClusterMap, MetaCommand, MetaReply, NewSubscription, PartitionCommand, Reason, Reply, RetryPolicy,
    SubscriptionInfo, SubscriptionName, TopicState,
};

use crate::log::read::Start;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::router::Routing;
use crate::session::Session;

/// Short, so that `quorate dlq redrive` can soon continue the work of a run that was killed.
const ACK_DEADLINE_MS: u64 = 10_000;

/// Records which messages of one dead-letter topic were redriven.
pub(super) struct Marks<'a> {
    session: &'a Session,
    topic: Arc<TopicState>,
    name: SubscriptionName,
    /// `None` until the first dead letter is marked.
    subscription: Option<Arc<SubscriptionInfo>>,
}

impl<'a> Marks<'a> {
    pub(super) fn of(session: &'a Session, map: &ClusterMap, topic: &Arc<TopicState>) -> Result<Self, ApiError> {
        let name = SubscriptionName::parse(&format!("quorate.redrive.{}", topic.name))?;
        let mut marks = Self { session, topic: Arc::clone(topic), name, subscription: None };
        marks.subscription =
            map.subscription(marks.name.as_str()).map(|it| marks.checked(Arc::clone(it))).transpose()?;
        Ok(marks)
    }

    /// The marked dead letters of a partition.
    pub(super) async fn load(&self, partition: &Partition, deadline: Deadline) -> Result<Snapshot, ApiError> {
        match &self.subscription {
            Some(subscription) => self.session.snapshot_in(partition, subscription, deadline).await,
            None => Ok(Snapshot::default()),
        }
    }

    /// Marks dead letters, some of which a concurrent redrive may have marked.
    pub(super) async fn add(
        &mut self,
        partition: &Partition,
        mut positions: Vec<Position>,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        if positions.is_empty() {
            return Ok(());
        }

        let session = self.session;
        let subscription = self.subscription(deadline).await?;
        session.await_abandoned_jobs(partition, &subscription, deadline).await?;
        let map = session.cluster.map.current();
        let start = subscription.start_of(partition.id.index);
        let begin = session.cluster.router.begin_subscription(&map, subscription.id, start);
        let Reply::Subscription(Ok(begun)) = session.execute_in(partition, &begin, deadline).await? else {
            return Err(ApiError::unexpected_reply());
        };
        self.begin_record_of_ends(partition, &subscription, deadline).await?;

        // A commit fails as a whole if a concurrent redrive has marked one of its positions. It is then repeated
        // without the marked positions.
        positions.sort();
        while !positions.is_empty() {
            let subscription = subscription.id;
            let generation = begun.generation;
            let acknowledged = Some(Acknowledged { subscription, generation, positions: positions.clone() });
            let request = Request::Commit { id: None, acknowledged, batches: Vec::new() };
            match session.broker.transactions.commit(partition, request, Routing::Forward, deadline).await {
                Ok(_) => break,
                Err(error) if error.reason() == Reason::DeliveryLost => {
                    let marked = self.load(partition, deadline).await?;
                    let before = positions.len();
                    positions.retain(|position| !marked.is_settled(*position));
                    if positions.len() == before {
                        return Err(error);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Begins the subscription's record of ends, unless it has one. A dispatcher does that for other subscriptions, but
    /// marks are written without one. A restored or promoted partition takes marks without that record for those of an
    /// older backup, and in its own copies they would no longer count as handled.
    async fn begin_record_of_ends(
        &self,
        partition: &Partition,
        subscription: &SubscriptionInfo,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let map = self.session.cluster.map.current();
        let step = EndsStep::NoteFilter { subscription: subscription.id, filter: map.filter_version(subscription) };
        let command = PartitionCommand::Cleanup(CleanupStep::Ends(step));
        self.session.execute_in(partition, &command, deadline).await.map(drop)
    }

    /// Returns the subscription, and creates it if needed. The broker creates it, so the caller needs no permission.
    async fn subscription(&mut self, deadline: Deadline) -> Result<Arc<SubscriptionInfo>, ApiError> {
        if let Some(subscription) = &self.subscription {
            return Ok(Arc::clone(subscription));
        }
        let cluster = &self.session.cluster;
        let new = NewSubscription {
            time_ms: cluster.env.wall_clock_ms(),
            request_id: String::new(),
            name: self.name.clone(),
            topic: self.topic.id,
            start: self.session.starts(&self.topic, Start::Earliest, deadline).await?,
            ack_deadline_ms: ACK_DEADLINE_MS,
            retry: RetryPolicy::Immediate,
            dead_letter: None,
            ordered: true,
            filter: String::new(),
            labels: BTreeMap::new(),
        };
        let subscription = match cluster.change(&MetaCommand::CreateSubscription(new), deadline).await {
            Ok(MetaReply::SubscriptionCreated { subscription, .. }) => subscription,
            Ok(_) => return Err(ApiError::unexpected_reply()),
            Err(error) if error.reason() == Reason::SubscriptionExists => {
                self.checked(cluster.subscription(self.name.as_str()).await?)?
            }
            Err(error) => return Err(error),
        };
        Ok(Arc::clone(self.subscription.insert(subscription)))
    }

    fn checked(&self, subscription: Arc<SubscriptionInfo>) -> Result<Arc<SubscriptionInfo>, ApiError> {
        if subscription.topic == self.topic.id {
            return Ok(subscription);
        }
        let text = format!("a redrive needs the name {}, but a subscription of another topic has it", self.name);
        Err(ApiError::new(Reason::SubscriptionExists, text).with("subscription", &self.name))
    }
}
