//! Feature levels: which release introduced a command, and which commands a cluster may write.
//!
//! Every node reports the highest level that it supports ([`FEATURE_LEVEL`]). The cluster's level is the minimum of
//! these, and never decreases. A command above it is not proposed, because an older replica could not apply it. A
//! replica that finds an unknown command in its log stops, because skipping it would make its state diverge.

/// The highest feature level that this build supports. Levels 1 to 5 are released: new commands and formats take
/// level 6.
pub const FEATURE_LEVEL: u32 = 6;

/// The feature level of the first release.
pub const FIRST_LEVEL: u32 = 1;

/// From this feature level on, a cluster has an id, which its topic ids contain.
pub const CLUSTER_ID_LEVEL: u32 = 2;

/// From this feature level on, a cluster can require API keys.
pub const ACCESS_LEVEL: u32 = 2;

/// From this feature level on, a new subscription counts messages as lost that retention removed after its start
/// offset.
pub const REMOVED_COUNTED_LEVEL: u32 = 2;

/// From this feature level on, a partition can be the primary partition of transactions.
pub const TRANSACTIONS_LEVEL: u32 = 2;

/// From this feature level on, a subscription can be a route, which forwards messages to other topics.
pub const ROUTES_LEVEL: u32 = 2;

/// From this feature level on, a topic can be keyed: it indexes its messages by ordering key.
pub const STREAMS_LEVEL: u32 = 2;

/// From this feature level on, the metadata has a catalog, and leaders serve Pub/Sub subscribers.
pub const CATALOG_LEVEL: u32 = 2;

/// From this feature level on, a settlement records when its messages were delivered.
pub const TRACE_LEVEL: u32 = 2;

/// From this feature level on, topics can be exported and imported.
pub const IMPORT_LEVEL: u32 = 2;

/// From this feature level on, quotas can limit resource counts, client-chosen ids are tracked per caller, and
/// subscriptions have *owners*: the callers with whose permissions they read and publish.
pub const OWNERS_LEVEL: u32 = 3;

/// From this feature level on, subscriptions count filtered and failed messages, and routes can send large copies.
pub const EXCLUSIONS_LEVEL: u32 = 3;

/// From this feature level on, filters and routes may use `exists` and `all`.
pub const LOOPS_LEVEL: u32 = 3;

/// From this feature level on, Protocol Buffers schemas may import the well-known types.
pub const SCHEMA_IMPORTS_LEVEL: u32 = 3;

/// From this feature level on, a deduplication id counts per ordering key, and a topic can set the window.
pub const DEDUPLICATION_WINDOW_LEVEL: u32 = 3;

/// From this feature level on, partition leaders time how long a worker holds a saga's step, and enforce the deadlines
/// of sagas.
pub const SAGAS_LEVEL: u32 = 3;

/// From this feature level on, messages name their publisher, and batches of several producers can share a log entry.
pub const PUBLISHERS_LEVEL: u32 = 3;

/// From this feature level on, subscriptions can be paused, have a circuit breaker, push, and redrive dead letters.
pub const CONTROLS_LEVEL: u32 = 3;

/// From this feature level on, a message can have a blob, which is a payload stored outside the log. A dead letter then
/// keeps the attributes that name its message's blob.
pub const BLOBS_LEVEL: u32 = 3;

/// From this feature level on, a group commit records which messages each of its transactions has published.
pub const OUTPUTS_LEVEL: u32 = 3;

/// From this feature level on, topics can have Kafka's names, settings and partitioner, and patterns can end in `-*`.
pub const TOPIC_OPTIONS_LEVEL: u32 = 3;

/// The level of Kafka's protocol: its batches, consumer groups and transactions.
pub const KAFKA_LEVEL: u32 = 3;

/// From this feature level on, a cluster that was restored from snapshots skips the ids that it may have used before.
pub const SKIP_IDS_LEVEL: u32 = 4;

/// From this feature level on, subscriptions have rate limits, and routes can skip unhealthy destinations.
pub const SETTINGS_LEVEL: u32 = 4;

/// From this feature level on, a log can have gaps: offsets that never get a record. A restore or a mirror can then
/// also copy the owners of subscriptions, and the offset before which a Kafka client has removed all of a partition's
/// records with `DeleteRecords`.
pub const GAPS_LEVEL: u32 = 4;

