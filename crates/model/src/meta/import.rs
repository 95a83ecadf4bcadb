//! Imported topics: mirrors, and topics restored from a backup. Such a copy is read-only until its import is finished.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::catalog::{CatalogCommand, ResourceChange};
use super::cleanup::CleanupChange;
use super::kafka_settings::KafkaSettings;
use super::owned::OwnedKind;
use super::topic_options::TopicOptions;
use super::{ClusterMap, MetaMachine, MetaRejected, MetaReply, NewTopic, RouteCommand};
use crate::controls::DeliveryControls;
use crate::ids::{ClusterId, GroupId, TopicId};
use crate::names::{SubscriptionName, TopicName};

/// The topics that are or were imported.
pub type Imports = BTreeMap<TopicId, Import>;

/// The import of one topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// The source topic.
    pub origin: Origin,
    /// The copy has every message that the source had acknowledged before this time, by the source's clock. 0: the
    /// first sync hasn't finished.
    pub synced_ms: u64,
    /// Whether the import is finished: the topic accepts client writes, and no more imported data.
    pub is_finished: bool,
}

/// Identifies the source of an import. The topic id isn't enough, because copies share it and may diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The source cluster.
    pub cluster: ClusterId,
    /// The Raft group of the topic's first partition in the source cluster.
    pub group: GroupId,
    /// The point in time up to which messages are imported; `None`: no limit.
    pub until_ms: Option<u64>,
}

/// A command about imported topics. A new variant needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportCommand {
    /// Create a topic to import into.
    Begin {
        /// The new topic's settings.
        topic: NewTopic,
        /// The id of the source topic.
        id: TopicId,
        /// Whether the new topic keeps the source topic's id, and so its message ids.
        keeps_id: bool,
        /// The source of the import.
        origin: Origin,
    },
    /// Apply a change of the source's settings. Rejected if the topic's import is finished.
    Change(TopicId, ImportChange),
    /// Raise [`Import::synced_ms`] of these topics.
    Synced(Vec<TopicId>, u64),
    /// Open a topic to clients. The number counts the partitions that have finished importing, and must equal the
    /// topic's partition count.
    Finish(TopicId, u32),
    /// Like [`ImportCommand::Finish`], and pause the topic's [senders](OwnedKind::is_sender). A running mirror could
    /// undo a pause before the opening, and a pause after the opening would come too late. It needs feature level 6.
    FinishPaused(TopicId, u32),
}

/// A change to the settings of an imported topic. A new variant needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportChange {
    /// A change to the topic or a subscription.
    Resource(ResourceChange),
    /// A change to a route.
    Route(RouteCommand),
    /// A change to a document of the catalog, which holds the settings, schemas and snapshots of the Pub/Sub API.
    Document(CatalogCommand),
    /// A new deduplication window, in ms.
    DeduplicationWindow(u64),
    /// New delivery controls of a subscription.
    Controls(SubscriptionName, DeliveryControls),
    /// New Kafka settings.
    KafkaSettings(KafkaSettings),
    /// New numbered settings of a subscription.
    Settings(SubscriptionName, super::numbered::Settings),
    /// New owners of a subscription.
    Owners(SubscriptionName, Vec<super::ExportedOwner>),
    /// A higher base of the [leader epochs](super::ClusterMap::leader_epoch).
    LeaderEpochBase(u32),
    /// New queue and compaction settings, and new Kafka settings with them.
    Cleanup(CleanupChange, Option<KafkaSettings>),
    /// Like [`ImportChange::Controls`], if the source hides its push secret from the mirror, and this cluster keeps the
    /// secret that it already has.
    ControlsWithUnseenSecret(SubscriptionName, DeliveryControls),
    /// Like [`ImportChange::Cleanup`], with the setting for unhandled jobs.
    CleanupWithUnhandled(CleanupChange, Option<KafkaSettings>, super::unhandled::Unhandled),
    /// The id of the share group that consumes through a subscription, and new settings of that group.
    ShareGroup(SubscriptionName, String, Option<super::share_groups::ShareSettings>),
    /// The id and the settings of a share group that has no subscription yet. A group that exists is left as it is.
    ShareSettings(String, super::share_groups::ShareSettings),
    /// New or changed schedules of the topic. `None` deletes one.
    Schedules(Vec<(crate::names::ScheduleName, Option<super::schedules::Schedule>)>),
}

impl ClusterMap {
    /// Whether a topic is a mirror, or is being restored.
    pub fn is_importing(&self, topic: TopicId) -> bool {
        self.imports.get(&topic).is_some_and(|import| !import.is_finished)
    }
}

impl ImportCommand {
    /// Action, name and detail for the audit log.
    pub(super) fn described(&self) -> (&'static str, String, String) {
        match self {
            Self::Begin { topic, id, .. } => ("topics.import", topic.name.to_string(), format!("topic id {id}")),
            Self::Change(id, _) => ("topics.import", id.to_string(), "settings".to_owned()),
            Self::Synced(..) => ("topics.import", String::new(), String::new()),
            Self::Finish(id, _) => ("topics.promote", id.to_string(), String::new()),
            Self::FinishPaused(id, _) => ("topics.promote", id.to_string(), "paused".to_owned()),
        }
    }
}

