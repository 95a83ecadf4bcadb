//! The only place that builds a `tonic::Status`. Every error has a reason from the model's error table,
//! machine-readable metadata ("facts"), a human-readable message, and whether the request was executed.

mod positions;
mod rpc_status;
mod shorten;

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message as _;
use quorate_consensus::{Overload, ProposeError, ReadError, TransferError};
use quorate_model::level::OLDEST_LEVEL;
use quorate_model::partition::TransactionRejected;
use quorate_model::{
    AppendRejected, BatchError, ClusterMap, DeletionRejected, Executed, MetaRejected, NameError, NodeId, Offset,
    Reason, RecordError, Replica, RetryAdvice,
};
use quorate_proto::v1;
use quorate_storage::ReadRecordsError;
use tonic::{Code, Status};

use self::rpc_status::{ErrorInfo, RetryInfo, RpcStatus};

/// The `domain` of every `ErrorInfo`.
const DOMAIN: &str = "quorate";

/// The retry delay for reasons that call for a backoff.
const BACK_OFF: Duration = Duration::from_millis(100);
/// The retry delay for a missing leader. It is shorter, because an election after a crash ends sooner than
/// [`BACK_OFF`].
const ELECTION_BACK_OFF: Duration = Duration::from_millis(20);

/// An error to return to a caller.
#[derive(Clone, Debug)]
pub struct ApiError {
    reason: Reason,
    message: String,
    facts: BTreeMap<String, String>,
    executed: Executed,
    /// The retry delay, if known.
    delay: Option<Duration>,
    /// A status from another node, which is forwarded unchanged.
    received: Option<Status>,
}

