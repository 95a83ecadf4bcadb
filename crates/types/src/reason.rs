//! The one table of errors that a caller can see. The documentation, `quorate explain`, the server's
//! status codes and the SDK's retries all come from here.

use std::fmt;

/// The gRPC status codes that the table uses, by their numbers on the wire.
mod code {
    pub(super) const INVALID_ARGUMENT: i32 = 3;
    pub(super) const DEADLINE_EXCEEDED: i32 = 4;
    pub(super) const NOT_FOUND: i32 = 5;
    pub(super) const ALREADY_EXISTS: i32 = 6;
    pub(super) const PERMISSION_DENIED: i32 = 7;
    pub(super) const RESOURCE_EXHAUSTED: i32 = 8;
    pub(super) const FAILED_PRECONDITION: i32 = 9;
    pub(super) const ABORTED: i32 = 10;
    pub(super) const OUT_OF_RANGE: i32 = 11;
    pub(super) const UNIMPLEMENTED: i32 = 12;
    pub(super) const INTERNAL: i32 = 13;
    pub(super) const UNAVAILABLE: i32 = 14;
    pub(super) const DATA_LOSS: i32 = 15;
    pub(super) const UNAUTHENTICATED: i32 = 16;
}

/// Whether the request that failed may have had an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Executed {
    /// The request had no effect, and will have none later.
    No,
    /// The outcome is unknown: the request may have taken effect, or may still do so.
    Maybe,
    /// The request was read-only.
    NotApplicable,
}

/// How a client should retry automatically.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RetryAdvice {
    /// Retry at once on the leader that the error names.
    Reroute,
    /// Back off with jitter, refresh the cluster map, and retry.
    BackOff,
    /// Retry only with a deduplication id, or with a producer id and sequence, because the request could otherwise be
    /// applied twice.
    OnlyWithProducer,
    /// Retry after the delay that the error names.
    HonourDelay,
    /// Don't retry; return the error to the caller.
    Surface,
    /// Retry on another node.
    Move,
}

macro_rules! reasons {
    ($($variant:ident $name:literal $code:ident $executed:ident $retry:ident
        $summary:literal $advice:literal)*) => {
        /// Why a request failed. The names are part of the API: they are added to, never changed.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Reason {
            $(#[doc = $summary] $variant,)*
        }

        impl Reason {
            /// All reasons, in the order of the documentation.
            pub const ALL: &[Reason] = &[$(Reason::$variant),*];

            /// The name on the wire, such as `NOT_LEADER`.
            pub const fn as_str(self) -> &'static str {
                match self { $(Reason::$variant => $name,)* }
            }

            /// Number of the gRPC status code.
            pub const fn code(self) -> i32 {
                match self { $(Reason::$variant => code::$code,)* }
            }

            /// Name of the gRPC status code, such as `UNAVAILABLE`.
            pub const fn code_name(self) -> &'static str {
                match self { $(Reason::$variant => stringify!($code),)* }
            }

            /// Whether the request may have had an effect.
            pub const fn executed(self) -> Executed {
                match self { $(Reason::$variant => Executed::$executed,)* }
            }

            /// How a client should retry.
            pub const fn retry(self) -> RetryAdvice {
                match self { $(Reason::$variant => RetryAdvice::$retry,)* }
            }

            /// A one-line description.
            pub const fn summary(self) -> &'static str {
                match self { $(Reason::$variant => $summary,)* }
            }

            /// Advice for the user or operator.
            pub const fn advice(self) -> &'static str {
                match self { $(Reason::$variant => $advice,)* }
            }
        }
    };
}

