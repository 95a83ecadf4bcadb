//! Push secrets in backups and mirrors: signing keys, and the queries of URLs (docs/design/copies.md).

use std::sync::Arc;

use crate::access::{AccessMode, Caller, Permission};
use crate::controls::{DeliveryControls, Push};
use crate::ids::SubscriptionId;
use crate::level::{FIRST_LEVEL, PUSH_SECRETS_HIDDEN_LEVEL, PUSH_SECRETS_LEVEL};
use crate::meta::{ClusterMap, MetaMachine, MetaReply, SubscriptionInfo};

impl DeliveryControls {
    /// Removes the push secrets, and returns whether there were any. If so, it also pauses the subscription: the
    /// endpoint would refuse a copy's requests without the secrets, and their messages would become dead letters.
    pub fn hide_push_secrets(&mut self) -> bool {
        let Some(push) = self.push.as_mut().filter(|push| push.has_secret()) else { return false };
        push.url = push.url_without_query().to_owned();
        push.key = None;
        self.paused = true;
        true
    }

    /// Copies the push secrets from `present` if these controls look like the result of [`Self::hide_push_secrets`].
    /// Returns whether any secret was copied.
    pub fn keep_push_secrets_of(&mut self, present: &Self) -> bool {
        let Some((push, present)) = self.push.as_mut().zip(present.push.as_ref()) else { return false };
        let is_hidden = self.paused && push.key.is_none() && push.url == present.url_without_query();
        if is_hidden {
            push.url.clone_from(&present.url);
            push.key.clone_from(&present.key);
        }
        is_hidden && present.has_secret()
    }
}

impl ClusterMap {
    /// Whether an export contains all push secrets, even of subscriptions that its caller may not update.
    pub fn exports_push_secrets(&self) -> bool {
        self.level < PUSH_SECRETS_HIDDEN_LEVEL || self.parts.exports_push_secrets
    }

    /// Whether a mirrored subscription has a push secret that its mirror can't see at the source.
    pub fn has_unseen_push_secret(&self, subscription: &SubscriptionInfo) -> bool {
        self.is_importing(subscription.topic) && self.parts.unseen_push_secrets.contains(&subscription.id)
    }

    /// The callers who get a push secret only because of [`ClusterMap::exports_push_secrets`].
    pub fn push_secret_exporters(&self) -> Vec<&Caller> {
        if !self.exports_push_secrets() || self.access.mode != AccessMode::Closed {
            return Vec::new();
        }
        let has_secret = |it: &&Arc<SubscriptionInfo>| self.controls(it.id).push.as_ref().is_some_and(Push::has_secret);
        let with_secret = Vec::from_iter(self.subscriptions.values().filter(has_secret));
        let may = |caller: &Caller, permission, name: &str| self.access.allows(caller, permission, name).is_some();
        let callers = self.access.grants.keys().filter(|caller| self.access.is_known(caller));
        callers
            .filter(|caller| may(caller, Permission::ClusterGet, "") && may(caller, Permission::TopicsRead, ""))
            .filter(|caller| {
                with_secret.iter().any(|it| !may(caller, Permission::SubscriptionsUpdate, it.name.as_str()))
            })
            .collect()
    }
}

impl MetaMachine {
    /// Keeps exporting all push secrets if the cluster's feature level has just risen from `before` past
    /// [`PUSH_SECRETS_HIDDEN_LEVEL`] without stopping there. Its backups would otherwise lose the secrets unnoticed.
    pub(in crate::meta) fn keep_exporting_push_secrets(&mut self, before: u32) {
        if (FIRST_LEVEL..PUSH_SECRETS_HIDDEN_LEVEL).contains(&before) && self.nodes.level >= PUSH_SECRETS_LEVEL {
            Arc::make_mut(&mut self.parts).exports_push_secrets = true;
        }
    }

    pub(in crate::meta) fn restrict_push_secrets(&mut self) -> MetaReply {
        let is_changed = std::mem::take(&mut Arc::make_mut(&mut self.parts).exports_push_secrets);
        self.reply_with_version(is_changed)
    }

    /// Records whether a mirrored subscription has a push secret that its mirror can't see. Returns whether that has
    /// changed.
    pub(in crate::meta) fn set_unseen_push_secret(&mut self, subscription: SubscriptionId, is_unseen: bool) -> bool {
        let unseen = &mut Arc::make_mut(&mut self.parts).unseen_push_secrets;
        if is_unseen { unseen.insert(subscription) } else { unseen.remove(&subscription) }
    }
}
