//! `JoinBus`: the broker creates the topics and subscriptions that one use of a bus needs, and returns their names.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use quorate_proto::v1 as pb;
use quorate_proto::v1::BusUse;
use quorate_proto::v1::bus_service_client::BusServiceClient;
use tokio::sync::Mutex as AsyncMutex;
use tracing::warn;

use super::handler::HandlerKind;
use super::{Bus, lock};
use crate::call::call;
use crate::wire::wire_duration;
use crate::{ClientError, Executed};

/// The most joins that a sender remembers. Beyond that it forgets the idle ones, which costs each of them one call.
const JOINS_MAX: usize = 10_000;

/// The answer to a sender's join, once there is one. The lock is fair, so concurrent messages keep their order.
type CachedJoin = Arc<AsyncMutex<Option<pb::JoinBusResponse>>>;

/// The joins of a sender, by use and name.
#[derive(Default)]
pub(super) struct SenderJoins(Mutex<BTreeMap<(BusUse, String), CachedJoin>>);

impl SenderJoins {
    fn of(&self, usage: BusUse, name: &str) -> CachedJoin {
        let mut joins = lock(&self.0);
        if joins.len() >= JOINS_MAX {
            joins.retain(|_, join| Arc::strong_count(join) > 1);
        }
        Arc::clone(joins.entry((usage, name.to_owned())).or_default())
    }

    /// Makes every sender join again, after a topic was deleted.
    pub(super) fn forget(&self) {
        lock(&self.0).clear();
    }
}

impl Bus {
    /// Joins the bus unless that was done before, and returns the topic to send to.
    pub(super) async fn join_as_sender(&self, usage: BusUse, name: &str) -> Result<String, ClientError> {
        let cached = self.0.sender_joins.of(usage, name);
        let mut cached = cached.lock().await;
        if let Some(joined) = cached.as_ref().filter(|joined| !joined.join_each_time) {
            return Ok(joined.topic.clone());
        }
        let joined = self.join(self.join_request(usage, name)).await?;
        Ok(cached.insert(joined).topic.clone())
    }

    /// Joins the bus with a handler's options, and returns the handler's subscription.
    pub(super) async fn join_as_handler(&self, kind: HandlerKind, name: &str) -> Result<String, ClientError> {
        let usage = match kind {
            HandlerKind::Event => BusUse::HandleEvent,
            HandlerKind::Task => BusUse::HandleTask,
            HandlerKind::Action => BusUse::HandleAction,
            HandlerKind::Compensation => BusUse::HandleCompensation,
            HandlerKind::Request => unreachable!("requests need no topic and no subscription"),
        };
        let options = self.0.options_of(kind, name);
        let request = pb::JoinBusRequest {
            attempts: options.attempts.unwrap_or_default(),
            retry_policy: options.retry_policy.map(Into::into),
            has_result: options.has_result,
            ..self.join_request(usage, name)
        };
        let joined = self.join(request).await?;
        if !joined.warning.is_empty() {
            warn!(handler = name, "{}", joined.warning);
        }
        Ok(joined.subscription)
    }

    pub(super) fn join_request(&self, usage: BusUse, name: &str) -> pb::JoinBusRequest {
        let settings = &self.0.settings;
        let defaults = pb::BusDefaults {
            partitions: settings.partitions,
            attempts: settings.attempts,
            retry_policy: Some(settings.retry_policy.clone().into()),
            result_retention: self.0.options.result_retention.map(wire_duration),
        };
        pb::JoinBusRequest {
            bus: self.0.name.clone(),
            r#use: usage.into(),
            name: name.to_owned(),
            service: self.0.service.clone(),
            defaults: Some(defaults),
            ..pb::JoinBusRequest::default()
        }
    }

    /// Whatever became of a failed join, the message or the handler that needed it has had no effect.
    pub(super) async fn join(&self, request: pb::JoinBusRequest) -> Result<pb::JoinBusResponse, ClientError> {
        let answered = call(self.0.client.router(), "JoinBus", |channel| {
            let request = request.clone();
            Box::pin(async move { BusServiceClient::new(channel).join_bus(request).await })
        });
        // Boxed, so that the futures of the callers stay small.
        Box::pin(answered).await.outcome.map_err(|error| error.with_executed(Executed::No))
    }
}
