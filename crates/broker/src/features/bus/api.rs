//! `JoinBus`: creates what is missing for one use of a bus, and gives a handler's subscription its retries.

use std::sync::Arc;

use prost_types::FieldMask;
use quorate_model::access::Permission;
use quorate_model::bus::BusTopic;
use quorate_model::meta::numbered::Setting;
use quorate_model::meta::unhandled::Unhandled;
use quorate_model::{Reason, SubscriptionInfo};
use quorate_proto::v1::position::Position;
use quorate_proto::v1::{self, BusUse};

use super::convert::check_settings;
use super::engine::{BusNames, BusSubscription};
use crate::features::subscriptions::convert::retry_policy;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Creates whatever is missing for one use of a bus.
    join_bus(JoinBusRequest) -> JoinBusResponse = handle_join_bus;
}

/// One checked request.
struct BusJoin<'a> {
    session: &'a Session,
    request: &'a v1::JoinBusRequest,
    defaults: v1::BusDefaults,
    names: BusNames,
}

impl Session {
    async fn handle_join_bus(
        &self,
        request: v1::JoinBusRequest,
        deadline: Deadline,
    ) -> Result<v1::JoinBusResponse, ApiError> {
        let names = BusNames::of(&request)?;
        check_settings(&request, &names)?;
        // A client joins again after a deletion, which this node's map may not show yet.
        self.cluster.known_map(deadline).await?;
        let defaults = request.defaults.clone().unwrap_or_default();
        BusJoin { session: self, request: &request, defaults, names }.run().await
    }
}

