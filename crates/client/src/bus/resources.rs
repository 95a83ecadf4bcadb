//! Creates the topics and subscriptions of a bus.

use std::time::Duration;

use quorate_types::Reason;
use quorate_types::saga::{ACK_DEADLINE, filter};

use super::handler::Kind;
use super::{Bus, HandlerOptions, Parts, lock};
use crate::{ClientError, DeadLetterPolicy, Start, Subscription, SubscriptionSpec, TopicSpec};

/// How long the topic of tasks keeps a settled task, counted from its submission. A failed task can be redriven only
/// during this time.
const FINISHED_TASKS_KEPT: Duration = Duration::from_secs(7 * 24 * 3_600);

/// A topic that has handlers. Each also needs the topic `BUS.failed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BusTopic {
    Events,
    Tasks,
    Sagas,
}

impl BusTopic {
    pub(super) fn name_in(self, bus: &str) -> String {
        match self {
            Self::Events => format!("{bus}.events"),
            Self::Tasks => format!("{bus}.tasks"),
            Self::Sagas => format!("{bus}.sagas"),
        }
    }
}

impl Bus {
    /// Creates a topic, unless this bus has found or created it before.
    pub(super) async fn ensure_topic(&self, topic: BusTopic) -> Result<(), ClientError> {
        if lock(&self.0.topics).contains(&topic) {
            return Ok(());
        }
        // Boxed, so that the futures of the callers stay small.
        Box::pin(self.create_topic(topic)).await
    }

    async fn create_topic(&self, topic: BusTopic) -> Result<(), ClientError> {
        let Parts { client, name: bus, settings, .. } = &*self.0;
        let spec = |name: String| TopicSpec { partitions: Some(settings.partitions), ..TopicSpec::named(name) };
        client.topics().create_if_missing(spec(format!("{bus}.failed"))).await?;

        let spec = spec(topic.name_in(bus));
        match topic {
            BusTopic::Events => client.topics().create_if_missing(spec).await?,
            BusTopic::Tasks => {
                let queues = client.topics().with_queue(true).with_acknowledged_retention(Some(FINISHED_TASKS_KEPT));
                queues.create_if_missing(spec).await?
            }
            BusTopic::Sagas => client.topics().create_keyed_if_missing(spec).await?,
        };
        lock(&self.0.topics).insert(topic);
        Ok(())
    }

    /// Creates the bus's topics again after one was deleted, and then the subscriptions of this program's started
    /// handlers.
    pub(super) async fn restore(&self) -> Result<(), ClientError> {
        lock(&self.0.known).clear();
        let topics = lock(&self.0.topics).clone();
        for topic in topics {
            self.create_topic(topic).await?;
        }
        let started: Vec<(Kind, String)> =
            lock(&self.0.handlers).iter().filter(|it| it.is_started).map(|it| (it.kind, it.name.clone())).collect();
        for (kind, name) in started {
            self.ensure(kind, &name).await?;
        }
        Ok(())
    }

    /// Creates a handler's subscription unless it is known to exist, and updates it if its attempts or its retry policy
    /// differ from the handler's options. Returns the subscription's name, which is empty for a request handler.
    pub(super) async fn ensure(&self, kind: Kind, name: &str) -> Result<String, ClientError> {
        let key = (kind, name.to_owned());
        if let Some(subscription) = lock(&self.0.known).get(&key) {
            return Ok(subscription.clone());
        }
        let Some(found) = self.create_subscription(kind, name).await? else { return Ok(String::new()) };
        let options = self.0.options_of(kind, name);
        let mut update = options.update_of(&found, &format!("{}.failed", self.0.name));
        if let Some(of_step) = options.update_of_step().filter(|_| kind.is_step() && update.is_none()) {
            update = (!found.retries_steps).then_some(of_step);
        }
        if let Some(update) = update {
            self.0.client.subscriptions().update(&found.name, update).await?;
        }
        lock(&self.0.known).insert(key, found.name.clone());
        Ok(found.name)
    }

    /// Asks the broker for a handler's subscription, and creates it if it is missing. Returns `None` for a request
    /// handler, which has no subscription.
    pub(super) async fn create_subscription(
        &self,
        kind: Kind,
        name: &str,
    ) -> Result<Option<Subscription>, ClientError> {
        let Parts { name: bus, service, settings, options, .. } = &*self.0;
        let (subscription, topic, filter) = match kind {
            Kind::Event => {
                (format!("{bus}.{service}.on.{name}"), BusTopic::Events, format!("attributes.event == \"{name}\""))
            }
            Kind::Task => (format!("{bus}.task.{name}"), BusTopic::Tasks, format!("attributes.task == \"{name}\"")),
            Kind::Action => (format!("{bus}.do.{name}"), BusTopic::Sagas, filter(&format!("do:{name}"))),
            Kind::Compensation => (format!("{bus}.undo.{name}"), BusTopic::Sagas, filter(&format!("undo:{name}"))),
            Kind::Request => return Ok(None),
        };

        let HandlerOptions { attempts, retry_policy, .. } = self.0.options_of(kind, name);
        let ordered = kind == Kind::Task && options.ordered_tasks.contains(name);
        let is_step = kind.is_step();
        let dead_letters = DeadLetterPolicy {
            topic: format!("{bus}.failed"),
            max_delivery_attempts: attempts.or(Some(settings.attempts)),
        };
        let spec = SubscriptionSpec {
            filter,
            start: start_of(topic),
            ack_deadline: is_step.then_some(ACK_DEADLINE),
            // The subscription of a saga's step has no dead-letter policy: a saga counts the attempts of its steps
            // itself, and never gives up on a compensation.
            dead_letter_policy: (!is_step).then_some(dead_letters),
            retry_policy: retry_policy.or_else(|| Some(settings.retry_policy.clone())),
            ordered,
            ..SubscriptionSpec::named(&subscription, topic.name_in(bus))
        };

        let found = self.find_or_create(topic, spec).await?;
        if ordered && !found.ordered {
            let message = format!("ordered_tasks has {name:?}, but subscription {subscription:?} exists without order");
            return Err(ClientError::known(Reason::SubscriptionExists, message).with_fact("subscription", subscription));
        }
        Ok(Some(found))
    }

    async fn find_or_create(&self, topic: BusTopic, spec: SubscriptionSpec) -> Result<Subscription, ClientError> {
        self.ensure_topic(topic).await?;
        let subscriptions = self.0.client.subscriptions();
        match subscriptions.create_if_missing(spec.clone()).await {
            Err(error) if error.is(Reason::TopicNotFound) => Box::pin(self.create_topic(topic)).await?,
            outcome => return outcome,
        }
        subscriptions.create_if_missing(spec).await
    }
}

/// Where a new subscription of a topic starts.
fn start_of(topic: BusTopic) -> Option<Start> {
    match topic {
        // A new service gets no earlier events, even if their topic is a queue.
        BusTopic::Events => Some(Start::Latest),
        // A queue gives its waiting tasks to a subscription without a start.
        BusTopic::Tasks => None,
        // Sagas continue even if their subscription was deleted. Superseded states are only acknowledged.
        BusTopic::Sagas => Some(Start::Earliest),
    }
}
