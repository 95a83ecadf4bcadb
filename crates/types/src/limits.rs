//! All limits of the model. Every queue, map and variable-length field must have one here.
//!
//! Lengths of things held in memory are `usize`; sizes that a topic configures are `u64`.

/// Default limit of a topic on the size of a message's data: 1 MiB.
pub const MESSAGE_BYTES_DEFAULT: u64 = 1 << 20;
/// Highest message size limit that a topic can be configured with: 16 MiB.
pub const MESSAGE_BYTES_CAP: u64 = 16 << 20;

/// Largest record batch, as it is stored and sent, and also before compression: one message at the cap
/// with the largest key and attributes fits.
pub const BATCH_BYTES_MAX: usize = 17 << 20;

/// Bytes of a publisher's name, with its prefix.
pub const PUBLISHER_BYTES_MAX: usize = 512;

/// Bytes of a stored batch with its list of publishers. The largest batch can still be given one publisher.
pub const STORED_BATCH_BYTES_MAX: usize = BATCH_BYTES_MAX + 2 * PUBLISHER_BYTES_MAX;

/// Maximum number of client batches that are merged into one log entry.
pub const MERGED_PARTS_MAX: usize = 256;
/// Maximum number of records in one batch.
pub const BATCH_RECORDS_MAX: usize = 10_000;
/// Maximum number of records in one Kafka batch. The smallest records fill Kafka's default limit of 1 MiB with fewer.
/// With the limit on headers, it keeps a decoded Kafka batch near the size of the largest native one.
pub const KAFKA_BATCH_RECORDS_MAX: usize = 131_072;
/// Maximum number of headers of all records in one Kafka batch. It limits the memory of the decoded batch.
pub const KAFKA_BATCH_HEADERS_MAX: usize = 500_000;

/// Highest priority of a message.
pub const PRIORITY_MAX: u8 = 9;
/// Latest timestamp in a message, in ms since 1970: the end of the year 9999, as on the wire.
pub const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Maximum number of attributes of one message.
pub const ATTRIBUTES_MAX: usize = 100;
/// Longest attribute key.
pub const ATTRIBUTE_KEY_BYTES_MAX: usize = 256;
/// Longest attribute value.
pub const ATTRIBUTE_VALUE_BYTES_MAX: usize = 1_024;
/// Longest ordering key.
pub const ORDERING_KEY_BYTES_MAX: usize = 1_024;

/// Longest name of a topic or subscription.
pub const NAME_BYTES_MAX: usize = 249;

/// Maximum number of partitions of one topic.
pub const PARTITIONS_MAX: u32 = 1_000;
/// Maximum number of partitions of all topics together.
pub const CLUSTER_PARTITIONS_MAX: usize = 100_000;
/// Maximum number of topics.
pub const TOPICS_MAX: usize = 10_000;
/// Maximum number of nodes.
pub const NODES_MAX: usize = 1_000;
/// Longest name of a node's zone.
pub const ZONE_BYTES_MAX: usize = 63;
/// Maximum number of names in a node's `tls.names`.
pub const TLS_NAMES_MAX: usize = 32;
/// Target number of replicas of the metadata group. A cluster that was bootstrapped with more keeps them.
pub const METADATA_REPLICAS: usize = 3;
/// Maximum number of concurrent replica moves in the cluster, manual and automatic together.
pub const MOVES_MAX: usize = 256;
/// Longest address of a node, as `host:port`.
pub const ADDRESS_BYTES_MAX: usize = 261;
/// Default replication factor. With fewer nodes than this, the default is 1.
pub const REPLICATION_FACTOR_DEFAULT: u32 = 3;
/// Maximum number of replicas of one partition.
pub const REPLICATION_FACTOR_MAX: u32 = 9;
/// Longest request id.
pub const REQUEST_ID_BYTES_MAX: usize = 128;
/// Number of request ids remembered to deduplicate retries, for topic changes and for subscription changes each.
pub const REQUESTS_REMEMBERED: usize = 10_000;
/// Maximum number of labels of one topic or subscription.
pub const LABELS_MAX: usize = 64;
/// Longest key or value of a label.
pub const LABEL_BYTES_MAX: usize = 63;
/// Default retention time: 7 days.
pub const RETENTION_AGE_MS_DEFAULT: u64 = 7 * 24 * 60 * 60 * 1_000;

