//! Hides the names in a partition's retention status that a caller may not see.

use quorate_model::access::Permission;
use quorate_proto::v1;

use crate::session::Session;

impl Session {
    /// Removes the name of the blocking subscription, snapshot or group from a partition's status, if the caller may
    /// not see that name. A caller who may delete the topic sees every name.
    pub(crate) fn visible_cleanup(&self, topic: &str, mut status: v1::CleanupStatus) -> v1::CleanupStatus {
        if !self.may(Permission::SubscriptionsGet, &status.blocker) && !self.may(Permission::TopicsDelete, topic) {
            status.blocker.clear();
        }
        status
    }
}
