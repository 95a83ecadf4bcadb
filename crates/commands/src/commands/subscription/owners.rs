//! The owners of a subscription or route, for `get` and `adopt`.

use crate::failure::Failure;
use crate::output::Output;
use quorate_client::{Ownership, Subscriptions};
use serde::Serialize;

/// The owners as JSON.
#[derive(Serialize)]
pub(crate) struct Owners {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    owners: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stopped: Option<String>,
}

impl Owners {
    pub(crate) async fn of(subscriptions: &Subscriptions, name: &str) -> Result<Self, Failure> {
        Ok(subscriptions.ownership(name).await?.into())
    }

    /// The lines that `get` adds, with values that begin in column `width`.
    pub(crate) fn lines(&self, width: usize) -> Vec<String> {
        let owners = (!self.owners.is_empty()).then(|| format!("{:width$}{}", "owner", self.owners.join(", ")));
        owners.into_iter().chain(self.stopped.iter().map(|why| format!("{:width$}{why}", "stopped"))).collect()
    }
}

impl From<Ownership> for Owners {
    fn from(ownership: Ownership) -> Self {
        Self { owners: ownership.owners, stopped: ownership.stopped }
    }
}

pub(super) async fn adopt(subscriptions: &Subscriptions, name: &str, output: Output) -> Result<(), Failure> {
    let adopted = subscriptions.adopt(name).await?;
    if adopted.lacks_owner || adopted.owners.len() != 1 {
        return Err(Failure::new(format!("subscription {name} wasn't adopted"))
            .advise("use a key that may read its topic, and publish to its destinations and its dead-letter topic"));
    }
    let owners = Owners::from(adopted);
    output.result(&owners, || format!("subscription {name} now belongs to {}", owners.owners.join(", ")))
}
