//! Commands for the metadata group.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::access::{Grant, QuotaScope, Role};
use crate::codec::{self, CodecError};
use crate::ids::ClusterId;
use crate::level::Tag;
use crate::limits::META_COMMAND_BYTES_MAX;
use crate::meta::catalog::{CatalogCommand, ResourceChange};
use crate::meta::cleanup::CleanupCommand;
use crate::meta::deduplication::WindowCommand;
use crate::meta::details::ControlsCommand;
use crate::meta::import::{ImportChange, ImportCommand};
use crate::meta::numbered::Setting;
use crate::meta::schedules::Schedule;
use crate::meta::topic_options::OptionsCommand;
use crate::meta::{
    AccessChange, AccessCommand, Attribution, AuditNote, AuditedCommand, CertificateCommand, NewSubscription, NewTopic,
    NodeCommand, ReplicaCommand, RouteCommand, SubscriptionChange, TopicChange,
};
use crate::names::{SubscriptionName, TopicName};
use crate::partitioner::Partitioner;

const TAG_META: u8 = Tag::Meta as u8;
const TAG_META_CLUSTER_ID: u8 = Tag::MetaClusterId as u8;
const TAG_META_ACCESS: u8 = Tag::MetaAccess as u8;
const TAG_META_AUDITED: u8 = Tag::MetaAudited as u8;
const TAG_META_ROUTE: u8 = Tag::MetaRoute as u8;
const TAG_META_KEYED: u8 = Tag::MetaKeyed as u8;
const TAG_META_CATALOG: u8 = Tag::MetaCatalog as u8;
const TAG_META_IMPORT: u8 = Tag::MetaImport as u8;
const TAG_META_ATTRIBUTED: u8 = Tag::MetaAttributed as u8;
const TAG_META_COUNT_QUOTA: u8 = Tag::MetaCountQuota as u8;
const TAG_META_KAFKA_ADDRESS: u8 = Tag::MetaKafkaAddress as u8;
const TAG_META_WINDOW: u8 = Tag::MetaWindow as u8;
const TAG_META_CONTROLS: u8 = Tag::MetaControls as u8;
const TAG_META_OPTIONS: u8 = Tag::MetaOptions as u8;
const TAG_META_EXTENDED_NAME: u8 = Tag::MetaExtendedName as u8;
const TAG_META_SETTINGS: u8 = Tag::MetaSettings as u8;
const TAG_META_CLEANUP: u8 = Tag::MetaCleanup as u8;
const TAG_META_HINT: u8 = Tag::MetaHint as u8;
const TAG_META_PASSWORD: u8 = Tag::MetaPassword as u8;
const TAG_META_PUSH_SECRETS: u8 = Tag::MetaPushSecrets as u8;
const TAG_META_CATALOG_WITH_DETAIL: u8 = Tag::MetaCatalogWithDetail as u8;
const TAG_META_JOBS: u8 = Tag::MetaJobs as u8;
const TAG_META_ERASE_ONCE: u8 = Tag::MetaEraseOnce as u8;
const TAG_META_SHARE_GROUP: u8 = Tag::MetaShareGroup as u8;
const TAG_META_ASSIGNED: u8 = Tag::MetaAssigned as u8;
const TAG_META_SCHEDULE: u8 = Tag::MetaSchedule as u8;
const TAG_META_SCHEDULE_TIMES: u8 = Tag::MetaScheduleTimes as u8;
const TAG_META_FINISH_PAUSED: u8 = Tag::MetaFinishPaused as u8;
const TAG_META_ROLE: u8 = Tag::MetaRole as u8;
const TAG_META_TLS_NAMES: u8 = Tag::MetaTlsNames as u8;
const TAG_META_SKIP_IDS: u8 = Tag::MetaSkipIds as u8;
/// Extra bytes allowed for the caller and its groups in a [`MetaCommand::Attributed`]. All of their names come from one
/// token of an identity provider.
const IDENTITIES_BYTES_MAX: usize = 128 << 10;
/// Extra bytes allowed for the caller's identity in a [`MetaCommand::AuditedCommand`].
const CALLER_BYTES_MAX: usize = 1 << 10;