/// Maximum number of producers that one partition remembers. Beyond it, the producer that appended least recently is
/// evicted.
pub const PRODUCERS_PER_PARTITION_MAX: usize = 10_000;
/// A partition forgets a client's producer that has been idle for between this time and twice as long.
pub const PRODUCER_IDLE_MS: u64 = 7 * 86_400_000;
/// No producer expires in a partition that has at most this many producers of clients. That many take little memory,
/// and without expiry an idle partition needs no writes.
pub const PRODUCERS_WITHOUT_EXPIRY: usize = 100;
/// Number of recent batches that a partition remembers per producer. This many can be in flight and retried safely.
pub const PRODUCER_WINDOW_BATCHES: usize = 8;

/// Maximum number of API keys in a cluster.
pub const KEYS_MAX: usize = 10_000;
/// Maximum number of grants of all callers together.
pub const GRANTS_MAX: usize = 10_000;
/// Maximum number of quotas in a cluster.
pub const QUOTAS_MAX: usize = 1_000;
/// Maximum number of secrets of one API key: the current one, and its successor during rotation.
pub const SECRETS_PER_KEY_MAX: usize = 2;
/// Maximum number of subscriptions of all topics together.
pub const SUBSCRIPTIONS_MAX: usize = 10_000;
/// Maximum number of subscriptions of one topic.
pub const SUBSCRIPTIONS_PER_TOPIC_MAX: usize = 1_000;
/// Longest filter of a subscription.
pub const FILTER_BYTES_MAX: usize = 1_024;
/// Maximum number of destination topics of one route.
pub const ROUTE_DESTINATIONS_MAX: usize = 16;
/// Largest weight of a route's destination.
pub const ROUTE_WEIGHT_MAX: u32 = 1_000;
/// Maximum number of bytes of a route's expressions and attribute names together.
pub const ROUTE_BYTES_MAX: u64 = 4_096;
/// Maximum number of bytes of all subscription definitions together: names, labels, filters and start offsets. Without
/// this limit, 10,000 subscriptions with 1,000 partitions each wouldn't fit a checkpoint.
pub const SUBSCRIPTIONS_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of bytes of the names of all subscriptions' owners. A subscription has one for each topic that it
/// uses.
pub const OWNERS_BYTES_MAX: u64 = 4 << 20;
/// Shortest ack deadline: 1 s.
pub const ACK_DEADLINE_MS_MIN: u64 = 1_000;
/// Longest ack deadline: 12 h.
pub const ACK_DEADLINE_MS_MAX: u64 = 12 * 60 * 60 * 1_000;
/// Default ack deadline: 30 s.
pub const ACK_DEADLINE_MS_DEFAULT: u64 = 30 * 1_000;
/// Upper limit for the number of delivery attempts that a dead-letter policy may set.
pub const DELIVERY_ATTEMPTS_MAX: u32 = 1_000;
/// Delivery attempts before dead-lettering, if the dead-letter policy sets no maximum.
pub const DELIVERY_ATTEMPTS_DEFAULT: u32 = 5;
/// Maximum number of bytes of all Kafka share groups in the metadata. A caller can use all of it only if no other
/// caller has share groups.
pub const SHARE_GROUPS_BYTES_MAX: u64 = 3 << 20;
/// Most schedules in a cluster.
pub const SCHEDULES_MAX: u64 = 10_000;
/// Most bytes of all schedules, with their messages.
pub const SCHEDULES_BYTES_MAX: u64 = 6 << 20;
/// Most bytes of a schedule's message, with its key and attributes.
pub const SCHEDULE_MESSAGE_BYTES_MAX: usize = 64 << 10;
/// Most missed occurrences that a schedule publishes after downtime.
pub const MISSED_OCCURRENCES_MAX: u32 = 100;
/// Longest backoff before a redelivery: 12 h.
pub const RETRY_PAUSE_MS_MAX: u64 = 12 * 60 * 60 * 1_000;
/// Maximum number of entries in an explicit list of retry backoffs.
pub const RETRY_PAUSES_MAX: usize = 32;

