//! Hides push secrets in exports, and keeps them through imports that lack them (docs/design/copies.md).

use std::sync::{Arc, Once};

use quorate_model::access::Permission;
use quorate_model::controls::DeliveryControls;
use quorate_model::level::PUSH_SECRETS_LEVEL;
use quorate_model::meta::details::Controls;
use quorate_model::meta::import::ImportChange;
use quorate_model::{ClusterMap, MetaCommand, SubscriptionName};
use quorate_proto::v1;

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Hides push secrets in the exports of callers who may not change them.
    restrict_push_secrets(RestrictPushSecretsRequest) -> RestrictPushSecretsResponse = handle_restrict_push_secrets;
}

impl Session {
    async fn handle_restrict_push_secrets(
        &self,
        _: v1::RestrictPushSecretsRequest,
        deadline: Deadline,
    ) -> Result<v1::RestrictPushSecretsResponse, ApiError> {
        self.change(&MetaCommand::RestrictPushSecrets, deadline).await?;
        Ok(v1::RestrictPushSecretsResponse {})
    }

    fn exports_push_secret(&self, map: &ClusterMap, subscription: &SubscriptionName) -> bool {
        map.exports_push_secrets() || self.may(Permission::SubscriptionsUpdate, subscription.as_str())
    }

    /// Removes the push secrets that the caller may not export, and returns the names of their subscriptions.
    /// `is_older_command` is whether the caller is of a release before 0.3.0, and so doesn't know that secrets can be
    /// hidden.
    pub(super) fn hide_push_secrets(
        &self,
        map: &ClusterMap,
        all: &mut Controls,
        is_older_command: bool,
    ) -> Vec<String> {
        let mut hidden = Vec::new();
        for info in map.subscriptions.values() {
            // A mirror command from before 0.3.0 repeats its import until the copy's export equals the source's. So if
            // the source cluster hides a subscription's secret from that command, this cluster, as the copy, must hide
            // the secret too.
            let is_unseen = is_older_command && map.has_unseen_push_secret(info);
            let controls = all.get_mut(&info.id).filter(|_| is_unseen || !self.exports_push_secret(map, &info.name));
            if controls.is_some_and(|controls| Arc::make_mut(controls).hide_push_secrets()) {
                hidden.push(info.name.to_string());
            }
        }
        if let Some(subscription) = hidden.first().filter(|_| is_older_command) {
            static WARNED: Once = Once::new();
            WARNED.call_once(|| {
                tracing::warn!(
                    subscription,
                    "a backup or mirror lacks push secrets: its key needs subscriptions.update"
                )
            });
        }
        hidden
    }

    /// Returns the change that imports a subscription's controls. If the controls have a hidden secret, the copy's
    /// present secret is kept for a mirror that can't keep it itself: because it may not export the secret here, or is
    /// of a release before 0.3.0.
    pub(super) fn keeping_push_secrets(
        &self,
        map: &ClusterMap,
        name: SubscriptionName,
        mut controls: DeliveryControls,
    ) -> ImportChange {
        let Some(present) = map.subscription(name.as_str()).map(|it| map.controls(it.id)) else {
            return ImportChange::Controls(name, controls);
        };
        let is_older_mirror = !self.names_cluster && map.writable_level() >= PUSH_SECRETS_LEVEL;
        if !self.exports_push_secret(map, &name) {
            controls.keep_push_secrets_of(present);
        } else if is_older_mirror && controls.keep_push_secrets_of(present) {
            return ImportChange::ControlsWithUnseenSecret(name, controls);
        }
        ImportChange::Controls(name, controls)
    }
}
