//! The metadata group: nodes, topics, subscriptions, and which node holds which replica of which partition.

mod access;
mod access_rejected;
mod attributed;
mod audit;
pub mod caller_limits;
pub mod catalog;
mod cluster_map;
mod formats;
pub mod hints;
pub mod import;
mod invariants;
mod inventory;
mod labels;
pub mod maps;
mod nodes;
pub mod owned;
mod pruning;
mod rejected;
mod requests;
pub mod schedules;
mod skip_ids;
mod subscriptions;
mod tombstones;
mod topics;
mod usage;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::formats::later_settings::LaterSettings;
pub use self::formats::supplement::{Level5Settings, MapSupplement, decode_owners, encode_owners};
pub use self::formats::{details, difference};
pub use self::nodes::certificates::CertificateCommand;
pub use self::nodes::cluster_rejected::ClusterRejected;
pub use self::nodes::node::{NodeCommand, NodeInfo};
pub use self::nodes::plan::{BalanceTolerance, Disk, Movable, Sizes, UnreachableNodes};
pub use self::nodes::replicas::{Move, PartitionState, Replica, ReplicaCommand};
pub use self::nodes::ring::HashRing;
pub use self::nodes::zones;
pub use self::subscriptions::owners::{ExportedOwner, ExportedOwners, Owner, Owners, Revoked, TopicUse};
pub use self::subscriptions::route::{Destination, Route, RouteCommand, Routes, Strategy};
pub use self::subscriptions::subscription::{NewSubscription, SubscriptionChange, SubscriptionInfo};
pub use self::subscriptions::subscription_rejected::SubscriptionRejected;
pub use self::subscriptions::{numbered, share_groups};
pub use self::topics::topic::{NewTopic, Retention, TopicChange, TopicState};
pub use self::topics::topic_settings::{TopicSettings, TopicSettingsChange};
pub use self::topics::{
    assigned, cleanup, deduplication, kafka_export, kafka_settings, kept_time, requested_size, topic_options, unhandled,
};
pub use access::{AccessChange, AccessCommand};
pub use access_rejected::AccessRejected;
pub use attributed::Attribution;
pub use audit::{AuditEvent, AuditLog, AuditNote, AuditedCommand};
pub use cluster_map::{ClusterMap, LocalReplica};
pub use labels::check as check_labels;
pub use rejected::MetaRejected;
pub use tombstones::Tombstones;

use self::catalog::Catalog;
use self::cluster_map::MapHead;
use self::deduplication::DeduplicationWindows;
use self::details::Details;
use self::formats::Sections;
use self::formats::parts::Parts;
use self::import::Imports;
use self::maps::TopicTable;
use self::nodes::Nodes;
use self::pruning::Pruning;
use self::requests::Requests;
use self::subscriptions::Subscriptions;
use crate::access::{Access, PrivateKey};
use crate::codec::CodecError;
use crate::command::MetaCommand;
use crate::ids::{ClusterId, GroupId, NodeId, ReplicaId, SubscriptionId, TopicId};
use crate::machine::{Applied, Effect};
pub use crate::names::AUDIT_TOPIC;
use crate::names::TopicName;
use crate::reply::Reply;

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
    /// The topic was created, by this command or by an earlier attempt of the same request.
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
    /// The subscription was created, by this command or by an earlier attempt of the same request.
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

