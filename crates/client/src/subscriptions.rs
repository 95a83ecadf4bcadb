//! [`Subscriptions`]: creates, looks up, changes and deletes subscriptions.

mod controls;
mod filter;
mod ownership;
mod policy;
mod progress;
mod redrive;
mod removal;
mod status;

pub use controls::{CircuitBreaker, DeliveryControls, Push, PushFormat};
pub use filter::{FilterFailure, FilterTest, FilterTested};
pub use ownership::Ownership;
pub use policy::{DeadLetterPolicy, RetryPolicy};
pub use progress::{Consumer, ConsumerKind, ConsumerState, PartitionProgress};
pub use redrive::{Redrive, Redriven};
pub use removal::{Removal, RemovalPreview};
pub use status::{SkippedTotals, SubscriptionNumbers, SubscriptionPartitionStatus};

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use quorate_proto::v1 as pb;
use quorate_proto::v1::subscription_service_client::SubscriptionServiceClient;
use quorate_types::{Executed, Reason};
use tonic::{Code, Status};

use crate::call::{call, found_or_created};
use crate::client::Client;
use crate::error::{Cause, ClientError};
use crate::reader::Start;
use crate::wire::{duration, request_id, wire_duration};

/// The subscriptions of a cluster; from [`Client::subscriptions`].
///
/// Every request is retried until the client's deadline. Retries are idempotent, so a lost response does no harm.
#[derive(Debug, Clone)]
pub struct Subscriptions {
    client: Client,
    controls: controls::ControlsChange,
    force: bool,
}

/// The settings of a new subscription. Unset fields take the broker's defaults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionSpec {
    /// The name: `[A-Za-z][A-Za-z0-9._-]{0,248}`.
    pub name: String,
    /// The topic to subscribe to.
    pub topic: String,
    /// The start position in every partition. By default the subscription gets the messages that are published after
    /// its creation, and in a queue also every job that nobody has handled.
    pub start: Option<Start>,
    /// How long a subscriber has to acknowledge a message before it is redelivered: 1 s to 12 h. Default 30 s.
    pub ack_deadline: Option<Duration>,
    /// The backoff before a nacked or timed-out message is redelivered. Default exponential, 1 s to 10 min.
    pub retry_policy: Option<RetryPolicy>,
    /// Where messages go after too many failed attempts. By default they are retried until they are acknowledged.
    pub dead_letter_policy: Option<DeadLetterPolicy>,
    /// Whether messages with the same ordering key are delivered one after another. Default true.
    pub ordered: bool,
    /// A CEL expression that selects messages by `attributes`, `ordering_key`, `topic`, `partition`, `offset`,
    /// `publish_time` and `size`, such as `attributes["region"] == "eu"`. Empty selects all.
    pub filter: String,
    /// Up to 64 labels. Keys and values have at most 63 bytes.
    pub labels: BTreeMap<String, String>,
}

/// Changes to a subscription; absent fields stay as they are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SubscriptionUpdate {
    /// The new ack deadline: 1 s to 12 h.
    pub ack_deadline: Option<Duration>,
    /// Replaces the retry policy.
    pub retry_policy: Option<RetryPolicy>,
    /// Replaces the dead-letter policy; `Some(None)` removes it.
    pub dead_letter_policy: Option<Option<DeadLetterPolicy>>,
    /// Replaces the filter for messages that the subscription hasn't reached yet. An empty string removes the filter.
    pub filter: Option<String>,
    /// Replaces all labels.
    pub labels: Option<BTreeMap<String, String>>,
    /// Fails with `ETAG_MISMATCH` if the subscription was changed since this etag was read.
    pub etag: Option<String>,
}