reasons! {
    NotLeader "NOT_LEADER" UNAVAILABLE No Reroute
        "The node doesn't lead the partition, and the request asked not to be forwarded."
        "Send it to the leader that the error names. The SDK does; without an SDK, leave out the metadata `quorate-routing: direct` and any node forwards the request."
    NoLeader "NO_LEADER" UNAVAILABLE No BackOff
        "The partition, or the metadata group of the cluster, has no leader that the node can reach. Usually an election is under way."
        "Try again after the delay that the error names. If it lasts longer than a few seconds, start the nodes that the error names, or those that `quorate cluster status` shows as down: a majority of the group's replicas must be up and reach each other."
    NoReplica "NO_REPLICA" UNAVAILABLE No Move
        "The node holds no replica of the partition, and the request asked it to answer by itself."
        "Send it to one of the replicas that `quorate cluster status` lists, or leave out the metadata `quorate-routing: direct` and any node finds one."
    Unreachable "UNREACHABLE" UNAVAILABLE No BackOff
        "No connection to the server."
        "Check the address (`--server`, `QUORATE_SERVER` or the selected context), that a node listens there, and that no firewall is in between."
    Draining "DRAINING" UNAVAILABLE No Move
        "The node is shutting down and takes no new requests."
        "Send it to another node. The SDK does."
    CommitUnknown "COMMIT_UNKNOWN" UNAVAILABLE Maybe OnlyWithProducer
        "Leadership was lost after the request was proposed; it may have been carried out or not."
        "Publish again if each message has a deduplication id, or its batch a producer id as in the SDKs: nothing is then stored twice. Otherwise, read back before you decide."
    DeadlineExceeded "DEADLINE_EXCEEDED" DEADLINE_EXCEEDED Maybe OnlyWithProducer
        "The request's deadline passed before there was an answer; it may have been carried out or not."
        "As for COMMIT_UNKNOWN. If it happens often, raise the deadline or look at the server's latency metrics."
    Overloaded "OVERLOADED" RESOURCE_EXHAUSTED No HonourDelay
        "The node has reached one of its limits, which the error names: too many requests, or too much data, are waiting."
        "Try again after the delay that the error names. If it lasts, send less, raise the limit, or add nodes and partitions."
    RateLimited "RATE_LIMITED" RESOURCE_EXHAUSTED No HonourDelay
        "A quota is used up: that of the caller, or that of all callers together on a topic. The error says which, and what it limits."
        "Wait as long as the error says; the SDK does. If it limits storage, delete messages or shorten their retention. `quorate access quota ls` shows quotas and their use."
    DiskFull "DISK_FULL" RESOURCE_EXHAUSTED No HonourDelay
        "A disk is nearly full, so no topic takes messages; or it is short of space, and this topic has a large backlog."
        "Drain or delete the subscription that the error names. Otherwise add space, purge a topic or shorten its retention: a topic keeps finished messages for its kept time even on a full disk."
    QueueFull "QUEUE_FULL" RESOURCE_EXHAUSTED No HonourDelay
        "A partition of a queue has reached its limit on bytes or messages, and its subscriptions still need them."
        "Try again after the delay that the error names; the SDK does. `quorate topic get` names the subscription that needs the oldest message: add consumers to it, or raise the limit."
    CompactedPast "COMPACTED_PAST" FAILED_PRECONDITION No Surface
        "Compaction has removed tombstones or deletions that the reader hasn't seen, so it could keep deleted data."
        "Drop what was read, and read again from the start. The SDK's watch signals a reset. If readers can be away for longer, raise the topic's `--tombstone-retention`."
    ValueNotFound "VALUE_NOT_FOUND" NOT_FOUND NotApplicable Surface
        "The key-value store has no value for this key: it was never put, or was deleted."
        "Check the key. `quorate kv ls` lists the keys of a store."
    NoReplier "NO_REPLIER" UNAVAILABLE No Surface
        "No program that answers requests of this name is connected to the cluster."
        "Start one: `quorate reply NAME --exec COMMAND`, or `Client::replier` in the SDK."
    ReplierLost "REPLIER_LOST" UNAVAILABLE Maybe Surface
        "The connection to the program that was answering the request broke; it may have carried it out or not."
        "Send the request again if that does no harm. Work that must be done exactly once belongs into a topic with a subscription."
    RequestFailed "REQUEST_FAILED" ABORTED Maybe Surface
        "The program that answers the request returned an error, which is the error's text."
        "Look at what the program says."
    ProducerFenced "PRODUCER_FENCED" FAILED_PRECONDITION No Surface
        "A newer instance with the same producer id has taken over."
        "Stop this instance, or give each instance its own producer id."
    SequenceGap "SEQUENCE_GAP" FAILED_PRECONDITION No Surface
        "Records that the producer numbered before these haven't arrived."
        "Send the missing batches first; the error names the sequence that is expected."
    SequenceTooOld "SEQUENCE_TOO_OLD" FAILED_PRECONDITION Maybe Surface
        "The batch's sequence was appended by an earlier attempt that is no longer remembered; nothing was appended this time."
        "Don't send it again: it is in the log, only its offset isn't known. Keep at most 8 batches in flight per partition."
    SequenceConflict "SEQUENCE_CONFLICT" FAILED_PRECONDITION No Surface
        "The producer used this sequence before, for other records."
        "Give each instance its own producer id or a higher epoch, and send a batch again only with the very same bytes."
    UnknownProducer "UNKNOWN_PRODUCER" FAILED_PRECONDITION No Surface
        "The partition doesn't know the producer, and the batch isn't its first."
        "Read back which of the unanswered batches were appended, then start again with a new producer id. A partition forgets a producer once 10,000 others have appended since, and may forget it after seven idle days."
    InvalidArgument "INVALID_ARGUMENT" INVALID_ARGUMENT No Surface
        "A field has an invalid value."
        "Correct the field that the error names."
    UnknownPath "UNKNOWN_PATH" NOT_FOUND No Surface
        "Nothing is served under this path, or not with this HTTP method."
        "`/v1/openapi.json` lists all paths; docs/clients/http.md has examples."
    ForeignOrigin "FOREIGN_ORIGIN" PERMISSION_DENIED No Surface
        "The request comes from a web page of another site, or uses a name that isn't this machine's."
        "If it is meant, add the page's origin to the setting `http.origins`, or the name to `http.hosts`."
    InvalidName "INVALID_NAME" INVALID_ARGUMENT No Surface
        "A name has 1 to 249 letters, digits, dots, underscores and hyphens. Non-topic names begin with a letter."
        "Choose another name."
    ReservedName "RESERVED_NAME" INVALID_ARGUMENT No Surface
        "The system reserves the topics `_audit` and `_quorate*`, and all other names that begin with an underscore."
        "Choose a name that begins with a letter."
    MessageTooLarge "MESSAGE_TOO_LARGE" INVALID_ARGUMENT No Surface
        "A message's data is larger than its topic allows."
        "Send less, or raise the topic's `max_message_bytes`, up to 16 MiB."
    BatchTooLarge "BATCH_TOO_LARGE" INVALID_ARGUMENT No Surface
        "The messages of one request or batch are together too large."
        "Send them in several requests."
    TooManyMessages "TOO_MANY_MESSAGES" INVALID_ARGUMENT No Surface
        "One request or batch has more than 10,000 messages."
        "Send them in several requests."
    EmptyBatch "EMPTY_BATCH" INVALID_ARGUMENT No Surface
        "There is no message to publish."
        "Send at least one message."
    TooManyAttributes "TOO_MANY_ATTRIBUTES" INVALID_ARGUMENT No Surface
        "A message has more than 100 attributes."
        "Send fewer, or put them into the data."
    InvalidAttribute "INVALID_ATTRIBUTE" INVALID_ARGUMENT No Surface
        "An attribute's key is empty, longer than 256 bytes or used twice, or its value is longer than 1,024 bytes."
        "Correct the attribute, or put it into the data."
    InvalidOrderingKey "INVALID_ORDERING_KEY" INVALID_ARGUMENT No Surface
        "The ordering key is longer than 1,024 bytes, or not UTF-8."
        "Use a shorter key, such as a hash of the long one."
    CorruptBatch "CORRUPT_BATCH" INVALID_ARGUMENT No Surface
        "The record batch can't be read: it was damaged on the way, made for another partition, or made by a faulty client."
        "If the error persists, it is a fault of the client that made the batch."
    InvalidPosition "INVALID_POSITION" INVALID_ARGUMENT No Surface
        "The position to read from is neither an offset, a time, `earliest` nor `latest`."
        "Correct the position."
    OffsetOutOfRange "OFFSET_OUT_OF_RANGE" OUT_OF_RANGE NotApplicable Surface
        "The offset lies before the log start or beyond the log end."
        "Read from an offset between the two that the error names, or from `earliest`."
    InvalidMessageId "INVALID_MESSAGE_ID" INVALID_ARGUMENT No Surface
        "The text isn't a message id."
        "Use the id as it was returned by publishing or reading."
    InvalidFilter "INVALID_FILTER" INVALID_ARGUMENT No Surface
        "The filter isn't a CEL expression that returns true or false for a message, or it is too long or nested too deeply. A reader also gets this error if its filter fails for a message."
        "Correct the place that the error names. docs/guides/filters.md says what a filter may look like; `quorate subscription test-filter` tries one on recent messages."
    InvalidPageToken "INVALID_PAGE_TOKEN" INVALID_ARGUMENT NotApplicable Surface
        "The page token isn't one that this list returned."
        "Begin again without a page token."
    TooManyPartitions "TOO_MANY_PARTITIONS" INVALID_ARGUMENT No Surface
        "The topic or the cluster would exceed its maximum number of partitions."
        "Ask for fewer partitions: at most 1,000 per topic."
    ReplicationFactorTooHigh "REPLICATION_FACTOR_TOO_HIGH" FAILED_PRECONDITION No Surface
        "There are fewer nodes than replicas asked for."
        "Ask for fewer replicas, or add nodes first; `quorate cluster status` lists them."
    TopicExists "TOPIC_EXISTS" ALREADY_EXISTS No Surface
        "There is a topic with this name already."
        "Use it, or choose another name."
    TopicNotFound "TOPIC_NOT_FOUND" NOT_FOUND No Surface
        "There is no topic with this name or id."
        "`quorate topic ls` lists the topics; `quorate topic create` makes one."
    PartitionNotFound "PARTITION_NOT_FOUND" NOT_FOUND No Surface
        "The topic has no partition with this number."
        "Partitions count from 0; `quorate topic get` says how many there are."
    TooManyTopics "TOO_MANY_TOPICS" FAILED_PRECONDITION No Surface
        "The cluster has reached its maximum number of topics."
        "Delete topics that are no longer used, or use partitions and attributes instead of many topics."
    TopicInUse "TOPIC_IN_USE" FAILED_PRECONDITION No Surface
        "The topic can't be deleted: a route leads there, a subscription of another topic sends its dead letters there, or it holds committed messages for other topics."
        "First delete the route or subscription that the error names, or change its dead-letter policy. `quorate transaction ls` shows messages for other topics."
    SubscriptionExists "SUBSCRIPTION_EXISTS" ALREADY_EXISTS No Surface
        "There is a subscription with this name already, perhaps of another topic."
        "Use it, or choose another name."
    SubscriptionNotFound "SUBSCRIPTION_NOT_FOUND" NOT_FOUND No Surface
        "There is no subscription with this name. A subscription ends with its topic."
        "`quorate subscription ls` lists the subscriptions; `quorate subscription create` makes one."
    TooManySubscriptions "TOO_MANY_SUBSCRIPTIONS" FAILED_PRECONDITION No Surface
        "The topic or the cluster has reached its maximum number of subscriptions."
        "Delete subscriptions that are no longer used, or share one among consumers that do the same work."
    MessageNotFound "MESSAGE_NOT_FOUND" NOT_FOUND No Surface
        "There is no message with this id: it was deleted, retention removed it, or it was never published."
        "`quorate message ls` lists the messages of a topic; `quorate topic get` says which offsets are kept."
    TooManyDeleted "TOO_MANY_DELETED" FAILED_PRECONDITION No Surface
        "Too many separate ranges of messages were deleted or cancelled in the partition."
        "Repeat the call once a rewrite has freed the ranges; `quorate topic get` shows what that waits for."
    WouldDropMessages "WOULD_DROP_MESSAGES" FAILED_PRECONDITION No Surface
        "Deleting the subscription, or seeking it to a time, would drop messages that it has yet to finish."
        "Let its consumers finish them first. To drop them, add `--yes`, or set `force` in the request."
    WouldMoveKeys "WOULD_MOVE_KEYS" FAILED_PRECONDITION No Surface
        "New partitions would let messages overtake unfinished ones of their key, or be stored twice despite their ids."
        "Pause the publishers until the messages are finished and the deduplication window has passed. To accept the \
         risk, add `--yes`, or set `force` in the request."
    SnapshotTooLarge "SNAPSHOT_TOO_LARGE" FAILED_PRECONDITION No Surface
        "The subscription's acknowledged messages form too many separate ranges for a snapshot, or for a seek to one."
        "Acknowledge the oldest unacknowledged messages, or seek past them, and try again."
    DeliveryLost "DELIVERY_LOST" FAILED_PRECONDITION No Surface
        "A message that the transaction acknowledges was acknowledged before, its subscription was moved since, or it would overtake an earlier message of its ordering key. Nothing of the transaction happened."
        "Go on with the next message: whoever acknowledged this one has published its results, or else it is delivered again."
    TransactionNotFound "TRANSACTION_NOT_FOUND" NOT_FOUND No Surface
        "There is no half message with this handle, and none was decided in the last ten minutes."
        "`quorate transaction ls` lists the half messages that wait for a decision."
    TransactionDecided "TRANSACTION_DECIDED" FAILED_PRECONDITION No Surface
        "The half message was decided the other way before, or it has expired. The first decision stands."
        "The fact `decision` says which it was. To publish discarded messages, use a new transaction with a new id."
    TopicNotKeyed "TOPIC_NOT_KEYED" FAILED_PRECONDITION No Surface
        "Event streams need a keyed topic, and this one was created without an index of keys."
        "Create another topic with `quorate topic create --keyed`. A route can copy the messages there."
    VersionMismatch "VERSION_MISMATCH" FAILED_PRECONDITION No Surface
        "The stream or key doesn't have the expected version: another writer came first. Nothing was written."
        "Read it again, and decide on its new state. The fact `version` is the current version."
    VersionNotFound "VERSION_NOT_FOUND" NOT_FOUND No Surface
        "The stream never had this version. It may be that of another stream, or of a deleted topic with the same name."
        "Use a version that reading or appending to this stream returned."
    TaskFailed "TASK_FAILED" FAILED_PRECONDITION NotApplicable Surface
        "The task has no result, because it became a dead letter, was cancelled, has expired, or is no longer known."
        "The fact `state` says which, and `cause` is the error of its last attempt. `quorate dlq redrive` runs a dead task again."
    ResultNotFound "RESULT_NOT_FOUND" NOT_FOUND NotApplicable Surface
        "The task is done, but no result is stored: the result has expired, or the task's handler declares none."
        "Read results within the bus's result retention, a day by default. Check that the worker declares a result."
    SagaNotFound "SAGA_NOT_FOUND" NOT_FOUND No Surface
        "The bus has no saga with this id: none was started, its states were deleted, or its stream has no valid state."
        "`quorate saga ls` lists the sagas. If the error names a field, correct the program that appended the state."
    SagaConflict "SAGA_CONFLICT" FAILED_PRECONDITION No Surface
        "The saga has ended, is at another step than the request names, or has no compensation to skip."
        "Look at it with `quorate saga get`, and decide on its current state."
    SagaBusy "SAGA_BUSY" ABORTED No Surface
        "An attempt of the saga's current step may be running, and didn't end during the request."
        "Send the request again. The attempt ends soon after its step's timeout, at the latest."
    GroupNotFound "GROUP_NOT_FOUND" NOT_FOUND No Surface
        "There is no consumer group of this name. A group without members disappears with its last offset."
        "`quorate group ls` lists the groups."
    GroupNotEmpty "GROUP_NOT_EMPTY" FAILED_PRECONDITION No Surface
        "The consumer group has members, so its offsets can't be set or deleted."
        "Stop the consumers that `quorate group get` lists. One that was killed stays until its session expires."
    ResourceNotFound "RESOURCE_NOT_FOUND" NOT_FOUND No Surface
        "There is no schedule, schema, schema revision or Pub/Sub snapshot with this name. Snapshots expire."
        "Check the name, and in Pub/Sub the project."
    ResourceExists "RESOURCE_EXISTS" ALREADY_EXISTS No Surface
        "A schedule, or a Pub/Sub schema or snapshot, with this name exists."
        "Use it, or choose another name."
    ResourceUnusable "RESOURCE_UNUSABLE" FAILED_PRECONDITION No Surface
        "The state of a resource forbids the request: a detached subscription, a schema that is deleted or in use, or a backlog too old for a snapshot."
        "Update or recreate the resource that the message names."
    SchemaViolation "SCHEMA_VIOLATION" INVALID_ARGUMENT No Surface
        "A message doesn't match the topic's schema. It wasn't published, nor was any other message that got this error. A transaction fails as a whole."
        "Correct the field that the error names, or commit a revision of the schema that allows it."
    SchemaIncompatible "SCHEMA_INCOMPATIBLE" FAILED_PRECONDITION No Surface
        "The readers or the messages of an earlier revision wouldn't fit the new revision of a schema."
        "Change the field that the error names. If nobody depends on the earlier revision, use `quorate schema put --force`."
    CatalogFull "CATALOG_FULL" FAILED_PRECONDITION No Surface
        "Schedules, Pub/Sub settings, schemas and snapshots, or a coordinator's consumer groups, are at their limit."
        "Delete the schedules, snapshots, schema revisions or consumer groups that are no longer needed."
    TopicImporting "TOPIC_IMPORTING" FAILED_PRECONDITION No Surface
        "The topic is a mirror, or is being restored. It can be read, but takes no publishers and no subscribers."
        "Wait for `quorate restore` to end, and run it again if it was interrupted. `quorate mirror promote` opens a mirror."
    ImportRefused "IMPORT_REFUSED" FAILED_PRECONDITION No Surface
        "The import doesn't fit the topic: it was promoted, its log ends at another offset, or another topic has its id."
        "See `quorate mirror status`. To start over, delete the copy; `quorate restore --as` gives a topic a new id."
    Unsupported "UNSUPPORTED" UNIMPLEMENTED No Surface
        "The request needs a setting that the node lacks, or a feature of Google Cloud without a counterpart here."
        "Add the setting that the error names, or leave out the field; see docs/clients/google-pubsub.md."
    RouteLoop "ROUTE_LOOP" FAILED_PRECONDITION No Surface
        "Messages that take this route, or become dead letters this way, would come back to their topic by a route, again and again."
        "Choose other topics. `quorate route ls` shows the routes that there are."
    InvalidSnapshot "INVALID_SNAPSHOT" INVALID_ARGUMENT No Surface
        "The snapshot can't be read, or belongs to another topic."
        "Give what `quorate subscription snapshot` wrote for a subscription of this topic, unchanged."
    EtagMismatch "ETAG_MISMATCH" ABORTED No Surface
        "The topic or subscription was changed since it was read."
        "Read it again, and repeat the change on what it is now."
    NodeNotFound "NODE_NOT_FOUND" NOT_FOUND No Surface
        "The cluster has no node with this number, or it holds no replica of the partition."
        "`quorate cluster status` lists the nodes and where the replicas are."
    TooManyNodes "TOO_MANY_NODES" FAILED_PRECONDITION No Surface
        "The cluster has reached its maximum number of nodes."
        "Run fewer, larger nodes, or several clusters."
    TooFewNodes "TOO_FEW_NODES" FAILED_PRECONDITION No Surface
        "Without the node, the cluster would have fewer nodes than a topic has replicas."
        "Let another node join first (`quorate server --join`), or lower the replication factor of the topic that the error names."
    NodeDraining "NODE_DRAINING" FAILED_PRECONDITION No Surface
        "The node is being drained and takes no new replicas."
        "Choose another node, or end the drain with `quorate node drain N --cancel`."
    NodeInUse "NODE_IN_USE" FAILED_PRECONDITION No Surface
        "The node still holds replicas, so that it can't be removed."
        "`quorate node drain N` moves them to other nodes, also if the node is down."
    NodeRemoved "NODE_REMOVED" FAILED_PRECONDITION No Surface
        "The node was removed from the cluster for good, and its number is never used again."
        "Empty its data directory and start it with `quorate server --join`: it joins as a new node, with another number."
    NodeOutdated "NODE_OUTDATED" FAILED_PRECONDITION No Surface
        "The node's version is too old: the cluster uses features that it doesn't know."
        "Start the node with the version that the other nodes run."
    NotYetSupported "NOT_YET_SUPPORTED" FAILED_PRECONDITION No Surface
        "The cluster is still being upgraded: some of its nodes run a version that doesn't know the request, or the upgrade is held."
        "Upgrade the nodes that the error names, run `quorate cluster finish-upgrade` if the upgrade is held, then send it again."
    MoveUnderWay "MOVE_UNDER_WAY" FAILED_PRECONDITION No Surface
        "A replica of the partition is moving already; one moves at a time."
        "Wait until it is done (`quorate cluster status` shows moves), and try again."
    MoveRefused "MOVE_REFUSED" FAILED_PRECONDITION No Surface
        "The replica can't move that way: the target holds one already, there is no other replica, or nothing is moving."
        "`quorate partition ls` shows where the replicas are."
    TooManyMoves "TOO_MANY_MOVES" RESOURCE_EXHAUSTED No HonourDelay
        "The maximum number of replicas is being moved already."
        "Try again when some of the moves are done."
    StoreMismatch "STORE_MISMATCH" FAILED_PRECONDITION No Surface
        "The node's data directory isn't the one with which the node joined the cluster."
        "Start the node with its own data directory. If that is lost, start it with an empty one and `--join`: it gets a new number, because a node that lost its data must not vote under its old one. Then `quorate node replace OLD NEW`."
    ClusterMismatch "CLUSTER_MISMATCH" FAILED_PRECONDITION No Surface
        "A client has reached another cluster than before, or a data directory or node belongs to another cluster."
        "In an application: after a restore into a new cluster or a switch to a mirror, restart it; otherwise check its addresses. At a node: check `cluster.name`, `node.data_dir` and the addresses of the other nodes in the configuration; `quorate server check` says whose directory it is."
    NodeMismatch "NODE_MISMATCH" FAILED_PRECONDITION No Surface
        "The data directory belongs to another node of the cluster."
        "Check `node.id` and `node.data_dir` in the configuration; `quorate server check` says whose directory it is."
    StoreKeyMismatch "STORE_KEY_MISMATCH" FAILED_PRECONDITION No Surface
        "The node can't read its key file, or lacks the master key that encrypts its data directory. The data is intact."
        "Set `storage.key_file` to a file with that key. `quorate master-key ls FILE` prints the ids of a file's keys."
    StoreInUse "STORE_IN_USE" FAILED_PRECONDITION No Surface
        "Another process is using the data directory."
        "Stop the other process, or choose another directory in `node.data_dir`."
    Unauthenticated "UNAUTHENTICATED" UNAUTHENTICATED No Surface
        "The cluster is closed, and the request has no API key or token that it accepts."
        "Set `QUORATE_KEY_FILE` or `--key-file` to the file with your key. Without a key, ask an administrator: `quorate access key create NAME --file FILE`. A key that worked before was revoked; a token may have expired."
    PermissionDenied "PERMISSION_DENIED" PERMISSION_DENIED No Surface
        "The caller may not do this."
        "The error names the caller, the permission that it lacks and the command with which an administrator can grant it. `quorate access whoami` shows what you may do."
    TlsRequired "TLS_REQUIRED" PERMISSION_DENIED No Surface
        "The cluster is secured, and the request came in plaintext from another machine."
        "Connect with TLS: set `QUORATE_CA_FILE` or `--ca-file` to the CA's certificate, use `https://`, or set Kafka's `security.protocol` to `SASL_SSL`. Replace a key that was sent in plaintext. If a proxy terminates TLS, add its network to `tls.trusted_proxies` on the node or gateway behind it."
    NoAdministrator "NO_ADMINISTRATOR" FAILED_PRECONDITION No Surface
        "The cluster would be closed and have nobody who could change its access again."
        "`quorate access key create admin --role admin --on '*' --file admin.key` makes an administrator; close the cluster with that key."
    CertificateRequired "CERTIFICATE_REQUIRED" UNAUTHENTICATED No Surface
        "The cluster is closed, and a node without a certificate of the cluster tried to connect to another one."
        "A new node needs an invitation: `quorate node invite --file FILE` makes one, and the node takes it from `cluster.invitation_file`. A node whose data directory was lost joins as a new one."
    InvitationInvalid "INVITATION_INVALID" UNAUTHENTICATED No Surface
        "The invitation with which a node wants to join isn't valid any more, was used by another node, or is another cluster's."
        "Make a new one with `quorate node invite --file FILE`."
    InvitationNotNeeded "INVITATION_NOT_NEEDED" FAILED_PRECONDITION No Surface
        "The cluster has no certificates for nodes, because it was always open: nodes join it without an invitation."
        "Start the new node with `--join` alone."
    AuthorityNotReady "AUTHORITY_NOT_READY" FAILED_PRECONDITION No Surface
        "The cluster's certificate authority isn't ready: some nodes don't have the current certificates, or no next authority was announced."
        "Start the nodes that the message names, or add a node for each that is lost and run `quorate node replace`; then try again. If it names none, run `quorate access ca rotate` first."
    KeyNotFound "KEY_NOT_FOUND" NOT_FOUND No Surface
        "There is no API key with this name and fingerprint."
        "`quorate access key ls` lists the keys."
    GrantNotFound "GRANT_NOT_FOUND" NOT_FOUND No Surface
        "The caller has no such grant."
        "`quorate access ls` lists the grants."
    QuotaNotFound "QUOTA_NOT_FOUND" NOT_FOUND No Surface
        "There is no quota for this caller or these names."
        "`quorate access quota ls` lists the quotas."
    QuotaExceeded "QUOTA_EXCEEDED" FAILED_PRECONDITION No Surface
        "A quota limits the number of topics, partitions, subscriptions or schemas with these names, or the bytes of their schemas and snapshots."
        "Delete some that are no longer used, or ask an administrator to raise the limit with `quorate access quota set`."
    TooManyKeys "TOO_MANY_KEYS" FAILED_PRECONDITION No Surface
        "The maximum number of API keys, of secrets of one key, of grants or of quotas is reached."
        "Revoke those that are no longer used. While a key is rotated it has two secrets: revoke the old one."
    AuditFull "AUDIT_FULL" RESOURCE_EXHAUSTED No HonourDelay
        "Changes of topics, subscriptions and access are refused, because the audit log can't be written and too many events wait for it."
        "Find out what its topic `_audit` lacks with `quorate cluster health`. Changes to nodes and replicas are still accepted."
    BlobNotFound "BLOB_NOT_FOUND" NOT_FOUND NotApplicable Surface
        "The message has no blob, or the blob isn't in this cluster's store."
        "Check that all nodes have the same `blobs.store`, or restore the topic from a backup."
    BlobDamaged "BLOB_DAMAGED" DATA_LOSS NotApplicable Surface
        "A blob is incomplete, or doesn't match its checksum."
        "Restore the topic from a backup, or publish the file again."
    BlobStoreUnavailable "BLOB_STORE_UNAVAILABLE" UNAVAILABLE No BackOff
        "The node can't read or write its `blobs.store`, or most nodes have another store or `blobs.key_file`."
        "Retry. The node's log has the store's error."
    TierUnavailable "TIER_UNAVAILABLE" UNAVAILABLE No BackOff
        "The messages are in `tier.store`, and the node can't read them: the store fails, or an object is missing or changed."
        "Retry. `quorate diagnose` names the cause, and the node's log has the store's error."
    CorruptLog "CORRUPT_LOG" DATA_LOSS NotApplicable Surface
        "Stored bytes don't match their checksum."
        "The node rebuilds the damaged replica from the other replicas. If the error persists, run `quorate diagnose`."
    Internal "INTERNAL" INTERNAL Maybe Surface
        "The server failed in a way that it shouldn't: this is a bug."
        "Report it, with the server's log from around that time."
}

impl Reason {
    /// Looks up a reason by its wire name, ignoring case.
    pub fn parse(name: &str) -> Option<Reason> {
        Reason::ALL.iter().copied().find(|reason| reason.as_str().eq_ignore_ascii_case(name))
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Display for Executed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Executed::No => "no",
            Executed::Maybe => "maybe",
            Executed::NotApplicable => "not applicable",
        })
    }
}

impl fmt::Display for RetryAdvice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RetryAdvice::Reroute => "re-route at once",
            RetryAdvice::BackOff => "back off with jitter, refresh the map",
            RetryAdvice::OnlyWithProducer => "retry only with a deduplication id or a producer id",
            RetryAdvice::HonourDelay => "honour the delay",
            RetryAdvice::Surface => "surface",
            RetryAdvice::Move => "move to another node",
        })
    }
}

#[cfg(test)]
mod tests;
