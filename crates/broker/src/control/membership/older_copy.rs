//! Stops a node whose data directory was restored from an older copy (docs/design/membership.md).

use quorate_model::Reason;
use quorate_storage::{Storage, StoreHistory};

use super::identity::IdentityError;
use crate::platform::failure::NodeFailure;
use crate::platform::settings::Settings;

const ADVICE: &str = "This node has forgotten votes and messages. Rebuild it from the other nodes: start it with \
    cluster.replace_lost_disk=true and cluster.replace_damaged_disk=true. If all nodes were restored, start all of \
    them with cluster.accept_older_data=true instead";

/// Fails if an earlier run found that the directory is an older copy, unless the settings accept that.
pub(crate) async fn check(storage: &Storage, config: &Settings) -> Result<(), IdentityError> {
    refuse_older_copy(StoreHistory::recorded_older_copy(storage).await?, config)
}

/// Checks whether a node may start. `finding` is the reason why an earlier run took the data directory for an older
/// copy, if it did.
///
/// # Errors
/// [`IdentityError::OlderCopy`] if there is such a finding, unless the settings accept older data.
pub fn refuse_older_copy(finding: Option<String>, config: &Settings) -> Result<(), IdentityError> {
    match finding {
        Some(why) if !config.cluster.accept_older_data => Err(IdentityError::OlderCopy(format!("{why}. {ADVICE}"))),
        _ => Ok(()),
    }
}

/// Resolves once a peer has shown that the directory is an older copy.
pub(crate) async fn found(history: StoreHistory) -> NodeFailure {
    NodeFailure::new(Reason::StoreMismatch, format!("{}. {ADVICE}", history.found_older_copy().await))
}