/// A subscription as the broker describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Subscription {
    /// The name, unique in the cluster while the subscription exists.
    pub name: String,
    /// The id, which is never reused in the cluster.
    pub subscription_id: u64,
    /// The subscribed topic.
    pub topic: String,
    /// How long a subscriber has to acknowledge a message.
    pub ack_deadline: Duration,
    /// The backoff before a redelivery. `None`: a policy that this client is too old to know.
    pub retry_policy: Option<RetryPolicy>,
    /// Where messages go after too many failed attempts. `None`: they are retried until they are acknowledged.
    pub dead_letter_policy: Option<DeadLetterPolicy>,
    /// Whether messages with the same ordering key are delivered one after another.
    pub ordered: bool,
    /// The CEL expression that selects messages. Empty selects all.
    pub filter: String,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
    /// The version of the settings, for [`SubscriptionUpdate::etag`].
    pub etag: String,
    /// The status of each partition. Only [`Subscriptions::get`] fills it.
    pub partition_status: Vec<SubscriptionPartitionStatus>,
    /// The skipped messages of each partition that answered. Only [`Subscriptions::get`] fills it.
    pub skipped: BTreeMap<u32, SkippedTotals>,
    /// The position and consumers of each partition that answered. Only [`Subscriptions::get`] fills it.
    pub progress: BTreeMap<u32, PartitionProgress>,
    /// Whether the subscription is paused, and its circuit breaker, push destination and rate limit.
    pub controls: DeliveryControls,
    /// When the subscription was created.
    pub create_time: Option<SystemTime>,
    /// When its settings were last changed.
    pub update_time: Option<SystemTime>,
    /// In the subscription of a saga's step: whether the retry policy sets the pauses between the step's attempts.
    pub retries_steps: bool,
    /// The id of the Kafka share group that consumes through the subscription.
    pub share_group: Option<String>,
}