/// Maximum number of messages queued in memory for one ordering key. Further ones are reread from the log.
pub const KEY_QUEUE_MAX: usize = 256;
/// Maximum number of messages queued in memory over all ordering keys, per subscription and partition. Beyond it, each
/// key queues only one.
pub const KEY_QUEUES_TOTAL_MAX: usize = 65_536;
/// Maximum number of in-flight messages of one ordering key, all at the same subscriber.
pub const KEY_BATCH_MAX: usize = 64;
/// Maximum number of messages per priority lane that a subscription has read ahead and not yet delivered.
pub const READ_AHEAD_MAX: usize = 1_000;
/// Maximum number of messages in flight or awaiting retry, per subscription and partition.
pub const UNSETTLED_MAX: usize = 10_000;
/// Maximum number of messages in flight or awaiting retry in one partition. Its subscriptions split each `*_SHARED`
/// limit evenly, which keeps the partition's checkpoint within [`CHECKPOINT_BYTES_MAX`].
pub const UNSETTLED_SHARED: usize = 40_000;
/// Maximum number of intervals of settled messages in one partition, split evenly among its subscriptions.
pub const INTERVALS_SHARED: usize = 60_000;
/// Maximum number of nack error texts stored in one partition, split evenly among its subscriptions. The text dominates
/// the size of a pending retry.
pub const RETURN_ERRORS_SHARED: usize = 3_000;
/// Maximum number of unpublished dead letters in one partition, split evenly among its subscriptions.
pub const DEAD_LETTERS_SHARED: usize = 1_000;
/// Longest error text of a nack.
pub const RETURN_ERROR_BYTES_MAX: usize = 512;
/// Maximum number of separate ranges of deleted messages in one partition. Adjacent ranges merge.
pub const DELETED_RANGES_MAX: usize = 10_000;
/// Maximum number of messages that one request may delete.
pub const DELETIONS_MAX: usize = 1_000;
/// Maximum encoded size of a command that deletes messages.
pub const DELETION_BYTES_MAX: usize = 64 << 10;
/// Largest encoded snapshot of a subscription, over all partitions.
pub const SNAPSHOT_BYTES_MAX: usize = 3 << 20;
/// Maximum encoded size of a settlement: the command that records acks, retries and dead letters.
pub const SETTLEMENT_BYTES_MAX: usize = 8 << 20;

/// Maximum number of bytes in a partition's transaction outbox, which is part of its checkpoint.
pub const OUTBOX_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of entries in a partition's transaction outbox.
pub const OUTBOX_ENTRIES_MAX: usize = 10_000;
/// Largest encoded transaction: 4 MiB of messages and their keys and attributes.
pub const TRANSACTION_BYTES_MAX: usize = 5 << 20;
/// Number of recent transaction and deduplication ids in a partition's checkpoint. Older ones are only in storage.
pub const TRANSACTIONS_REMEMBERED: usize = 4_096;

/// Maximum number of transactions in one `BatchCommitTransactions` call.
pub const BATCHED_TRANSACTIONS_MAX: usize = 100;
/// Maximum number of requests in one `BatchSendRequests` or `BatchValues` call.
pub const BATCHED_REQUESTS_MAX: usize = 100;
/// The default deduplication window, and the minimum time for which a transaction id is remembered: 10 minutes.
pub const DEDUPLICATION_MS: u64 = 10 * 60 * 1_000;
/// Shortest deduplication window of a topic: 1 s.
pub const DEDUPLICATION_MS_MIN: u64 = 1_000;
/// Longest deduplication window of a topic: 7 days. Each id takes a storage row for up to twice the window.
pub const DEDUPLICATION_MS_MAX: u64 = 7 * 24 * 60 * 60 * 1_000;
/// Maximum number of half messages of one partition.
pub const HALF_MESSAGES_MAX: usize = 1_000;
/// Maximum number of bytes of the half messages of one partition. They are part of its checkpoint.
pub const HALF_MESSAGES_BYTES_MAX: u64 = 8 << 20;
/// Longest `expire_after` and `check_after` of a half message: 24 hours.
pub const HALF_MESSAGE_AGE_MS_MAX: u64 = 24 * 60 * 60 * 1_000;
/// A destination partition counts as stalled once an outbox entry has waited this long for it.
pub const STALLED_MS: u64 = 1_000;
/// Batches are merged up to this size, before compression.
pub const MERGED_BYTES_MAX: usize = 1 << 20;

/// Maximum number of log entries in one block of the offset index. Each takes one bit of a bitmap.
pub const INDEX_BLOCK_ENTRIES_MAX: u32 = 64;
/// A block of the offset index closes once it covers this many bytes of batches.
pub const INDEX_BLOCK_BYTES: u64 = 256 << 10;

