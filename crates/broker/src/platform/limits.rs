//! Fixed limits and timeouts, each with its reason. Limits on messages and names are in the model; limits that depend
//! on the machine are in the configuration.

mod share_groups;

use std::time::Duration;

use quorate_model::limits::SNAPSHOT_BYTES_MAX;

pub use self::share_groups::SHARE_HEARTBEAT;
pub(crate) use self::share_groups::{
    SHARE_MEMBER_TIMEOUT, SHARE_MEMBERS_MAX, SHARE_SESSION_PARTITIONS_MAX, SHARE_SESSIONS_MAX,
};

/// The timeout of a request without a deadline. Longer deadlines are capped to it.
pub const REQUEST_TIME_MAX: Duration = Duration::from_secs(30);

/// How long before the caller's deadline the response is sent (at most a tenth of the timeout). The caller never sees a
/// late response.
pub(crate) const DEADLINE_MARGIN_MAX: Duration = Duration::from_millis(20);

/// How long a request waits for this node's cluster map to catch up, because another node may have just acknowledged a
/// change. Applies to requests that name an unknown topic or partition, or that return metadata.
pub(crate) const MAP_CATCH_UP: Duration = Duration::from_millis(250);

/// How long topic creation waits for all partitions to have leaders before it reports those that don't.
pub(crate) const CREATE_WAIT_MAX: Duration = Duration::from_secs(10);

/// How often topic creation checks for leaders.
pub(crate) const CREATE_POLL: Duration = Duration::from_millis(20);

/// Timeout of a query to another node about one partition.
pub const PEER_CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Concurrent partition queries to other nodes, per request.
pub(crate) const PEER_CALLS_AT_ONCE: usize = 16;

/// How long a client may leave a response unread before its stream is ended. Pending responses use memory.
pub const STREAM_STALL: Duration = Duration::from_secs(30);

/// Batches per publish stream that are in flight or have an unread response. Further batches wait in the connection.
pub const STREAM_WINDOW: usize = 1_024;

/// Responses buffered per publish stream.
pub const STREAM_RESPONSES: usize = 256;

/// Messages in one unary publish request.
pub(crate) const PUBLISH_MESSAGES_MAX: usize = quorate_model::limits::BATCH_RECORDS_MAX;

pub(crate) use quorate_model::limits::REQUEST_BYTES_MAX;

/// Unanswered requests per replier.
pub(crate) const REQUESTS_AT_ONCE_MAX: u32 = 10_000;

/// Request names that the repliers of one node may serve.
pub(crate) const REQUEST_NAMES_MAX: usize = 10_000;

/// Maximum size of a replier's error message.
pub(crate) const REPLY_ERROR_BYTES_MAX: usize = 1_024;

/// When the broker builds batches from a request's messages, it starts another batch after this many bytes.
pub(crate) const BUILT_BATCH_BYTES: usize = 1 << 20;

/// Bytes that one read request fetches from the log at a time, over all its partitions.
pub(crate) const READ_BYTES: u64 = 4 << 20;

/// How long a waiting reader trusts its leader without contact with a quorum. After that, leadership is confirmed.
pub(crate) const READ_QUORUM_AGE_MAX: Duration = Duration::from_secs(3);

/// Minimum bytes fetched from the log at a time, however many partitions are read.
pub(crate) const READ_BYTES_MIN: u64 = 64 << 10;

/// Encoded bytes of messages in one read response, unless a single message is larger. A slow reader holds several
/// copies of its last response.
pub(crate) const READ_RESPONSE_BYTES: usize = 64 << 10;

/// How often a filtered read reports its position. A reader that reconnects rescans everything since the last report.
pub(crate) const READ_PROGRESS_PAUSE: Duration = Duration::from_secs(1);

/// gRPC message size accepted from publishers: the largest batch and its envelope.
pub const PUBLISH_MESSAGE_BYTES: usize = 20 << 20;

/// gRPC message size accepted by services that take no payload.
pub const ADMIN_MESSAGE_BYTES: usize = 256 << 10;

/// Events in a page of a stream.
pub(crate) const STREAM_PAGE_EVENTS: usize = 1_000;

