//! Shared parts of the requests for partition leaders: partition names, offsets, and hints about other leaders.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_broker::kafka_log::{Isolation, NamedLog};
use quorate_kafka_wire::ErrorCode;
use quorate_model::{NodeId, Offset, TopicState};

use crate::call::Call;
use crate::topics::{self, Endpoint};

/// The result of looking up a request's topic.
pub(super) type FoundTopic = Result<Arc<TopicState>, ErrorCode>;

/// The partition with this index of a topic that was looked up, or the error code if either doesn't exist.
pub(super) fn named_log(topic: &FoundTopic, index: i32) -> Result<NamedLog, ErrorCode> {
    let topic = topic.as_ref().map_err(|code| *code)?;
    let index = u32::try_from(index).ok().filter(|index| *index < topic.partition_count());
    Ok(NamedLog { topic: Arc::clone(topic), index: index.ok_or(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)? })
}

/// Reads a request's `isolation_level`.
pub(super) fn isolation(level: i8) -> Isolation {
    if level == 0 { Isolation::Uncommitted } else { Isolation::Committed }
}

/// Converts an offset of a request. A negative offset becomes the largest one, which lies outside of every log.
pub(super) fn read_offset(offset: i64) -> Offset {
    Offset::new(u64::try_from(offset).unwrap_or(u64::MAX))
}

/// An offset or a timestamp as Kafka writes it.
pub(super) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Names the leaders of the partitions that this node refuses, so that clients needn't ask for metadata (KIP-951).
#[derive(Default)]
pub(super) struct LeaderHints {
    endpoints: BTreeMap<NodeId, Endpoint>,
}

impl LeaderHints {
    /// The broker id and epoch of the partition's leader, if `code` is `NOT_LEADER_OR_FOLLOWER` and another node leads.
    /// Also remembers that node's address for [`LeaderHints::endpoints`].
    pub(super) fn leader(&mut self, call: &Call, log: &NamedLog, code: ErrorCode) -> Option<(i32, i32)> {
        if code != ErrorCode::NOT_LEADER_OR_FOLLOWER {
            return None;
        }
        let (node, epoch) = topics::leader(call, log.topic.id, log.topic.partition(log.index)?)?;
        if node == call.session.node_id() {
            return None;
        }
        self.endpoints.insert(node, topics::endpoint(call, &call.session.metadata(), node)?);
        Some((topics::broker_id(node), epoch))
    }

    /// The addresses of all leaders that were named.
    pub(super) fn endpoints(self) -> impl Iterator<Item = Endpoint> {
        self.endpoints.into_values()
    }
}
