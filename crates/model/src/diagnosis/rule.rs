//! [`Rule`]: the one list of what `quorate diagnose`, the console and the alerts report.

/// How much a finding matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Messages are refused, stopped or at risk.
    Critical,
    /// Any other fault.
    Warning,
    /// It needs attention, but is no fault.
    Notice,
}

/// The description of a [`Rule`].
#[derive(Clone, Copy, Debug)]
pub struct RuleInfo {
    /// The rule's name in the API.
    pub kind: &'static str,
    /// The severity of its findings.
    pub severity: Severity,
    /// The alert in `alerts.yml` that fires if the finding lasts.
    pub alert: Option<&'static str>,
    /// One sentence for the manual.
    pub meaning: &'static str,
}

macro_rules! rules {
    ($(#[doc = $meaning:literal] $name:ident = $kind:literal, $severity:ident, $alert:expr;)*) => {
        /// A kind of finding.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Rule {
            $(#[doc = $meaning] $name,)*
        }

        impl Rule {
            /// All rules.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The rule's description.
            #[must_use]
            pub fn info(self) -> RuleInfo {
                let (kind, severity, alert, meaning) = match self {
                    $(Self::$name => ($kind, Severity::$severity, $alert, $meaning),)*
                };
                RuleInfo { kind, severity, alert, meaning: meaning.trim() }
            }
        }
    };
}

rules! {
    /// A partition or the metadata has no leader.
    NoLeader = "no_leader", Critical, Some("QuorateNoQuorum");
    /// A node doesn't answer.
    NodeDown = "node_down", Critical, Some("QuorateNodeDown");
    /// A disk is nearly full.
    DiskFull = "disk_full", Critical, Some("QuorateDiskFull");
    /// A disk is forecast to be full soon.
    DiskFilling = "disk_filling", Warning, Some("QuorateDiskFull");
    /// A disk hangs, or is far slower than the others.
    DiskStalled = "disk_stalled", Critical, Some("QuorateDiskStalled");
    /// Clients would refuse a node's certificate, or its new files can't be used.
    CertificateProblem = "certificate_problem", Critical, Some("QuorateCertificateProblem");
    /// A node's certificate expires within 14 days.
    CertificateExpiring = "certificate_expiring", Warning, Some("QuorateCertificateExpiring");
    /// A restore or a mirror's first sync hasn't finished.
    ImportUnfinished = "import_unfinished", Warning, None;
    /// Attempts to publish have failed.
    PublishFailed = "publish_failed", Warning, Some("QuoratePublishingFails");
    /// A topic has two replicas, and survives no failure.
    TwoReplicas = "two_replicas", Warning, None;
    /// A topic has one replica, although the cluster has at least three nodes.
    OneReplica = "one_replica", Notice, None;
    /// A subscription's dead letters go to a compacted topic, or can return to its own topic.
    DeadLettersAtRisk = "dead_letters_at_risk", Notice, None;
    /// A closed cluster has refused a caller at least 10 times, the last time within 5 minutes.
    CallerRefused = "caller_refused", Notice, None;
    /// In a closed cluster, a subscription, route or schedule has no owner, so no revocation stops it.
    NoOwner = "no_owner", Notice, None;
    /// A Kafka client was refused within 5 minutes, for its version, a missing credential or an unfinished upgrade.
    KafkaClientRefused = "kafka_client_refused", Notice, None;
    /// A caller has reached its share of a limit within the last 5 minutes.
    ShareReached = "share_reached", Notice, None;
    /// A group would lose its majority with one zone.
    ZoneMajority = "zone_majority", Warning, None;
    /// A node has replicas that are behind.
    ReplicaBehind = "replica_behind", Notice, Some("QuorateReplicaMissing");
    /// The nodes run different versions.
    VersionsDiffer = "versions_differ", Notice, Some("QuorateVersionsDiffer");
    /// An upgrade is held, so the features of the new version are off.
    UpgradeHeld = "upgrade_held", Notice, None;
    /// A disk takes over 100 ms for more than 5 % of its fsyncs.
    SlowDisk = "slow_disk", Warning, Some("QuorateDiskSlow");
    /// More than 5 % of the batches wait over 500 ms for a quorum.
    SlowQuorum = "slow_quorum", Warning, Some("QuoratePublishingSlow");
    /// Retention has removed messages that a subscription or group still needed.
    MessagesLost = "messages_lost", Critical, Some("QuorateMessagesRemovedUnread");
    /// Retention is forecast to remove such messages soon.
    LossExpected = "loss_expected", Critical, Some("QuorateLossExpected");
    /// An owner has lost a permission, or a push URL is no longer allowed.
    Stopped = "stopped", Critical, Some("QuorateBacklog");
    /// A circuit breaker is open.
    BreakerOpen = "breaker_open", Critical, Some("QuorateBreakerOpen");
    /// A paused subscription has an old backlog.
    Paused = "paused", Warning, Some("QuorateBacklog");
    /// An old backlog has no subscriber.
    NoSubscriber = "no_subscriber", Warning, Some("QuorateBacklog");
    /// An old backlog waits for retries.
    Retrying = "retrying", Warning, Some("QuorateBacklog");
    /// A subscription with a rate limit has an old backlog.
    RateLimited = "rate_limited", Warning, Some("QuorateBacklog");
    /// The subscribers of an old backlog have used up a quota for reading.
    QuotaLimit = "quota_limit", Warning, Some("QuorateBacklog");
    /// Too many messages are in flight or await a retry.
    UnsettledLimit = "unsettled_limit", Warning, Some("QuorateDeliveryLimitReached");
    /// Too many unsettled messages lie between settled ones.
    GapLimit = "gap_limit", Warning, Some("QuorateDeliveryLimitReached");
    /// Too many dead letters wait for their topic.
    DeadLetterLimit = "dead_letter_limit", Warning, Some("QuorateDeliveryLimitReached");
    /// Deliveries that clients haven't read take all the memory that they may.
    MemoryLimit = "memory_limit", Warning, Some("QuorateDeliveryLimitReached");
    /// A push endpoint doesn't keep up.
    SlowEndpoint = "slow_endpoint", Warning, Some("QuorateBacklog");
    /// An old backlog waits only for handlers that run long.
    LongRunning = "long_running", Warning, Some("QuorateBacklog");
    /// Subscribers don't keep up.
    SlowSubscribers = "slow_subscribers", Warning, Some("QuorateBacklog");
    /// A filter fails for a message, which holds up the later ones.
    FilterFailed = "filter_failed", Critical, Some("QuorateFilterFailed");
    /// Dead letters wait to be redriven.
    DeadLetters = "dead_letters", Notice, Some("QuorateDeadLetters");
    /// A consumer group has members and an old lag, and makes no progress.
    GroupStalled = "group_stalled", Warning, Some("QuorateConsumerGroupStalled");
    /// A consumer group makes progress, but has an old lag.
    GroupBehind = "group_behind", Warning, Some("QuorateConsumerGroupBehind");
    /// A consumer group has an old lag and no members. Its losses are findings of their own.
    GroupWithoutMembers = "group_without_members", Notice, None;
    /// A consumer group has never committed in a partition that has got records since a member owns it.
    GroupWithoutCommit = "group_without_commit", Notice, None;
    /// A consumer group reads both a topic and the dead-letter topic that a share group got for it.
    GroupReadsDeadLetters = "group_reads_dead_letters", Notice, None;
    /// A mirror hasn't been synced lately.
    MirrorBehind = "mirror_behind", Warning, Some("QuorateMirrorBehind");
    /// A large topic keeps every record, because nobody has started its compaction.
    NotCompacted = "not_compacted", Warning, None;
    /// A topic has Kafka settings that don't have Kafka's meaning.
    SettingIneffective = "setting_ineffective", Notice, None;
    /// The end of an upgrade will change a topic's retention.
    RetentionWillChange = "retention_will_change", Notice, None;
    /// A topic refuses all messages, because its schema was deleted.
    SchemaDeleted = "schema_deleted", Warning, Some("QuorateSchemaDeleted");
    /// A schedule can't publish.
    ScheduleFailing = "schedule_failing", Warning, Some("QuorateScheduleFailing");
    /// The nodes use different versions of the time zone database, and a schedule has a time zone.
    TimeZonesDiffer = "time_zones_differ", Notice, None;
    /// A partition of a queue refuses publishers.
    QueueFull = "queue_full", Critical, Some("QuorateQueueFull");
    /// A queue has jobs that no subscription takes.
    MessagesUnhandled = "messages_unhandled", Notice, Some("QuorateMessagesUnhandled");
    /// A scheduled or failing job keeps the acknowledged ones behind it on disk.
    QueueSpaceHeld = "queue_space_held", Notice, None;
    /// A queue, a compaction or an erasure can't free space.
    CleanupBlocked = "cleanup_blocked", Warning, Some("QuorateRewriteBlocked");
    /// A partition has stopped compacting and erasing, because its copies were wrong.
    RewriteFailed = "rewrite_failed", Critical, Some("QuorateRewriteFailed");
    /// Messages don't move to the tier, or its store fails.
    TierBlocked = "tier_blocked", Warning, Some("QuorateTierBlocked");
    /// An object in the tier is missing or changed.
    TierDamaged = "tier_damaged", Critical, Some("QuorateTierDamaged");
    /// A background task of a node, such as retention or compaction, keeps failing.
    TaskFailing = "task_failing", Warning, Some("QuorateTaskFailing");
    /// A background task has panicked within the last hour.
    TaskPanicked = "task_panicked", Warning, Some("QuorateTaskPanicked");
    /// Some subscriptions or groups have no series in the metrics.
    SeriesOmitted = "series_omitted", Warning, Some("QuorateSeriesOmitted");
    /// Leases have expired before their ack.
    LeasesExpired = "leases_expired", Warning, None;
    /// Subscribers have disconnected with messages in flight.
    SubscribersDisconnected = "subscribers_disconnected", Warning, None;
    /// Publishers weren't told whether their messages are stored.
    CommitUnknown = "commit_unknown", Warning, Some("QuoratePublishingFails");
    /// A half message waits for its decision.
    Undecided = "undecided", Warning, Some("QuorateHalfMessageUndecided");
    /// Committed messages wait for their partition.
    DestinationUnavailable = "destination_unavailable", Critical, Some("QuorateMessagesStalled");
    /// Readers wait for an open Kafka transaction.
    KafkaTransactionOpen = "kafka_transaction_open", Warning, Some("QuorateKafkaTransactionOpen");
    /// Compensations of sagas keep failing.
    StuckSagas = "stuck_sagas", Warning, Some("QuorateSagaStuck");
    /// Requests or connections were refused at a limit of the node.
    LimitReached = "limit_reached", Warning, Some("QuorateLimitReached");
    /// One partition gets most of a topic's messages.
    HotPartition = "hot_partition", Warning, None;
    /// A node keeps all its processors busy.
    BusyProcessors = "busy_processors", Warning, None;
    /// A disk is writing nearly all the time.
    BusyDisk = "busy_disk", Warning, None;
    /// A node leads far more partitions than another.
    UnbalancedLeaders = "unbalanced_leaders", Warning, None;
    /// A replica differs from the others.
    ReplicasDiffer = "replicas_differ", Critical, Some("QuorateReplicasDiffer");
    /// A node keeps the old copy of a replica that differed.
    DivergedCopies = "diverged_copies", Warning, Some("QuorateDivergedCopies");
    /// A node has damaged data that it can't repair yet.
    UnrepairedDamage = "unrepaired_damage", Critical, Some("QuorateDamageRemains");
    /// A node has found damaged data since its start.
    DiskDamage = "disk_damage", Warning, Some("QuorateDamageFound");
    /// A node is late in checking its data for damage.
    ScrubLate = "scrub_late", Warning, Some("QuorateScrubLate");
    /// A node's clock differs from the others by more than 10 s.
    ClockOffset = "clock_offset", Warning, Some("QuorateClockWrong");
    /// The last backup lacks some partitions' newest messages.
    BackupIncomplete = "backup_incomplete", Warning, None;
    /// No backup has been complete within the set time.
    BackupLate = "backup_late", Warning, Some("QuorateBackupLate");
}

impl Rule {
    /// Whether the rule judges how counters have grown in a period, instead of the present state.
    #[must_use]
    pub fn counts_events(self) -> bool {
        matches!(
            self,
            Self::PublishFailed
                | Self::SlowDisk
                | Self::SlowQuorum
                | Self::LeasesExpired
                | Self::SubscribersDisconnected
                | Self::CommitUnknown
                | Self::LimitReached
                | Self::HotPartition
                | Self::BusyProcessors
                | Self::BusyDisk
        )
    }
}