/// A log segment closes when it reaches a retention limit divided by this number. Retention overshoots by that
/// fraction, and a partition keeps about this many checkpoints.
pub const LOG_SEGMENTS_PER_LIMIT: u64 = 32;
/// Maximum number of log segments of a partition. Higher than one retention limit needs, because limits can change.
pub const LOG_SEGMENTS_MAX: usize = 64;
/// Whatever the retention limits, a log segment closes at this size, or at half the size of all closed segments if that
/// is more. A limit that is lowered later then finds boundaries at which to trim. The segments grow, so a terabyte
/// needs fewer than 32.
pub const LOG_SEGMENT_BYTES: u64 = 16 << 20;
/// Number of log segments from which size alone no longer closes a segment. The rest of [`LOG_SEGMENTS_MAX`] is
/// reserved for retention.
pub const LOG_SEGMENTS_BY_SIZE_MAX: usize = 48;
/// Points that each node has on the hash ring.
pub const RING_POINTS_PER_NODE: u32 = 128;
/// How far a node's replica count may exceed the mean before placement skips the node.
pub const PLACEMENT_SLACK_PERCENT: u64 = 10;

/// Largest encoded metadata command.
pub const META_COMMAND_BYTES_MAX: usize = 1 << 20;
/// Largest encoded reply. A reply that describes a topic lists all its replicas.
pub const REPLY_BYTES_MAX: usize = 4 << 20;
/// Largest encoded checkpoint or cluster map. A lagging replica receives it in one piece, so it must fit in one message
/// between nodes.
pub const CHECKPOINT_BYTES_MAX: usize = 95 << 20;

/// Number of recent messages of a keyed partition whose key fingerprints stay in the state machine. An append with an
/// expected version is planned again if more messages than this are appended before it.
pub const RECENT_KEYS: usize = 32_768;

/// Largest request or reply in request-reply messaging.
pub const REQUEST_BYTES_MAX: usize = 1 << 20;

/// Maximum number of bytes of all Pub/Sub settings, schemas and snapshots. They are part of the cluster map.
pub const CATALOG_BYTES_MAX: u64 = 8 << 20;

/// Largest export of a partition's *positions*: the delivery state of its subscriptions, its deletions and its pending
/// transactions, which a backup or a mirror copies beside the log. It is imported as one log entry.
pub const POSITIONS_BYTES_MAX: usize = 16 << 20;
/// Maximum number of batches in one request to import, or in one exported page.
pub const IMPORT_BATCHES_MAX: usize = 256;
/// Maximum number of blocks of a rewritten log in one request to import, or in one exported page.
pub const IMPORT_BLOCKS_MAX: usize = 8;
/// Maximum number of a consumer group's offsets in one request to import.
pub const IMPORT_OFFSETS_MAX: usize = 1_000;
/// Size at which an import request or an exported page takes no further batch.
pub const IMPORT_BYTES: usize = 2 << 20;

/// Most messages that a circuit breaker's window may hold.
pub const BREAKER_WINDOW_MAX: u32 = 1_000;
/// Shortest time between the probes of a circuit breaker.
pub const PROBE_INTERVAL_MS_MIN: u64 = 100;
/// Longest time between the probes of a circuit breaker: 1 h.
pub const PROBE_INTERVAL_MS_MAX: u64 = 60 * 60 * 1_000;
/// Longest URL of a push subscription.
pub const PUSH_URL_BYTES_MAX: usize = 2_048;
/// Most concurrent requests of one push subscription at one node.
pub const PUSH_CONCURRENCY_MAX: u32 = 256;
/// Shortest key that signs push requests.
pub const PUSH_KEY_BYTES_MIN: usize = 16;
/// Longest key that signs push requests.
pub const PUSH_KEY_BYTES_MAX: usize = 128;
/// Maximum number of bytes of the URLs and keys of all push subscriptions. They are part of the cluster map.
pub const PUSH_BYTES_MAX: u64 = 4 << 20;
/// Most messages that one request or command redrives.
pub const REDRIVE_MESSAGES_MAX: usize = 1_000;
/// Number of redriven dead letters that a partition remembers, to recognise a repeated redrive.
pub const REDRIVES_REMEMBERED: usize = 4_096;