impl Subscriptions {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, controls: controls::ControlsChange::default(), force: false }
    }

    /// Lets [`Subscriptions::delete`] and a seek to a time drop messages that the subscription has yet to finish.
    #[must_use]
    pub fn force(self) -> Self {
        Self { force: true, ..self }
    }

    /// Creates a subscription. Retries carry the same request id, so they return the subscription of the first attempt,
    /// with its start position.
    ///
    /// # Errors
    /// `SUBSCRIPTION_EXISTS`, `TOPIC_NOT_FOUND`, `INVALID_NAME`, `OFFSET_OUT_OF_RANGE`, `INVALID_FILTER`,
    /// `TOO_MANY_SUBSCRIPTIONS`, …; `NO_LEADER` if a partition has no leader to report its end offset.
    pub async fn create(&self, spec: SubscriptionSpec) -> Result<Subscription, ClientError> {
        let mut request = spec.into_request();
        self.controls.set_in(request.subscription.get_or_insert_default());
        let response = call(self.client.router(), "CreateSubscription", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).create_subscription(request).await })
        });
        present(response.await.into_result()?.subscription)
    }

    /// Returns the subscription of this name, and creates it from `spec` if it is missing. An existing subscription
    /// keeps its position and settings, even if they differ from `spec`. Safe to call at every start, and concurrently.
    ///
    /// # Errors
    /// As [`Subscriptions::create`]; `SUBSCRIPTION_EXISTS` only if the existing one belongs to another topic.
    pub async fn create_if_missing(&self, spec: SubscriptionSpec) -> Result<Subscription, ClientError> {
        let look = || self.look_up(spec.name.clone(), true);
        let create = || self.create(spec.clone());
        let reasons = [Reason::SubscriptionNotFound, Reason::SubscriptionExists];
        let subscription = found_or_created(self.client.router().retry(), reasons, look, create).await?;
        if subscription.topic == spec.topic {
            return Ok(subscription);
        }
        let SubscriptionSpec { name, topic, .. } = spec;
        let message =
            format!("subscription {name:?} exists and belongs to topic {:?}, not {topic:?}", subscription.topic);
        let error = ClientError::known(Reason::SubscriptionExists, message);
        Err(error.with_fact("subscription", name).with_fact("topic", subscription.topic))
    }

    /// Looks up a subscription, with the status of its partitions.
    ///
    /// # Errors
    /// `SUBSCRIPTION_NOT_FOUND`.
    pub async fn get(&self, name: impl Into<String>) -> Result<Subscription, ClientError> {
        self.look_up(name.into(), false).await
    }

    /// Looks up a subscription. With `without_status`, the partitions' leaders aren't queried.
    pub(crate) async fn look_up(&self, name: String, without_status: bool) -> Result<Subscription, ClientError> {
        let request = pb::GetSubscriptionRequest { name, without_status };
        let response = call(self.client.router(), "GetSubscription", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).get_subscription(request).await })
        });
        present(response.await.into_result()?.subscription)
    }

    /// Lists all subscriptions, sorted by name.
    ///
    /// # Errors
    /// If the cluster can't be reached.
    pub async fn list(&self) -> Result<Vec<Subscription>, ClientError> {
        self.pages(String::new()).await
    }

    /// Lists the subscriptions of a topic, sorted by name.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`.
    pub async fn list_of(&self, topic: impl Into<String>) -> Result<Vec<Subscription>, ClientError> {
        self.pages(topic.into()).await
    }

    /// Changes a subscription.
    ///
    /// # Errors
    /// `SUBSCRIPTION_NOT_FOUND`; `ETAG_MISMATCH`; `INVALID_FILTER`; `TOPIC_NOT_FOUND` if the dead-letter topic doesn't
    /// exist.
    pub async fn update(
        &self,
        name: impl Into<String>,
        update: SubscriptionUpdate,
    ) -> Result<Subscription, ClientError> {
        let mut request = update.into_request(name.into());
        self.controls.set_in(request.subscription.get_or_insert_default());
        request.update_mask.get_or_insert_default().paths.extend(self.controls.paths());
        let response = call(self.client.router(), "UpdateSubscription", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).update_subscription(request).await })
        });
        present(response.await.into_result()?.subscription)
    }

    /// Deletes a subscription and its delivery state. The topic's messages stay.
    ///
    /// # Errors
    /// `SUBSCRIPTION_NOT_FOUND`. Without [`Subscriptions::force`], `WOULD_DROP_MESSAGES` if the subscription has a
    /// backlog in a queue that has another subscription.
    pub async fn delete(&self, name: impl Into<String>) -> Result<(), ClientError> {
        let request = pb::DeleteSubscriptionRequest { name: name.into(), request_id: request_id(), force: self.force };
        let answered = call(self.client.router(), "DeleteSubscription", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).delete_subscription(request).await })
        });
        answered.await.into_result().map(|_| ())
    }

    /// Moves a subscription to a position in every partition, and returns the new offsets by partition. Earlier
    /// messages are no longer delivered; later ones are, even if they were acknowledged. Subscribers stay connected,
    /// and their in-flight messages settle as [`Settled::Seeked`](crate::Settled::Seeked). A retry doesn't move a
    /// partition twice.
    ///
    /// A seek to a time skips no earlier message that the subscription has yet to finish, unless it has
    /// [`Subscriptions::force`].
    ///
    /// # Errors
    /// `SUBSCRIPTION_NOT_FOUND`; `OFFSET_OUT_OF_RANGE`; `NO_LEADER`, `COMMIT_UNKNOWN`, … After a partial seek, the
    /// error's metadata has `moved_partitions` and `other_partitions`. `WOULD_DROP_MESSAGES` if a seek to a time can't
    /// keep earlier messages, because the cluster's upgrade isn't finished.
    pub async fn seek(&self, name: impl Into<String>, to: Start) -> Result<BTreeMap<u32, u64>, ClientError> {
        self.seek_to(pb::SeekSubscriptionRequest {
            name: name.into(),
            position: Some(to.to_wire()),
            ..Default::default()
        })
        .await
    }

    /// Like [`Subscriptions::seek`], with a position for each listed partition. The other partitions don't move.
    ///
    /// # Errors
    /// As [`Subscriptions::seek`]; `PARTITION_NOT_FOUND`; `INVALID_ARGUMENT` if no partition is named.
    pub async fn seek_partitions(
        &self,
        name: impl Into<String>,
        to: &BTreeMap<u32, Start>,
    ) -> Result<BTreeMap<u32, u64>, ClientError> {
        let partitions = to.iter().map(|(partition, start)| {
            let start = Some(start.to_wire());
            pb::PartitionPosition { partition: *partition, start }
        });
        self.seek_to(pb::SeekSubscriptionRequest {
            name: name.into(),
            partitions: partitions.collect(),
            ..Default::default()
        })
        .await
    }

    /// Takes a snapshot of a subscription's settled messages, for [`Subscriptions::restore`]. It includes every ack
    /// that was confirmed before the call, and has at most 3 MiB.
    ///
    /// # Errors
    /// `SUBSCRIPTION_NOT_FOUND`; `SNAPSHOT_TOO_LARGE`; `NO_LEADER` while a partition has no leader.
    pub async fn snapshot(&self, name: impl Into<String>) -> Result<Bytes, ClientError> {
        let request = pb::SnapshotSubscriptionRequest { name: name.into() };
        let response = call(self.client.router(), "SnapshotSubscription", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).snapshot_subscription(request).await })
        });
        Ok(response.await.into_result()?.snapshot)
    }

    /// Restores a snapshot of this subscription, or of another one of the same topic, as far as retention has kept the
    /// messages. Messages that were in flight or awaiting a retry in the snapshot are delivered. Otherwise like
    /// [`Subscriptions::seek`].
    ///
    /// # Errors
    /// As [`Subscriptions::seek`]; `INVALID_SNAPSHOT`.
    pub async fn restore(&self, name: impl Into<String>, snapshot: Bytes) -> Result<BTreeMap<u32, u64>, ClientError> {
        self.seek_to(pb::SeekSubscriptionRequest { name: name.into(), snapshot, ..Default::default() }).await
    }

    async fn seek_to(&self, request: pb::SeekSubscriptionRequest) -> Result<BTreeMap<u32, u64>, ClientError> {
        let request = pb::SeekSubscriptionRequest { request_id: request_id(), force: self.force, ..request };
        let mut positions = request.position.iter().chain(request.partitions.iter().flat_map(|named| &named.start));
        let keeps_owed =
            !self.force && positions.any(|to| matches!(to.position, Some(pb::position::Position::Time(_))));
        let response = call(self.client.router(), "SeekSubscription", |channel| {
            let request = request.clone();
            Box::pin(async move {
                let mut service = SubscriptionServiceClient::new(channel);
                // A node that lacks this call also ignores the absence of `force`, and would skip the owed messages.
                let probe = Removal::Seek(&request.name, Start::Earliest, &[0]).to_wire();
                if keeps_owed && service.preview_removal(probe).await.is_err_and(|it| it.code() == Code::Unimplemented)
                {
                    return Err(Status::unimplemented(
                        "the node is older, so a seek to a time needs `force` or `--yes`",
                    ));
                }
                service.seek_subscription(request).await
            })
        });
        let seeked = response.await.into_result()?.partitions;
        Ok(seeked.into_iter().map(|seeked| (seeked.partition, seeked.offset)).collect())
    }

    /// Tries a filter on the newest messages of a topic. Changes nothing.
    ///
    /// # Errors
    /// `INVALID_FILTER`, `TOPIC_NOT_FOUND`, `SUBSCRIPTION_NOT_FOUND`; `NO_LEADER` while a partition has no leader.
    pub async fn test_filter(&self, test: FilterTest) -> Result<FilterTested, ClientError> {
        let request = test.into_request();
        let response = call(self.client.router(), "TestFilter", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).test_filter(request).await })
        });
        FilterTested::from_wire(response.await.into_result()?)
    }

    /// Reads all pages of the listing. An empty `topic` means all topics.
    async fn pages(&self, topic: String) -> Result<Vec<Subscription>, ClientError> {
        Ok(self.wire_pages(topic).await?.into_iter().map(Subscription::from).collect())
    }

    /// Lists subscriptions in their wire form.
    pub(crate) async fn wire_pages(&self, topic: String) -> Result<Vec<pb::Subscription>, ClientError> {
        let mut subscriptions = Vec::new();
        let mut request = pb::ListSubscriptionsRequest { topic, page_size: 1000, page_token: String::new() };
        loop {
            let response = call(self.client.router(), "ListSubscriptions", |channel| {
                let request = request.clone();
                Box::pin(async move {
                    let client = SubscriptionServiceClient::new(channel);
                    client.max_decoding_message_size(crate::ANSWER_BYTES_MAX).list_subscriptions(request).await
                })
            });
            let response = response.await.into_result()?;
            subscriptions.extend(response.subscriptions);
            request.page_token = response.next_page_token;
            if request.page_token.is_empty() {
                return Ok(subscriptions);
            }
        }
    }
}

