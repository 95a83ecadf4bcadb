//! Subscriptions and routes that are stopped, because an owner lacks a permission.

use quorate_client::Client;
use quorate_model::diagnosis::{self, Finding};

/// Returns a finding for each subscription that is stopped.
pub(super) async fn stopped(client: &Client) -> Vec<Finding> {
    // An error is ignored, because other findings report a cluster that doesn't respond.
    let all = client.subscriptions().ownerships().await.unwrap_or_default();
    all.iter().filter_map(|it| Some(diagnosis::stopped(&it.subscription, it.stopped.as_deref()?))).collect()
}
