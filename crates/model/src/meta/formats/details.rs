//! The delivery controls of subscriptions, the Kafka settings of topics, and the update times of both. They are kept
//! apart from [`TopicState`] and [`SubscriptionInfo`], whose encodings are released.
//!
//! A subscription's *controls* are its pause, its circuit breaker and its push destination.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::command::MetaCommand;
use crate::controls::{ControlsChange, DeliveryControls};
use crate::ids::{NodeId, SubscriptionId, TopicId};
use crate::legacy::PARTITIONS_TIME_LEVEL;
use crate::limits::CHECKPOINT_BYTES_MAX;
use crate::meta::caller_limits::SharedLimit;
use crate::meta::catalog::{CatalogCommand, ResourceChange};
use crate::meta::formats::parts::Parts;
use crate::meta::kafka_settings::SettingsByTopic;
use crate::meta::maps::{Measure, MeasuredMap, SharedMap};
use crate::meta::{
    ClusterMap, MetaMachine, MetaRejected, MetaReply, NewSubscription, RouteCommand, SubscriptionChange,
    SubscriptionInfo, SubscriptionRejected, TopicState,
};
use crate::names::SubscriptionName;

/// The version byte of exported controls.
const EXPORT_VERSION: u8 = 1;

static NO_CONTROLS: DeliveryControls = DeliveryControls::NONE;

/// The controls of each subscription that has any, for a backup or a mirror.
pub type Controls = BTreeMap<SubscriptionId, Arc<DeliveryControls>>;

/// Settings and update times that the older map formats can't hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    /// The delivery controls of each subscription that has any.
    pub controls: MeasuredMap<SubscriptionId, Arc<DeliveryControls>>,
    /// When each topic was last changed, if it was.
    topics_updated_ms: SharedMap<TopicId, u64>,
    /// When each subscription was last changed, if it was.
    subscriptions_updated_ms: SharedMap<SubscriptionId, u64>,
    pub(in crate::meta) kafka: SettingsByTopic,
    /// The `node.kafka_address` of each node that has one.
    pub(in crate::meta) kafka_addresses: BTreeMap<NodeId, String>,
}

crate::inventory::classify!(Details {
    controls: Subscriptions,
    topics_updated_ms: Statistics,
    subscriptions_updated_ms: Statistics,
    kafka: Topics,
    kafka_addresses: Nodes,
});

/// Creates or updates a subscription, and changes its controls, atomically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlsCommand {
    /// The subscription's other settings.
    pub subscription: SubscriptionCommand,
    /// The change of the controls.
    pub change: ControlsChange,
}

/// The creation or update of a subscription. A new variant needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubscriptionCommand {
    /// Create a subscription.
    Create(NewSubscription),
    /// Update a subscription.
    Update(SubscriptionChange),
    /// Create or update a route.
    Route(RouteCommand),
    /// Create or update a subscription, and in the same command write its document in the catalog. That document holds
    /// the settings that only Google's Pub/Sub API has, as bytes that the metadata group doesn't interpret.
    Catalog(CatalogCommand),
}

/// The id and etag of the topic with some name, and those of the subscription with the same name. `None`: there is no
/// such resource.
pub(in crate::meta) type Etags = (Option<(TopicId, u64)>, Option<(SubscriptionId, u64)>);

impl Measure<SubscriptionId> for Arc<DeliveryControls> {
    fn measure(&self, _: &SubscriptionId) -> u64 {
        self.push_bytes()
    }
}

impl Details {
    /// Builds the details for a cluster map that was read from a backup or from a mirror's source. It has only the
    /// subscriptions' controls, because the other details aren't exported with them.
    pub fn of(controls: Controls) -> Self {
        Self { controls: controls.into(), ..Self::default() }
    }

    /// Copies the controls for a backup or a mirror.
    pub fn to_controls(&self) -> Controls {
        self.controls.iter().map(|(id, controls)| (*id, Arc::clone(controls))).collect()
    }