impl ApiError {
    /// Creates an error with the error table's defaults for `reason`.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
            facts: BTreeMap::new(),
            executed: reason.executed(),
            delay: None,
            received: None,
        }
    }

    /// Looks up a metadata entry.
    pub fn fact(&self, key: &str) -> Option<&str> {
        self.facts.get(key).map(String::as_str)
    }

    /// Adds a metadata entry.
    pub fn with(mut self, key: &str, value: &impl ToString) -> Self {
        self.facts.insert(key.to_owned(), value.to_string());
        self
    }

    pub(crate) fn with_all(mut self, facts: Vec<(&'static str, String)>) -> Self {
        self.facts.extend(facts.into_iter().map(|(key, value)| (key.to_owned(), value)));
        self
    }

    /// Appends a remark to the message. An error that is sent as another protocol's status ([`Self::sent_as`]) isn't
    /// changed.
    pub(crate) fn with_note(self, note: &str) -> Self {
        if self.received.as_ref().is_some_and(|status| reason_of(status) != Some(self.reason)) {
            return self;
        }
        Self { message: format!("{}; {note}", self.message), received: None, ..self }
    }

    /// Renames the request field that the error is about, in its message and its metadata. An error whose message
    /// doesn't begin with a field's name isn't changed.
    pub(crate) fn with_field_renamed(self, field: &str) -> Self {
        let rest = self.fact("field").and_then(|old| self.message.strip_prefix(old));
        let Some(message) = rest.map(|rest| format!("{field}{rest}")) else { return self };
        Self { message, received: None, ..self }.with("field", &field)
    }

    /// Sets the retry delay.
    pub(crate) fn after(mut self, delay: Duration) -> Self {
        self.delay = Some(delay);
        self
    }

    /// Sets whether the request was executed, overriding the reason's default.
    pub(crate) fn executed(mut self, executed: Executed) -> Self {
        self.executed = executed;
        self
    }

    /// Wraps another node's status, to forward it unchanged.
    pub(crate) fn received(status: &Status) -> Self {
        let reason = reason_of(status).unwrap_or(Reason::Internal);
        let mut error = Self { received: Some(status.clone()), ..Self::new(reason, status.message()) };
        // The metadata is needed if the error becomes the result of a single message.
        error.facts.extend(info_of(status).into_iter().flat_map(|info| info.metadata));
        match error.fact("executed") {
            Some("maybe") => error.executed(Executed::Maybe),
            _ => error,
        }
    }

    /// Sends `status` to the caller instead of the status derived from the reason.
    #[must_use]
    pub fn sent_as(self, status: Status) -> Self {
        Self { received: Some(status), ..self }
    }

    /// Whether the request may have been executed.
    pub(crate) fn may_be_executed(&self) -> bool {
        self.executed != Executed::No
    }

    /// The error's reason.
    pub fn reason(&self) -> Reason {
        self.reason
    }

    /// The human-readable message.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Converts to the status that fails a whole call.
    pub fn into_status(self) -> Status {
        if let Some(status) = self.received {
            return status;
        }
        let code = Code::from_i32(self.reason.code());
        let retry_after = self.retry_after();
        let (message, facts) = self.parts();
        let mut details = vec![any(
            "google.rpc.ErrorInfo",
            &ErrorInfo { reason: self.reason.as_str().to_owned(), domain: DOMAIN.to_owned(), metadata: facts },
        )];
        if let Some(delay) = retry_after {
            let retry_delay = prost_types::Duration::try_from(delay).ok();
            details.push(any("google.rpc.RetryInfo", &RetryInfo { retry_delay }));
        }
        let rich = RpcStatus { code: self.reason.code(), message: message.clone(), details };
        Status::with_details(code, message, rich.encode_to_vec().into())
    }

    /// Converts to the error of one message or batch in a call that otherwise succeeds.
    pub fn into_publish_error(self) -> v1::PublishError {
        let retry_after = self.retry_after();
        let (message, metadata) = self.parts();
        v1::PublishError {
            code: self.reason.code(),
            reason: self.reason.as_str().to_owned(),
            metadata,
            message,
            retry_after_ms: retry_after.map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)),
        }
    }

    fn retry_after(&self) -> Option<Duration> {
        let usual = if self.reason == Reason::NoLeader { ELECTION_BACK_OFF } else { BACK_OFF };
        let delay = self.delay.unwrap_or(usual);
        matches!(self.reason.retry(), RetryAdvice::BackOff | RetryAdvice::HonourDelay).then_some(delay)
    }

    /// The message and metadata, shortened to fit clients' header limits.
    fn parts(&self) -> (String, BTreeMap<String, String>) {
        let mut message = self.message.clone();
        let mut facts = self.facts.clone();
        let executed = match self.executed {
            Executed::No => Some("no"),
            Executed::Maybe => Some("maybe"),
            Executed::NotApplicable => None,
        };
        facts.extend(executed.map(|executed| ("executed".to_owned(), executed.to_owned())));
        shorten::shorten(&mut message, &mut facts);
        (message, facts)
    }
}

/// Errors that the node detects, as opposed to the model. A parameter `what` names a partition or another Raft group in
/// the message, as in `orders/0`.
impl ApiError {
    /// A topic that doesn't exist.
    pub fn topic_not_found(topic: &(impl ToString + ?Sized)) -> Self {
        let topic = topic.to_string();
        Self::new(Reason::TopicNotFound, format!("topic {topic:?} does not exist")).with("topic", &topic)
    }

    /// A subscription that doesn't exist.
    pub fn subscription_not_found(subscription: &(impl ToString + ?Sized)) -> Self {
        let subscription = subscription.to_string();
        Self::new(Reason::SubscriptionNotFound, format!("subscription {subscription:?} does not exist"))
            .with("subscription", &subscription)
    }

    pub(crate) fn partition_not_found(topic: &impl ToString, partition: u32, partitions: u32) -> Self {
        let topic = topic.to_string();
        Self::new(
            Reason::PartitionNotFound,
            format!("topic {topic:?} has no partition {partition}; it has {partitions}, counted from 0"),
        )
        .with("topic", &topic)
        .with("partition", &partition)
        .with("partitions", &partitions)
    }

