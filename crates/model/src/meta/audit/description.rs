//! The texts that describe a command in its audit event.
//!
//! These texts are replicated state until the event is published, so changing one needs a new feature level.

use crate::access::USER_BYTES_MAX;
use crate::command::MetaCommand;
use crate::ids::NodeId;
use crate::meta::deduplication::TopicCommand;
use crate::meta::hints::HintCommand;
use crate::meta::topic_options::TopicOptions;
use crate::meta::{AccessChange, CertificateCommand, NodeCommand, ReplicaCommand, RouteCommand};

/// Number of characters in an API key's fingerprint.
const FINGERPRINT_CHARACTERS: usize = 8;

/// The action, the name of the affected resource, and the detail.
type Description = (&'static str, String, String);

pub(super) fn described(command: &MetaCommand) -> Description {
    let none = String::new;
    match command {
        MetaCommand::CreateTopic(new) | MetaCommand::CreateKeyedTopic(new) => {
            TopicCommand::Create(new.clone()).described(TopicOptions::default())
        }
        MetaCommand::UpdateTopic(change) => TopicCommand::Update(change.clone()).described(TopicOptions::default()),
        MetaCommand::Window(command) => command
            .topic
            .clone()
            .described(TopicOptions { window_ms: Some(command.window_ms), ..TopicOptions::default() }),
        MetaCommand::DeleteTopic { name, .. } => ("topics.delete", name.to_string(), none()),
        MetaCommand::CreateSubscription(new) => ("subscriptions.create", new.name.to_string(), none()),
        MetaCommand::UpdateSubscription(change) => ("subscriptions.update", change.name.to_string(), none()),
        MetaCommand::DeleteSubscription { name, .. } => ("subscriptions.delete", name.to_string(), none()),
        MetaCommand::Import(command) => command.described(),
        MetaCommand::Settings(command) => {
            described(&command.subscription.clone().with_controls(command.controls.clone()))
        }
        MetaCommand::Controls(command) => command.described(),
        MetaCommand::Cleanup(command) => command.described(),
        MetaCommand::Assigned(command) => command.described(),
        MetaCommand::ShareGroup(command) => command.described(),
        MetaCommand::Schedule(command) => command.described(),
        &MetaCommand::Hint(HintCommand::PinnedMove { group, join, leave }) => {
            of_replicas(&ReplicaCommand::Move { group, join, leave })
        }
        MetaCommand::Hint(HintCommand::Zones(change)) => ("cluster.zones", none(), change.described()),
        MetaCommand::RestrictPushSecrets => ("access.restrict_push_secrets", none(), none()),
        MetaCommand::Options(command) => command.topic.clone().described(command.options.clone()),
        MetaCommand::Catalog(command) => (command.action(), command.name.clone(), "Pub/Sub".to_owned()),
        MetaCommand::CatalogWithDetail(command, detail) => (command.action(), command.name.clone(), detail.clone()),
        MetaCommand::Route(command) => of_route(command),
        MetaCommand::Node(command) => of_node(command),
        MetaCommand::Replicas(command) => of_replicas(command),
        MetaCommand::Access(command) => of_access(&command.change),
        MetaCommand::Certificates(CertificateCommand::Enroll { info, .. }) => {
            ("nodes.join", info.peer_address.clone(), "with an invitation".to_owned())
        }
        // Only nodes propose these commands, never clients.
        MetaCommand::SetClusterId(_)
        | MetaCommand::SkipIds
        | MetaCommand::Hint(HintCommand::SagaSteps { .. })
        | MetaCommand::Certificates(_)
        | MetaCommand::AuditedCommand(_)
        | MetaCommand::Attributed(..)
        | MetaCommand::Note(_)
        | MetaCommand::AuditPublished { .. } => ("nodes", none(), none()),
    }
}

fn of_route(command: &RouteCommand) -> Description {
    let action = match command {
        RouteCommand::Create { .. } => "subscriptions.create",
        RouteCommand::Update { .. } => "subscriptions.update",
    };
    (action, command.subscription().to_string(), "route".to_owned())
}

fn of_node(command: &NodeCommand) -> Description {
    let none = String::new;
    match command {
        NodeCommand::Register { node, .. }
        | NodeCommand::SetKafkaAddress { node, .. }
        | NodeCommand::SetTlsNames { node, .. } => ("nodes.register", node.to_string(), none()),
        NodeCommand::Join { info } => ("nodes.join", info.peer_address.clone(), none()),
        NodeCommand::Drain { node, .. } => ("nodes.drain", node.to_string(), none()),
        NodeCommand::Undrain { node } => ("nodes.undrain", node.to_string(), none()),
        NodeCommand::Remove { node } => ("nodes.remove", node.to_string(), none()),
    }
}

fn of_replicas(command: &ReplicaCommand) -> Description {
    let none = String::new;
    match command {
        ReplicaCommand::Bootstrap { .. } => ("replicas.found", none(), none()),
        ReplicaCommand::Move { group, join, leave } => {
            let node = |node: &Option<NodeId>| node.map_or_else(|| "none".to_owned(), |it| it.to_string());
            ("replicas.move", group.to_string(), format!("from node {} to node {}", node(leave), node(join)))
        }
        ReplicaCommand::CancelMove { group } => ("replicas.cancel_move", group.to_string(), none()),
        ReplicaCommand::Moved { group, .. } => ("replicas.moved", group.to_string(), none()),
        ReplicaCommand::Prefer { group, node } => ("replicas.prefer", group.to_string(), format!("node {node}")),
    }
}

fn of_access(change: &AccessChange) -> Description {
    let none = String::new;
    match change {
        AccessChange::SetMode(mode) => ("access.mode", mode.to_string(), none()),
        AccessChange::AddKey { name, key } => ("access.key.create", name.to_string(), key.hash.fingerprint()),
        AccessChange::SetPassword { user, password, .. } => {
            let user: String = user.chars().take(USER_BYTES_MAX).collect();
            ("access.password.set", password.key.to_string(), format!("{}, user {user}", password.secret.fingerprint()))
        }
        AccessChange::RevokeKey { name, fingerprint } => {
            // Truncated to the length of a fingerprint, in case the user pasted the whole key.
            ("access.key.revoke", name.to_string(), fingerprint.chars().take(FINGERPRINT_CHARACTERS).collect())
        }
        AccessChange::Grant { caller, grant } => {
            ("access.grant", caller.to_string(), format!("{} on {}", grant.role, grant.pattern))
        }
        AccessChange::Revoke { caller, role, pattern } => {
            let role = role.map_or_else(|| "every role".to_owned(), |role| role.to_string());
            let on = pattern.as_ref().map_or_else(|| "everything".to_owned(), ToString::to_string);
            ("access.revoke", caller.to_string(), format!("{role} on {on}"))
        }
        AccessChange::Invite { .. } => ("nodes.invite", none(), none()),
        AccessChange::AnnounceAuthority { .. } => ("access.ca.rotate", none(), "announced".to_owned()),
        AccessChange::ChangeAuthority => ("access.ca.rotate", none(), "changed".to_owned()),
        AccessChange::SetQuota { scope, limits } => {
            let limits = limits.iter().map(|(resource, limit)| format!("{resource} {limit}"));
            ("access.quota", scope.to_string(), limits.collect::<Vec<_>>().join(", "))
        }
    }
}