/// A command for the metadata group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetaCommand {
    /// Register, drain or remove a node.
    Node(NodeCommand),
    /// Create a topic and place its partitions.
    CreateTopic(NewTopic),
    /// Update a topic's settings.
    UpdateTopic(TopicChange),
    /// Delete a topic with its records and its subscriptions.
    DeleteTopic {
        /// Idempotency key; see [`NewTopic::request_id`].
        request_id: String,
        /// The topic.
        name: TopicName,
    },
    /// Create a subscription.
    CreateSubscription(NewSubscription),
    /// Update a subscription's settings.
    UpdateSubscription(SubscriptionChange),
    /// Delete a subscription and its delivery state.
    DeleteSubscription {
        /// Idempotency key; see [`NewTopic::request_id`].
        request_id: String,
        /// The subscription.
        name: SubscriptionName,
    },
    /// Change the placement of replicas.
    Replicas(ReplicaCommand),
    /// Set the cluster id. Does nothing if it is already set.
    SetClusterId(ClusterId),
    /// Change the access mode, keys, grants, quotas, invitations or CA.
    Access(AccessCommand),
    /// Change the certificates with which nodes connect to each other.
    Certificates(CertificateCommand),
    /// A command together with its caller, for the audit log.
    AuditedCommand(AuditedCommand),
    /// Drop the pending audit events that are committed to the audit topic.
    AuditPublished {
        /// Number of the first unpublished event.
        next: u32,
    },
    /// Create or change a route.
    Route(Box<RouteCommand>),
    /// Record an event in the audit log, and change nothing else.
    Note(AuditNote),
    /// Create a topic that indexes its messages by ordering key.
    CreateKeyedTopic(NewTopic),
    /// Change a document in the catalog of Pub/Sub settings, schemas and snapshots.
    Catalog(Box<CatalogCommand>),
    /// Create, update or promote an imported topic.
    Import(Box<ImportCommand>),
    /// A command together with its caller, who becomes the owner of the subscriptions and routes that it sets up.
    Attributed(AuditedCommand, Attribution),
    /// Create or update a topic, and set its deduplication window.
    Window(Box<WindowCommand>),
    /// Create or update a subscription, and pause it, or set its circuit breaker or push destination.
    Controls(Box<ControlsCommand>),
    /// Create or update a topic, and set its partitioner or its Kafka settings.
    Options(Box<OptionsCommand>),
    /// Skip the ids and map versions that a lost part of the metadata log may have used.
    SkipIds,
    /// Create or update a subscription, and change its *numbered settings*: those from feature level 4 on, such as the
    /// rate limit, which are stored under a number each.
    Settings(Box<crate::meta::numbered::SettingsCommand>),
    /// Create or update a queue or a compacted topic, or start an erasure.
    Cleanup(Box<CleanupCommand>),
    /// Start an operator's move, record the steps that sagas have used, or change how the cluster uses its zones.
    Hint(crate::meta::hints::HintCommand),
    /// From now on, give backups and mirrors a subscription's push secrets (its signing key, and the query of its URL)
    /// only if their caller may change that subscription.
    RestrictPushSecrets,
    /// Like [`MetaCommand::Catalog`], with the detail for its audit event. The proposer supplies that text, because the
    /// state machine can't interpret documents.
    CatalogWithDetail(Box<CatalogCommand>, String),
    /// Change a share group.
    ShareGroup(Box<crate::meta::share_groups::ShareCommand>),
    /// Create or grow a topic, with its new partitions on the named nodes.
    Assigned(Box<crate::meta::assigned::AssignedCommand>),
    /// Create, change or delete a schedule.
    Schedule(Box<crate::meta::schedules::ScheduleCommand>),
}

impl MetaCommand {
    /// Encodes the command for the Raft log.
    pub fn encode(&self) -> Bytes {
        codec::encode(self.tag(), self)
    }