/// From this feature level on, blobs (payloads that are stored outside the log) can be imported and encrypted, and the
/// nodes check that they all use the same store for blobs.
pub const BLOB_COPIES_LEVEL: u32 = 4;

/// From this feature level on, topics can be queues or key-value stores, and logs are compacted and erased.
pub const CLEANUP_LEVEL: u32 = 4;

/// From this feature level on, older messages can move to object storage.
pub const TIER_LEVEL: u32 = 4;

/// From this feature level on, one log entry skips the unmatched messages of several subscriptions, and idle producers
/// expire.
pub const UPKEEP_LEVEL: u32 = 4;

/// From this feature level on, the cluster map records the partitions that an operator has moved, so that the balancer
/// leaves them alone. It also records which steps the sagas of a message bus have used, so that the subscription for a
/// new step needn't read the older sagas.
pub const HINTS_LEVEL: u32 = 4;

/// From this feature level on, topics can enforce a schema on all publishers, and schemas can be JSON Schemas.
pub const SCHEMAS_LEVEL: u32 = 4;

/// From this feature level on, keys can have passwords for SCRAM.
pub const PASSWORDS_LEVEL: u32 = 4;

/// From this feature level on, the limit on the number of transactional ids is a setting, and a topic can apply Kafka's
/// limits on batch size and timestamps (`record.limits`). In a topic with Kafka's partitioner, a routed message or a
/// dead letter also goes to the partition that a Kafka producer would choose for its key.
pub const KAFKA_LIMITS_LEVEL: u32 = 4;

/// From this feature level on, the cluster map and its checkpoint end with a list of tagged parts.
pub const PARTS_LEVEL: u32 = 5;

/// From this feature level on, the metadata that is exported for a backup or a mirror has a subscription's *push
/// secrets* (its signing key, and the query of its URL) only if the caller may change that subscription. A cluster that
/// is upgraded past this level in one step keeps exporting them to all, until an operator restricts them.
pub const PUSH_SECRETS_HIDDEN_LEVEL: u32 = 4;

/// From this feature level on, the metadata records whether exports still give push secrets to all callers. It also
/// records the mirrored subscriptions whose source hides its push secret from the mirror.
pub const PUSH_SECRETS_LEVEL: u32 = 5;

/// From this feature level on, the audit event of a schema says what has changed.
pub const AUDIT_DETAIL_LEVEL: u32 = 5;

/// From this feature level on, queues record which messages were handled, and free the space of unneeded messages after
/// one that is still needed. The dispatcher also decides what follows a failed attempt of a saga's step.
pub const JOBS_LEVEL: u32 = 5;

/// From this feature level on, a mirror can replace the log of its copy, a compaction can leave out the newest records,
/// and a partition tracks the messages that it holds for other partitions: those of transactions and routes, and half
/// messages.
pub const REWRITE_KINDS_LEVEL: u32 = 5;

/// From this feature level on, a partition remembers which messages were deleted, even after retention has trimmed
/// them.
pub const TRIMMED_DELETIONS_LEVEL: u32 = 5;

/// From this feature level on, a key-value store is listed in the order of its index, and the token of a watch
/// identifies the log that it belongs to.
pub const STORE_TOKENS_LEVEL: u32 = 5;

/// From this feature level on, a caller may use only its share of the metadata's limits. Revoking a grant also ends the
/// access that snapshots and schema bindings got through that grant.
pub const SHARES_LEVEL: u32 = 5;

/// The feature level of Protobuf files with several messages, options or imports, of lookaround in JSON Schema, and of
/// a schema's choice of compatibility.
pub const SCHEMA_FILES_LEVEL: u32 = 5;

/// From this feature level on, a Protobuf definition may import a file named `schema.proto`, and a JSON Schema may name
/// Snowplow's meta-schema.
pub const SCHEMA_NAMES_LEVEL: u32 = 6;

/// From this feature level on, a new object store for blobs or for the tier is used at the path that other tools derive
/// from the store's configured location. Below this level, it is used at the path at which versions before 0.4.0 look
/// for it.
pub const LOCATIONS_LEVEL: u32 = 5;

/// From this feature level on, Kafka's clients can use share groups.
pub const SHARE_GROUPS_LEVEL: u32 = 5;