/// Bytes of the log that are read for a page of a stream. Batches also hold events of other streams.
pub(crate) const STREAM_PAGE_READ_BYTES: u64 = 4 << 20;

/// Repliers that one gathered request goes to.
pub(crate) const GATHER_REPLIERS_MAX: usize = 1_000;

/// Bytes of gathered replies. With the errors they fit gRPC's default limit of 4 MiB.
pub(crate) const GATHER_BYTES: usize = 3 << 20;

/// Messages of one transaction, or of one append to a stream.
pub(crate) const TRANSACTION_MESSAGES_MAX: usize = 1_000;

/// Bytes of data, keys and attributes in one transaction.
pub(crate) const TRANSACTION_DATA_BYTES: usize = 4 << 20;

/// Publishes of at most this many bytes, uncompressed, can share a log entry with others.
pub(crate) const SMALL_PUBLISH_BYTES: usize = 16 << 10;

/// The most messages of a publish that shares a log entry. It is so low that all merged publishes fit into one batch.
pub(crate) const SMALL_PUBLISH_MESSAGES: usize = 32;

/// Bytes of the publishes that share a log entry, uncompressed.
pub(crate) const MERGED_APPEND_BYTES: usize = 256 << 10;

/// How long a small request waits to be merged with others, for each send that is in flight before it.
pub(crate) const MERGE_WAIT: Duration = Duration::from_millis(5);

/// The longest time that a small request waits to be merged, however many sends are in flight.
pub(crate) const MERGE_WAIT_MAX: Duration = Duration::from_millis(40);

/// gRPC message size accepted for commits: the largest transaction and its envelope.
pub const TRANSACTION_MESSAGE_BYTES: usize = quorate_model::limits::TRANSACTION_BYTES_MAX + ADMIN_MESSAGE_BYTES;

/// Longest id that a client gives to a request.
pub(crate) const REQUEST_ID_BYTES: usize = quorate_model::limits::REQUEST_ID_BYTES_MAX;

/// Destinations to which one partition sends outbox entries concurrently.
pub(crate) const OUTGOING_AT_ONCE: usize = 64;

/// How many of the [`OUTGOING_AT_ONCE`] sends may go to destinations whose last send failed.
pub(crate) const OUTGOING_STUCK_AT_ONCE: usize = 16;

/// Interval between log entries that confirm delivered outbox entries, so that one log entry confirms many.
pub(crate) const OUTGOING_CONFIRM_PAUSE: Duration = Duration::from_millis(40);

/// How long a new leader waits for the other nodes' clock readings, which arrive with every heartbeat.
pub(crate) const CLOCK_SYNC_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a new leader checks whether its clock is synchronized.
pub(crate) const TIME_POLL: Duration = Duration::from_millis(20);

/// The most requests, such as transactions, that a partition's leader commits together in one log entry.
pub(crate) const GROUP_COMMIT_REQUESTS: usize = 256;

/// Pending transactions in one response, and destinations listed for each.
pub(crate) const PENDING_LISTED: usize = 1_000;
pub(crate) const PENDING_DESTINATIONS_LISTED: usize = 10;

/// Time until the broker first asks a producer about an undecided half message, unless the producer chooses another.
pub(crate) const CHECK_AFTER_MS_DEFAULT: u64 = 30_000;

/// Bytes of a message's data that a route test shows.
pub(crate) const TEST_ROUTE_DATA_BYTES: usize = 4 << 10;

/// Pause before a batch of a transaction is sent again.
pub(crate) const OUTGOING_PAUSE: Duration = Duration::from_millis(50);

/// gRPC message size accepted for request-reply: the largest request and its envelope.
pub const REQUEST_MESSAGE_BYTES: usize = REQUEST_BYTES_MAX + ADMIN_MESSAGE_BYTES;

/// gRPC message size accepted by the service of subscriptions: the largest snapshot and its envelope.
pub const SUBSCRIPTION_MESSAGE_BYTES: usize = SNAPSHOT_BYTES_MAX + ADMIN_MESSAGE_BYTES;

