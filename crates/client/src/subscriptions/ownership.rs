//! [`Ownership`]: the callers with whose permissions a subscription or route reads and publishes.

use quorate_proto::v1 as pb;
use quorate_proto::v1::subscription_service_client::SubscriptionServiceClient;
use quorate_types::Executed;

use super::Subscriptions;
use crate::call::call;
use crate::error::{Cause, ClientError};
use crate::wire::request_id;

/// The owners of a subscription or route. In a closed cluster, the subscription or route stops when an owner loses a
/// permission that it needs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ownership {
    /// The name of the subscription or route.
    pub subscription: String,
    /// The callers who attached it to its topic, destinations and dead-letter topic, such as `key:billing`.
    pub owners: Vec<String>,
    /// Whether its topic, a destination or its dead-letter topic was attached without an owner. Revoking permissions
    /// doesn't stop the use of such a topic.
    pub lacks_owner: bool,
    /// Why deliveries or dead letters are stopped.
    pub stopped: Option<String>,
}

impl Subscriptions {
    /// Lists the owners of all subscriptions and routes, sorted by name.
    ///
    /// # Errors
    /// If the cluster can't be reached.
    pub async fn ownerships(&self) -> Result<Vec<Ownership>, ClientError> {
        Ok(self.wire_pages(String::new()).await?.into_iter().map(Ownership::from).collect())
    }

    /// Looks up the owners of a subscription or route.
    ///
    /// # Errors
    /// `SUBSCRIPTION_NOT_FOUND`.
    pub async fn ownership(&self, name: impl Into<String>) -> Result<Ownership, ClientError> {
        let request = pb::GetSubscriptionRequest { name: name.into(), without_status: true };
        let response = call(self.client.router(), "GetSubscription", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).get_subscription(request).await })
        });
        present(response.await.into_result()?.subscription)
    }

    /// Makes this client's caller the only owner of a subscription or route, which resumes it if it was stopped.
    ///
    /// # Errors
    /// `SUBSCRIPTION_NOT_FOUND`; `PERMISSION_DENIED` unless the caller may change it, read its topic, and publish to
    /// its destinations and its dead-letter topic.
    pub async fn adopt(&self, name: impl Into<String>) -> Result<Ownership, ClientError> {
        let subscription = Some(pb::Subscription { name: name.into(), ..pb::Subscription::default() });
        let request =
            pb::UpdateSubscriptionRequest { subscription, update_mask: None, request_id: request_id(), adopt: true };
        let response = call(self.client.router(), "UpdateSubscription", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).update_subscription(request).await })
        });
        present(response.await.into_result()?.subscription)
    }
}

fn present(subscription: Option<pb::Subscription>) -> Result<Ownership, ClientError> {
    let missing =
        || ClientError::new(Cause::Protocol, "an answer without a subscription").with_executed(Executed::Maybe);
    subscription.map(Ownership::from).ok_or_else(missing)
}

impl From<pb::Subscription> for Ownership {
    fn from(pb::Subscription { name, owners, lacks_owner, stopped, .. }: pb::Subscription) -> Self {
        Self { subscription: name, owners, lacks_owner, stopped: Some(stopped).filter(|why| !why.is_empty()) }
    }
}
