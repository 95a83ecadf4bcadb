//! Copies the *owners* of subscriptions: the callers with whose permissions a subscription reads and publishes.
//!
//! A subscription that has stopped at the source, because its owner has lost a permission, must stay stopped in the
//! target. If the owner lacks the permission there too, that stops it. Otherwise it is paused.

use std::collections::BTreeMap;

use quorate_model::meta::ExportedOwner;
use quorate_model::meta::import::{ImportChange, ImportCommand};
use quorate_model::meta::owned::OwnedResource;
use quorate_model::{ClusterMap, SubscriptionId, SubscriptionInfo, TopicId, TopicUse};

use crate::Result;
use crate::cluster::Cluster;
use crate::original::Original;
use crate::settings::destination;

/// The owners that were last sent for each subscription of the target, and whether it was a push subscription then. The
/// target drops owners that it doesn't know, or that would stop a pull subscription. Without this record they would be
/// sent again in every sync.
#[derive(Default)]
pub(crate) struct SentOwners(BTreeMap<SubscriptionId, (Vec<ExportedOwner>, bool)>);

pub(crate) fn owners_in(map: &ClusterMap, subscription: SubscriptionId) -> &[ExportedOwner] {
    map.exported_owners.as_ref().and_then(|all| all.get(&subscription)).map(Vec::as_slice).unwrap_or_default()
}

/// The owners of a subscription of the source, with the topic ids of the target.
fn translated(subscription: &SubscriptionInfo, source: &ClusterMap, target: &ClusterMap) -> Vec<ExportedOwner> {
    let owners = owners_in(source, subscription.id).iter().filter_map(|it| {
        let used = match it.used {
            TopicUse::Read(_) => it.used,
            TopicUse::Publish(topic) => TopicUse::Publish(destination(topic, source, target).ok()?),
        };
        Some(ExportedOwner { used, ..it.clone() })
    });
    let mut owners: Vec<_> = owners.collect();
    owners.sort_by_key(|it| it.used);
    owners
}

/// Whether a subscription is stopped at the source, and its copy would run.
pub(crate) fn needs_pause(subscription: &SubscriptionInfo, source: &ClusterMap, target: &ClusterMap) -> bool {
    let present = target.subscription(subscription.name.as_str()).map_or(&[][..], |copy| owners_in(target, copy.id));
    translated(subscription, source, target).iter().any(|it| it.is_revoked && !present.contains(it))
}

/// Lists each subscription of the importing topics with its copy.
fn pairs<'a>(
    originals: &'a [Original],
    target: &'a ClusterMap,
) -> impl Iterator<Item = (&'a Original, &'a SubscriptionInfo, &'a SubscriptionInfo)> {
    originals.iter().filter(|it| it.importing_in(target).is_some()).flat_map(|original| {
        let copy_of =
            |it: &SubscriptionInfo| target.subscription(it.name.as_str()).filter(|copy| copy.topic == it.topic);
        original.subscriptions().filter_map(move |it| Some((original, &**it, &**copy_of(it)?)))
    })
}

impl SentOwners {
    /// Sends the owners of each subscription for which the target has other owners. Returns whether any were sent.
    pub(crate) async fn sync(
        &mut self,
        cluster: &Cluster,
        originals: &[Original],
        target: &ClusterMap,
    ) -> Result<bool> {
        self.0.retain(|id, _| target.subscription_by_id(*id).is_some());
        let mut has_sent = false;
        for (original, subscription, copy) in pairs(originals, target) {
            let wanted = translated(subscription, &original.map, target);
            let present = owners_in(target, copy.id).iter().map(|it| (it.used, &it.owner));
            let is_push = target.controls(copy.id).push.is_some();
            if original.map.exported_owners.is_none()
                || wanted.iter().map(|it| (it.used, &it.owner)).eq(present)
                || self.0.get(&copy.id).is_some_and(|(sent, was_push)| *sent == wanted && *was_push == is_push)
            {
                continue;
            }
            let change = ImportChange::Owners(copy.name.clone(), wanted.clone());
            cluster.change(ImportCommand::Change(copy.topic, change)).await?;
            self.0.insert(copy.id, (wanted, is_push));
            has_sent = true;
        }
        Ok(has_sent)
    }
}

/// Lists the subscriptions, routes and schedules of a topic's copy in which fewer uses of topics have an owner than at
/// the source. A schedule loses its owner only when the copy is opened to clients.
pub(crate) fn lost(original: &Original, copy: TopicId, target: &ClusterMap) -> Vec<OwnedResource> {
    let at_source = original.map.owned_resources(Some(original.topic.id));
    let owned_uses = BTreeMap::from_iter(at_source.into_iter().map(|it| ((it.kind, it.name), it.owned_uses)));
    let mut copied = target.owned_resources(Some(copy));
    copied.retain(|it| owned_uses.get(&(it.kind, it.name.clone())).is_some_and(|before| it.owned_uses < *before));
    copied
}

/// Describes the copied subscriptions that a revoked permission stops, here or at the source.
pub(crate) fn stopped(originals: &[Original], target: &ClusterMap) -> Vec<String> {
    let described = pairs(originals, target).filter_map(|(original, it, copy)| {
        let revoked = |map, id| owners_in(map, id).iter().find(|it| it.is_revoked).map(|it| (map, it));
        let (map, ExportedOwner { used, owner, .. }) = revoked(target, copy.id).or(revoked(&original.map, it.id))?;
        let topic = &map.topic_by_id(used.topic())?.name;
        let caller = &owner.caller;
        let permission = used.permission();
        Some(if needs_pause(it, &original.map, target) {
            format!("{} is paused: its owner {caller} had lost {permission} on {topic}", it.name)
        } else {
            format!("{} is stopped: its owner {caller} lacks {permission} on {topic}", it.name)
        })
    });
    described.collect()
}
