//! The metadata group: nodes, topics, subscriptions, and which node holds which replica of which partition.

mod access;
mod access_rejected;
mod attributed;
mod audit;
pub mod catalog;
mod certificates;
pub mod cleanup;
mod cluster_map;
mod cluster_rejected;
pub mod deduplication;
pub mod details;
pub mod difference;
pub mod hints;
pub mod import;
mod inventory;
pub mod kafka_export;
pub mod kafka_settings;
mod labels;
mod moves;
mod node;
mod nodes;
pub mod numbered;
mod owners;
mod placement;
mod plan;
mod rejected;
mod replicas;
mod requests;
mod ring;
mod route;
mod skip_ids;
mod subscription;
mod subscription_rejected;
mod subscriptions;
mod supplement;
mod tombstones;
mod topic;
pub mod topic_options;
mod topic_settings;
mod topics;
mod usage;
pub mod zones;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use access::{AccessChange, AccessCommand};
pub use access_rejected::AccessRejected;
pub use attributed::Attribution;
pub use audit::{AuditEvent, AuditLog, AuditNote, AuditedCommand};
pub use certificates::CertificateCommand;
pub use cluster_map::{ClusterMap, LocalReplica};
pub use cluster_rejected::ClusterRejected;
pub use labels::check as check_labels;
pub use node::{NodeCommand, NodeInfo};
pub use owners::{ExportedOwner, ExportedOwners, Owner, Owners, Revoked, TopicUse};
pub use plan::{BalanceTolerance, Disk, Sizes, UnreachableNodes};
pub use rejected::MetaRejected;
pub use replicas::{Move, PartitionState, Replica, ReplicaCommand};
pub use ring::HashRing;
pub use route::{Destination, Route, RouteCommand, Routes, Strategy};
pub use subscription::{NewSubscription, SubscriptionChange, SubscriptionInfo};
pub use subscription_rejected::SubscriptionRejected;
pub use supplement::{MapSupplement, decode_owners, encode_owners};
pub use tombstones::Tombstones;
pub use topic::{NewTopic, Retention, TopicChange, TopicState};
pub use topic_settings::{TopicSettings, TopicSettingsChange};

use self::catalog::Catalog;
use self::cluster_map::MapParts;
use self::deduplication::DeduplicationWindows;
use self::details::Details;
use self::import::Imports;
use self::nodes::Nodes;
use self::requests::Requests;
use self::subscriptions::Subscriptions;
use crate::access::password::{WITH_PASSWORDS, split_passwords};
use crate::access::{Access, PrivateKey, QuotaScope};
use crate::codec::{self, CodecError};
use crate::command::MetaCommand;
use crate::ids::{ClusterId, GroupId, NodeId, ReplicaId, SubscriptionId, TopicId};
use crate::level::{CATALOG_LEVEL, CLUSTER_ID_LEVEL, FIRST_LEVEL, Format, IMPORT_LEVEL, OWNERS_LEVEL, SETTINGS_LEVEL};
use crate::limits::CHECKPOINT_BYTES_MAX;
use crate::machine::{Applied, Effect};
pub use crate::names::AUDIT_TOPIC;
use crate::names::TopicName;
use crate::reply::Reply;