    /// A copy with only the Kafka settings, which are all that a dry run of a command about a topic needs.
    pub(in crate::meta) fn of_topics(&self) -> Self {
        Self { kafka: self.kafka.clone(), ..Self::default() }
    }

    /// Encodes the controls for a backup or a mirror. Empty if there are none.
    pub fn export(&self) -> Bytes {
        if self.controls.is_empty() { Bytes::new() } else { codec::encode(EXPORT_VERSION, &self.controls) }
    }

    /// Decodes [`Details::export`].
    pub fn import(bytes: &[u8]) -> Result<Self, CodecError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        codec::decode("delivery controls", EXPORT_VERSION, CHECKPOINT_BYTES_MAX, bytes).map(Self::of)
    }

    fn controls_of(&self, subscription: SubscriptionId) -> &DeliveryControls {
        self.controls.get(&subscription).map_or(&NO_CONTROLS, |controls| &**controls)
    }
}

impl ClusterMap {
    /// The controls of a subscription.
    pub fn controls(&self, subscription: SubscriptionId) -> &DeliveryControls {
        self.details.controls_of(subscription)
    }

    /// When a topic's settings were last changed, or else when it was created.
    pub fn topic_updated_ms(&self, topic: &TopicState) -> u64 {
        self.details.topics_updated_ms.get(&topic.id).copied().unwrap_or_default().max(topic.created_ms)
    }

    /// A time since which a topic has had its present number of partitions. The time may be later than the last change
    /// of that number, because older feature levels recorded only the time of any update.
    pub fn partitions_since_ms(&self, topic: &TopicState) -> u64 {
        self.parts.partitions_since_ms.get(&topic.id).copied().unwrap_or_else(|| self.topic_updated_ms(topic))
    }

    /// When a subscription's settings were last changed, or else when it was created.
    pub fn subscription_updated_ms(&self, subscription: &SubscriptionInfo) -> u64 {
        let updated_ms = self.details.subscriptions_updated_ms.get(&subscription.id);
        updated_ms.copied().unwrap_or_default().max(subscription.created_ms)
    }
}

impl SubscriptionCommand {
    /// Builds the metadata command with the lowest possible feature level. It needs level 3 only if there is a
    /// `change`.
    pub fn with_controls(self, change: Option<ControlsChange>) -> MetaCommand {
        match (self, change) {
            (subscription, Some(change)) => MetaCommand::Controls(Box::new(ControlsCommand { subscription, change })),
            (Self::Create(new), None) => MetaCommand::CreateSubscription(new),
            (Self::Update(change), None) => MetaCommand::UpdateSubscription(change),
            (Self::Route(command), None) => MetaCommand::Route(Box::new(command)),
            (Self::Catalog(command), None) => MetaCommand::Catalog(Box::new(command)),
        }
    }

    pub(in crate::meta) fn name(&self) -> &str {
        match self {
            Self::Create(new) => new.name.as_str(),
            Self::Update(change) => change.name.as_str(),
            Self::Route(command) => command.subscription().as_str(),
            Self::Catalog(command) => &command.name,
        }
    }

    /// The update; `None` for a creation.
    fn update(&self) -> Option<&SubscriptionChange> {
        match self {
            Self::Update(change)
            | Self::Route(RouteCommand::Update { change, .. })
            | Self::Catalog(CatalogCommand { change: Some(ResourceChange::UpdateSubscription(change)), .. }) => {
                Some(change)
            }
            _ => None,
        }
    }
}

impl ControlsCommand {
    /// Action, name and detail for the audit log.
    pub(in crate::meta) fn described(&self) -> (&'static str, String, String) {
        let ControlsChange { paused, breaker, push, .. } = &self.change;
        let action = match (self.subscription.update(), paused) {
            (None, _) => "subscriptions.create",
            (Some(_), Some(true)) => "subscriptions.pause",
            (Some(_), Some(false)) => "subscriptions.resume",
            (Some(_), None) => "subscriptions.update",
        };
        let breaker = breaker.map(|it| if it.is_some() { "circuit breaker" } else { "no circuit breaker" }.to_owned());
        let push = push.as_ref().map(|push| match push {
            Some(push) => format!("pushes to {}", push.url_without_query()),
            None => "no push".to_owned(),
        });
        (action, self.subscription.name().to_owned(), Vec::from_iter(breaker.into_iter().chain(push)).join(", "))
    }
}

