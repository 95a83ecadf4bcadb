//! `GetMessageStatus` and `CancelMessage`. The node that serves the client reads the message and checks the caller's
//! permission. It then asks the leader of the message's partition, which knows the message's state
//! (docs/design/delivery.md).

use std::sync::Arc;
use std::time::Duration;

use quorate_model::access::Permission;
use quorate_model::saga::bus_of;
use quorate_model::{Executed, Reason, Record, SubscriptionInfo, SubscriptionName};
use quorate_proto::internal::fetch_statuses_request::Message;
use quorate_proto::internal::{FetchStatusesRequest, FetchStatusesResponse};
use quorate_proto::v1::{self, MessageState};

use super::message_id;
use crate::delivery::consumers::states::{self, described};
use crate::log::convert;
use crate::log::read::filtering::{PacedFilter as _, Selector};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::Leader;
use crate::routing::router::Routing;
use crate::session::Session;
use crate::session::operations::unary_operations;

const WAIT_MS_MAX: u64 = 25_000;

/// A question to a partition's leader: the states that some of its messages have in one subscription.
pub(super) struct StatusQuery {
    pub(super) partition: Partition,
    pub(super) subscription: Arc<SubscriptionInfo>,
    pub(super) messages: Vec<Message>,
    /// Whether the messages are tasks that the caller has sent to this subscription.
    pub(super) is_own_task: bool,
}

/// The leader's action on the first message, before it returns the states.
#[derive(Clone, Copy)]
pub(super) enum LeaderAction {
    Nothing,
    Cancel { even_if_running: bool },
    Wait(Deadline),
}

pub(super) fn not_found() -> v1::MessageStatus {
    states::unknown(v1::UnknownReason::NotFound)
}

fn bus_and_task<'a>(partition: &'a Partition, record: &'a Record) -> Option<(&'a str, &'a str)> {
    let task = record.attributes.iter().find(|(name, _)| name == "task").map(|(_, task)| task.as_str());
    partition.topic.as_str().strip_suffix(".tasks").zip(task)
}

/// The subscription that delivers a bus's task: `BUS.task.NAME` for a message in `BUS.tasks` whose attribute `task` is
/// `NAME`. Fails for any other message.
fn subscription_of_task(partition: &Partition, record: &Record) -> Result<SubscriptionName, ApiError> {
    let names = bus_and_task(partition, record);
    let name = names.and_then(|(bus, task)| SubscriptionName::parse(&format!("{bus}.task.{task}")).ok());
    let expected = "the name of a subscription, because the message is no task of a bus";
    name.ok_or_else(|| ApiError::invalid(Reason::InvalidArgument, "subscription", "", expected))
}

/// Refuses to cancel the step of a saga, because the saga would wait for that step forever.
fn check_no_saga(partition: &Partition, message_id: &str) -> Result<(), ApiError> {
    if partition.id.topic.is_keyed() && bus_of(partition.topic.as_str()).is_some() {
        let expected = "no step of a saga, which `quorate saga` retries or skips";
        return Err(ApiError::invalid(Reason::InvalidArgument, "message_id", message_id, expected));
    }
    Ok(())
}

unary_operations! {
    /// Returns the state of a message in a subscription.
    get_message_status(GetMessageStatusRequest) -> GetMessageStatusResponse = handle_get_message_status;
    /// Ends a message as cancelled, in one subscription.
    cancel_message(CancelMessageRequest) -> CancelMessageResponse = handle_cancel_message;
}

impl Session {
    async fn handle_get_message_status(
        &self,
        request: v1::GetMessageStatusRequest,
        deadline: Deadline,
    ) -> Result<v1::GetMessageStatusResponse, ApiError> {
        let wait_ms = request.wait.map_or(Ok(0), |wait| convert::duration_ms(wait, "wait", 0..=WAIT_MS_MAX))?;
        let until = deadline.within(Duration::from_millis(wait_ms).min(deadline.remaining() * 7 / 8));
        let found = self.locate(&request.message_id, &request.subscription, Permission::SubscriptionsGet, deadline);
        let Some(asked) = found.await? else { return Ok(v1::GetMessageStatusResponse { status: Some(not_found()) }) };
        let asking = async {
            loop {
                match self.statuses(&asked, LeaderAction::Wait(until), deadline).await {
                    Err(error) if error.is_about_leadership() && !until.expired() => {}
                    answer => return answer,
                }
            }
        };
        let answer = self.cluster.draining.run_until_cancelled(asking).await.ok_or_else(ApiError::draining)?;
        Ok(v1::GetMessageStatusResponse { status: answer?.pop() })
    }

    async fn handle_cancel_message(
        &self,
        request: v1::CancelMessageRequest,
        deadline: Deadline,
    ) -> Result<v1::CancelMessageResponse, ApiError> {
        let found = self.locate(&request.message_id, &request.subscription, Permission::SubscriptionsConsume, deadline);
        let mut status = not_found();
        if let Some(asked) = found.await? {
            check_no_saga(&asked.partition, &request.message_id)?;
            self.cluster.check_open(asked.partition.id.topic).await?;
            self.audit_frequent("messages.cancel", asked.subscription.name.as_str(), request.message_id).await;
            let first = LeaderAction::Cancel { even_if_running: request.even_if_running };
            status = self.statuses(&asked, first, deadline).await?.pop().unwrap_or(status);
        }
        Ok(v1::CancelMessageResponse { cancelled: status.state() == MessageState::Cancelled, status: Some(status) })
    }

