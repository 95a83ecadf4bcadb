//! The operations of a history, with their results.

use quorate_client::SagaStatus;
use serde::{Deserialize, Serialize};

use super::{Counters, KafkaAction};
use crate::checker::Expected;

/// An operation, with its arguments and results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum Action {
    /// Creates the topic.
    Create {
        /// Its number of partitions.
        partitions: u32,
        /// The retention limit in messages per partition. `None`: unlimited.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        keep_messages: Option<u64>,
        /// Whether it is a queue, which frees the messages that no subscription needs.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_queue: bool,
    },
    /// Publishes one message.
    Publish {
        /// Unique in the history.
        message: String,
        /// The destination partition.
        partition: u32,
        /// The message's delay, expiry and filter attribute.
        #[serde(flatten)]
        terms: DeliveryOptions,
        /// The message's offset; known after `ok`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        offset: Option<u64>,
        /// The error message, unless the outcome is `ok`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// Reads all partitions from the beginning.
    Read {
        /// The kind of read.
        purpose: Purpose,
        /// The records, in order of arrival; also after `unknown`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        seen: Vec<Seen>,
        /// The error message, unless the outcome is `ok`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// Transfers a partition's leadership to a node.
    Transfer {
        /// The partition.
        partition: u32,
        /// The node; known after `ok`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        node: Option<u64>,
        /// The error message, unless the outcome is `ok`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// Operates on a topic as a register: the topic is absent, or has a value in its labels.
    Topic {
        /// Its name.
        name: String,
        /// The operation.
        #[serde(flatten)]
        operation: TopicOperation,
        /// Whether the topic exists, according to the broker's refusal.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        exists: Option<bool>,
        /// The error message, unless the outcome is `ok`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// Publishes to a topic whose name is reused. The message contains the id of the intended topic.
    PublishTo {
        /// The topic's name.
        name: String,
        /// The topic's id, which is never reused.
        topic: u64,
        /// Unique in the history.
        message: String,
        /// The error message, unless the outcome is `ok`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// Publishes an input message, which workers or routes copy to all result topics.
    Input {
        /// Unique in the history.
        message: String,
        /// The error message, unless the outcome is `ok`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// Publishes a message to all result topics in one transaction.
    Commit {
        /// Unique in the history.
        message: String,
        /// The error message, unless the outcome is `ok`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// Appends an event to a stream. A version is the offset of the stream's last event plus one, or 0.
    StreamAppend {
        /// The stream.
        key: String,
        /// Unique in the history.
        event: String,
        /// `None`: no condition.
        expected: Option<u64>,
        /// The new version, or the current one that came with a mismatch.
        version: Option<u64>,
    },
    /// Reads a stream through the index.
    StreamRead {
        /// The stream.
        key: String,
        /// The version to begin after.
        after: u64,
        /// Each event with its version.
        events: Vec<(u64, String)>,
    },
    /// In the end: the events of a stream as they are in the log.
    StreamLog {
        /// The stream.
        key: String,
        /// Each event with its version.
        events: Vec<(u64, String)>,
    },
    /// Starts a saga.
    SagaStart {
        /// Its id.
        saga: String,
    },
    /// A call of a handler, until it returns or is cancelled.
    SagaAttempt {
        /// The saga's id.
        saga: String,
        /// Position of the step.
        step: usize,
        /// Whether it is the compensation.
        undo: bool,
    },
    /// In the end: the states of a saga as they are in the log, without claims.
    SagaLog {
        /// Its id.
        saga: String,
        /// Number of its steps.
        steps: usize,
        /// Turn and status of each.
        states: Vec<(u64, SagaStatus)>,
    },
    /// An operation of a Kafka client, other than a plain publish or read.
    Kafka {
        /// The operation.
        kafka: KafkaAction,
    },
    /// An operation on a key-value store.
    Store {
        /// The operation.
        store: super::StoreAction,
    },
    /// A result of the `schedules` workload.
    Schedule {
        /// The result.
        schedule: super::ScheduleAction,
    },
    /// In the end: the content of a result topic.
    Results {
        /// Its name.
        topic: String,
        /// All its messages.
        messages: Vec<String>,
    },
    /// In the end: the content of a topic of the `metadata` workload.
    Found {
        /// Its name.
        name: String,
        /// Its id; known after `ok`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        topic: Option<u64>,
        /// All its messages, as `id/message`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        messages: Vec<String>,
        /// The error message, unless the outcome is `ok`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// Creates a subscription that starts at the topic's first message.
    Subscription {
        /// Its name.
        subscription: String,
        /// Whether messages of one key keep their order.
        ordered: bool,
        /// The region whose messages its filter asks for; `None`: it has no filter.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        region: Option<String>,
        /// Attempts after which a message becomes a dead letter; `None`: unlimited.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        max_attempts: Option<u32>,
    },
    /// A subscriber receives a delivery. Its ack or nack refers to this operation's number.
    Deliver {
        /// The subscription.
        subscription: String,
        /// The message, as in its `Publish`.
        message: String,
        /// The message's partition.
        partition: u32,
        /// The message's offset.
        offset: u64,
        /// Its ordering key, if it has one.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        key: String,
        /// 1 for the first delivery.
        attempt: u32,
    },
    /// A subscriber acks a delivery.
    Acknowledge {
        /// The subscription.
        subscription: String,
        /// The message.
        message: String,
        /// Number of its `Deliver`.
        delivery: u64,
        /// The broker's outcome; known after `ok` and `fail`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        settled: Option<Settled>,
        /// The error message, unless the outcome is `ok`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// A subscriber nacks a delivery.
    Return {
        /// The subscription.
        subscription: String,
        /// The message.
        message: String,
        /// Number of its `Deliver`.
        delivery: u64,
        /// The requested retry delay; `None`: the subscription's policy applies.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pause_ms: Option<u64>,
        /// The broker's outcome; known after `ok`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        settled: Option<Settled>,
        /// The error message, unless the outcome is `ok`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// The reader that tails the dead-letter topic receives a record.
    DeadLetter {
        /// The letter.
        #[serde(flatten)]
        letter: DeadLetter,
    },
    /// In the end: reads the dead-letter topic from its beginning to its end.
    DeadLetters {
        /// The dead letters, in order of arrival; also after `unknown`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        seen: Vec<DeadLetter>,
        /// The error message, unless the outcome is `ok`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// In the end: waits until all messages are settled, and then for stray redeliveries. `unknown` if some stay
    /// unsettled.
    Emptied {
        /// Unsettled messages of all subscriptions; known after the operation ends.
        left: usize,
    },
    /// In the end: a subscription's counters in one partition.
    Counted {
        /// The subscription.
        subscription: String,
        /// The partition.
        partition: u32,
        /// The offsets that the partition keeps.
        log: std::ops::Range<u64>,
        /// The counters.
        counters: Counters,
        /// The right counters, if the workload knows them.
        expected: Option<Counters>,
    },
    /// Moves replicas, or drains a node.
    Operate {
        /// A description of the request.
        what: String,
        /// The error message, unless the outcome is `ok`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// Grants a role or revokes a key.
    Change {
        /// The action and the name, as the audit log has them. Unique in the history.
        change: String,
        /// The error message, unless the outcome is `ok`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// In the end: reads the audit log.
    Audited {
        /// The action and the name of each event; known after `ok`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        events: Vec<String>,
        /// The error message, unless the outcome is `ok`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// A request of the misbehaving client: `ok` if a node responded, even with an error.
    Misbehave {
        /// The kind of request.
        request: String,
        /// The gRPC code, or why there is none.
        response: String,
    },
    /// In the end: a key that was revoked is tried.
    Revoked {
        /// Whether the cluster serves it.
        served: bool,
    },
    /// A publisher's counts of resent batches, and of messages acknowledged as duplicates. The latter are few, because
    /// the response to the first attempt usually arrives first.
    Repeated {
        /// Batches sent again.
        batches: u64,
        /// Messages that were acknowledged as duplicates.
        recognised: u64,
    },
    /// A fault: `invoke` when it begins, `ok` when it ends and took effect, `fail` when it ended without effect.
    Fault {
        /// Its number in the run.
        #[serde(default)]
        number: u32,
        /// Its name.
        fault: String,
        /// The partition whose leader it targeted, if any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        partition: Option<u32>,
        /// A description of the fault and its targets.
        detail: String,
        /// Whether a majority of nodes is unaffected.
        #[serde(default)]
        spares_majority: bool,
    },
    /// The coverage that the run must reach. A history without it never passes.
    Plan(Expected),
    /// No more faults from here on.
    Healed,
    /// After the run, the logs of a group's replicas were read from their disks.
    Compared {
        /// The group's display name.
        group: String,
        /// Replicas whose logs were there.
        replicas: usize,
        /// Entries of the longest of them.
        entries: usize,
        /// Descriptions of their differences.
        differences: Vec<String>,
    },
    /// An invariant of Raft didn't hold at some moment.
    Invariant {
        /// A description of the violation.
        broken: String,
    },
    /// A node's peak resource usage and panics, over all of its restarts.
    Resources {
        /// The node.
        node: u64,
        /// Peak resident memory.
        resident_kib: u64,
        /// Peak open files and connections, without RocksDB's table and blob files.
        open_files: u64,
        /// Panics in its log.
        panics: u64,
    },
    /// A failure outside the recorded operations, such as a node's unexpected exit.
    Broken {
        /// A description of the failure.
        what: String,
    },
}

/// An operation on a topic as a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "operation", rename_all = "snake_case")]
pub enum TopicOperation {
    /// Creates the topic.
    Create {
        /// The initial value.
        value: u64,
    },
    /// Updates the value.
    Write {
        /// The value.
        value: u64,
    },
    /// Deletes the topic and its messages.
    Delete,
    /// Reads the value.
    Look {
        /// Its value; `None`: it isn't there. Known after `ok`.
        value: Option<u64>,
    },
}

/// The broker's outcome of an ack or a nack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Settled {
    /// The request took effect.
    Done,
    /// The message had been settled before.
    Already,
    /// No effect: the lease is lost, and the message was or will be redelivered.
    LeaseLost,
    /// No effect: the subscription was seeked.
    Seeked,
}

/// The kind of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// Reads to the end of the log, while others publish.
    Snapshot,
    /// Follows the log until the final reads begin.
    Tail,
    /// Reads to the end of the log, after all faults and publishes have ended.
    Final,
}

/// A record as a reader saw it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// Partition.
    pub partition: u32,
    /// Offset in it.
    pub offset: u64,
    /// The message, as in its `Publish`.
    pub message: String,
}

/// A message's delivery options. Times count from the start of its publish.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryOptions {
    /// The delivery delay, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay_ms: Option<u64>,
    /// The time until the message expires, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiry_ms: Option<u64>,
    /// The attribute that filters select, if the message has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
}

/// A record of the dead-letter topic, which has one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetter {
    /// Its offset there.
    pub letter: u64,
    /// The subscription that dead-lettered the message.
    pub subscription: String,
    /// The message, as in its `Publish`.
    pub message: String,
    /// The source partition.
    pub partition: u32,
    /// The source offset.
    pub offset: u64,
    /// How often it was delivered.
    pub attempts: u32,
}
