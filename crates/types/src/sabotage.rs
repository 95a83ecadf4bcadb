//! Deliberately injected bugs, which show that the tests detect such faults.
//!
//! `cargo xtask sabotage` builds the workspace with the feature `sabotage`. It enables one bug at a time through the
//! environment variable `QUORATE_SABOTAGE`, and expects that bug's test to fail. Without the feature, [`is_planted`] is
//! a constant `false` and the compiler removes the injected code. A release build with the feature doesn't compile.
//!
//! Each bug is a plausible mistake. Search for `is_planted(Bug::…)` to find where it is injected.

#[cfg(all(feature = "sabotage", not(debug_assertions)))]
compile_error!("planted bugs are for tests: a release build must not be able to contain them");

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A write is acknowledged before it is fsynced.
    AckBeforeFsync,
    /// A vote is given before it is durable: after a power loss the node votes again in the same term.
    VoteNotSynced,
    /// A failed write or fsync is treated as successful.
    FsyncErrorIgnored,
    /// Truncated log entries can still be read from the cache.
    TruncatedEntriesCached,
    /// A leader's checkpoint is installed in two writes, so a crash between them leaves the state ahead of the log.
    CheckpointInTwoSteps,
    /// Recovery treats the first corrupt record as the end of the write-ahead log.
    FlipTakenForTornTail,
    /// A repair accepts a peer's entry of another term.
    RepairTakesOtherTerm,
    /// A repair writes an entry back that was purged or truncated during the fetch.
    RepairUndoesRemoval,
    /// A repair gives up at the first peer that lacks the entry.
    RepairAsksOnePeer,
    /// A repair serves the peer's copy, and leaves the damaged row on disk.
    RepairNotStored,
    /// An entry is read from the journal without verifying its checksum.
    EntryChecksumSkipped,
    /// Recovery verifies only the header of a journal frame.
    TornFrameReplayed,
    /// A new journal file is used before its directory is synced.
    JournalDirectoryNotSynced,
    /// A node that knows its data directory to be an older copy still accepts peers, and so votes.
    OlderCopyVotes,
    /// A follower confirms the leader's entries without comparing them with those that it has committed.
    ForkConfirmed,
    /// After a restore from snapshots, a majority elects a leader without waiting for the newest copy.
    OlderMajorityElects,
    /// A node whose disk hangs keeps its leaderships.
    SlowDiskLeads,
    /// Voters interrupt the election of a slow candidate, and failed transfers are repeated at once.
    LeadersFlap,
    /// A reader skips one record when it moves on to the next index block.
    RecordSkippedAtBorder,
    /// A purge also deletes the checkpoint at the purge point, so the remaining log can't be replayed.
    PurgeTakesCheckpoint,
    /// A snapshot's state lacks the last entry that the snapshot claims to include.
    SnapshotLacksLastEntry,
    /// A follower acknowledges entries that it hasn't synced: they are on one disk fewer than a quorum.
    FollowersDoNotSync,
    /// A leader counts sent entries as durable on the follower, and so commits with one replica too few.
    SentCountedAsStored,
    /// A follower treats received entries as committed, and so applies and serves entries that may be truncated.
    ReceivedTakenForCommitted,
    /// A leader answers reads without asking a majority whether it still leads.
    StaleLeaderReads,
    /// A forwarded write is acknowledged when the leader accepts it, before a quorum has it.
    AnswerBeforeCommit,
    /// A node may rejoin with a disk other than its registered one, so a wiped replica votes again.
    WipedDiskWelcome,
    /// A leader's queue of disk writes has no limit.
    UnboundedDiskQueue,
    /// Partitions missing from the cluster map are deleted, even before the node has received the map.
    UnmentionedDataDeleted,
    /// A partition's checkpoint lacks the producer deduplication table.
    DedupMissingInCheckpoint,
    /// Only the leader remembers a batch's producer, so retries after a failover are appended twice.
    DedupLostAtFailover,
    /// After a reconnect, a client resends unacknowledged batches under a new producer epoch.
    RepeatUnderNewEpoch,
    /// A client reports a batch as failed although an attempt may have been appended.
    UnknownReportedAsFailed,
    /// Retention also removes the log segment that straddles the retention limit.
    RetentionTrimsTooMuch,
    /// Only the leader remembers what a subscription has settled: after a failover all of it is delivered again.
    AckLostAtFailover,
    /// An ack is confirmed to the subscriber before a quorum has it.
    AckBeforeCommit,
    /// A nacked message unblocks its ordering key before it is settled.
    OrderBrokenByNack,
    /// A delayed message is delivered shortly before it is due.
    EarlyDelivery,
    /// Dead letters are published without a producer stamp, so a retry or a new leader duplicates them.
    DeadLetterTwice,
    /// An expired message is delivered.
    ExpiredDelivered,
    /// Only a partition's first leader applies the filter, so all messages are delivered after a failover.
    FilterLostAtFailover,
    /// A moved replica keeps its id, although it has lost its votes and its acknowledged entries.
    ReplicaIdReused,
    /// The log is purged before the checkpoint used for restarts has advanced past the purge point.
    PurgeBeforeCheckpoint,
    /// Commands of a new feature level are proposed while older nodes are still in the cluster.
    LevelNotAsked,
    /// An initial voter with an empty disk bootstraps a cluster without asking its peers whether one exists.
    FoundedUnasked,
    /// A group that has lost its majority isn't reported as such.
    LostMajorityIgnored,
    /// Responses have no limit on the total size of their messages.
    ResponsesUnbounded,
    /// Messages that retention removed stay in flight, and use up the subscriber's credit.
    RemovedStaysInHand,
    /// Prefetched messages count as failed attempts when their subscriber disconnects.
    StoredCountsAsTried,
    /// After a nack, a client still delivers later prefetched messages of the same ordering key.
    NackOvertakenInClient,
    /// Each node lets a caller use the whole quota.
    QuotaPerNode,
    /// One RPC skips its permission check.
    CallUnguarded,
    /// A key that was revoked stays valid.
    RevokedKeyStays,
    /// A batch that arrives after the end of its Kafka transaction is stored, and is readable at once.
    BatchAfterEnd,
    /// Audit events are published without a producer stamp, so a retry duplicates them.
    AuditedTwice,
    /// A transaction acknowledges messages without looking whether they were acknowledged before.
    InputsTwice,
    /// Outbox entries are sent under a changing producer id, so the destination can't deduplicate retries.
    StagedTwice,
    /// An outbox batch is appended although its first entry was appended before.
    MergedOverlap,
    /// A group commit is applied although another one has changed the ids that its leader looked up.
    StaleLookupAccepted,
    /// A discarded half message stays stored, and can still be published.
    DecidedTwice,
    /// Only the leader checks an expected version: a message that overtakes the append goes unnoticed.
    VersionCheckedByLeaderOnly,
    /// Only the coordinator checks the generation of an offset commit, before it proposes it.
    CommitFencedOutsideApply,
    /// A saga continues without waiting for the attempt that another worker has claimed.
    CompensationOvertakesAction,
    /// A new leader that is still applying its log answers Kafka's consumers without a read barrier, so they reset.
    OutOfRangeWithoutBarrier,
    /// A block of copies is accepted wherever it starts.
    RewriteCursorUnchecked,
    /// The survivors of a batch are copied to the offsets of its first records.
    SlicesRenumbered,
    /// The record of an aborted transaction replaces the older values of its key.
    AbortedRecordReplaces,
    /// A rewrite copies the records of a transaction that is still open.
    RewriteIgnoresOpenTransaction,
    /// A rewrite also forgets the ranges that were deleted after it began.
    LateDeletionForgotten,
    /// A replica that has installed the snapshot of a rewrite serves reads before it has the copies.
    IncompleteReplicaServes,
    /// Compaction removes a tombstone together with the older values of its key.
    TombstoneGoesAtOnce,
    /// A slow reader isn't told that tombstones were removed ahead of it.
    FloorUnchecked,
    /// A read that stops at the end doesn't extend it when compaction has passed it.
    ReadEndFixed,
    /// A queue frees delayed messages that aren't delivered yet.
    QueueIgnoresDelayed,
    /// A rewrite drops the version of a stream whose last event was deleted.
    ErasedStreamForgotten,
    /// Copies get the time of the rewrite as their append time.
    AppendTimeReplaced,
    /// A rewrite that only removes deleted records advances the compacted offset.
    PlainCopyCountsAsCompacted,
    /// A queue frees messages although a subscription has been moved back to them meanwhile.
    TrimIgnoresSeek,
    /// A job that a filter has skipped counts as handled.
    SkipCountsAsHandled,
    /// A subscription without a start gets only the new jobs of a queue.
    DefaultStartIsLatest,
    /// A queue keeps a scheduled job for a subscription whose filter doesn't match it.
    LaneFiltersUnevaluated,
    /// A share group's start offset ignores the messages with a priority or a delay.
    ShareStartIsPosition,
    /// The unsent dead letters stay in the outbox when their policy is removed.
    LettersNotReopened,
    /// The subscription that marks redriven dead letters counts as a consumer.
    MarksAreConsumer,
    /// A route's condition isn't applied to a redriven message.
    RedriveIgnoresCondition,
    /// A queue removes an old job as soon as the job has ended.
    FinishedJobFreedAtOnce,
    /// A change of a filter doesn't make the earlier ends unknown.
    FilterChangeUnnoted,
    /// An erasure leaves the error texts of removed messages.
    ErrorTextsKept,
    /// The acknowledged jobs behind a needed one count towards a queue's limit.
    SettledCountsTowardsLimit,
    /// A rewrite frees jobs although a subscription has been moved back to them meanwhile.
    RewriteIgnoresSeek,
    /// Exports hold nothing, and a copy keeps positions that need jobs which the source has freed before it read them.
    OutrunCutAccepted,
    /// A mirror drops its copy of a queue when the source has freed jobs that it hasn't read.
    MirrorDropsCopy,
    /// A mirror applies a deletion to its own log, although it or its source has compacted the deleted record's key.
    MirrorKeepsOwnLog,
    /// A partition exports no deletion that its log start has passed.
    TrimForgetsDeletions,
    /// A backup reuses its files after an erasure that needed no rewrite.
    ErasureKeepsGeneration,
    /// An erasure leaves the messages that a partition has staged for others.
    ErasureSkipsStaged,
    /// A queue frees messages whose deduplication ids a new replica could not know.
    PurgeWithinDeduplicationWindow,
    /// An erasure leaves the older journal files.
    ErasureSkipsJournal,
    /// An erasure leaves the files of the table `state`.
    ErasureSkipsState,
    /// The scan for idle subscriptions skips a message that a filter matches.
    ScannerSkipsMatch,
    /// A leader deletes its uploads when the proposal that lists them has an unknown outcome.
    TierDeletesAfterUnknownOutcome,
    /// A deposed leader deletes the objects that its successor has uploaded.
    TierDeletesLaterVersions,
    /// A leader never deletes the uploads of an attempt that was given up.
    TierKeepsOrphans,
    /// A read that the tier fails continues with the local log.
    TierFailureReadAsGap,
    /// Objects are read without a check of their hashes.
    TierHashUnchecked,
    /// An erasure leaves the objects that hold deleted messages.
    TierErasureSkipsObjects,
    /// A replica takes its snapshot for the log start, although the tier has older messages.
    TierSnapshotStartsLog,
}