/// gRPC message size sent to anyone: the largest batch and its envelope.
pub const SENT_MESSAGE_BYTES: usize = 20 << 20;

/// Bytes of the headers of one request. Tokens that list 200 groups have some 10 KB.
pub const HEADER_LIST_BYTES: u32 = 16 << 10;

/// Limit on locally reset HTTP/2 streams per connection, as a defence against reset attacks.
pub const LOCAL_RESETS_MAX: usize = 256;

/// Interval of HTTP/2 pings to clients.
pub const CLIENT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// How long a client's ping may stay unanswered.
pub const CLIENT_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Age at which a client is asked to replace its connection.
pub const CONNECTION_AGE: Duration = Duration::from_secs(3_600);

/// How long streams may continue after their connection has reached [`CONNECTION_AGE`].
pub const CONNECTION_GRACE: Duration = Duration::from_secs(300);

/// How long a client connection may be without any request.
pub const CONNECTION_IDLE: Duration = Duration::from_secs(300);

/// How long a closed HTTP/2 connection waits for the other side to close it too.
pub(crate) const LINGER_TIME: Duration = Duration::from_secs(1);

/// The time without data after which [`LINGER_TIME`] ends early. It is short, because the wait delays a node's
/// shutdown.
pub(crate) const LINGER_SILENCE: Duration = Duration::from_millis(100);

/// How long a new connection has to send the HTTP/2 preface.
pub(crate) const PREFACE_TIME: Duration = Duration::from_secs(5);

/// How long a partly received message may stall. The received part uses memory.
pub const REQUEST_STALL: Duration = Duration::from_secs(10);

/// Minimum rate at which a large message must arrive, in bytes per second.
pub const REQUEST_RATE_MIN: usize = 32 << 10;

/// Streams that HTTP/2 allows per connection beyond the configured limit. They are refused with an explanation; at the
/// HTTP/2 limit itself a client would block silently.
pub const STREAMS_TO_REFUSE: u32 = 64;

/// Streams reset before they were accepted, at which the connection is closed. Defends against rapid-reset floods.
pub const PENDING_RESETS_MAX: usize = 20;

/// HTTP/2 window of one stream of a client, in bytes: a batch of the usual size never waits for it.
pub const STREAM_WINDOW_BYTES: u32 = 2 << 20;

/// HTTP/2 window of a whole client connection, in bytes.
pub const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Connections from other nodes: a few for each node of the largest cluster.
pub(crate) const PEER_CONNECTIONS: usize = 8 * quorate_model::limits::NODES_MAX;

/// Open streams per peer node, for forwarded reads and Raft.
pub(crate) const PEER_STREAMS: u32 = 6_144;

/// Interval of HTTP/2 pings to other nodes: a cut link must be noticed on both sides.
pub(crate) const PEER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// How long another node's ping may stay unanswered.
pub(crate) const PEER_KEEPALIVE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Largest HTTP/2 frame from another node. Each frame costs a system call, but a keepalive ping waits behind one.
pub(crate) const PEER_FRAME_BYTES: u32 = 128 << 10;

/// Largest HTTP/2 frame from a client. Smaller than [`PEER_FRAME_BYTES`], because its link may be slow.
pub const CLIENT_FRAME_BYTES: u32 = 64 << 10;

/// gRPC message size accepted from another node: a frame holds several batches.
pub(crate) const PEER_MESSAGE_BYTES: usize = 64 << 20;

/// Raft groups that a node works on at the same time, such as those that it opens after a change of the cluster map.
pub(crate) const GROUPS_AT_ONCE: usize = 16;

/// Minimum and maximum backoff between retries of a request to another node.
pub(crate) const RETRY_PAUSE: std::ops::Range<Duration> = Duration::from_millis(100)..Duration::from_secs(2);

/// How often a node asks the cluster to rebuild its damaged replica, while that is refused.
pub(crate) const REBUILD_RETRY_PAUSE: Duration = Duration::from_secs(15);

/// How often a leader enforces retention. A partition can exceed its limit by what arrives in one period.
pub(crate) const RETENTION_PERIOD: Duration = Duration::from_secs(1);

