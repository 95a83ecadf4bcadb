//! Subscriptions and routes that are stopped, or that have no owner.

use crate::terminal::notice;
use quorate_client::{AccessMode, Client, Diagnosis, FindingSubject};
use quorate_model::diagnosis::{self, Finding, Rule};

/// Returns a finding for each subscription that is stopped. Subscriptions without an owner still work, so they only get
/// a note on standard error, and only if no notice in `of_nodes` names them. Nodes before 0.5.0 send no such notices.
pub(super) async fn stopped(client: &Client, of_nodes: Option<&Diagnosis>) -> Vec<Finding> {
    // An error is ignored, because other findings report a cluster that doesn't respond.
    let all = client.subscriptions().ownerships().await.unwrap_or_default();
    let is_reported = |name: &str| {
        let mut notices = of_nodes.iter().flat_map(|it| &it.notices).filter(|it| it.kind == Rule::NoOwner.info().kind);
        notices.any(|it| matches!(&it.subject, FindingSubject::Subscription(found) if found == name))
    };
    let unowned = all.iter().filter(|it| it.lacks_owner && !is_reported(&it.subscription));
    let unowned: Vec<&str> = unowned.map(|it| it.subscription.as_str()).collect();
    if !unowned.is_empty() && client.access().who_am_i().await.is_ok_and(|it| it.mode == Some(AccessMode::Closed)) {
        notice!(
            "note: no revocation stops these subscriptions and routes, because they have no owner: {}. \
             `quorate subscription adopt NAME` makes its caller the owner",
            unowned.join(", ")
        );
    }
    all.iter().filter_map(|it| Some(diagnosis::stopped(&it.subscription, it.stopped.as_deref()?))).collect()
}