    /// Fails unless the caller has `permission` on the subscription, or has sent the task and may still publish.
    pub(super) async fn check_asker(
        &self,
        partition: &Partition,
        subscription: &SubscriptionName,
        is_own_task: bool,
        permission: Permission,
    ) -> Result<(), ApiError> {
        if is_own_task && self.may(Permission::TopicsPublish, partition.topic.as_str()) {
            return Ok(());
        }
        self.require(&|needs| needs.on(permission, subscription.as_str())).await
    }

    /// Reads a message, finds its subscription, and checks the caller. `None`: there is no such message.
    pub(super) async fn locate(
        &self,
        id: &str,
        subscription: &str,
        permission: Permission,
        deadline: Deadline,
    ) -> Result<Option<StatusQuery>, ApiError> {
        let id = message_id(id, "message_id")?;
        let named = (!subscription.is_empty()).then(|| SubscriptionName::parse(subscription)).transpose()?;
        if let Some(name) = &named
            && self.cluster.subscription(name.as_str()).await?.topic != id.topic
        {
            let expected = format!("a subscription to the topic of message {id}");
            return Err(ApiError::invalid(Reason::InvalidArgument, "subscription", name, &expected));
        }
        let (partition, record) = match self.find_message(id, deadline).await {
            Err(error) if error.reason() == Reason::MessageNotFound => return Ok(None),
            found => found?,
        };
        let is_task = named.is_none();
        let name = named.map_or_else(|| subscription_of_task(&partition, &record), Ok)?;
        let is_own_task = record.publisher.is_some()
            && record.publisher == self.publisher()
            && subscription_of_task(&partition, &record).is_ok_and(|own| own == name);
        self.check_asker(&partition, &name, is_own_task, permission).await?;
        let subscription = match self.cluster.subscription(name.as_str()).await {
            Err(error) if is_task && error.reason() == Reason::SubscriptionNotFound => {
                self.restore_task_subscription(&partition, &record).await?;
                self.cluster.subscription(name.as_str()).await?
            }
            found => found?,
        };
        if subscription.topic != id.topic {
            return Err(ApiError::subscription_not_found(&name));
        }
        let selector = Selector::of(&subscription, &self.cluster.map.current())?;
        let matches = selector.verdict(&partition, id.offset, &record).await.may_match();
        let messages = vec![described(id.offset, &record, matches)];
        Ok(Some(StatusQuery { partition, subscription, messages, is_own_task }))
    }

    /// Creates the missing subscription of a task, as the task's sender does when it joins the bus. The queue has kept
    /// the task, but only a subscription can show its state or cancel it.
    async fn restore_task_subscription(&self, partition: &Partition, record: &Record) -> Result<(), ApiError> {
        let Some((bus, task)) = bus_and_task(partition, record) else { return Ok(()) };
        let request = v1::JoinBusRequest {
            bus: bus.to_owned(),
            r#use: v1::BusUse::SubmitTask.into(),
            name: task.to_owned(),
            ..v1::JoinBusRequest::default()
        };
        match self.join_bus(request).await {
            // The caller then learns that the subscription is missing.
            Err(error) if error.reason() == Reason::PermissionDenied => Ok(()),
            joined => joined.map(drop),
        }
    }

    /// Asks the leader for the status of each message.
    pub(super) async fn statuses(
        &self,
        asked: &StatusQuery,
        first: LeaderAction,
        deadline: Deadline,
    ) -> Result<Vec<v1::MessageStatus>, ApiError> {
        Ok(self.fetch_statuses(asked, first, deadline).await?.statuses)
    }

    /// Like [`Session::statuses`], with the leader's whole response.
    pub(super) async fn fetch_statuses(
        &self,
        StatusQuery { partition, subscription, messages, is_own_task }: &StatusQuery,
        first: LeaderAction,
        deadline: Deadline,
    ) -> Result<FetchStatusesResponse, ApiError> {
        let cancel = matches!(first, LeaderAction::Cancel { .. });
        let ask = |leader: Leader| async move {
            let wait = if let LeaderAction::Wait(until) = first { until.remaining() } else { Duration::ZERO };
            let request = FetchStatusesRequest {
                group_id: partition.group.get(),
                topic_id: partition.id.topic.get(),
                partition: partition.id.index,
                subscription_id: subscription.id.get(),
                messages: messages.clone(),
                cancel,
                even_if_running: matches!(first, LeaderAction::Cancel { even_if_running: true }),
                wait_ms: wait.as_millis().try_into().unwrap_or(WAIT_MS_MAX),
            };
            match leader {
                Leader::Local(group) => self.broker.dispatch.statuses(&group, partition, subscription, request).await,
                Leader::Remote(leader, mut client) => {
                    let mut request = tonic::Request::new(request);
                    request.set_timeout(deadline.remaining());
                    let response = client.fetch_statuses(request).await;
                    Ok(response.map_err(|status| ApiError::from_peer(leader.node, &status))?.into_inner())
                }
            }
        };
        let unanswered = if cancel { Executed::Maybe } else { Executed::No };
        let mut response =
            Box::pin(self.cluster.ask_leader(partition, Routing::Forward, deadline, unanswered, ask)).await?;

        // A handler's error may quote the message.
        let knows_content = *is_own_task
            || self.may(Permission::SubscriptionsConsume, subscription.name.as_str())
            || self.may(Permission::TopicsRead, partition.topic.as_str());
        if !knows_content {
            response.statuses.iter_mut().for_each(|status| status.last_error.clear());
        }
        Ok(response)
    }
}