/// How often a leader checks its partitions for deleted subscriptions.
pub(crate) const SUBSCRIPTION_CLEANUP_PERIOD: Duration = Duration::from_secs(10);

/// Timeout of a retention command.
pub(crate) const RETENTION_PROPOSAL_TIME: Duration = Duration::from_secs(5);

/// How long a node waits for a newer cluster map that another node has, before it fetches the map.
pub(crate) const MAP_FETCH_DELAY: Duration = Duration::from_secs(1);

/// How often a node checks that the leaders it follows on another node still run.
pub(crate) const LOST_LEADER_PERIOD: Duration = Duration::from_secs(1);

/// How often a leader checks the progress of replica moves.
pub(crate) const MOVE_PERIOD: Duration = Duration::from_millis(200);

/// Concurrent replica moves that one node runs, and that one node receives unless more are requested.
pub(crate) const MOVES_AT_ONCE: usize = 4;

/// How often the metadata leader checks the balance of replicas.
pub(crate) const BALANCE_PERIOD: Duration = Duration::from_secs(1);

/// How long a partition's preferred leader must be healthy before it gets the leadership back.
pub(crate) const LEADER_RETURNS_AFTER: Duration = Duration::from_secs(5);

/// Leaderships that all nodes together transfer back to one preferred leader at a time.
pub(crate) const LEADERS_RETURNED_AT_ONCE: usize = 8;

/// Entries that a replica may lag and still count as in sync. Allows for replication in flight under load.
pub(crate) const IN_SYNC_ENTRIES: u64 = 1_024;

/// How long a joining node tries to reach a node of the cluster.
pub(crate) const JOIN_TIME: Duration = Duration::from_secs(30);

/// Shortest time between two cluster maps sent to the same watcher: elections come in bursts.
pub(crate) const WATCH_PAUSE: Duration = Duration::from_millis(20);

/// The most topics that one `WatchCluster` request names.
pub(crate) const WATCHED_TOPICS_MAX: usize = 1_000;

/// Default number of topics or subscriptions in a page.
pub(crate) const PAGE_SIZE_DEFAULT: usize = 100;

/// Reads of higher-priority lanes before a dispatcher delivers from lower ones: one read per lane.
pub(crate) const DISPATCH_READS_AT_ONCE: usize = 20;

/// The index rows of prioritized or delayed messages that are fetched in one read, while such messages are counted.
pub(crate) const DEPTH_ROWS_AT_ONCE: usize = 1_000;

/// Messages scanned for one page of a message list.
pub(crate) const LIST_SCANNED_MAX: usize = 10_000;

/// Encoded bytes of a page of messages, unless its only message is larger.
pub(crate) const LIST_BYTES: usize = 1 << 20;

/// Maximum number of items on a page, whatever the request asks for.
pub const PAGE_SIZE_MAX: usize = 1_000;

/// Queued commands per dispatcher (one subscription in one partition).
pub(crate) const DISPATCH_COMMANDS: usize = 1_024;

/// Commands that a dispatcher handles before it turns to its other work.
pub(crate) const DISPATCH_COMMANDS_AT_ONCE: usize = 256;

/// Bytes of the log that a dispatcher reads at a time.
pub(crate) const DISPATCH_READ_BYTES: u64 = 256 << 10;

/// Bytes of the log that a dispatcher reads at a time for messages at nearby offsets.
pub(crate) const DISPATCH_PIECE_BYTES: u64 = 64 << 10;

/// Prioritized or delayed messages that a dispatcher reads at a time.
pub(crate) const DISPATCH_READ_ROWS: usize = 128;

/// Bytes of recently read messages that the node caches for a dispatcher.
pub(crate) const DISPATCH_RECENT_BYTES: usize = 2 << 20;

/// Messages that a dispatcher filters before it turns to its other work.
pub(crate) const DISPATCH_FILTERED: usize = 1_000;

/// Minimum interval between log lines about the failures of one filter in one partition.
pub(crate) const FILTER_LOG_PAUSE: Duration = Duration::from_secs(60);

/// Default number of messages that a filter is tested on.
pub(crate) const TEST_FILTER_DEFAULT: u32 = 100;