/// The replicated state of the metadata group. The fields that serde skips are encoded as [`Sections`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaMachine {
    /// Version of the cluster map. Increases with every change to the map.
    version: u64,
    nodes: Nodes,
    /// Placement of the metadata group. Has no replicas until the group's first leader records them.
    metadata: PartitionState,
    topics: TopicTable,
    tombstones: Tombstones,
    requests: Requests<TopicName, TopicId>,
    subscriptions: Subscriptions,
    next_topic: TopicId,
    next_group: GroupId,
    next_replica: ReplicaId,
    #[serde(skip)]
    id: Option<ClusterId>,
    #[serde(skip)]
    access: Arc<Access>,
    /// The signing CA's key, then the next CA's during rotation.
    #[serde(skip)]
    authority_keys: Vec<PrivateKey>,
    #[serde(skip)]
    audit: Arc<AuditLog>,
    #[serde(skip)]
    routes: Arc<Routes>,
    #[serde(skip)]
    catalog: Arc<Catalog>,
    #[serde(skip)]
    imports: Arc<Imports>,
    #[serde(skip)]
    owners: Arc<Owners>,
    #[serde(skip)]
    deduplication_windows: Arc<DeduplicationWindows>,
    #[serde(skip)]
    details: Arc<Details>,
    #[serde(skip)]
    parts: Arc<Parts>,
    #[serde(skip)]
    pruning: Pruning,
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
            topics: TopicTable::default(),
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
            parts: Arc::default(),
            pruning: Pruning::default(),
        }
    }

    /// Version of the cluster map.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Builds the cluster map from the current state.
    pub fn cluster_map(&self) -> ClusterMap {
        self.cluster_map_after(None)
    }

    /// Like [`MetaMachine::cluster_map`]. If the access control state hasn't changed since the `previous` map, the new
    /// map reuses that map's index of API keys instead of building one.
    pub fn cluster_map_after(&self, previous: Option<&ClusterMap>) -> ClusterMap {
        let head = MapHead {
            version: self.version,
            level: self.nodes.level,
            nodes: self.nodes.known.clone(),
            draining: self.nodes.draining.clone(),
            metadata: self.metadata.clone(),
            topics: self.topics.clone(),
            subscriptions: self.subscriptions.table.clone(),
            tombstones: self.tombstones.clone(),
            next_subscription: self.subscriptions.next,
            next_replica: self.next_replica,
        };
        let mut map = ClusterMap::new(head, self.sections(()), previous);
        map.authority_keys.clone_from(&self.authority_keys);
        map.audit = Arc::clone(&self.audit);
        map
    }

    fn sections<Private>(&self, private: Private) -> Sections<Private> {
        Sections {
            id: self.id,
            access: Arc::clone(&self.access),
            private,
            routes: Arc::clone(&self.routes),
            catalog: Arc::clone(&self.catalog),
            imports: Arc::clone(&self.imports),
            owners: Arc::clone(&self.owners),
            deduplication_windows: Arc::clone(&self.deduplication_windows),
            details: Arc::clone(&self.details),
            parts: Arc::clone(&self.parts),
        }
    }

    /// Applies a command; see [`crate::machine::Machine::apply`].
    ///
    /// # Panics
    /// In a development build, if the command violates one of the [invariants](MetaMachine::check_invariants).
    pub fn apply(&mut self, command: MetaCommand) -> Applied {
        let version_before = self.version;
        let applied = self.apply_command(command);
        debug_assert_eq!(self.check_step(version_before, &applied), Ok(()));
        applied
    }

    /// Applies a command without checking invariants. A command that wraps another one calls this for the inner one.
    fn apply_command(&mut self, command: MetaCommand) -> Applied {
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
            // An audit note without a caller is ignored. `apply_audited` records a note that has a caller.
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
            MetaCommand::ShareGroup(command) => self.change_share_group(*command),
            MetaCommand::Assigned(command) => self.apply_assigned(*command),
            MetaCommand::Schedule(command) => self.change_schedule(*command),
            MetaCommand::SkipIds => Ok(self.skip_ids()),
            MetaCommand::CatalogWithDetail(command, _) => return self.apply_command(MetaCommand::Catalog(command)),
            MetaCommand::RestrictPushSecrets => Ok(self.restrict_push_secrets()),
        };

        self.conclude(before, outcome)
    }

    /// Removes what a command has made obsolete, and builds its result. `before` is the version before the command.
    fn conclude(&mut self, before: u64, outcome: Result<MetaReply, MetaRejected>) -> Applied {
        if self.version > before {
            self.reconcile_certificates();
            self.prune_if_requested();
        }
        let mut effects = Vec::new();
        if self.version > before {
            effects.push(Effect::MapChanged);
        }
        Applied { reply: Reply::Meta(outcome), changes: Vec::new(), effects }
    }

    /// See [`ClusterMap::needs_raise`].
    pub fn needs_raise(&self) -> bool {
        crate::level::needs_raise(self.nodes.level)
    }

    /// Encodes the whole state as a checkpoint.
    pub fn checkpoint(&self) -> Bytes {
        self.sections((self.authority_keys.clone(), Arc::clone(&self.audit))).encode(self)
    }

    /// Restores the state machine from a checkpoint.
    pub fn restore(checkpoint: &Bytes) -> Result<Self, CodecError> {
        let (head, sections): (Self, _) = Sections::decode("metadata checkpoint", checkpoint)?;
        let Sections { id, access, private, routes, catalog, imports, owners, deduplication_windows, details, parts } =
            sections;
        let (authority_keys, audit) = private;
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
            parts,
            ..head
        })
    }

    fn set_id(&mut self, id: ClusterId) -> MetaReply {
        let is_first = self.id.is_none();
        if is_first {
            self.id = Some(id);
        }
        self.reply_with_version(is_first)
    }

    /// Chooses the nodes for new partitions of a topic, and allocates the ids of their Raft groups and replicas.
    fn place(&mut self, topic: TopicId, partitions: Range<u32>, replication_factor: u32) -> Vec<PartitionState> {
        let placed = nodes::placement::place(&self.nodes.open(), &self.topics, topic, partitions, replication_factor);
        placed.into_iter().map(|nodes| self.allocate_partition(nodes)).collect()
    }

    fn allocate_partition(&mut self, nodes: Vec<NodeId>) -> PartitionState {
        let group = self.next_group;
        self.next_group = GroupId::new(group.get() + 1);
        let replicas = nodes.into_iter().map(|node| Replica { id: self.allocate_replica(), node }).collect();
        PartitionState::new(group, replicas)
    }
}
