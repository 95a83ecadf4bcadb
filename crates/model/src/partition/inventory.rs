//! The fields of a partition in the [inventory](crate::inventory).

use super::PartitionMachine;
use super::parts::Parts;
use crate::inventory::classify;

classify!(PartitionMachine {
    partition: Topics,
    last_index: Nodes,
    next_offset: Messages,
    appended_bytes: Messages,
    open_index_block: Messages,
    producers: Retries,
    log_segments: Messages,
    open_times: Statistics,
    subscriptions: Positions | Statistics,
    lanes: Messages,
    deleted: Deletions,
    outgoing: PendingTransactions,
    commits: PendingTransactions | Retries,
    streams: Messages,
    import: Statistics,
    parts: GroupOffsets | KafkaSessions | Deletions | Gaps | Messages | Retries | Statistics | Positions | Schedules,
});

classify!(Parts {
    coordinator: GroupOffsets | KafkaSessions,
    kafka_transactions: KafkaSessions,
    first_offset: Deletions,
    gaps: Gaps,
    rewrites: Messages | Deletions | Statistics,
    producer_mark: Retries,
    tier: Messages,
    jobs: Positions | Statistics,
    rewrite_kind: Statistics,
    staged: Statistics,
    schedules: Schedules,
    schedule_details: Schedules,
    trimmed_deletions: Deletions,
    unpromised: Statistics,
});