    /// Reads a command.
    pub fn decode(bytes: &Bytes) -> Result<MetaCommand, CodecError> {
        const WHAT: &str = "metadata command";
        let tag = match bytes.first() {
            Some(
                &tag @ (TAG_META_KAFKA_ADDRESS
                | TAG_META_CLUSTER_ID
                | TAG_META_ACCESS
                | TAG_META_AUDITED
                | TAG_META_ROUTE
                | TAG_META_KEYED
                | TAG_META_CATALOG
                | TAG_META_IMPORT
                | TAG_META_ATTRIBUTED
                | TAG_META_COUNT_QUOTA
                | TAG_META_CONTROLS
                | TAG_META_WINDOW
                | TAG_META_OPTIONS
                | TAG_META_SKIP_IDS
                | TAG_META_SETTINGS
                | TAG_META_CLEANUP
                | TAG_META_HINT
                | TAG_META_PASSWORD
                | TAG_META_PUSH_SECRETS
                | TAG_META_CATALOG_WITH_DETAIL
                | TAG_META_JOBS
                | TAG_META_ERASE_ONCE
                | TAG_META_ASSIGNED
                | TAG_META_SCHEDULE
                | TAG_META_SCHEDULE_TIMES
                | TAG_META_FINISH_PAUSED
                | TAG_META_ROLE
                | TAG_META_TLS_NAMES
                | TAG_META_SHARE_GROUP
                | TAG_META_EXTENDED_NAME),
            ) => tag,
            _ => TAG_META,
        };

        let limit = META_COMMAND_BYTES_MAX
            + match tag {
                TAG_META_AUDITED => CALLER_BYTES_MAX,
                TAG_META_ATTRIBUTED => IDENTITIES_BYTES_MAX,
                _ => 0,
            };

        // The tag decides on the feature level, so a command must not arrive under the tag of an earlier level.
        let command: MetaCommand = codec::decode(WHAT, tag, limit, bytes)?;
        if command.tag() != tag {
            let detail = format!("its tag is {tag}, which belongs to other commands");
            return Err(CodecError::Malformed { what: WHAT, detail });
        }
        Ok(command)
    }

    /// Whether a command of an earlier feature level holds a topic name or a pattern that only level 3 can decode.
    fn has_extended_name(&self) -> bool {
        let in_resource = |change: &ResourceChange| match change {
            ResourceChange::CreateTopic(NewTopic { name, .. })
            | ResourceChange::UpdateTopic(TopicChange { name, .. })
            | ResourceChange::RetireTopic(name) => name.is_extended(),
            _ => false,
        };
        match self {
            MetaCommand::CreateTopic(NewTopic { name, .. })
            | MetaCommand::CreateKeyedTopic(NewTopic { name, .. })
            | MetaCommand::UpdateTopic(TopicChange { name, .. })
            | MetaCommand::DeleteTopic { name, .. } => name.is_extended(),
            MetaCommand::Catalog(command) => command.change.as_ref().is_some_and(in_resource),
            MetaCommand::Import(command) => match &**command {
                ImportCommand::Begin { topic, .. } => topic.name.is_extended(),
                ImportCommand::Change(
                    _,
                    ImportChange::Resource(change)
                    | ImportChange::Document(CatalogCommand { change: Some(change), .. }),
                ) => in_resource(change),
                _ => false,
            },
            MetaCommand::Access(command) => match &command.change {
                AccessChange::Grant { grant, .. } => grant.pattern.is_extended(),
                AccessChange::Revoke { pattern: Some(pattern), .. }
                | AccessChange::SetQuota { scope: QuotaScope::Names(pattern), .. } => pattern.is_extended(),
                _ => false,
            },
            _ => false,
        }
    }