/// The level 1 checkpoint format. Still written for clusters without an id, keys and grants, so that an older build can
/// read it.
const CHECKPOINT: Format = Format { version: 4, since: FIRST_LEVEL };
/// [`CHECKPOINT`] followed by the optional cluster id, access control state, CA keys, pending audit events and routes.
const CHECKPOINT_WITH_ID: Format = Format { version: 5, since: CLUSTER_ID_LEVEL };
/// [`CHECKPOINT_WITH_ID`] followed by the catalog.
const CHECKPOINT_WITH_CATALOG: Format = Format { version: 6, since: CATALOG_LEVEL };
/// [`CHECKPOINT_WITH_CATALOG`] followed by the imports.
const CHECKPOINT_WITH_IMPORTS: Format = Format { version: 7, since: IMPORT_LEVEL };
/// [`CHECKPOINT_WITH_IMPORTS`] followed by the owners of subscriptions, the deduplication windows and the details. Its
/// quotas may limit counts.
const CHECKPOINT_WITH_OWNERS: Format = Format { version: 8, since: OWNERS_LEVEL };
/// [`CHECKPOINT_WITH_OWNERS`] followed by the numbered settings.
const CHECKPOINT_WITH_SETTINGS: Format = Format { version: 9, since: SETTINGS_LEVEL };
/// [`CHECKPOINT_WITH_SETTINGS`] followed by the numbered settings of topics.
const CHECKPOINT_WITH_TOPIC_NUMBERS: Format = Format { version: 10, since: SETTINGS_LEVEL };

/// The result of a successful metadata command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetaReply {
    /// The node is in the map.
    NodeRegistered {
        /// The node's id.
        node: NodeId,
        /// Version of the cluster map that contains the node.
        version: u64,
    },
    /// The topic exists.
    TopicCreated {
        /// The topic.
        topic: Arc<TopicState>,
        /// Whether an earlier attempt with the same request id created it.
        existing: bool,
    },
    /// The topic is changed.
    TopicUpdated {
        /// The topic as it is now.
        topic: Arc<TopicState>,
    },
    /// The topic is gone, and its subscriptions with it.
    TopicDeleted {
        /// The deleted topic's id.
        topic: TopicId,
    },
    /// The subscription exists.
    SubscriptionCreated {
        /// The subscription.
        subscription: Arc<SubscriptionInfo>,
        /// Whether an earlier attempt with the same request id created it.
        existing: bool,
    },
    /// The subscription is changed.
    SubscriptionUpdated {
        /// The subscription as it is now.
        subscription: Arc<SubscriptionInfo>,
    },
    /// The subscription is gone.
    SubscriptionDeleted {
        /// The deleted subscription's id.
        subscription: SubscriptionId,
        /// A version of the cluster map that no longer contains the subscription.
        version: u64,
    },
    /// A command without a more specific result succeeded, such as a change to a node or replica.
    Updated {
        /// Version of the cluster map that includes the change.
        version: u64,
    },
}

/// The replicated state of the metadata group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaMachine {
    /// Version of the cluster map. Increases with every change to the map.
    version: u64,
    nodes: Nodes,
    /// Placement of the metadata group. Has no replicas until the group's first leader records them.
    metadata: PartitionState,
    topics: BTreeMap<TopicName, Arc<TopicState>>,
    tombstones: Tombstones,
    requests: Requests<TopicName, TopicId>,
    subscriptions: Subscriptions,
    next_topic: TopicId,
    next_group: GroupId,
    next_replica: ReplicaId,
    /// The cluster id. Encoded after the other fields, from [`CHECKPOINT_WITH_ID`] on.
    #[serde(skip)]
    id: Option<ClusterId>,
    /// Encoded from [`CHECKPOINT_WITH_ID`] on.
    #[serde(skip)]
    access: Arc<Access>,
    /// The signing CA's key, then the next CA's during rotation. Encoded from [`CHECKPOINT_WITH_ID`] on.
    #[serde(skip)]
    authority_keys: Vec<PrivateKey>,
    /// Encoded from [`CHECKPOINT_WITH_ID`] on.
    #[serde(skip)]
    audit: Arc<AuditLog>,
    /// Encoded from [`CHECKPOINT_WITH_ID`] on.
    #[serde(skip)]
    routes: Arc<Routes>,
    /// Encoded from [`CHECKPOINT_WITH_CATALOG`] on.
    #[serde(skip)]
    catalog: Arc<Catalog>,
    /// Encoded from [`CHECKPOINT_WITH_IMPORTS`] on.
    #[serde(skip)]
    imports: Arc<Imports>,
    /// Encoded from [`CHECKPOINT_WITH_OWNERS`] on.
    #[serde(skip)]
    owners: Arc<Owners>,
    /// Encoded from [`CHECKPOINT_WITH_OWNERS`] on.
    #[serde(skip)]
    deduplication_windows: Arc<DeduplicationWindows>,
    /// Encoded from [`CHECKPOINT_WITH_OWNERS`] on.
    #[serde(skip)]
    details: Arc<Details>,
}