fn present(subscription: Option<pb::Subscription>) -> Result<Subscription, ClientError> {
    subscription.map(Subscription::from).ok_or_else(|| {
        ClientError::new(Cause::Protocol, "an answer without a subscription").with_executed(Executed::Maybe)
    })
}

impl Default for SubscriptionSpec {
    fn default() -> Self {
        Self {
            name: String::new(),
            topic: String::new(),
            start: None,
            ack_deadline: None,
            retry_policy: None,
            dead_letter_policy: None,
            ordered: true,
            filter: String::new(),
            labels: BTreeMap::new(),
        }
    }
}

impl SubscriptionSpec {
    /// Creates the spec of an ordered subscription with this name and topic, and the broker's defaults.
    #[must_use]
    pub fn named(name: impl Into<String>, topic: impl Into<String>) -> Self {
        Self { name: name.into(), topic: topic.into(), ..Self::default() }
    }

    fn into_request(self) -> pb::CreateSubscriptionRequest {
        let subscription = pb::Subscription {
            name: self.name,
            topic: self.topic,
            ack_deadline: self.ack_deadline.map(wire_duration),
            retry_policy: self.retry_policy.map(Into::into),
            dead_letter_policy: self.dead_letter_policy.map(Into::into),
            ordered: self.ordered,
            filter: self.filter,
            labels: self.labels,
            ..pb::Subscription::default()
        };
        let start = self.start.map(Start::to_wire);
        pb::CreateSubscriptionRequest { subscription: Some(subscription), start, request_id: request_id() }
    }
}