    /// Whether a command of an earlier feature level holds a setting that only level 5 can decode.
    fn has_level_5_setting(&self) -> bool {
        let is_new = |setting: &Setting| setting.is_of_level_5();
        match self {
            MetaCommand::Settings(command) => command.change.keys().any(is_new),
            MetaCommand::Cleanup(command) => matches!(**command, CleanupCommand::TopicWithUnhandled(..)),
            MetaCommand::Import(command) => match &**command {
                ImportCommand::Change(_, ImportChange::Settings(_, settings)) => settings.keys().any(is_new),
                ImportCommand::Change(_, ImportChange::CleanupWithUnhandled(..)) => true,
                _ => false,
            },
            _ => false,
        }
    }

    /// Whether a command names the role `viewer` or `member`, which only level 7 can decode.
    fn has_level_7_role(&self) -> bool {
        let MetaCommand::Access(command) = self else { return false };
        matches!(
            command.change,
            AccessChange::Grant { grant: Grant { role: Role::Viewer | Role::Member, .. }, .. }
                | AccessChange::Revoke { role: Some(Role::Viewer | Role::Member), .. }
        )
    }

    /// The command's tag, which determines its feature level. Each new command gets a new tag.
    fn tag(&self) -> u8 {
        if self.has_level_7_role() {
            return TAG_META_ROLE;
        }
        if self.has_level_5_setting() {
            return TAG_META_JOBS;
        }
        if self.has_extended_name() {
            return TAG_META_EXTENDED_NAME;
        }

        let topic = match self {
            MetaCommand::CreateTopic(new) => Some(&new.name),
            MetaCommand::UpdateTopic(change) => Some(&change.name),
            MetaCommand::DeleteTopic { name, .. } => Some(name),
            _ => None,
        };
        if topic.is_some_and(TopicName::is_of_system) {
            // Level 1 nodes reject system topic names, and would diverge by skipping the change.
            return TAG_META_ACCESS;
        }

        self.tag_of_variant()
    }