impl Default for MetaMachine {
    fn default() -> Self {
        Self::new()
    }
}

impl MetaMachine {
    /// A cluster without nodes and topics.
    pub fn new() -> Self {
        Self {
            version: 0,
            nodes: Nodes::default(),
            metadata: PartitionState::new(GroupId::METADATA, Vec::new()),
            topics: BTreeMap::new(),
            tombstones: Tombstones::default(),
            requests: Requests::default(),
            subscriptions: Subscriptions::default(),
            next_topic: TopicId::new(1),
            next_group: GroupId::FIRST_PARTITION,
            next_replica: ReplicaId::FIRST_ALLOCATED,
            id: None,
            access: Arc::default(),
            authority_keys: Vec::new(),
            audit: Arc::default(),
            routes: Arc::default(),
            catalog: Arc::default(),
            imports: Arc::default(),
            owners: Arc::default(),
            deduplication_windows: Arc::default(),
            details: Arc::default(),
        }
    }

    /// Version of the cluster map.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Builds the cluster map from the current state.
    pub fn cluster_map(&self) -> ClusterMap {
        ClusterMap::new(MapParts {
            version: self.version,
            level: self.nodes.level,
            nodes: self.nodes.known.clone(),
            draining: self.nodes.draining.clone(),
            metadata: self.metadata.clone(),
            topics: self.topics.clone(),
            subscriptions: self.subscriptions.by_name.clone(),
            tombstones: self.tombstones.clone(),
            next_subscription: self.subscriptions.next,
            next_replica: self.next_replica,
            id: self.id,
            access: Arc::clone(&self.access),
            authority_keys: self.authority_keys.clone(),
            audit: Arc::clone(&self.audit),
            routes: Arc::clone(&self.routes),
            catalog: Arc::clone(&self.catalog),
            imports: Arc::clone(&self.imports),
            owners: Arc::clone(&self.owners),
            deduplication_windows: Arc::clone(&self.deduplication_windows),
            details: Arc::clone(&self.details),
        })
    }

    /// Applies a command; see [`crate::machine::Machine::apply`].
    pub fn apply(&mut self, command: MetaCommand) -> Applied {
        let before = self.version;
        let outcome = match command {
            MetaCommand::Node(command) => self.apply_to_nodes(command),
            MetaCommand::Replicas(command) => self.apply_to_replicas(command).map_err(MetaRejected::from),
            MetaCommand::CreateTopic(new) => self.create_topic(new, false),
            MetaCommand::CreateKeyedTopic(new) => self.create_topic(new, true),
            MetaCommand::UpdateTopic(change) => self.update_topic(change),
            MetaCommand::DeleteTopic { request_id, name } => self.delete_topic(&request_id, &name),
            MetaCommand::CreateSubscription(new) => self.create_subscription(new),
            MetaCommand::UpdateSubscription(change) => self.update_subscription(change),
            MetaCommand::DeleteSubscription { request_id, name } => self.delete_subscription(&request_id, &name),
            MetaCommand::SetClusterId(id) => Ok(self.set_id(id)),
            MetaCommand::Access(command) => self.change_access(command),
            MetaCommand::Certificates(command) => self.change_certificates(command),
            MetaCommand::AuditedCommand(asked) => return self.apply_audited(asked, None),
            MetaCommand::Attributed(asked, attribution) => return self.apply_audited(asked, Some(&attribution)),
            MetaCommand::AuditPublished { next } => Ok(self.audit_published(next)),
            // An audit note without a caller is ignored. `apply_audited` records those with one.
            MetaCommand::Note(_) => Ok(self.reply_with_version(false)),
            MetaCommand::Route(command) => self.apply_to_routes(*command),
            MetaCommand::Catalog(command) => self.change_catalog(*command),
            MetaCommand::Import(command) => self.import(*command),
            MetaCommand::Window(command) => self.apply_with_window(*command),
            MetaCommand::Controls(command) => self.apply_with_controls(*command),
            MetaCommand::Options(command) => self.apply_with_options(command.topic, command.options),
            MetaCommand::Settings(command) => self.apply_with_settings(*command),
            MetaCommand::Cleanup(command) => self.apply_cleanup(*command),
            MetaCommand::Hint(command) => self.apply_hint(command),
            MetaCommand::SkipIds => Ok(self.skip_ids()),
        };
        self.conclude(before, outcome)
    }