impl SubscriptionUpdate {
    fn into_request(self, name: String) -> pb::UpdateSubscriptionRequest {
        let masked = [
            ("ack_deadline", self.ack_deadline.is_some()),
            ("retry_policy", self.retry_policy.is_some()),
            ("dead_letter_policy", self.dead_letter_policy.is_some()),
            ("filter", self.filter.is_some()),
            ("labels", self.labels.is_some()),
        ];
        let paths = masked.iter().filter(|(_, given)| *given).map(|(path, _)| (*path).to_owned()).collect();
        let subscription = pb::Subscription {
            name,
            ack_deadline: self.ack_deadline.map(wire_duration),
            retry_policy: self.retry_policy.map(Into::into),
            dead_letter_policy: self.dead_letter_policy.flatten().map(Into::into),
            filter: self.filter.unwrap_or_default(),
            labels: self.labels.unwrap_or_default(),
            etag: self.etag.unwrap_or_default(),
            ..pb::Subscription::default()
        };
        let update_mask = Some(prost_types::FieldMask { paths });
        pb::UpdateSubscriptionRequest {
            subscription: Some(subscription),
            update_mask,
            request_id: request_id(),
            adopt: false,
        }
    }
}

impl From<pb::Subscription> for Subscription {
    fn from(subscription: pb::Subscription) -> Self {
        let answered = || subscription.partition_status.iter().filter(|status| !status.unavailable);
        let progress = answered().filter_map(|status| Some((status.partition, PartitionProgress::from_wire(status)?)));
        Self {
            skipped: answered().map(|status| (status.partition, status.into())).collect(),
            progress: progress.collect(),
            controls: (&subscription).into(),
            create_time: progress::time(subscription.create_time),
            update_time: progress::time(subscription.update_time),
            retries_steps: subscription.retries_steps,
            share_group: Some(subscription.share_group).filter(|group| !group.is_empty()),
            name: subscription.name,
            subscription_id: subscription.subscription_id,
            topic: subscription.topic,
            ack_deadline: subscription.ack_deadline.map(duration).unwrap_or_default(),
            retry_policy: RetryPolicy::from_wire(subscription.retry_policy),
            dead_letter_policy: subscription.dead_letter_policy.map(Into::into),
            ordered: subscription.ordered,
            filter: subscription.filter,
            labels: subscription.labels,
            etag: subscription.etag,
            partition_status: subscription.partition_status.into_iter().map(Into::into).collect(),
        }
    }
}