impl MetaMachine {
    /// Whether a command repeats one that was already applied. Its controls and settings are then ignored, because they
    /// could undo a later change. A creation under a name that is taken counts too: it is either a retry, or fails.
    pub(in crate::meta) fn has_applied(&self, command: &SubscriptionCommand) -> Result<bool, MetaRejected> {
        Ok(match command.update() {
            Some(update) => self.subscriptions.was_changed_by(update)?,
            None => self.subscriptions.table.contains_key(command.name()),
        })
    }

    pub(in crate::meta) fn apply_with_controls(&mut self, command: ControlsCommand) -> Result<MetaReply, MetaRejected> {
        let ControlsCommand { subscription: command, change } = command;
        let name = command.name().to_owned();
        let present = self.subscriptions.table.get(name.as_str()).map(|it| it.id);
        let is_applied = self.has_applied(&command)?;
        let is_route = matches!(command, SubscriptionCommand::Route(_));
        let controls = if is_applied { None } else { Some(self.checked_controls(present, is_route, &change)?) };
        let before = self.version;
        let reply = match command {
            SubscriptionCommand::Create(new) => self.create_subscription(new),
            SubscriptionCommand::Update(change) => self.update_subscription(change),
            SubscriptionCommand::Route(command) => self.apply_to_routes(command),
            SubscriptionCommand::Catalog(command) => self.change_catalog(command),
        }?;
        let changed = controls.and_then(|controls| self.set_controls(&name, controls, before));
        Ok(match (reply, changed) {
            (MetaReply::SubscriptionUpdated { .. }, Some(subscription)) => {
                MetaReply::SubscriptionUpdated { subscription }
            }
            (reply, _) => reply,
        })
    }

    /// Sets the controls of a subscription of a topic that is being imported.
    pub(in crate::meta) fn import_controls(
        &mut self,
        topic: TopicId,
        name: &SubscriptionName,
        controls: DeliveryControls,
        has_unseen_secret: bool,
    ) -> Result<MetaReply, MetaRejected> {
        let present = self.subscriptions.table.get(name).filter(|it| it.topic == topic).map(|it| it.id);
        let present = present.ok_or_else(|| SubscriptionRejected::NotFound { name: name.clone() })?;
        let controls = self.checked_controls(Some(present), false, &ControlsChange::to(controls))?;
        self.set_controls(name.as_str(), controls, self.version);
        let is_changed = self.set_unseen_push_secret(present, has_unseen_secret);
        Ok(self.reply_with_version(is_changed))
    }

    /// Pauses a subscription, and keeps its other controls.
    pub(in crate::meta) fn pause_subscription(&mut self, name: &str) {
        if let Some(subscription) = self.subscriptions.table.get(name) {
            let controls = DeliveryControls { paused: true, ..self.details.controls_of(subscription.id).clone() };
            self.set_controls(name, controls, self.version);
        }
    }

    /// Validates a change of controls, and returns the controls after it. `present` is `None` for a new subscription.
    fn checked_controls(
        &self,
        present: Option<SubscriptionId>,
        is_route: bool,
        change: &ControlsChange,
    ) -> Result<DeliveryControls, SubscriptionRejected> {
        let controls = change.applied_to(present.map_or(&NO_CONTROLS, |id| self.details.controls_of(id)));
        controls.check(is_route || present.is_some_and(|id| self.routes.contains_key(&id)))?;
        let others = self.details.controls.bytes() - present.map_or(0, |id| self.details.controls.bytes_of(&id));
        let bytes = controls.push_bytes();
        if others + bytes > self.total(SharedLimit::PushBytes) {
            return Err(SubscriptionRejected::PushFull { bytes: others + bytes });
        }
        Ok(controls)
    }