impl Bug {
    /// Every bug.
    pub const ALL: [Bug; 107] = [
        Bug::AckBeforeFsync,
        Bug::VoteNotSynced,
        Bug::FsyncErrorIgnored,
        Bug::TruncatedEntriesCached,
        Bug::CheckpointInTwoSteps,
        Bug::FlipTakenForTornTail,
        Bug::RepairTakesOtherTerm,
        Bug::RepairUndoesRemoval,
        Bug::RepairAsksOnePeer,
        Bug::RepairNotStored,
        Bug::EntryChecksumSkipped,
        Bug::TornFrameReplayed,
        Bug::JournalDirectoryNotSynced,
        Bug::OlderCopyVotes,
        Bug::ForkConfirmed,
        Bug::OlderMajorityElects,
        Bug::SlowDiskLeads,
        Bug::LeadersFlap,
        Bug::RecordSkippedAtBorder,
        Bug::PurgeTakesCheckpoint,
        Bug::SnapshotLacksLastEntry,
        Bug::FollowersDoNotSync,
        Bug::SentCountedAsStored,
        Bug::ReceivedTakenForCommitted,
        Bug::StaleLeaderReads,
        Bug::AnswerBeforeCommit,
        Bug::WipedDiskWelcome,
        Bug::UnboundedDiskQueue,
        Bug::UnmentionedDataDeleted,
        Bug::DedupMissingInCheckpoint,
        Bug::DedupLostAtFailover,
        Bug::RepeatUnderNewEpoch,
        Bug::UnknownReportedAsFailed,
        Bug::RetentionTrimsTooMuch,
        Bug::AckLostAtFailover,
        Bug::AckBeforeCommit,
        Bug::OrderBrokenByNack,
        Bug::EarlyDelivery,
        Bug::DeadLetterTwice,
        Bug::ExpiredDelivered,
        Bug::FilterLostAtFailover,
        Bug::ReplicaIdReused,
        Bug::PurgeBeforeCheckpoint,
        Bug::LevelNotAsked,
        Bug::FoundedUnasked,
        Bug::LostMajorityIgnored,
        Bug::ResponsesUnbounded,
        Bug::RemovedStaysInHand,
        Bug::StoredCountsAsTried,
        Bug::NackOvertakenInClient,
        Bug::QuotaPerNode,
        Bug::CallUnguarded,
        Bug::RevokedKeyStays,
        Bug::BatchAfterEnd,
        Bug::AuditedTwice,
        Bug::InputsTwice,
        Bug::StagedTwice,
        Bug::MergedOverlap,
        Bug::StaleLookupAccepted,
        Bug::DecidedTwice,
        Bug::VersionCheckedByLeaderOnly,
        Bug::CommitFencedOutsideApply,
        Bug::CompensationOvertakesAction,
        Bug::OutOfRangeWithoutBarrier,
        Bug::RewriteCursorUnchecked,
        Bug::SlicesRenumbered,
        Bug::AbortedRecordReplaces,
        Bug::RewriteIgnoresOpenTransaction,
        Bug::LateDeletionForgotten,
        Bug::IncompleteReplicaServes,
        Bug::TombstoneGoesAtOnce,
        Bug::FloorUnchecked,
        Bug::ReadEndFixed,
        Bug::QueueIgnoresDelayed,
        Bug::ErasedStreamForgotten,
        Bug::AppendTimeReplaced,
        Bug::PlainCopyCountsAsCompacted,
        Bug::TrimIgnoresSeek,
        Bug::SkipCountsAsHandled,
        Bug::DefaultStartIsLatest,
        Bug::LaneFiltersUnevaluated,
        Bug::ShareStartIsPosition,
        Bug::LettersNotReopened,
        Bug::MarksAreConsumer,
        Bug::RedriveIgnoresCondition,
        Bug::FinishedJobFreedAtOnce,
        Bug::FilterChangeUnnoted,
        Bug::ErrorTextsKept,
        Bug::SettledCountsTowardsLimit,
        Bug::RewriteIgnoresSeek,
        Bug::OutrunCutAccepted,
        Bug::MirrorDropsCopy,
        Bug::MirrorKeepsOwnLog,
        Bug::TrimForgetsDeletions,
        Bug::ErasureKeepsGeneration,
        Bug::ErasureSkipsStaged,
        Bug::PurgeWithinDeduplicationWindow,
        Bug::ErasureSkipsJournal,
        Bug::ErasureSkipsState,
        Bug::ScannerSkipsMatch,
        Bug::TierDeletesAfterUnknownOutcome,
        Bug::TierDeletesLaterVersions,
        Bug::TierKeepsOrphans,
        Bug::TierFailureReadAsGap,
        Bug::TierHashUnchecked,
        Bug::TierErasureSkipsObjects,
        Bug::TierSnapshotStartsLog,
    ];