/// From this feature level on, an operator can name the nodes of new partitions.
pub const ASSIGNMENTS_LEVEL: u32 = 5;

/// From this feature level on, a new topic's leader epochs are above those of earlier topics. This needs a level,
/// because all nodes must report the same epochs to Kafka's clients.
pub const EPOCH_BASES_LEVEL: u32 = 5;

/// From this feature level on, a cluster has schedules.
pub const SCHEDULES_LEVEL: u32 = 5;

/// From this feature level on, an interval can have a start, and the progress of a schedule has
/// [details](crate::partition::schedules::ProgressDetails).
pub const SCHEDULE_DETAILS_LEVEL: u32 = 6;

/// From this feature level on, a restore or a promotion can open a topic with its schedules and pushes paused.
pub const FINISH_PAUSED_LEVEL: u32 = 6;

/// From this feature level on, messages can be cancelled, and a subscription records which have died or expired.
pub const OUTCOMES_LEVEL: u32 = 5;

/// From this feature level on, cancelling a move lets the balancer move the partition again.
pub const UNPINNING_LEVEL: u32 = 5;

/// From this feature level on, a topic records since when it has had its number of partitions.
pub const PARTITIONS_TIME_LEVEL: u32 = 5;

/// From this feature level on, a subscription records for which settled messages the outcome is unknown. Deleting a
/// subscription also marks the jobs of a queue that it leaves unfinished as abandoned, and a new subscription doesn't
/// count the settled messages as lost that were freed during its creation.
pub const ENDS_LEVEL: u32 = 6;

/// From this feature level on, replicas repeat the recent losses of filtered subscriptions to each other. An older node
/// would take each repetition for a new loss.
pub const REPEATED_LOSSES_LEVEL: u32 = 6;

/// From this feature level on, a topic can get more partitions while the cluster is at its limit of topics.
pub const GROWTH_AT_TOPIC_LIMIT_LEVEL: u32 = 6;

/// From this feature level on, a subscription's snapshot lists the messages that the subscription skips, and a seek to
/// the snapshot skips them again. The seek also restores the settled positions of delayed messages that aren't due yet.
pub const SNAPSHOT_SKIPS_LEVEL: u32 = 6;

/// From this feature level on, the page token of a redrive has the ends of all partitions of the dead-letter topic.
pub const REDRIVE_ENDS_LEVEL: u32 = 6;

/// From this feature level on, when the Pub/Sub API deletes or detaches a subscription, the change of its document
/// shares the map version of the deletion. A node can then see that no change of the filter came between its previous
/// map and the deletion.
pub const SINGLE_VERSION_DELETION_LEVEL: u32 = 6;

/// The version byte of a checkpoint or cluster map, and the feature level needed to read that format.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Format {
    pub(crate) version: u8,
    pub(crate) since: u32,
}

