//! [`Removal`]: asks the broker how many messages a change would remove.

use std::collections::BTreeMap;

use quorate_proto::v1 as pb;
use quorate_proto::v1::preview_removal_request::Target;
use quorate_proto::v1::subscription_service_client::SubscriptionServiceClient;

use crate::call::call;
use crate::client::Client;
use crate::error::ClientError;
use crate::reader::Start;
use crate::topics::Retention;

/// A change that removes messages, for [`Client::preview_removal`].
#[derive(Debug, Clone, Copy)]
pub enum Removal<'a> {
    /// Deletes a topic, or all its messages.
    Topic(&'a str),
    /// Deletes a subscription or a route.
    Subscription(&'a str),
    /// Purges a topic's messages before a position, in the listed partitions. An empty list means all partitions.
    Before(&'a str, Start, &'a [u32]),
    /// Seeks a subscription past the messages before a position, in the listed partitions or in all.
    Seek(&'a str, Start, &'a [u32]),
    /// Gives a topic new limits. The count for a limit on bytes is an estimate.
    Beyond(&'a str, Retention),
}

/// The messages that a [`Removal`] would remove now.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RemovalPreview {
    /// The messages that would be deleted from the topic. 0 for a subscription.
    pub messages: u64,
    /// The messages that would be deleted or skipped, although at least one subscription has yet to finish them. For a
    /// queue, this includes the jobs that nobody has handled.
    pub owed_messages: u64,
    /// How many of them each subscription or route owes, as far as the caller may see it.
    pub subscriptions: BTreeMap<String, u64>,
    /// How many of `messages` each consumer group hasn't committed, as far as the caller may see it.
    pub consumer_groups: BTreeMap<String, u64>,
    /// A leader didn't answer, so the counts may be too low.
    pub incomplete: bool,
    /// A filter wasn't evaluated for all messages, so the counts of owed messages may be too high.
    pub estimated: bool,
}

impl Removal<'_> {
    pub(super) fn to_wire(self) -> pb::PreviewRemovalRequest {
        let target = match self {
            Self::Topic(name) | Self::Before(name, ..) | Self::Beyond(name, _) => Target::Topic(name.to_owned()),
            Self::Subscription(name) | Self::Seek(name, ..) => Target::Subscription(name.to_owned()),
        };
        let mut request = pb::PreviewRemovalRequest { target: Some(target), ..Default::default() };
        match self {
            Self::Before(_, position, partitions) | Self::Seek(_, position, partitions) => {
                let named = |partition: &u32| pb::PartitionPosition { partition: *partition, start: None };
                request.before = Some(position.to_wire());
                request.partitions = partitions.iter().map(named).collect();
            }
            Self::Beyond(_, limits) => request.retention = Some(limits.into()),
            Self::Topic(_) | Self::Subscription(_) => {}
        }
        request
    }
}

impl Client {
    /// Counts the messages that a change would remove now. Changes nothing.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`, `SUBSCRIPTION_NOT_FOUND`, `PARTITION_NOT_FOUND`, `OFFSET_OUT_OF_RANGE`.
    pub async fn preview_removal(&self, removal: Removal<'_>) -> Result<RemovalPreview, ClientError> {
        let request = removal.to_wire();
        let response = call(self.router(), "PreviewRemoval", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).preview_removal(request).await })
        });
        let pb::PreviewRemovalResponse {
            messages,
            owed_messages,
            subscriptions,
            consumer_groups,
            incomplete,
            estimated,
        } = response.await.into_result()?;
        Ok(RemovalPreview { messages, owed_messages, subscriptions, consumer_groups, incomplete, estimated })
    }
}