    /// The bug's name in `QUORATE_SABOTAGE`: the variant name in kebab case.
    pub fn name(self) -> String {
        let mut name = String::new();
        for character in format!("{self:?}").chars() {
            if character.is_ascii_uppercase() && !name.is_empty() {
                name.push('-');
            }
            name.push(character.to_ascii_lowercase());
        }
        name
    }
}

/// Whether this bug is injected in this process.
#[cfg(not(feature = "sabotage"))]
#[inline(always)]
pub const fn is_planted(_: Bug) -> bool {
    false
}

/// Whether this bug is injected in this process.
#[cfg(feature = "sabotage")]
pub fn is_planted(bug: Bug) -> bool {
    planted() == Some(bug)
}

/// The warning that a sabotage build must print at startup; `None` in a normal build.
pub fn warning() -> Option<String> {
    #[cfg(feature = "sabotage")]
    return Some(match planted() {
        Some(bug) => format!("SABOTAGED on purpose, with the bug {}: everything in here may be lost", bug.name()),
        None => "SABOTAGED: this build contains planted bugs, none of which is switched on".to_owned(),
    });
    #[cfg(not(feature = "sabotage"))]
    None
}

/// The bug that the environment names.
///
/// # Panics
/// If the name is unknown. The test would otherwise pass, and seem to have missed the bug.
#[cfg(feature = "sabotage")]
#[expect(clippy::disallowed_methods, reason = "which bug is planted is the same for every replica of the process")]
fn planted() -> Option<Bug> {
    static PLANTED: std::sync::OnceLock<Option<Bug>> = std::sync::OnceLock::new();
    *PLANTED.get_or_init(|| {
        let name = std::env::var("QUORATE_SABOTAGE").ok()?;
        let known = Bug::ALL.into_iter().find(|bug| bug.name() == name);
        Some(known.unwrap_or_else(|| panic!("QUORATE_SABOTAGE={name}: there is no such bug")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bug_names_are_unique_and_in_kebab_case() {
        assert_eq!(Bug::AckBeforeFsync.name(), "ack-before-fsync");
        let mut names = Bug::ALL.map(Bug::name).to_vec();
        names.sort();
        names.dedup();
        assert_eq!(names.len(), Bug::ALL.len(), "every bug is listed once");
    }

    #[cfg(not(feature = "sabotage"))]
    #[test]
    fn a_normal_build_has_no_injected_bugs() {
        const { assert!(!is_planted(Bug::AckBeforeFsync)) };
        assert_eq!(warning(), None);
    }
}