impl BusJoin<'_> {
    async fn run(&self) -> Result<v1::JoinBusResponse, ApiError> {
        let mut response = v1::JoinBusResponse { topic: self.topic_name(), ..v1::JoinBusResponse::default() };
        if let Some(wanted) = &self.names.subscription {
            let found = self.ensure_subscription(wanted).await?;
            response.subscription = found.name.to_string();
            let cleanup = self.session.cluster.map.current().cleanup(found.topic);
            let keeps_tasks = cleanup.is_queue && cleanup.unhandled != Unhandled::Drop;
            response.join_each_time = self.names.kind == BusUse::SubmitTask && !keeps_tasks;
            match self.update_retries(&found).await {
                Err(error) if error.reason() == Reason::PermissionDenied => {
                    let why = error.message();
                    response.warning = format!("subscription {} keeps its attempts and backoff: {why}", found.name);
                }
                updated => updated?,
            }
        } else {
            self.ensure_topic().await?;
        }

        if self.request.has_result {
            self.session.ensure_bus_topic(&self.request.bus, BusTopic::Results, &self.defaults).await?;
        }
        Ok(response)
    }

    fn topic_name(&self) -> String {
        self.names.topic.name_in(&self.request.bus)
    }

    /// Creates the topic of the use if it is missing. The dead-letter topic comes first, so that a caller who may
    /// create topics leaves nothing that a member would have to create.
    async fn ensure_topic(&self) -> Result<(), ApiError> {
        let name = self.topic_name();
        if self.session.cluster.find(|map| map.topic(&name).map(drop)).await?.is_none() {
            self.session.ensure_bus_topic(&self.request.bus, BusTopic::Failed, &self.defaults).await?;
        }
        self.session.ensure_bus_topic(&self.request.bus, self.names.topic, &self.defaults).await.map(drop)
    }

    async fn ensure_subscription(&self, wanted: &BusSubscription) -> Result<Arc<SubscriptionInfo>, ApiError> {
        let name = wanted.name.as_str();
        if self.session.cluster.find(|map| map.subscription(name).map(drop)).await?.is_none() {
            // This comes first, so that a caller without permissions on the topic doesn't learn whether it exists.
            self.session.require_to_subscribe(name, &self.topic_name()).await?;
            self.ensure_topic().await?;
            self.create_subscription(wanted).await?;
        }
        self.session.bus_subscription(name, &self.topic_name()).await
    }

    async fn create_subscription(&self, wanted: &BusSubscription) -> Result<(), ApiError> {
        if self.names.topic == BusTopic::Sagas {
            let topic = self.session.cluster.topic(&self.topic_name()).await?;
            return self.session.ensure_saga_subscription(&topic, &wanted.name, &wanted.selected).await.map(drop);
        }

        let is_event = self.names.topic == BusTopic::Events;
        let attribute = if is_event { "event" } else { "task" };
        let max_delivery_attempts =
            [self.request.attempts, self.defaults.attempts].into_iter().find(|count| *count > 0);
        let dead_letters = v1::DeadLetterPolicy { topic: self.dead_letter_topic().await?, max_delivery_attempts };
        let subscription = v1::Subscription {
            name: wanted.name.to_string(),
            topic: self.topic_name(),
            filter: format!("attributes.{attribute} == \"{}\"", wanted.selected),
            ordered: true,
            dead_letter_policy: Some(dead_letters),
            retry_policy: self.request.retry_policy.clone().or_else(|| self.defaults.retry_policy.clone()),
            ..v1::Subscription::default()
        };
        // A new service gets no earlier events, even if their topic is a queue. A task's subscription names no start,
        // so that the queue gives it the waiting tasks.
        let start = is_event.then(|| Position::Latest(Default::default()));
        self.session.create_bus_subscription(subscription, start).await
    }

    /// Returns the topic for the handler's dead letters, and creates it if it is missing. A service that is a member
    /// only under its own names gets `BUS.SERVICE.failed`.
    async fn dead_letter_topic(&self) -> Result<String, ApiError> {
        let Self { session, request, .. } = self;
        let shared = BusTopic::Failed.name_in(&request.bus);
        let own = BusTopic::Failed.name_in(&format!("{}.{}", request.bus, request.service));
        let is_guest = self.names.topic == BusTopic::Events
            && !session.is_granted(Permission::TopicsPublish, &shared)
            && session.is_granted(Permission::BusesJoin, &own);
        if !is_guest {
            session.require(&|needs| needs.on(Permission::TopicsPublish, &shared)).await?;
            session.ensure_bus_topic(&request.bus, BusTopic::Failed, &self.defaults).await?;
            return Ok(shared);
        }

        if session.cluster.find(|map| map.topic(&own).map(drop)).await?.is_none() {
            let member = session.waiving(Permission::TopicsCreate, &own);
            member.create_bus_topic(v1::Topic { name: own.clone(), ..v1::Topic::default() }).await?;
        }
        Ok(own)
    }

    /// Updates the subscription where its attempts or its backoff differ from the handler's. The update has no etag,
    /// because workers of two versions may start at once, and neither must fail.
    async fn update_retries(&self, found: &SubscriptionInfo) -> Result<(), ApiError> {
        let Self { session, request, .. } = self;
        let map = session.cluster.map.current();
        let has_other_attempts = request.attempts > 0
            && found.dead_letter.as_ref().is_none_or(|policy| policy.max_attempts != request.attempts);
        // A saga's step follows its subscription's policy only after an update has named it.
        let is_unused = self.names.topic == BusTopic::Sagas && map.setting(found.id, Setting::RetriesSteps).is_none();
        let has_other_backoff =
            request.retry_policy.is_some() && (is_unused || retry_policy(request.retry_policy.clone())? != found.retry);
        if !has_other_attempts && !has_other_backoff {
            return Ok(());
        }

        let name = found.name.as_str();
        session.require(&|needs| needs.on(Permission::BusesJoin, name)).await?;
        let mut subscription = v1::Subscription { name: name.to_owned(), ..v1::Subscription::default() };
        let mut paths = Vec::new();
        if has_other_attempts {
            let topic = match found.dead_letter.as_ref().and_then(|policy| map.topic_by_id(policy.topic)) {
                Some(present) => present.name.to_string(),
                None => self.dead_letter_topic().await?,
            };
            let max_delivery_attempts = Some(request.attempts);
            subscription.dead_letter_policy = Some(v1::DeadLetterPolicy { topic, max_delivery_attempts });
            paths.push("dead_letter_policy".to_owned());
        }
        if has_other_backoff {
            subscription.retry_policy.clone_from(&request.retry_policy);
            paths.push("retry_policy".to_owned());
        }
        let update = v1::UpdateSubscriptionRequest {
            subscription: Some(subscription),
            update_mask: Some(FieldMask { paths }),
            ..v1::UpdateSubscriptionRequest::default()
        };
        session.waiving(Permission::SubscriptionsUpdate, name).update_subscription(update).await.map(drop)
    }
}