    /// A request field has an invalid value.
    pub fn invalid(reason: Reason, field: &str, value: &(impl ToString + ?Sized), expected: &str) -> Self {
        let value = value.to_string();
        Self::new(reason, format!("{field}: {value:?} isn't accepted; expected {expected}"))
            .with("field", &field)
            .with("value", &value)
            .with("expected", &expected)
    }

    /// A text or a list in a request is too long or too short. The metadata `value` has its length.
    pub fn invalid_length(reason: Reason, field: &str, length: usize, expected: &str) -> Self {
        let message = format!("{field}: a length of {length} isn't accepted; expected {expected}");
        Self { message, ..Self::invalid(reason, field, &length, expected) }
    }

    /// A required field is missing.
    pub fn missing(field: &str) -> Self {
        Self::new(Reason::InvalidArgument, format!("{field}: required")).with("field", &field)
    }

    /// The node is shutting down.
    pub fn draining() -> Self {
        Self::new(Reason::Draining, "the node is shutting down; use another one")
    }

    /// The caller has used its share of the in-flight limit; the rest is reserved for other callers.
    pub(crate) fn over_fair_share(limit: Overload) -> Self {
        let text = format!("overloaded: this caller has used its share of the in-flight limit ({limit})");
        Self { message: text, ..limit.into() }
    }

    /// The deadline passed before any work started.
    pub fn expired() -> Self {
        Self::new(Reason::DeadlineExceeded, "the deadline passed before the request was executed")
            .executed(Executed::No)
    }

    /// The deadline passed while waiting for something, which `text` describes.
    pub fn expired_while(text: impl Into<String>) -> Self {
        Self::new(Reason::DeadlineExceeded, text)
    }

    /// The request was started, but its response didn't arrive before the deadline.
    pub(crate) fn unanswered(executed: Executed) -> Self {
        Self::new(Reason::DeadlineExceeded, "the deadline passed before the leader answered").executed(executed)
    }

    /// The group has no known leader.
    pub(crate) fn no_leader(what: &str) -> Self {
        Self::new(Reason::NoLeader, format!("{what} has no leader at the moment; an election may be under way"))
    }

    /// The cluster's data is that of an older version, and its feature level hasn't been raised yet.
    pub(crate) fn not_raised(map: &ClusterMap) -> Self {
        let text = format!(
            "the cluster has feature level {}, and this node serves only from level {OLDEST_LEVEL} on. The level rises \
             once this version runs on a majority of the nodes, and no node runs an older one",
            map.level
        );
        Self::new(Reason::NoLeader, text)
    }

    /// The command needs a higher feature level than the cluster has. A node with `cluster.hold_upgrade` registers the
    /// lower level, so the message can't say which nodes run an older version and which only hold the upgrade.
    pub fn not_yet_supported(level: u32, map: &ClusterMap) -> Self {
        let older = map.nodes.iter().filter(|(_, info)| info.level < level);
        let older = older.map(|(node, _)| node.to_string()).collect::<Vec<_>>().join(",");
        let text = format!(
            "the cluster is still being upgraded: the request needs feature level {level}, and nodes {older} hold the \
             upgrade or run an older version. Once all nodes run the new version, `quorate cluster finish-upgrade` \
             finishes a held upgrade"
        );
        Self::new(Reason::NotYetSupported, text).with("older_node_ids", &older).with("level", &level)
    }

    /// This node holds no replica of the group.
    pub(crate) fn no_replica(what: &str, node: NodeId, replicas: &[Replica]) -> Self {
        let holders: Vec<String> = replicas.iter().map(|replica| replica.node.to_string()).collect();
        let holders = holders.join(",");
        Self::new(Reason::NoReplica, format!("node {node} holds no replica of {what}; nodes {holders} do"))
            .with("node_id", &node)
            .with("replica_node_ids", &holders)
    }

