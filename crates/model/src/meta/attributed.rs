//! The rules that feature level 3 adds to a caller's command: owners, quotas on counts, revoking one's own keys, and
//! topics in audit events. They depend on the command's tag, so that older log entries are replayed as before.

use serde::{Deserialize, Serialize};

use super::caller_limits::SharedLimit;
use super::catalog::{CatalogCommand, Kind};
use super::import::ImportCommand;
use super::subscriptions::owners::TopicUse;
use super::{MetaMachine, MetaRejected, SubscriptionRejected};
use crate::access::Caller;
use crate::command::MetaCommand;
use crate::ids::TopicId;
use crate::machine::{Applied, Effect};
use crate::reply::Reply;

/// The caller of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attribution {
    /// The caller, followed by its groups. Empty: anonymous.
    pub identities: Vec<Caller>,
    /// Whether the caller *adopts* the subscription: it also becomes the owner of the access to topics that the
    /// subscription already had, and not only of the access that this command adds.
    pub adopts: bool,
}

impl MetaMachine {
    /// Applies a caller's command about the resource `name`, and adds to the `detail` of its audit event.
    pub(super) fn apply_attributed(
        &mut self,
        command: MetaCommand,
        attribution: &Attribution,
        name: &str,
        detail: &mut String,
    ) -> Applied {
        let is_subscription = match command {
            MetaCommand::Access(command) if self.revokes_own_key(&command) => {
                let before = self.version;
                let outcome = self.change_access_authorized(command);
                return self.conclude(before, outcome);
            }
            MetaCommand::CreateSubscription(_)
            | MetaCommand::UpdateSubscription(_)
            | MetaCommand::DeleteSubscription { .. }
            | MetaCommand::Controls(_)
            | MetaCommand::Settings(_)
            | MetaCommand::Route(_) => true,
            MetaCommand::Catalog(ref command) => matches!(**command, CatalogCommand { kind: Kind::Subscription, .. }),
            MetaCommand::CreateTopic(_)
            | MetaCommand::CreateKeyedTopic(_)
            | MetaCommand::UpdateTopic(_)
            | MetaCommand::Options(_)
            | MetaCommand::Cleanup(_)
            | MetaCommand::Assigned(_)
            | MetaCommand::ShareGroup(_)
            | MetaCommand::Schedule(_)
            | MetaCommand::Window(_) => false,
            // Imports are exempt from quotas, and their subscriptions must not depend on the key that restored them.
            MetaCommand::Import(ref import)
                if matches!(**import, ImportCommand::Begin { .. } | ImportCommand::Change(..)) =>
            {
                let before = self.clone();
                let applied = self.apply_command(command);
                return self
                    .check_size(&before, &attribution.identities)
                    .map_or_else(|it| self.undo(before, it), |()| applied);
            }
            _ => return self.apply_command(command),
        };

        let before = self.clone();
        let mut applied = self.apply_command(command);
        if !matches!(applied.reply, Reply::Meta(Ok(_))) {
            return applied;
        }

        if is_subscription {
            if self.update_owners(&before, name, attribution) && self.version == before.version {
                applied = self.announce_adoption(name);
            }
            self.add_topics_to_detail(&before, name, attribution, detail);
        }

        if let Err(rejected) = self.check_growth(&before, name, attribution) {
            return self.undo(before, rejected);
        }
        applied
    }

    /// Makes the caller the owner of the access to topics that its command has added to a subscription. A caller that
    /// adopts the subscription also owns the earlier access. Returns whether any owner has changed.
    fn update_owners(&mut self, before: &MetaMachine, name: &str, attribution: &Attribution) -> bool {
        let mut kept = if attribution.adopts { Vec::new() } else { before.uses_by_name(name) };
        // A new URL receives the topic's messages, so they must stop when the caller may no longer read them.
        if self.push_url(name).is_some_and(|url| before.push_url(name) != Some(url)) {
            kept.retain(|used| !matches!(used, TopicUse::Read(_)));
        }
        self.record_owner(name, &kept, attribution)
    }

    /// Appends a subscription's topics to the `detail` of its audit event. Those of a deleted one are in `before`.
    fn add_topics_to_detail(&self, before: &MetaMachine, name: &str, attribution: &Attribution, detail: &mut String) {
        let topics = self.describe_topics(name).or_else(|| before.describe_topics(name));
        let adopted = attribution.adopts.then(|| "adopted".to_owned());
        let parts = Some(std::mem::take(detail)).filter(|it| !it.is_empty()).into_iter().chain(topics).chain(adopted);
        *detail = parts.collect::<Vec<_>>().join("; ");
    }

    /// Restores the state from before a command that has exceeded a limit, and builds the rejection.
    fn undo(&mut self, before: MetaMachine, rejected: MetaRejected) -> Applied {
        *self = before;
        Applied { reply: Reply::Meta(Err(rejected)), changes: Vec::new(), effects: Vec::new() }
    }

    /// Gives a subscription a new etag after an update that changed only its owner.
    fn announce_adoption(&mut self, name: &str) -> Applied {
        let mut reply = self.reply_with_version(true);
        if let Some(subscription) = self.subscriptions.table.set_etag(name, self.version) {
            reply = super::MetaReply::SubscriptionUpdated { subscription };
        }
        Applied { reply: Reply::Meta(Ok(reply)), changes: Vec::new(), effects: vec![Effect::MapChanged] }
    }

    /// Checks the state after a command against the quotas, the caller's shares, and the limits on the metadata's size.
    fn check_growth(&self, before: &MetaMachine, name: &str, attribution: &Attribution) -> Result<(), MetaRejected> {
        self.check_quotas(before, name)?;
        self.check_shares(before, &attribution.identities)?;
        self.check_size(before, &attribution.identities)?;
        let bytes = self.owners.bytes();
        let limit = self.total(SharedLimit::OwnerBytes);
        if bytes <= limit {
            return Ok(());
        }
        let earlier = before.owners.bytes();
        let bytes = bytes.saturating_sub(earlier);
        let room = limit.saturating_sub(earlier);
        Err(SubscriptionRejected::NoRoom { bytes, room }.into())
    }

    /// Describes a subscription's topics for its audit event. The text is replicated state, so changing it needs a new
    /// feature level.
    fn describe_topics(&self, name: &str) -> Option<String> {
        let subscription = self.subscriptions.table.get(name)?;
        let topic = |id: TopicId| self.topic_name(id).map(|name| name.to_string()).unwrap_or_default();
        let mut parts = vec![format!("reads {}", topic(subscription.topic))];
        if let Some(route) = self.routes.get(&subscription.id) {
            parts
                .push(format!("publishes to {}", Vec::from_iter(route.to.iter().map(|to| topic(to.topic))).join(", ")));
        }
        parts.extend(subscription.dead_letter.iter().map(|policy| format!("dead letters to {}", topic(policy.topic))));
        Some(parts.join("; "))
    }
}