    /// Stores a subscription's controls. If they have changed, gives the subscription a new etag and returns it.
    /// `before` is the map's version before the command, so that the command raises the version only once.
    fn set_controls(&mut self, name: &str, controls: DeliveryControls, before: u64) -> Option<Arc<SubscriptionInfo>> {
        let subscription = self.subscriptions.table.get(name)?;
        if *self.details.controls_of(subscription.id) == controls {
            return None;
        }
        // The default isn't stored, so that the older formats can be written.
        let all = &mut Arc::make_mut(&mut self.details).controls;
        if controls == DeliveryControls::NONE {
            all.remove(&subscription.id);
        } else {
            all.insert(subscription.id, Arc::new(controls));
        }
        self.version = self.version.max(before + 1);
        self.subscriptions.table.set_etag(name, self.version)
    }

    /// The push URL of the subscription with this name.
    pub(in crate::meta) fn push_url(&self, name: &str) -> Option<&str> {
        let subscription = self.subscriptions.table.get(name)?;
        self.details.controls_of(subscription.id).push.as_ref().map(|push| push.url.as_str())
    }

    pub(in crate::meta) fn etags(&self, name: &str) -> Etags {
        let subscription = self.subscriptions.table.get(name).map(|it| (it.id, it.etag));
        (self.topics.get(name).map(|it| (it.id, it.etag)), subscription)
    }

    pub(in crate::meta) fn partition_count(&self, name: &str) -> Option<u32> {
        self.topics.get(name).map(|topic| topic.partition_count())
    }

    /// Records the update time of the topic or subscription with this name, if a command has changed its etag.
    /// `partitions` is the topic's number of partitions before the command.
    pub(in crate::meta) fn record_update(&mut self, name: &str, before: Etags, partitions: Option<u32>, time_ms: u64) {
        fn updated<Id: PartialEq>(before: Option<(Id, u64)>, now: Option<(Id, u64)>) -> Option<Id> {
            before.zip(now).filter(|(before, now)| before.0 == now.0 && before.1 != now.1).map(|(_, now)| now.0)
        }
        let (topic, subscription) = self.etags(name);
        if let Some(id) = updated(before.0, topic) {
            let earlier_ms = Arc::make_mut(&mut self.details).topics_updated_ms.insert(id, time_ms);
            if self.nodes.level >= PARTITIONS_TIME_LEVEL {
                let has_grown = self.partition_count(name) != partitions;
                let created_ms = self.topics.get(name).map_or(0, |topic| topic.created_ms);
                let since = &mut Arc::make_mut(&mut self.parts).partitions_since_ms;
                if has_grown {
                    since.insert(id, time_ms);
                } else if !since.contains_key(&id) {
                    since.insert(id, earlier_ms.unwrap_or(0).max(created_ms));
                }
            }
        }
        if let Some(id) = updated(before.1, subscription) {
            Arc::make_mut(&mut self.details).subscriptions_updated_ms.insert(id, time_ms);
        }
    }

    /// Drops the details and parts of topics and subscriptions that are gone.
    pub(in crate::meta) fn prune_details(&mut self) {
        let topics = &self.topics;
        let subscriptions = &self.subscriptions.table;
        Parts::prune(&mut self.parts, topics, subscriptions);

        let Details { controls, topics_updated_ms, subscriptions_updated_ms, kafka, .. } = &*self.details;
        if topics_updated_ms.keys().chain(kafka.keys()).all(|id| topics.contains(id))
            && controls.keys().chain(subscriptions_updated_ms.keys()).all(|id| subscriptions.contains(id))
        {
            return;
        }
        let details = Arc::make_mut(&mut self.details);
        details.controls.retain(|id, _| subscriptions.contains(id));
        details.kafka.retain(|id, _| topics.contains(id));
        details.topics_updated_ms.retain(|id, _| topics.contains(id));
        details.subscriptions_updated_ms.retain(|id, _| subscriptions.contains(id));
    }
}
