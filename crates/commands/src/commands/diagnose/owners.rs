//! Subscriptions and routes that are stopped, or that have no owner.

use crate::terminal::notice;
use quorate_client::{AccessMode, Client};
use quorate_model::diagnosis::{self, Finding};

/// Lists the subscriptions that are stopped. Those without an owner work, so they are only mentioned.
pub(super) async fn stopped(client: &Client) -> Vec<Finding> {
    // The other findings report a cluster that doesn't respond.
    let all = client.subscriptions().ownerships().await.unwrap_or_default();
    let unowned: Vec<&str> = all.iter().filter(|it| it.lacks_owner).map(|it| it.subscription.as_str()).collect();
    if !unowned.is_empty() && client.access().who_am_i().await.is_ok_and(|it| it.mode == Some(AccessMode::Closed)) {
        notice!(
            "note: no revocation stops these subscriptions and routes, because they have no owner: {}. \
             `quorate subscription adopt NAME` makes its caller the owner",
            unowned.join(", ")
        );
    }
    all.iter().filter_map(|it| Some(diagnosis::stopped(&it.subscription, it.stopped.as_deref()?))).collect()
}
