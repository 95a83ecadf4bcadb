//! Names a consumer, and checks that it may attach to a subscription.

use std::sync::Arc;

use quorate_model::{ClusterMap, Reason, SubscriptionInfo};

use crate::delivery::dispatch::{ConsumerIdentity, ConsumerKind};
use crate::platform::error::ApiError;
use crate::platform::limits::CONSUMER_NAME_BYTES_MAX;
use crate::session::Session;

pub(crate) fn check_consumer_name(name: &str) -> Result<(), ApiError> {
    if name.len() > CONSUMER_NAME_BYTES_MAX || name.contains(char::is_control) {
        let expected = format!("at most {CONSUMER_NAME_BYTES_MAX} bytes, without control characters");
        return Err(ApiError::invalid(Reason::InvalidArgument, "consumer_name", name, &expected));
    }
    Ok(())
}

/// Refuses the consumers of a push subscription.
pub(in crate::session) fn check_not_pushed(map: &ClusterMap, subscription: &SubscriptionInfo) -> Result<(), ApiError> {
    if map.controls(subscription.id).push.is_none() {
        return Ok(());
    }
    let name = &subscription.name;
    let text = format!("subscription {name} is a push subscription: the broker posts its messages to a URL");
    Err(ApiError::new(Reason::InvalidArgument, text).with("subscription", name))
}

impl Session {
    /// A valid consumer name for a client that can't choose one: its own id, or else the number of its connection.
    #[must_use]
    pub fn consumer_name_from(&self, client_id: &str) -> String {
        let mut name = client_id[..client_id.floor_char_boundary(CONSUMER_NAME_BYTES_MAX)].to_owned();
        name.retain(|letter| !letter.is_control());
        // An HTTP client isn't named by its connection, because each of its requests may use another one.
        let connection = self.connection.as_ref().filter(|_| name.is_empty() && self.origin.http.is_none());
        connection.map_or(name, |it| format!("connection-{}", it.number()))
    }

    /// Describes the caller as a consumer.
    pub(crate) fn consumer_identity(&self, kind: ConsumerKind, name: &str) -> Result<Arc<ConsumerIdentity>, ApiError> {
        check_consumer_name(name)?;
        let caller = self.caller.identity(&self.cluster.map.current()).map(|name| name.to_string());
        let address = self.caller.address.map(|address| address.to_string());
        let caller = caller.unwrap_or_default();
        let address = address.unwrap_or_default();
        Ok(Arc::new(ConsumerIdentity {
            kind,
            name: name.to_owned(),
            caller,
            address,
            node: self.cluster.node.get(),
            is_share_member: false,
        }))
    }
}