    /// A request of a stream could not be read: it was too large, or the connection broke.
    pub(crate) fn unreadable(status: &Status) -> Self {
        if reason_of(status).is_some() {
            return Self::received(status);
        }
        let reason = match status.code() {
            Code::OutOfRange | Code::ResourceExhausted => Reason::BatchTooLarge,
            _ => Reason::InvalidArgument,
        };
        Self::new(reason, format!("the request can't be read: {}", status.message()))
    }

    /// Converts the failure of a call to another node. A node that is unreachable or shutting down counts as a missing
    /// leader. Passing on its `DRAINING` would tell the client to leave this node instead.
    pub(crate) fn from_peer(node: NodeId, status: &Status) -> Self {
        match reason_of(status) {
            Some(Reason::Draining) => Self::new(Reason::NoLeader, format!("node {node} is shutting down")),
            Some(_) => Self::received(status),
            None => Self::new(Reason::NoLeader, format!("node {node} doesn't answer: {}", status.message())),
        }
    }

    /// Like [`Self::from_peer`], for a call that changes something. If the node doesn't answer, the call may have been
    /// executed, so it must not be retried.
    pub(crate) fn lost(node: NodeId, status: &Status) -> Self {
        match reason_of(status) {
            Some(_) => Self::from_peer(node, status),
            None => {
                let text = format!(
                    "node {node} didn't answer, so it is unknown whether the request was executed: {}",
                    status.message()
                );
                Self::new(Reason::CommitUnknown, text)
            }
        }
    }

    /// Converts a failed read barrier. The leader couldn't confirm its leadership, and the read can be retried.
    pub(crate) fn from_barrier(error: ProposeError, what: &str) -> Self {
        match error {
            ProposeError::NotLeader { .. } | ProposeError::Stopped => Self::no_leader(what),
            // Not expected: a barrier appends nothing, so it can't exceed a limit.
            ProposeError::Overloaded(overload) => overload.into(),
            ProposeError::NotYetSupported { .. } | ProposeError::DiskFull { .. } | ProposeError::QueueFull(_) => {
                Self::internal(format!("{what}: {error}"))
            }
            ProposeError::Unknown { why } => {
                Self::new(Reason::NoLeader, format!("{what}: leadership could not be confirmed: {why}"))
            }
        }
    }

    /// The log could not be read.
    pub(crate) fn from_read(error: ReadError, what: &str) -> Self {
        match error {
            ReadError::OutOfRange { asked, log_start, end } => Self::out_of_range(what, asked, log_start, end),
            ReadError::Records(ReadRecordsError::BeforeLogStart { offset }) => {
                Self::new(Reason::OffsetOutOfRange, format!("{what}: retention has removed offset {offset}"))
                    .with("field", &"offset")
                    .with("value", &offset)
            }
            ReadError::Incomplete { .. } => Self::new(Reason::NoLeader, format!("{what}: {error}")),
            ReadError::Records(ReadRecordsError::Tier(_)) => {
                Self::new(Reason::TierUnavailable, format!("{what}: {error}"))
            }
            ReadError::Records(error) => Self::new(Reason::CorruptLog, format!("{what}: {error}")),
        }
    }

    /// The error for a watch whose position belongs to the log from before a restore or a promotion.
    pub(crate) fn other_history(what: &str) -> Self {
        Self::new(Reason::CompactedPast, format!("{what} was restored since the watch began; begin a new watch"))
    }

    /// The error for a reader at `offset` that would miss deletions, because compaction has removed the tombstones
    /// before `floor`.
    pub(crate) fn compacted_past(what: &str, offset: Offset, floor: Offset) -> Self {
        let text =
            format!("{what}: compaction has removed tombstones before offset {floor}, and the reader is at {offset}");
        Self::new(Reason::CompactedPast, text).with("offset", &offset).with("limit", &floor)
    }

