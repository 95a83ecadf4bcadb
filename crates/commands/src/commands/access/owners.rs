//! The resources that closing a cluster doesn't restrict, because they have no owner.

use std::time::Duration;

use quorate_client::{Cause, Client};
use quorate_model::diagnosis::Rule;

use crate::terminal::notice;

/// The request needs an age from which a backlog is stuck. It has no effect on the notices about owners.
const STUCK_AFTER: Duration = Duration::from_secs(60);

/// Prints the nodes' notices about missing owners. The cluster is closed already, so a failure is only a warning.
pub(super) async fn note_missing_owners(client: &Client) {
    match client.cluster().diagnose(STUCK_AFTER).await {
        Ok(diagnosis) => {
            for found in diagnosis.notices.iter().filter(|it| it.kind == Rule::NoOwner.info().kind) {
                notice!("note: {}; {}", found.cause, found.remedy);
            }
        }
        // Nodes of 0.1.0 have no findings.
        Err(error) if matches!(error.cause(), Cause::Unrecognised { .. }) => {}
        Err(error) => notice!("warning: couldn't look for missing owners, so run `quorate diagnose`: {error}"),
    }
}
