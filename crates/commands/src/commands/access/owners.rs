//! Names the resources without an owner when a cluster is closed. The broker acts for a subscription or route with its
//! owner's permissions, so no grant or revocation restricts one that has no owner.

use std::time::Duration;

use quorate_client::Client;
use quorate_model::diagnosis::Rule;

use crate::terminal::notice;

/// The age from which a backlog counts as stuck. The request for a diagnosis needs one, but it has no effect on the
/// notices about owners.
const STUCK_AFTER: Duration = Duration::from_secs(60);

/// Prints the nodes' notices about missing owners. The cluster is closed already, so a failure is only a warning.
pub(super) async fn note_missing_owners(client: &Client) {
    match client.cluster().diagnose(STUCK_AFTER).await {
        Ok(diagnosis) => {
            for found in diagnosis.notices.iter().filter(|it| it.kind == Rule::NoOwner.info().kind) {
                notice!("note: {}; {}", found.cause, found.remedy);
            }
        }
        Err(error) => notice!("warning: couldn't look for missing owners, so run `quorate diagnose`: {error}"),
    }
}