    pub(crate) fn out_of_range(what: &str, offset: Offset, log_start: Offset, end: Offset) -> Self {
        Self::new(
            Reason::OffsetOutOfRange,
            format!("{what}: offset {offset} is outside the log, which reaches from {log_start} to {end}"),
        )
        .with("field", &"offset")
        .with("value", &offset)
        .with("log_start_offset", &log_start)
        .with("end_offset", &end)
    }

    /// A leadership transfer failed.
    pub(crate) fn from_transfer(error: &TransferError, what: &str) -> Self {
        let reason = match error {
            TransferError::NotLeader | TransferError::Stopped => Reason::NoLeader,
            TransferError::NoTarget => Reason::NodeNotFound,
            TransferError::Unreachable => Reason::Unreachable,
            TransferError::Timeout(_) => Reason::DeadlineExceeded,
        };
        Self::new(reason, format!("{what}: {error}"))
    }

    /// Whether the error says that there is no leader, or that another node leads. A retry may then succeed.
    pub fn is_about_leadership(&self) -> bool {
        matches!(self.reason, Reason::NotLeader | Reason::NoLeader)
    }

    /// Whether a read that has failed with this error at one node may succeed at another.
    pub(crate) fn is_about_replicas(&self) -> bool {
        self.is_about_leadership() || self.reason == Reason::NoReplica
    }

    /// An internal error of the broker.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(Reason::Internal, message)
    }

    pub(crate) fn unexpected_reply() -> Self {
        Self::internal("unexpected reply from the metadata group; this is a bug")
    }
}

impl From<Overload> for ApiError {
    fn from(overload: Overload) -> Self {
        Self::new(Reason::Overloaded, format!("the node has reached a limit: {overload}"))
            .with("limit_name", &overload.setting)
            .with("limit", &overload.limit)
    }
}

/// Converts model errors, which carry their own reason and metadata.
macro_rules! from_model {
    ($($error:ty),*) => {$(
        impl From<$error> for ApiError {
            fn from(error: $error) -> Self {
                Self::new(error.reason(), error.to_string()).with_all(error.metadata())
            }
        }
    )*};
}
from_model!(NameError, RecordError, BatchError, AppendRejected, DeletionRejected, MetaRejected, TransactionRejected);

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        error.into_status()
    }
}

/// The reason that a status carries, if it was made by a Quorate node.
pub fn reason_of(status: &Status) -> Option<Reason> {
    Reason::parse(&info_of(status)?.reason)
}

fn info_of(status: &Status) -> Option<ErrorInfo> {
    let rich = RpcStatus::decode(status.details()).ok()?;
    let info = rich.details.iter().find(|detail| detail.type_url.ends_with("google.rpc.ErrorInfo"))?;
    ErrorInfo::decode(info.value.as_slice()).ok().filter(|info| info.domain == DOMAIN)
}

fn any(name: &str, message: &impl prost::Message) -> prost_types::Any {
    prost_types::Any { type_url: format!("type.googleapis.com/{name}"), value: message.encode_to_vec() }
}

/// A status with an `ErrorInfo` whose reason another protocol defines.
#[must_use]
pub fn status_with_info(code: Code, message: &str, reason: &str, metadata: BTreeMap<String, String>) -> Status {
    let info = ErrorInfo { reason: reason.to_owned(), domain: DOMAIN.to_owned(), metadata };
    let rich =
        RpcStatus { code: code.into(), message: message.to_owned(), details: vec![any("google.rpc.ErrorInfo", &info)] };
    Status::with_details(code, message, rich.encode_to_vec().into())
}

/// The metadata of a status whose `ErrorInfo` has this reason.
#[must_use]
pub fn metadata_of(status: &Status, reason: &str) -> Option<BTreeMap<String, String>> {
    info_of(status).filter(|info| info.reason == reason).map(|info| info.metadata)
}

#[cfg(test)]
mod tests;
