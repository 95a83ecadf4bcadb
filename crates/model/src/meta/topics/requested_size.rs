//! Finds the number of partitions and replicas that a command asks for, whichever command carries the topic's change.
//!
//! The broker checks `limits.partitions_per_node` with the result, in the one place that all changes pass.

use super::cleanup::CleanupCommand;
use super::deduplication::TopicCommand;
use crate::meta::catalog::ResourceChange;
use crate::meta::import::{ImportChange, ImportCommand};
use crate::meta::{MetaCommand, NewTopic, TopicChange};

/// The part of a command that creates a topic, or that can make one larger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestedSize<'a> {
    /// The command creates a topic.
    Creation(&'a NewTopic),
    /// The command updates a topic, and may set its partitions and its replication factor.
    Update(&'a TopicChange),
}

impl MetaCommand {
    /// The topic that this command creates or updates. The match has no wildcard, so that a new command must decide.
    pub fn requested_size(&self) -> Option<RequestedSize<'_>> {
        match self {
            Self::CreateTopic(new) | Self::CreateKeyedTopic(new) => Some(RequestedSize::Creation(new)),
            Self::UpdateTopic(change) => Some(RequestedSize::Update(change)),
            Self::Window(command) => Some(command.topic.requested_size()),
            Self::Options(command) => Some(command.topic.requested_size()),
            Self::Assigned(command) => Some(command.topic.requested_size()),
            Self::Catalog(command) | Self::CatalogWithDetail(command, _) => command.change.as_ref()?.requested_size(),
            Self::Cleanup(command) => match &**command {
                CleanupCommand::Topic(topic, ..) | CleanupCommand::TopicWithUnhandled(topic, ..) => {
                    Some(topic.requested_size())
                }
                _ => None,
            },
            Self::Import(command) => match &**command {
                ImportCommand::Begin { topic, .. } => Some(RequestedSize::Creation(topic)),
                ImportCommand::Change(_, ImportChange::Resource(change)) => change.requested_size(),
                ImportCommand::Change(_, ImportChange::Document(command)) => command.change.as_ref()?.requested_size(),
                _ => None,
            },
            // The broker wraps a command with its caller only after it has checked the command.
            Self::AuditedCommand(_) | Self::Attributed(..) => None,
            Self::Node(_)
            | Self::DeleteTopic { .. }
            | Self::CreateSubscription(_)
            | Self::UpdateSubscription(_)
            | Self::DeleteSubscription { .. }
            | Self::Replicas(_)
            | Self::SetClusterId(_)
            | Self::Access(_)
            | Self::Certificates(_)
            | Self::AuditPublished { .. }
            | Self::Route(_)
            | Self::Note(_)
            | Self::Controls(_)
            | Self::SkipIds
            | Self::Settings(_)
            | Self::Hint(_)
            | Self::RestrictPushSecrets
            | Self::ShareGroup(_)
            | Self::Schedule(_) => None,
        }
    }
}

impl TopicCommand {
    /// The creation or the update.
    pub fn requested_size(&self) -> RequestedSize<'_> {
        match self {
            Self::Create(new) | Self::CreateKeyed(new) => RequestedSize::Creation(new),
            Self::Update(change) => RequestedSize::Update(change),
        }
    }
}

impl ResourceChange {
    fn requested_size(&self) -> Option<RequestedSize<'_>> {
        match self {
            Self::CreateTopic(new) => Some(RequestedSize::Creation(new)),
            Self::UpdateTopic(change) => Some(RequestedSize::Update(change)),
            Self::RetireTopic(_)
            | Self::CreateSubscription(_)
            | Self::UpdateSubscription(_)
            | Self::DeleteSubscription(_) => None,
        }
    }
}