/// Maximum number of messages that a filter is tested on.
pub(crate) const TEST_FILTER_MAX: u32 = 1_000;

/// Messages that a filter test shows.
pub(crate) const TEST_FILTER_SHOWN: usize = 10;

/// Pause after a dead letter that couldn't be published.
pub(crate) const DEAD_LETTER_PAUSE: Duration = Duration::from_secs(1);

/// A leader without quorum contact for this long confirms its leadership before it delivers, because a newer leader may
/// have accepted acks. Shorter than the time that followers need to detect a lost leader.
pub(crate) const DISPATCH_QUORUM_AGE_MAX: Duration = Duration::from_millis(250);

/// Entries in each cache about the oldest messages of backlogs, such as their publish times. A full cache is emptied.
pub(crate) const OLDEST_CACHE_MAX: usize = 10_000;

/// Timeout for committing a settlement, or for confirming leadership.
pub const SETTLEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the settlement of skipped messages may be deferred, to batch it with one that a client waits for.
pub(crate) const SETTLEMENT_PAUSE: Duration = Duration::from_secs(1);

/// Encoded deliveries in one response: gRPC clients refuse more than 4 MiB unless they are told otherwise.
pub const DELIVERIES_BYTES: usize = 3 << 20;

/// Encoded bytes at which a range of deliveries ends. A range is never split between responses.
pub const RANGE_BYTES: usize = 1 << 20;

/// Messages that a subscriber's stream may have credit for.
pub const CREDIT_MESSAGES_MAX: u64 = 100_000;

/// Bytes that a subscriber's stream may have credit for.
pub(crate) const CREDIT_BYTES_MAX: u64 = 1 << 30;

/// Deliveries that a stream with `Open.has_store` may leave unreported as taken, or unsettled. Tracking that many takes
/// up to 70 MB.
pub const TRACKED_DELIVERIES_MAX: usize = 500_000;

/// The messages of a consumer's credit that its node passes to a partition's leader on another node at a time.
pub(crate) const CREDIT_LENT: u64 = 100;

/// Ack ids in one request, and messages in one pull.
pub const ACK_IDS_MAX: usize = 1_000;

/// Longest wait of a pull for its first message.
pub const PULL_WAIT_MS_MAX: u64 = 30_000;

/// The minimum wait of a pull, so that every partition is polled. Also how long it waits for more messages after the
/// first.
pub(crate) const PULL_LINGER: Duration = Duration::from_millis(50);

/// How long a pull that is ending waits for deliveries in transit.
pub(crate) const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// Subscription-partition pairs that a node reports in its metrics. Each has about two dozen series.
pub(crate) const METRIC_SUBSCRIPTIONS_MAX: usize = 2_000;

/// Topics that get their own message and byte metrics on a node. The rest share one set of series.
pub(crate) const METRIC_TOPICS_MAX: usize = 1_000;

/// Longest that one request may wait for the cluster to be ready, or reserve the turn to stop, for rolling restarts.
pub const READY_WAIT_MAX: Duration = Duration::from_secs(3_600);

/// How often a request that waits for the cluster to be ready checks again.
pub const READY_POLL: Duration = Duration::from_millis(500);

/// How long a status request waits for filter evaluation. Shorter than the timeout of a node that forwards it.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// Refused requests that a node remembers, one for each caller, permission and name.
pub(crate) const REFUSALS_REMEMBERED: usize = 1_000;

/// Minimum interval between refreshes of keys and grants that refused requests trigger.
pub(crate) const ACCESS_REFRESH_PAUSE: Duration = Duration::from_millis(200);

/// Bytes that a delivery takes in a response besides its content, its topic's name and its last error, at most: ids,
/// times and tags.
pub(crate) const DELIVERY_OVERHEAD_BYTES: usize = 320;

/// Bytes that quotas count for each message besides its content, so that empty messages aren't free.
pub(crate) const QUOTA_OVERHEAD_BYTES: usize = 16;

/// Deliveries and results that a consumer collects before it passes them to its front end.
pub(crate) const CONSUMER_EVENTS_AT_ONCE: usize = 4 * DISPATCH_COMMANDS_AT_ONCE;

