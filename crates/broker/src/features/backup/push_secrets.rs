//! Hides push secrets in exports, and keeps them through imports that lack them (docs/design/copies.md).

use std::sync::Arc;

use quorate_model::access::Permission;
use quorate_model::controls::DeliveryControls;
use quorate_model::meta::details::Controls;
use quorate_model::meta::import::ImportChange;
use quorate_model::{ClusterMap, SubscriptionName};

use crate::session::Session;

impl Session {
    fn may_export_push_secret(&self, subscription: &SubscriptionName) -> bool {
        self.may(Permission::SubscriptionsUpdate, subscription.as_str())
    }

    /// Removes the push secrets that the caller may not export, and returns the names of their subscriptions.
    pub(super) fn hide_push_secrets(&self, map: &ClusterMap, all: &mut Controls) -> Vec<String> {
        let mut hidden = Vec::new();
        for info in map.subscriptions.values() {
            let controls = all.get_mut(&info.id).filter(|_| !self.may_export_push_secret(&info.name));
            if controls.is_some_and(|controls| Arc::make_mut(controls).hide_push_secrets()) {
                hidden.push(info.name.to_string());
            }
        }
        hidden
    }

    /// Returns the change that imports a subscription's controls. If the controls have a hidden secret, the copy's
    /// present secret is kept for a mirror that can't keep it itself, because it may not export the secret here.
    pub(super) fn keeping_push_secrets(
        &self,
        map: &ClusterMap,
        name: SubscriptionName,
        mut controls: DeliveryControls,
    ) -> ImportChange {
        if let Some(present) = map.subscription(name.as_str())
            && !self.may_export_push_secret(&name)
        {
            controls.keep_push_secrets_of(map.controls(present.id));
        }
        ImportChange::Controls(name, controls)
    }
}