    /// Removes what a command has made obsolete, and builds its result. `before` is the version before the command.
    fn conclude(&mut self, before: u64, outcome: Result<MetaReply, MetaRejected>) -> Applied {
        if self.version > before {
            self.reconcile_certificates();
            self.prune_routes();
            self.prune_catalog();
            self.prune_owners();
            self.prune_details();
        }
        let mut effects = Vec::new();
        if self.version > before {
            effects.push(Effect::MapChanged);
        }
        Applied { reply: Reply::Meta(outcome), changes: Vec::new(), effects }
    }

    /// The feature level needed to read this state machine's checkpoint.
    pub(crate) fn level(&self) -> u32 {
        if self.access.passwords.is_empty() { self.format().since } else { WITH_PASSWORDS.since }
    }

    fn format(&self) -> Format {
        if !self.details.topic_numbers.is_empty() {
            return CHECKPOINT_WITH_TOPIC_NUMBERS;
        }
        if !self.details.settings.is_empty() {
            return CHECKPOINT_WITH_SETTINGS;
        }
        let has_additions = !self.deduplication_windows.is_empty()
            || !self.details.is_empty()
            || has_extended_names(&self.topics, &self.access);
        if !self.owners.is_empty() || self.access.limits_counts() || has_additions {
            return CHECKPOINT_WITH_OWNERS;
        }
        if !self.imports.is_empty() {
            return CHECKPOINT_WITH_IMPORTS;
        }
        if !self.catalog.is_empty() {
            return CHECKPOINT_WITH_CATALOG;
        }
        let is_of_first_release = self.id.is_none()
            && *self.access == Access::default()
            && self.authority_keys.is_empty()
            && *self.audit == AuditLog::default()
            && self.routes.is_empty();
        if is_of_first_release { CHECKPOINT } else { CHECKPOINT_WITH_ID }
    }

    /// Encodes the whole state as a checkpoint.
    pub fn checkpoint(&self) -> Bytes {
        let format = self.format();
        let parts = (self, self.id, &*self.access, &self.authority_keys, &*self.audit, &*self.routes);
        let all = (parts, &self.catalog, &self.imports, &self.owners, &self.deduplication_windows, &self.details);
        self.access.append_passwords(match format {
            CHECKPOINT => codec::encode(format.version, self),
            CHECKPOINT_WITH_ID => codec::encode(format.version, &parts),
            CHECKPOINT_WITH_CATALOG => codec::encode(format.version, &(parts, &self.catalog)),
            CHECKPOINT_WITH_IMPORTS => codec::encode(format.version, &(parts, &self.catalog, &self.imports)),
            CHECKPOINT_WITH_OWNERS => codec::encode(format.version, &all),
            CHECKPOINT_WITH_SETTINGS => codec::encode(format.version, &(all, &self.details.settings)),
            _ => codec::encode(format.version, &(all, &self.details.settings, &self.details.topic_numbers)),
        })
    }