/// Bytes by which a reader's decoded batch may exceed twice its stored size without being counted.
pub(crate) const DECODED_BYTES_FREE: usize = 64 << 10;

/// A reader or a dispatch actor may always hold one decoded batch of up to this size, however little memory is free.
pub(crate) const ORDINARY_BATCH_BYTES: usize = 4 << 20;

/// Decoded bytes of deliveries that may wait for one consumer's connection. The last message may exceed it.
pub(crate) const QUEUED_DELIVERY_BYTES_MAX: usize = 8 << 20;

/// The part of [`QUEUED_DELIVERY_BYTES_MAX`] that a consumer always gets, whatever other consumers hold. Stalled
/// consumers can therefore delay only large messages.
pub(crate) const QUEUED_DELIVERY_BYTES_MIN: usize = 256 << 10;

/// Pause before an actor tries again to deliver a large message for which the node had no memory.
pub(crate) const DELIVERY_MEMORY_PAUSE: Duration = Duration::from_millis(20);

/// The most bytes of a consumer's credit that its node passes to a partition's leader on another node at a time.
pub(crate) const CREDIT_LENT_BYTES: u64 = 4 << 20;

/// The memory that a stream always gets for tracking its deliveries, even if its pool is full: enough for 25,000.
pub(crate) const TRACKING_BYTES_FREE: usize = 4 << 20;

/// Largest estimated size of a decoded request. 10,000 messages with 100 attributes each fit.
pub const DECODED_REQUEST_BYTES_MAX: usize = 160 << 20;

/// A request up to this decoded size is served even while the memory for decoded requests is used up.
pub const SMALL_REQUEST_BYTES: usize = 64 << 10;

/// Bytes that a closed cluster reads of a request from an unknown caller, to name the resource in the list of refusals.
/// Operators need that name when they close a cluster. This size holds a usual request, and costs little.
pub const UNKNOWN_CALLER_BYTES: usize = 4 << 10;

/// Most bytes of the request line and headers of an HTTP/1 request.
pub(crate) const HTTP1_HEAD_BYTES: usize = 128 << 10;

/// The time within which the request line and the headers of an HTTP/1 request must arrive.
pub(crate) const HTTP1_HEAD_TIME: Duration = Duration::from_secs(10);

/// How long after its last pull a worker still counts as a consumer.
pub(crate) const PULLER_REMEMBERED_MS: u64 = 60_000;
/// Most pulling workers that are remembered per subscription and partition.
pub(crate) const PULLERS_MAX: usize = 1_000;

/// Bytes of a consumer's name.
pub(crate) const CONSUMER_NAME_BYTES_MAX: usize = 128;
/// Most consumers that the status of a partition lists.
pub(crate) const CONSUMERS_LISTED_MAX: usize = 100;
/// Concurrent push requests that the subscriptions of a node share. One owner may have two thirds of them, and each
/// subscription has one more of its own.
pub(crate) const PUSH_REQUESTS_MAX: usize = 1_536;
/// Most subscriptions with their own latency histograms at one node.
pub(crate) const LATENCY_SUBSCRIPTIONS_MAX: usize = 1_000;
/// Concurrent `Diagnose` calls for the whole cluster, of callers without `cluster.get`. Each asks all nodes.
pub(crate) const DIAGNOSES_MAX: usize = 2;

/// How long a transfer of leadership waits for the pending acks to commit, and again for its successor to get the
/// leases.
pub(crate) const LEASE_TRANSFER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How often a reader that waits for memory tries again.
pub(crate) const READ_MEMORY_POLL: Duration = Duration::from_millis(20);

/// How long a reader waits for the memory of a whole batch, before it reads a part.
pub(crate) const READ_MEMORY_WAIT_MAX: Duration = Duration::from_secs(2);

/// If no reader has reserved or released much read-ahead memory for this long, readers no longer wait for it.
pub(crate) const READ_MEMORY_STALLED_AFTER: Duration = Duration::from_millis(200);

/// HTTP/2 window of a client's stream that is read from another node.
pub(crate) const FORWARDED_STREAM_WINDOW_BYTES: u32 = 128 << 10;