/// Declares the first byte of each command, and the feature level that introduced it. Bytes are never reused.
macro_rules! tags {
    ($($(#[$doc:meta])* $name:ident = $byte:literal since $level:expr;)*) => {
        /// The first byte of a command.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub(crate) enum Tag {
            $($(#[$doc])* $name = $byte,)*
        }

        impl Tag {
            fn read(byte: u8) -> Option<Tag> {
                match byte {
                    $($byte => Some(Tag::$name),)*
                    _ => None,
                }
            }

            fn level(self) -> u32 {
                match self {
                    $(Tag::$name => $level,)*
                }
            }
        }
    };
}

tags! {
    /// Time in ms, `u64` little-endian, then the record batch as it is.
    Append = 1 since FIRST_LEVEL;
    /// Offset, `u64` little-endian.
    TrimTo = 2 since FIRST_LEVEL;
    /// No body.
    CloseSegment = 3 since FIRST_LEVEL;
    /// Subscription and offset, `u64` little-endian each.
    BeginSubscription = 4 since FIRST_LEVEL;
    /// Subscription, `u64` little-endian.
    EndSubscription = 5 since FIRST_LEVEL;
    /// A settlement in the first version of its encoding.
    Settle = 6 since FIRST_LEVEL;
    /// Subscription `u64` and number `u64`, little-endian.
    DeadLettersSent = 7 since FIRST_LEVEL;
    /// Subscription, request and offset, `u64` little-endian each.
    Seek = 8 since FIRST_LEVEL;
    /// Time in ms, `u64` little-endian.
    Release = 9 since FIRST_LEVEL;
    /// Ranges of offsets in the first version of their encoding.
    Delete = 10 since FIRST_LEVEL;
    /// Subscription, request and snapshot in the first version of their encoding.
    Restore = 11 since FIRST_LEVEL;
    /// As [`Tag::BeginSubscription`], but messages that retention removed after the start offset count as lost.
    BeginSubscriptionCounting = 12 since REMOVED_COUNTED_LEVEL;
    /// A transaction in the first version of its encoding.
    Transact = 13 since TRANSACTIONS_LEVEL;
    /// Numbers of outbox entries in the first version of their encoding.
    OutboxEntriesSent = 14 since TRANSACTIONS_LEVEL;
    /// A group commit in the first version of its encoding.
    GroupCommit = 15 since TRANSACTIONS_LEVEL;
    /// Time in ms and first epoch, `u64` little-endian each, then the record batch as it is.
    AppendOutboxBatch = 16 since TRANSACTIONS_LEVEL;
    /// A group commit, followed by the streams that must be unchanged.
    ConditionalCommit = 17 since STREAMS_LEVEL;
    /// A settlement, followed by delivery times for message traces.
    SettleNoted = 18 since TRACE_LEVEL;
    /// Time of the import, offset, time of the first append and of the last release, `u64` little-endian each, then the
    /// record batch.
    ImportBatch = 19 since IMPORT_LEVEL;
    /// An import step other than a batch, in the first version of its encoding.
    ImportStep = 20 since IMPORT_LEVEL;
    /// Time in ms and the caller's scope, `u64` little-endian each, then the record batch as it is.
    AppendScoped = 28 since OWNERS_LEVEL;
    /// A group commit, followed by the optional streams that must be unchanged, and the deduplication window in ms.
    WindowedCommit = 29 since DEDUPLICATION_WINDOW_LEVEL;
    /// A change of a subscription's counters, in the first version of its encoding.
    Account = 32 since EXCLUSIONS_LEVEL;
    /// A transaction, followed by a route's copies and failed messages.
    TransactRoute = 33 since EXCLUSIONS_LEVEL;
    /// Time in ms, `u64` little-endian, the merged client batches' producer stamps, then one batch with their records.
    AppendMerged = 34 since PUBLISHERS_LEVEL;
    /// Another partition command, in which a batch has version 2 or is followed by a list of publishers.
    WithPublishers = 35 since PUBLISHERS_LEVEL;
    /// Dead-lettered messages to deliver again, in the first version of their encoding.
    Redrive = 37 since CONTROLS_LEVEL;
    /// A group commit, followed by its optional streams, its optional deduplication window, and its outputs.
    CommitWithOutputs = 41 since OUTPUTS_LEVEL;
    /// Time in ms and the caller's scope, `u64` little-endian each, then a record batch of version 2.
    AppendKafka = 44 since KAFKA_LEVEL;
    /// As [`Tag::AppendKafka`]. Before the batch come a length, `u16` little-endian, and the batch's transaction.
    AppendKafkaInTransaction = 45 since KAFKA_LEVEL;
    /// The end of a Kafka transaction, in the first version of its encoding.
    EndKafkaTransaction = 55 since KAFKA_LEVEL;
    /// Commands for consumer groups and transactional ids, in the first version of their encoding.
    Coordinate = 49 since KAFKA_LEVEL;
    /// An import step about gaps, blocks or removed messages, encoded like [`Tag::ImportStep`].
    ImportGapStep = 56 since GAPS_LEVEL;
    /// A step of a rewrite, or a trim of settled messages, in the first version of its encoding.
    Cleanup = 57 since CLEANUP_LEVEL;
    /// Messages that the filters of several subscriptions don't match, in the first version of their encoding.
    SkipUnmatched = 58 since UPKEEP_LEVEL;
    /// Time and idle period in ms, in the first version of their encoding.
    ExpireProducers = 59 since UPKEEP_LEVEL;
    /// As [`Tag::Coordinate`], with a command that names the limit of transactional ids.
    CoordinateWithLimit = 60 since KAFKA_LIMITS_LEVEL;
    /// A change of a queue's record of which messages are handled, encoded like [`Tag::Cleanup`].
    Jobs = 61 since JOBS_LEVEL;
    /// The start of a subscription in a partition that records handled messages, in the first version of its encoding.
    BeginRecorded = 62 since JOBS_LEVEL;
    /// Imported positions with the handled messages, encoded like [`Tag::ImportStep`].
    ImportJobs = 63 since JOBS_LEVEL;
    /// A step of a partial compaction, or of a rewrite that replaces a copied log by its source's records. It is
    /// encoded like [`Tag::Cleanup`].
    RewriteKind = 64 since REWRITE_KINDS_LEVEL;
    /// The command from which on a partition tracks the log entries that hold outbox entries or half messages. It is
    /// encoded like [`Tag::Cleanup`].
    TrackStaged = 65 since REWRITE_KINDS_LEVEL;
    /// A settlement whose dead, expired and cancelled messages are recorded, encoded like [`Tag::Account`].
    AccountOutcomes = 66 since OUTCOMES_LEVEL;
    /// Occurrences of schedules with their progress, in the first version of their encoding.
    Schedules = 67 since SCHEDULES_LEVEL;
    /// A deletion that the partition remembers after a trim, encoded like [`Tag::Delete`].
    DeleteTracked = 68 since TRIMMED_DELETIONS_LEVEL;
    /// A step about how the delivery of messages has ended, or a trim that no later subscription counts as a loss. It
    /// is encoded like [`Tag::Cleanup`].
    Ends = 69 since ENDS_LEVEL;
    /// As [`Tag::Schedules`], followed by the details of the progress.
    SchedulesWithDetails = 75 since SCHEDULE_DETAILS_LEVEL;
    /// Imported positions with the details of the schedules' progress, encoded like [`Tag::ImportStep`].
    ImportScheduleDetails = 76 since SCHEDULE_DETAILS_LEVEL;
    /// As [`Tag::Restore`], followed by the messages that the subscription skips.
    RestoreWithSkips = 77 since SNAPSHOT_SKIPS_LEVEL;
    /// A metadata command in the third version of its encoding. Its predecessors, 128 and 129, were never released.
    Meta = 130 since FIRST_LEVEL;
    /// A metadata command that sets the cluster id, encoded like [`Tag::Meta`].
    MetaClusterId = 131 since CLUSTER_ID_LEVEL;
    /// A metadata command about the access mode, keys, grants or certificates, encoded like [`Tag::Meta`].
    MetaAccess = 132 since ACCESS_LEVEL;
    /// A metadata command with its caller, encoded like [`Tag::Meta`]. The third byte is the tag of the inner command.
    MetaAudited = 133 since ACCESS_LEVEL;
    /// A metadata command about a route, encoded like [`Tag::Meta`].
    MetaRoute = 134 since ROUTES_LEVEL;
    /// A metadata command that creates a keyed topic, encoded like [`Tag::Meta`].
    MetaKeyed = 135 since STREAMS_LEVEL;
    /// A metadata command that changes the catalog, encoded like [`Tag::Meta`].
    MetaCatalog = 136 since CATALOG_LEVEL;
    /// A metadata command about an import, encoded like [`Tag::Meta`].
    MetaImport = 137 since IMPORT_LEVEL;
    /// As [`Tag::MetaAudited`], followed by the caller's identities.
    MetaAttributed = 138 since OWNERS_LEVEL;
    /// A metadata command that sets a quota on the number of resources, encoded like [`Tag::Meta`].
    MetaCountQuota = 139 since OWNERS_LEVEL;
    /// A metadata command that sets a topic's deduplication window, encoded like [`Tag::Meta`].
    MetaWindow = 150 since DEDUPLICATION_WINDOW_LEVEL;
    /// A metadata command that pauses a subscription, or sets its circuit breaker or push, encoded like [`Tag::Meta`].
    MetaControls = 151 since CONTROLS_LEVEL;
    /// A metadata command that sets a topic's partitioner or Kafka settings, encoded like [`Tag::Meta`].
    MetaOptions = 152 since TOPIC_OPTIONS_LEVEL;
    /// A metadata command with an extended topic name or pattern, encoded like [`Tag::Meta`].
    MetaExtendedName = 153 since TOPIC_OPTIONS_LEVEL;
    /// A metadata command that sets a node's address for Kafka clients, encoded like [`Tag::Meta`].
    MetaKafkaAddress = 156 since KAFKA_LEVEL;
    /// A metadata command that skips ids and map versions, encoded like [`Tag::Meta`].
    MetaSkipIds = 160 since SKIP_IDS_LEVEL;
    /// A metadata command with numbered settings or imported owners, encoded like [`Tag::Meta`].
    MetaSettings = 161 since SETTINGS_LEVEL;
    /// A metadata command about queues, compaction or erasure, encoded like [`Tag::Meta`].
    MetaCleanup = 162 since CLEANUP_LEVEL;
    /// A metadata command with an operator's move of a replica, or with the steps that the sagas of a message bus have
    /// used. It is encoded like [`Tag::Meta`].
    MetaHint = 163 since HINTS_LEVEL;
    /// A metadata command that sets a password, encoded like [`Tag::Meta`].
    MetaPassword = 164 since PASSWORDS_LEVEL;
    /// A metadata command about push secrets in backups and mirrors, encoded like [`Tag::Meta`].
    MetaPushSecrets = 165 since PUSH_SECRETS_LEVEL;
    /// A change of the catalog with the detail of its audit event, encoded like [`Tag::Meta`].
    MetaCatalogWithDetail = 166 since AUDIT_DETAIL_LEVEL;
    /// A metadata command about unhandled jobs, or with a setting of feature level 5, encoded like [`Tag::Meta`].
    MetaJobs = 167 since JOBS_LEVEL;
    /// The request for an erasure with its id, encoded like [`Tag::Meta`].
    MetaEraseOnce = 168 since REWRITE_KINDS_LEVEL;
    /// A metadata command about a share group, encoded like [`Tag::Meta`].
    MetaShareGroup = 169 since SHARE_GROUPS_LEVEL;
    /// A metadata command that places new partitions, encoded like [`Tag::Meta`].
    MetaAssigned = 170 since ASSIGNMENTS_LEVEL;
    /// A metadata command about schedules, encoded like [`Tag::Meta`].
    MetaSchedule = 171 since SCHEDULES_LEVEL;
    /// A metadata command with the start of an interval or the time of a pause, encoded like [`Tag::Meta`].
    MetaScheduleTimes = 175 since SCHEDULE_DETAILS_LEVEL;
    /// The end of an import that pauses the topic's schedules and push subscriptions, encoded like [`Tag::Meta`].
    MetaFinishPaused = 176 since FINISH_PAUSED_LEVEL;
}

/// The feature level that an encoded command requires. `u32::MAX` if this build doesn't know the command.
pub fn command_level(command: &[u8]) -> u32 {
    // An empty command has feature level 0. The state machine rejects it.
    let level = |tag: Option<&u8>| tag.map_or(0, |&tag| Tag::read(tag).map_or(u32::MAX, Tag::level));
    match command {
        [tag, _, asked, ..] if *tag == Tag::MetaAudited as u8 || *tag == Tag::MetaAttributed as u8 => {
            level(Some(tag)).max(level(Some(asked)))
        }
        [tag, inner, ..] if *tag == Tag::WithPublishers as u8 => level(Some(tag)).max(level(Some(inner))),
        _ => level(command.first()),
    }
}

#[cfg(test)]
mod tests {
    use super::{FEATURE_LEVEL, FIRST_LEVEL, command_level};

    #[test]
    fn a_command_requires_the_feature_level_that_introduced_it() {
        assert_eq!(command_level(&[1, 0, 0]), FIRST_LEVEL);
        assert_eq!(command_level(&[130]), FIRST_LEVEL);
        assert_eq!(command_level(&[12]), 2);
        assert_eq!(command_level(&[131]), 2);
        assert_eq!(command_level(&[132]), 2);
        assert_eq!(command_level(&[133, 11, 130]), 2);
        assert_eq!([[28, 0, 0], [138, 18, 130], [133, 11, 139]].map(|command| command_level(&command)), [3; 3]);
        assert_eq!(command_level(&[138, 18, 255]), u32::MAX);
        assert_eq!(command_level(&[133, 11, 255]), u32::MAX, "what was asked for counts, too");
    }

    #[test]
    fn an_unknown_command_tag_requires_an_unsupported_feature_level() {
        for tag in [0, 100, 127, 128, 129, 200, 255] {
            assert!(command_level(&[tag]) > FEATURE_LEVEL, "tag {tag}");
        }
    }
}