    /// The tag of a command whose names and settings don't need a higher feature level than its variant does.
    #[expect(clippy::too_many_lines, reason = "a flat table of commands and their tags")]
    fn tag_of_variant(&self) -> u8 {
        match self {
            MetaCommand::Node(
                NodeCommand::Register { .. }
                | NodeCommand::Join { .. }
                | NodeCommand::Drain { .. }
                | NodeCommand::Undrain { .. }
                | NodeCommand::Remove { .. },
            )
            | MetaCommand::CreateTopic(_)
            | MetaCommand::UpdateTopic(_)
            | MetaCommand::DeleteTopic { .. }
            | MetaCommand::CreateSubscription(_)
            | MetaCommand::UpdateSubscription(_)
            | MetaCommand::DeleteSubscription { .. }
            | MetaCommand::Replicas(
                ReplicaCommand::Bootstrap { .. }
                | ReplicaCommand::Move { .. }
                | ReplicaCommand::CancelMove { .. }
                | ReplicaCommand::Moved { .. }
                | ReplicaCommand::Prefer { .. },
            ) => TAG_META,
            MetaCommand::Node(NodeCommand::SetKafkaAddress { .. }) => TAG_META_KAFKA_ADDRESS,
            MetaCommand::Node(NodeCommand::SetTlsNames { .. }) => TAG_META_TLS_NAMES,
            MetaCommand::SetClusterId(_) => TAG_META_CLUSTER_ID,
            MetaCommand::Attributed(..) => TAG_META_ATTRIBUTED,
            MetaCommand::Access(AccessCommand { change: AccessChange::SetQuota { limits, .. }, .. })
                if limits.iter().any(|(resource, _)| resource.is_count()) =>
            {
                TAG_META_COUNT_QUOTA
            }
            MetaCommand::Access(AccessCommand {
                change:
                    AccessChange::SetMode(_)
                    | AccessChange::AddKey { .. }
                    | AccessChange::RevokeKey { .. }
                    | AccessChange::Grant { .. }
                    | AccessChange::Revoke { .. }
                    | AccessChange::Invite { .. }
                    | AccessChange::SetQuota { .. }
                    | AccessChange::AnnounceAuthority { .. }
                    | AccessChange::ChangeAuthority,
                ..
            })
            | MetaCommand::Certificates(
                CertificateCommand::Bootstrap { .. }
                | CertificateCommand::Request { .. }
                | CertificateCommand::Issue { .. }
                | CertificateCommand::Keep { .. }
                | CertificateCommand::Enroll { .. },
            )
            | MetaCommand::AuditPublished { .. }
            | MetaCommand::Note(_) => TAG_META_ACCESS,
            MetaCommand::AuditedCommand(_) => TAG_META_AUDITED,
            MetaCommand::CreateKeyedTopic(_) => TAG_META_KEYED,
            MetaCommand::Catalog(_) => TAG_META_CATALOG,
            MetaCommand::Window(_) => TAG_META_WINDOW,
            MetaCommand::Controls(_) => TAG_META_CONTROLS,
            MetaCommand::Settings(_) => TAG_META_SETTINGS,
            MetaCommand::Cleanup(it) if matches!(**it, CleanupCommand::EraseOnce { .. }) => TAG_META_ERASE_ONCE,
            MetaCommand::Cleanup(_) => TAG_META_CLEANUP,
            MetaCommand::Hint(_) => TAG_META_HINT,
            MetaCommand::Access(AccessCommand { change: AccessChange::SetPassword { .. }, .. }) => TAG_META_PASSWORD,
            MetaCommand::ShareGroup(_) => TAG_META_SHARE_GROUP,
            MetaCommand::Assigned(_) => TAG_META_ASSIGNED,
            MetaCommand::Schedule(command) if command.change.needs_level_6() => TAG_META_SCHEDULE_TIMES,
            MetaCommand::Schedule(_) => TAG_META_SCHEDULE,
            MetaCommand::SkipIds => TAG_META_SKIP_IDS,
            MetaCommand::RestrictPushSecrets => TAG_META_PUSH_SECRETS,
            MetaCommand::CatalogWithDetail(..) => TAG_META_CATALOG_WITH_DETAIL,
            MetaCommand::Options(_) => TAG_META_OPTIONS,
            MetaCommand::Import(command) => tag_of_import(command),
            MetaCommand::Route(command) => match &**command {
                RouteCommand::Create { .. } | RouteCommand::Update { .. } => TAG_META_ROUTE,
            },
        }
    }
}

fn tag_of_import(command: &ImportCommand) -> u8 {
    match *command {
        ImportCommand::Begin { id, .. } if id.partitioner() != Partitioner::default() => TAG_META_OPTIONS,
        ImportCommand::Change(_, ImportChange::KafkaSettings(_)) => TAG_META_OPTIONS,
        ImportCommand::Change(_, ImportChange::Controls(..)) => TAG_META_CONTROLS,
        ImportCommand::Change(_, ImportChange::DeduplicationWindow(_)) => TAG_META_WINDOW,
        ImportCommand::Change(
            _,
            ImportChange::Settings(..) | ImportChange::Owners(..) | ImportChange::LeaderEpochBase(_),
        ) => TAG_META_SETTINGS,
        ImportCommand::Change(_, ImportChange::Cleanup(..)) => TAG_META_CLEANUP,
        ImportCommand::Change(_, ImportChange::ControlsWithUnseenSecret(..)) => TAG_META_PUSH_SECRETS,
        ImportCommand::Change(_, ImportChange::ShareGroup(..) | ImportChange::ShareSettings(..)) => {
            TAG_META_SHARE_GROUP
        }
        ImportCommand::Change(_, ImportChange::Schedules(ref changes))
            if changes.iter().any(|(_, new)| new.as_ref().is_some_and(Schedule::has_start)) =>
        {
            TAG_META_SCHEDULE_TIMES
        }
        ImportCommand::Change(_, ImportChange::Schedules(_)) => TAG_META_SCHEDULE,
        ImportCommand::FinishPaused(..) => TAG_META_FINISH_PAUSED,
        _ => TAG_META_IMPORT,
    }
}
