//! Kafka's share groups. A group consumes each topic through an ordinary subscription (docs/design/kafka-groups.md).
//!
//! | module | operations |
//! |---|---|
//! | `members` | serves heartbeats, and describes a group |
//! | `linking` | finds or creates the subscription for a topic |
//! | `settings` | checks a group's settings, and applies them to its subscriptions |
//! | `offsets` | describes, moves and deletes a group's subscriptions |
//! | `sessions` | opens, continues and ends share sessions |
//! | `fetch`, `acknowledge` | pulls records, and settles them |

mod acknowledge;
mod fetch;
mod linking;
mod members;
mod offsets;
mod sessions;
mod settings;

use std::sync::Arc;

use quorate_model::access::Permission;
use quorate_model::coordinator::GROUP_ID_BYTES_MAX;
use quorate_model::meta::share_groups::{ShareChange, ShareCommand};
use quorate_model::{ClusterMap, MetaCommand, MetaReply, Reason};

use crate::features::kafka::engine::coordinator::LedCoordinator;
use crate::platform::error::ApiError;
use crate::session::Session;

pub use self::acknowledge::{AckBatch, AckType, Acknowledgements};
pub use self::fetch::{Acquired, FetchedShare, ShareFetchLimits, ShareFetched};
pub use self::members::{ShareAssignment, ShareHeartbeat};
pub use self::offsets::SharePosition;
pub use self::sessions::{CLOSE_EPOCH, OPEN_EPOCH, ShareRequest, ShareSessionOwner};
pub use self::settings::{SHARE_SETTINGS, ShareSetting};
pub use crate::features::kafka::engine::coordinator::share_groups::{ShareError, ShareMember, ShareMembers};

fn check_group_id(group: &str) -> Result<(), ApiError> {
    check_length("length of the group id", group, GROUP_ID_BYTES_MAX)
}

impl Session {
    /// Admits a request with a permission on a share group, and returns the coordinator if it is on this node.
    async fn share_coordinator(&self, permission: Permission, group: &str) -> Result<Arc<LedCoordinator>, ApiError> {
        check_group_id(group)?;
        self.coordinator_for(permission, group).await
    }

    /// Commits a change of a share group, and returns a map that has it.
    async fn change_share_group(&self, group: &str, change: ShareChange) -> Result<Arc<ClusterMap>, ApiError> {
        let command = MetaCommand::ShareGroup(Box::new(ShareCommand { group: group.to_owned(), change }));
        let MetaReply::Updated { version } = self.change(&command, self.deadline).await? else {
            return Err(ApiError::unexpected_reply());
        };
        self.cluster.map.reaching(version, self.deadline).await.ok_or_else(ApiError::expired)
    }
}

fn check_length(field: &str, text: &str, limit: usize) -> Result<(), ApiError> {
    if (1..=limit).contains(&text.len()) {
        return Ok(());
    }
    Err(ApiError::invalid_length(Reason::InvalidArgument, field, text.len(), &format!("1 to {limit} bytes")))
}