impl MetaMachine {
    pub(super) fn import(&mut self, command: ImportCommand) -> Result<MetaReply, MetaRejected> {
        match command {
            ImportCommand::Begin { topic, id, keeps_id, origin } => {
                let topic = NewTopic { request_id: String::new(), ..topic };
                if keeps_id {
                    self.check_kept_id(id, &topic.name)?;
                }
                let options = TopicOptions { partitioner: id.partitioner(), ..TopicOptions::default() };
                let reply = self.create_topic_as(topic, keeps_id.then_some(id), id.is_keyed(), options)?;
                if let MetaReply::TopicCreated { topic, .. } = &reply {
                    Arc::make_mut(&mut self.imports)
                        .insert(topic.id, Import { origin, synced_ms: 0, is_finished: false });
                }
                Ok(reply)
            }
            ImportCommand::Change(topic, _) if self.imports.get(&topic).is_none_or(|import| import.is_finished) => {
                Err(MetaRejected::ImportRefused { why: format!("topic {topic} was promoted or deleted") })
            }
            ImportCommand::Change(topic, change) => self.import_change(topic, change),
            ImportCommand::Synced(topics, time_ms) => {
                Ok(self.change_imports(&topics, |it| it.synced_ms = it.synced_ms.max(time_ms)))
            }
            ImportCommand::Finish(topic, partitions) | ImportCommand::FinishPaused(topic, partitions)
                if self.topics.values().any(|it| it.id == topic && it.partition_count() != partitions) =>
            {
                Err(MetaRejected::ImportRefused {
                    why: format!("topic {topic} has got more partitions meanwhile; try again"),
                })
            }
            ImportCommand::Finish(topic, _) => Ok(self.finish_import(topic)),
            ImportCommand::FinishPaused(topic, _) => {
                self.pause_imported_senders(topic);
                Ok(self.finish_import(topic))
            }
        }
    }

    /// Applies a change to a topic whose import is still running.
    fn import_change(&mut self, topic: TopicId, change: ImportChange) -> Result<MetaReply, MetaRejected> {
        match change {
            ImportChange::Resource(change) => self.change_resource(change),
            ImportChange::Route(command) => self.apply_to_routes(command),
            ImportChange::Document(command) => self.change_catalog(command),
            ImportChange::DeduplicationWindow(ms) => self.import_window(topic, ms),
            ImportChange::Controls(name, controls) => self.import_controls(topic, &name, controls, false),
            ImportChange::ControlsWithUnseenSecret(name, controls) => {
                self.import_controls(topic, &name, controls, true)
            }
            ImportChange::KafkaSettings(settings) => self.import_kafka_settings(topic, settings),
            ImportChange::Settings(name, new) => self.import_settings(topic, &name, new),
            ImportChange::Owners(name, new) => self.import_owners(topic, &name, new),
            ImportChange::LeaderEpochBase(base) => Ok(self.import_leader_epoch_base(topic, base)),
            ImportChange::Cleanup(change, kafka) => self.import_cleanup(topic, change, kafka),
            ImportChange::CleanupWithUnhandled(change, kafka, unhandled) => {
                self.import_cleanup(topic, CleanupChange { unhandled: Some(unhandled), ..change }, kafka)
            }
            ImportChange::ShareGroup(name, group, settings) => self.import_share_group(topic, &name, group, settings),
            ImportChange::ShareSettings(group, settings) => self.import_share_settings(group, settings),
            ImportChange::Schedules(changes) => self.import_schedules(topic, changes),
        }
    }

    fn finish_import(&mut self, topic: TopicId) -> MetaReply {
        self.drop_unknown_schedule_owners(topic);
        self.change_imports(&[topic], |it| it.is_finished = true)
    }

    /// Pauses the schedules and push subscriptions of a topic that is being imported. Does nothing once the import is
    /// finished, so that a late retry can't pause what an operator has resumed.
    fn pause_imported_senders(&mut self, topic: TopicId) {
        let map = self.cluster_map();
        if !map.is_importing(topic) {
            return;
        }
        for resource in map.owned_resources(Some(topic)) {
            match resource.kind {
                OwnedKind::Schedule => self.pause_imported_schedule(&resource.name),
                OwnedKind::PushSubscription => self.pause_subscription(&resource.name),
                OwnedKind::Route | OwnedKind::Subscription => {}
            }
        }
    }

    /// Checks that an imported topic can keep the id that it has in its source cluster.
    fn check_kept_id(&self, id: TopicId, name: &TopicName) -> Result<(), MetaRejected> {
        let why = match self.topics.values().find(|other| other.id == id && other.name != *name) {
            Some(other) => format!("topic {name} has the id {id}, as topic {} has in this cluster", other.name),
            None if !id.is_importable() => format!("no topic can have the id {id}"),
            None if self.id.is_none() => "the cluster has no id yet".to_owned(),
            None => return Ok(()),
        };
        Err(MetaRejected::ImportRefused { why })
    }

    /// Changes the import state of those topics whose import isn't finished.
    fn change_imports(&mut self, topics: &[TopicId], change: impl Fn(&mut Import)) -> MetaReply {
        let mut changed = false;
        for topic in topics {
            if let Some(import) = Arc::make_mut(&mut self.imports).get_mut(topic).filter(|it| !it.is_finished) {
                change(import);
                changed = true;
            }
        }
        self.reply_with_version(changed)
    }
}
