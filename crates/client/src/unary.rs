//! [`Unary`]: one call per message, as a program without an SDK makes them.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1 as pb;
use quorate_proto::v1::publish_result::Outcome;
use quorate_proto::v1::publisher_service_client::PublisherServiceClient;
use quorate_proto::v1::subscriber_service_client::SubscriberServiceClient;

use crate::call::{TimedChannel, answer_of};
use crate::retry::Deadline;
use crate::wire::wire_duration;
use crate::{ANSWER_BYTES_MAX, Cause, Client, ClientError};

/// Calls `Publish`, `Pull` and `Acknowledge` at one node, for one message at a time; from [`Client::unary`]. It is for
/// measuring those RPCs. Nothing is batched or retried, so applications should use a [`Publisher`](crate::Publisher)
/// and a [`Subscriber`](crate::Subscriber).
#[derive(Debug, Clone)]
pub struct Unary {
    client: Client,
    address: String,
}

impl Client {
    /// Single calls to the node at this address, `host:port`.
    #[must_use]
    pub fn unary(&self, address: impl Into<String>) -> Unary {
        Unary { client: self.clone(), address: address.into() }
    }
}

impl Unary {
    /// Publishes a message, and returns once it is acknowledged.
    ///
    /// # Errors
    /// The refusal of the cluster, or why the node didn't answer.
    pub async fn publish(&self, topic: &str, data: Bytes) -> Result<(), ClientError> {
        let messages = vec![pb::Message { data, ..pb::Message::default() }];
        let request = pb::PublishRequest { topic: topic.to_owned(), partition: None, messages };
        let mut response = answer_of(PublisherServiceClient::new(self.channel().await?).publish(request).await)?;
        match response.results.pop().and_then(|result| result.outcome) {
            Some(Outcome::Published(_)) => Ok(()),
            Some(Outcome::Error(error)) => Err(ClientError::from_publish_error(error)),
            None => Err(ClientError::new(Cause::Protocol, "an answer without an outcome")),
        }
    }

    /// Pulls a message, and returns its ack id; `None` if none comes within `wait`.
    ///
    /// # Errors
    /// The refusal of the cluster, or why the node didn't answer.
    pub async fn pull(&self, subscription: &str, wait: Duration) -> Result<Option<String>, ClientError> {
        let subscription = subscription.to_owned();
        let wait = Some(wire_duration(wait));
        let consumer_name = self.client.consumer_name.to_string();
        let request = pb::PullRequest { subscription, max_messages: 1, wait, consumer_name, partitions: Vec::new() };
        let mut client =
            SubscriberServiceClient::new(self.channel().await?).max_decoding_message_size(ANSWER_BYTES_MAX);
        Ok(answer_of(client.pull(request).await)?.deliveries.pop().map(|delivery| delivery.ack_id))
    }

    /// Acknowledges a delivery. Returns whether this call settled the message.
    ///
    /// # Errors
    /// The refusal of the cluster, or why the node didn't answer.
    pub async fn acknowledge(&self, subscription: &str, ack_id: String) -> Result<bool, ClientError> {
        let request = pb::AcknowledgeRequest { subscription: subscription.to_owned(), ack_ids: vec![ack_id] };
        let response = answer_of(SubscriberServiceClient::new(self.channel().await?).acknowledge(request).await)?;
        Ok(response.settlements.iter().any(|settlement| settlement.outcome() == pb::Outcome::Done))
    }

    async fn channel(&self) -> Result<TimedChannel, ClientError> {
        let router = self.client.router();
        let timeout = self.client.router().retry().attempt;
        let connection = router.unless_absent(Deadline::after(timeout), router.connection_to(&self.address)).await?;
        router.identified(Deadline::after(timeout)).await;
        Ok(TimedChannel::new(connection.channel, timeout))
    }
}
