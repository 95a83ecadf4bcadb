//! Feature levels: which release introduced a command, and which commands a cluster may write.
//!
//! Every node reports the highest level that it supports ([`FEATURE_LEVEL`]). The cluster's level is the minimum of
//! these, and never decreases. A command above it is not proposed, because an older replica could not apply it. A
//! replica that finds an unknown command in its log stops, because skipping it would make its state diverge.

/// The highest feature level that this build supports. Levels 1 to 6 are released: new commands and formats take
/// level 7.
pub const FEATURE_LEVEL: u32 = 7;

/// The lowest feature level at which this build serves clients, or works with another node. It is that of 0.5.0. A
/// cluster with older data is raised to this level first.
pub const OLDEST_LEVEL: u32 = 6;

/// The feature level of the commands that register nodes and bootstrap a cluster, which may always be proposed.
pub const FIRST_LEVEL: u32 = 1;

/// Whether an older version has left a cluster of this feature level below [`OLDEST_LEVEL`]. A cluster without nodes
/// has the level 0.
pub(crate) fn needs_raise(level: u32) -> bool {
    (FIRST_LEVEL..OLDEST_LEVEL).contains(&level)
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
    Append = 1 since 1;
    /// Offset, `u64` little-endian.
    TrimTo = 2 since 1;
    /// No body.
    CloseSegment = 3 since 1;
    /// Subscription and offset, `u64` little-endian each.
    BeginSubscription = 4 since 1;
    /// Subscription, `u64` little-endian.
    EndSubscription = 5 since 1;
    /// A settlement in the first version of its encoding.
    Settle = 6 since 1;
    /// Subscription `u64` and number `u64`, little-endian.
    DeadLettersSent = 7 since 1;
    /// Subscription, request and offset, `u64` little-endian each.
    Seek = 8 since 1;
    /// Time in ms, `u64` little-endian.
    Release = 9 since 1;
    /// Ranges of offsets in the first version of their encoding.
    Delete = 10 since 1;
    /// Subscription, request and snapshot in the first version of their encoding.
    Restore = 11 since 1;
    /// As [`Tag::BeginSubscription`], but messages that retention removed after the start offset count as lost.
    BeginSubscriptionCounting = 12 since 2;
    /// A transaction in the first version of its encoding.
    Transact = 13 since 2;
    /// Numbers of outbox entries in the first version of their encoding.
    OutboxEntriesSent = 14 since 2;
    /// A group commit in the first version of its encoding.
    GroupCommit = 15 since 2;
    /// Time in ms and first epoch, `u64` little-endian each, then the record batch as it is.
    AppendOutboxBatch = 16 since 2;
    /// A group commit, followed by the streams that must be unchanged.
    ConditionalCommit = 17 since 2;
    /// A settlement, followed by delivery times for message traces.
    SettleNoted = 18 since 2;
    /// Time of the import, offset, time of the first append and of the last release, `u64` little-endian each, then the
    /// record batch.
    ImportBatch = 19 since 2;
    /// An import step other than a batch, in the first version of its encoding.
    ImportStep = 20 since 2;
    /// Time in ms and the caller's scope, `u64` little-endian each, then the record batch as it is.
    AppendScoped = 28 since 3;
    /// A group commit, followed by the optional streams that must be unchanged, and the deduplication window in ms.
    WindowedCommit = 29 since 3;
    /// A change of a subscription's counters, in the first version of its encoding.
    Account = 32 since 3;
    /// A transaction, followed by a route's copies and failed messages.
    TransactRoute = 33 since 3;
    /// Time in ms, `u64` little-endian, the merged client batches' producer stamps, then one batch with their records.
    AppendMerged = 34 since 3;
    /// Another partition command, in which a batch has version 2 or is followed by a list of publishers.
    WithPublishers = 35 since 3;
    /// Dead-lettered messages to deliver again, in the first version of their encoding.
    Redrive = 37 since 3;
    /// A group commit, followed by its optional streams, its optional deduplication window, and its outputs.
    CommitWithOutputs = 41 since 3;
    /// Time in ms and the caller's scope, `u64` little-endian each, then a record batch of version 2.
    AppendKafka = 44 since 3;
    /// As [`Tag::AppendKafka`]. Before the batch come a length, `u16` little-endian, and the batch's transaction.
    AppendKafkaInTransaction = 45 since 3;
    /// The end of a Kafka transaction, in the first version of its encoding.
    EndKafkaTransaction = 55 since 3;
    /// Commands for consumer groups and transactional ids, in the first version of their encoding.
    Coordinate = 49 since 3;
    /// An import step about gaps, blocks or removed messages, encoded like [`Tag::ImportStep`].
    ImportGapStep = 56 since 4;
    /// A step of a rewrite, or a trim of settled messages, in the first version of its encoding.
    Cleanup = 57 since 4;
    /// Messages that the filters of several subscriptions don't match, in the first version of their encoding.
    SkipUnmatched = 58 since 4;
    /// Time and idle period in ms, in the first version of their encoding.
    ExpireProducers = 59 since 4;
    /// As [`Tag::Coordinate`], with a command that names the limit of transactional ids.
    CoordinateWithLimit = 60 since 4;
    /// A change of a queue's record of which messages are handled, encoded like [`Tag::Cleanup`].
    Jobs = 61 since 5;
    /// The start of a subscription in a partition that records handled messages, in the first version of its encoding.
    BeginRecorded = 62 since 5;
    /// Imported positions with the handled messages, encoded like [`Tag::ImportStep`].
    ImportJobs = 63 since 5;
    /// A step of a partial compaction, or of a rewrite that replaces a copied log by its source's records. It is
    /// encoded like [`Tag::Cleanup`].
    RewriteKind = 64 since 5;
    /// The command from which on a partition tracks the log entries that hold outbox entries or half messages. It is
    /// encoded like [`Tag::Cleanup`].
    TrackStaged = 65 since 5;
    /// A settlement whose dead, expired and cancelled messages are recorded, encoded like [`Tag::Account`].
    AccountOutcomes = 66 since 5;
    /// Occurrences of schedules with their progress, in the first version of their encoding.
    Schedules = 67 since 5;
    /// A deletion that the partition remembers after a trim, encoded like [`Tag::Delete`].
    DeleteTracked = 68 since 5;
    /// A step about how the delivery of messages has ended, or a trim that no later subscription counts as a loss. It
    /// is encoded like [`Tag::Cleanup`].
    Ends = 69 since 6;
    /// As [`Tag::Schedules`], followed by the details of the progress.
    SchedulesWithDetails = 75 since 6;
    /// Imported positions with the details of the schedules' progress, encoded like [`Tag::ImportStep`].
    ImportScheduleDetails = 76 since 6;
    /// As [`Tag::Restore`], followed by the messages that the subscription skips.
    RestoreWithSkips = 77 since 6;
    /// A seek that keeps the older messages that are owed, in the first version of its encoding.
    Rewind = 78 since 7;
    /// Dead letters, encoded like [`Tag::AppendOutboxBatch`].
    AppendLetters = 79 since 7;
    /// A metadata command in the third version of its encoding. Its predecessors, 128 and 129, were never released.
    Meta = 130 since 1;
    /// A metadata command that sets the cluster id, encoded like [`Tag::Meta`].
    MetaClusterId = 131 since 2;
    /// A metadata command about the access mode, keys, grants or certificates, encoded like [`Tag::Meta`].
    MetaAccess = 132 since 2;
    /// A metadata command with its caller, encoded like [`Tag::Meta`]. The third byte is the tag of the inner command.
    MetaAudited = 133 since 2;
    /// A metadata command about a route, encoded like [`Tag::Meta`].
    MetaRoute = 134 since 2;
    /// A metadata command that creates a keyed topic, encoded like [`Tag::Meta`].
    MetaKeyed = 135 since 2;
    /// A metadata command that changes the catalog, encoded like [`Tag::Meta`].
    MetaCatalog = 136 since 2;
    /// A metadata command about an import, encoded like [`Tag::Meta`].
    MetaImport = 137 since 2;
    /// As [`Tag::MetaAudited`], followed by the caller's identities.
    MetaAttributed = 138 since 3;
    /// A metadata command that sets a quota on the number of resources, encoded like [`Tag::Meta`].
    MetaCountQuota = 139 since 3;
    /// A metadata command that sets a topic's deduplication window, encoded like [`Tag::Meta`].
    MetaWindow = 150 since 3;
    /// A metadata command that pauses a subscription, or sets its circuit breaker or push, encoded like [`Tag::Meta`].
    MetaControls = 151 since 3;
    /// A metadata command that sets a topic's partitioner or Kafka settings, encoded like [`Tag::Meta`].
    MetaOptions = 152 since 3;
    /// A metadata command with an extended topic name or pattern, encoded like [`Tag::Meta`].
    MetaExtendedName = 153 since 3;
    /// A metadata command that sets a node's address for Kafka clients, encoded like [`Tag::Meta`].
    MetaKafkaAddress = 156 since 3;
    /// A metadata command that skips ids and map versions, encoded like [`Tag::Meta`].
    MetaSkipIds = 160 since 4;
    /// A metadata command with numbered settings or imported owners, encoded like [`Tag::Meta`].
    MetaSettings = 161 since 4;
    /// A metadata command about queues, compaction or erasure, encoded like [`Tag::Meta`].
    MetaCleanup = 162 since 4;
    /// A metadata command with an operator's move of a replica, or with the steps that the sagas of a message bus have
    /// used. It is encoded like [`Tag::Meta`].
    MetaHint = 163 since 4;
    /// A metadata command that sets a password, encoded like [`Tag::Meta`].
    MetaPassword = 164 since 4;
    /// A metadata command about push secrets in backups and mirrors, encoded like [`Tag::Meta`].
    MetaPushSecrets = 165 since 5;
    /// A change of the catalog with the detail of its audit event, encoded like [`Tag::Meta`].
    MetaCatalogWithDetail = 166 since 5;
    /// A metadata command about unhandled jobs, or with a setting of feature level 5, encoded like [`Tag::Meta`].
    MetaJobs = 167 since 5;
    /// The request for an erasure with its id, encoded like [`Tag::Meta`].
    MetaEraseOnce = 168 since 5;
    /// A metadata command about a share group, encoded like [`Tag::Meta`].
    MetaShareGroup = 169 since 5;
    /// A metadata command that places new partitions, encoded like [`Tag::Meta`].
    MetaAssigned = 170 since 5;
    /// A metadata command about schedules, encoded like [`Tag::Meta`].
    MetaSchedule = 171 since 5;
    /// A metadata command with the start of an interval or the time of a pause, encoded like [`Tag::Meta`].
    MetaScheduleTimes = 175 since 6;
    /// The end of an import that pauses the topic's schedules and push subscriptions, encoded like [`Tag::Meta`].
    MetaFinishPaused = 176 since 6;
    /// A metadata command that grants or revokes the role `viewer` or `member`, encoded like [`Tag::Meta`].
    MetaRole = 180 since 7;
    /// A metadata command that sets the further names of a node's certificate, encoded like [`Tag::Meta`].
    MetaTlsNames = 181 since 7;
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
