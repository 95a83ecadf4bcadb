//! Keeps a consumer group and a share group from getting the same id.
//!
//! The coordinator's replicated state can't enforce that, because a share group's subscriptions are in the cluster map,
//! and its members are only in the coordinator's memory.

use quorate_model::coordinator::consumer::ConsumerCommand;
use quorate_model::coordinator::transactions::{Refusal, TransactionCommand};
use quorate_model::coordinator::{CoordinatorCommand, CoordinatorReply, GroupCommand, GroupRejected};

use super::LedCoordinator;
use super::share_groups::ShareError;

/// The kind of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupKind {
    /// A group with committed offsets, whose members use the classic protocol or that of KIP-848.
    Consumer,
    /// A group that consumes through subscriptions.
    Share,
}

impl LedCoordinator {
    /// Whether a group of this kind has the id. Groups of both kinds can have it, because an import adds its groups
    /// without a check. This function must not be called inside [`LedCoordinator::look`], which it calls itself.
    pub(crate) fn has_group(&self, id: &str, kind: GroupKind) -> bool {
        match kind {
            GroupKind::Consumer => {
                self.classic.has_members(id) || self.look(|coordinator| coordinator.groups().get(id).is_some())
            }
            GroupKind::Share => self.cluster.map.current().has_share_group(id) || self.share_groups.has_members(id),
        }
    }

    /// Refuses to create a group whose id belongs to a group of the other kind. A group that exists may continue.
    pub(super) fn check_kind(&self, id: &str, kind: GroupKind) -> Result<(), GroupRejected> {
        let other = match kind {
            GroupKind::Consumer => GroupKind::Share,
            GroupKind::Share => GroupKind::Consumer,
        };
        if self.has_group(id, other) && !self.has_group(id, kind) { Err(GroupRejected::OtherProtocol) } else { Ok(()) }
    }

    /// Refuses to create a share group with the id of a consumer group.
    pub(crate) async fn admit_share_group(&self, id: &str) -> Result<(), ShareError> {
        if !self.has_group(id, GroupKind::Share) {
            // A newer coordinator may have stored a consumer group that this node doesn't know yet.
            self.read(|_| ()).await?;
        }
        self.check_kind(id, GroupKind::Share).map_err(|_| ShareError::OtherProtocol)
    }

    /// The reply for a command that would create a consumer group with the id of a share group. The members of a
    /// classic group are checked when they join, because they exist before their first command.
    pub(super) fn refusal_for_kind(&self, command: &CoordinatorCommand) -> Option<CoordinatorReply> {
        let refusal = |id: &str| self.check_kind(id, GroupKind::Consumer).err();
        match command {
            // Kafka answers a commit or a heartbeat for a share group as if the group were missing.
            CoordinatorCommand::Group(GroupCommand::Commit(commit)) => {
                refusal(&commit.group).map(|_| CoordinatorReply::Group(Err(GroupRejected::NotFound)))
            }
            CoordinatorCommand::Consumer(ConsumerCommand::Change { group, .. }) => {
                refusal(group).map(|_| CoordinatorReply::Consumer(Err(GroupRejected::NotFound)))
            }
            CoordinatorCommand::Transaction(TransactionCommand::CommitOffsets { commit, .. }) => {
                refusal(&commit.group).map(|rejected| CoordinatorReply::Transaction(Err(Refusal::Group(rejected))))
            }
            CoordinatorCommand::Group(_) | CoordinatorCommand::Transaction(_) => None,
        }
    }
}
