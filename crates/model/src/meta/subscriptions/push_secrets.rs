//! Push secrets in backups and mirrors: signing keys, and the queries of URLs (docs/design/copies.md).

use std::sync::Arc;

use crate::controls::DeliveryControls;
use crate::ids::SubscriptionId;
use crate::legacy::{PUSH_SECRETS_HIDDEN_LEVEL, PUSH_SECRETS_LEVEL};
use crate::level::FIRST_LEVEL;
use crate::meta::{MetaMachine, MetaReply};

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
    pub fn keep_push_secrets_of(&mut self, present: &Self) {
        let Some((push, present)) = self.push.as_mut().zip(present.push.as_ref()) else { return };
        if self.paused && push.key.is_none() && push.url == present.url_without_query() {
            push.url.clone_from(&present.url);
            push.key.clone_from(&present.key);
        }
    }
}

// Nothing reads the state that these methods keep. They remain so that replicas of 0.5.0 compute the same map versions.
impl MetaMachine {
    /// Sets the flag if the cluster's feature level has just risen from `before` past [`PUSH_SECRETS_HIDDEN_LEVEL`]
    /// without stopping there.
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