    /// Restores the state machine from a checkpoint.
    pub fn restore(checkpoint: &Bytes) -> Result<Self, CodecError> {
        const WHAT: &str = "metadata checkpoint";
        let (checkpoint, passwords) = split_passwords(WHAT, checkpoint)?;
        let checkpoint = &checkpoint;
        if checkpoint.first() == Some(&CHECKPOINT.version) {
            return codec::decode(WHAT, CHECKPOINT.version, CHECKPOINT_BYTES_MAX, checkpoint);
        }
        type Parts = (MetaMachine, Option<ClusterId>, Access, Vec<PrivateKey>, AuditLog, Routes);
        let (mut imports, mut owners, mut deduplication_windows) = (Arc::default(), Arc::default(), Arc::default());
        let mut details = Arc::default();
        let has_topics = checkpoint.first() == Some(&CHECKPOINT_WITH_TOPIC_NUMBERS.version);
        let (parts, catalog): (Parts, _) =
            if has_topics || checkpoint.first() == Some(&CHECKPOINT_WITH_SETTINGS.version) {
                let (earlier, released, settings, topics);
                ((earlier, imports, owners, deduplication_windows, released), settings, topics) =
                    numbered::decode_with(WHAT, checkpoint, has_topics)?;
                details = Details::with_numbered(released, settings, topics);
                earlier
            } else if checkpoint.first() == Some(&CHECKPOINT_WITH_OWNERS.version) {
                let earlier;
                (earlier, imports, owners, deduplication_windows, details) =
                    codec::decode(WHAT, CHECKPOINT_WITH_OWNERS.version, CHECKPOINT_BYTES_MAX, checkpoint)?;
                earlier
            } else if checkpoint.first() == Some(&CHECKPOINT_WITH_IMPORTS.version) {
                let earlier;
                (earlier, imports) =
                    codec::decode(WHAT, CHECKPOINT_WITH_IMPORTS.version, CHECKPOINT_BYTES_MAX, checkpoint)?;
                earlier
            } else if checkpoint.first() == Some(&CHECKPOINT_WITH_CATALOG.version) {
                codec::decode(WHAT, CHECKPOINT_WITH_CATALOG.version, CHECKPOINT_BYTES_MAX, checkpoint)?
            } else {
                (codec::decode(WHAT, CHECKPOINT_WITH_ID.version, CHECKPOINT_BYTES_MAX, checkpoint)?, Arc::default())
            };
        let (machine, id, access, authority_keys, audit, routes) = parts;
        let (access, audit, routes) = (Arc::new(Access { passwords, ..access }), Arc::new(audit), Arc::new(routes));
        Ok(Self {
            id,
            access,
            authority_keys,
            audit,
            routes,
            catalog,
            imports,
            owners,
            deduplication_windows,
            details,
            ..machine
        })
    }

    fn set_id(&mut self, id: ClusterId) -> MetaReply {
        let is_first = self.id.is_none();
        if is_first {
            self.id = Some(id);
        }
        self.reply_with_version(is_first)
    }

    /// Allocates groups and replicas for new partitions of a topic.
    fn place(&mut self, topic: TopicId, partitions: Range<u32>, replication_factor: u32) -> Vec<PartitionState> {
        let placed = placement::place(&self.nodes.open(), &self.topics, topic, partitions, replication_factor);
        placed.into_iter().map(|nodes| self.allocate_partition(nodes)).collect()
    }

    fn allocate_partition(&mut self, nodes: Vec<NodeId>) -> PartitionState {
        let group = self.next_group;
        self.next_group = GroupId::new(group.get() + 1);
        let replicas = nodes.into_iter().map(|node| Replica { id: self.allocate_replica(), node }).collect();
        PartitionState::new(group, replicas)
    }
}

/// Whether a topic's name, a grant or a quota needs feature level 3 to be decoded.
fn has_extended_names(topics: &BTreeMap<TopicName, Arc<TopicState>>, access: &Access) -> bool {
    topics.keys().any(TopicName::is_extended)
        || access.grants.values().flatten().any(|grant| grant.pattern.is_extended())
        || access.quotas.keys().any(|scope| matches!(scope, QuotaScope::Names(names) if names.is_extended()))
}
