//! Enforces `limits.partitions_per_node`, and a caller's share of it, for every change that adds replicas.
//!
//! The check uses this node's copy of the cluster map, so changes that run at the same moment can exceed the limit
//! together. The metadata's Raft group enforces the cluster's hard limits.

use quorate_model::access::Permission;
use quorate_model::limits::{PARTITIONS_MAX, REPLICATION_FACTOR_DEFAULT, REPLICATION_FACTOR_MAX};
use quorate_model::meta::caller_limits::exceeds_share;
use quorate_model::meta::requested_size::RequestedSize;
use quorate_model::{ClusterMap, Reason, TopicName, TopicState};

use super::Session;
use crate::platform::error::ApiError;

const SETTING: &str = "limits.partitions_per_node";

/// A change that adds replicas: the size that its topic will have.
struct Growth<'a> {
    topic: &'a TopicName,
    partitions: u32,
    replication_factor: u32,
    added_replicas: u64,
    /// The request's field that a refusal names, and the value of that field.
    field: &'static str,
    value: u32,
}

impl<'a> Growth<'a> {
    /// Returns `None` if the request adds no replica. That includes the retry of a request that has taken effect.
    fn of(requested: RequestedSize<'a>, map: &ClusterMap, nodes: usize) -> Option<Self> {
        match requested {
            RequestedSize::Creation(new) if map.topic(new.name.as_str()).is_some() => None,
            RequestedSize::Creation(new) => {
                let default = if nodes < REPLICATION_FACTOR_DEFAULT as usize { 1 } else { REPLICATION_FACTOR_DEFAULT };
                let replication_factor = new.replication_factor.unwrap_or(default);
                Some(Self {
                    topic: &new.name,
                    partitions: new.partitions,
                    replication_factor,
                    added_replicas: u64::from(new.partitions) * u64::from(replication_factor),
                    field: "partitions",
                    value: new.partitions,
                })
            }
            RequestedSize::Update(change) => {
                let present = map.topic(change.name.as_str())?;
                let present_partitions = u32::try_from(present.partitions.len()).unwrap_or(u32::MAX);
                let partitions = change.partitions.unwrap_or(present_partitions);
                let replication_factor = change.replication_factor.unwrap_or(present.replication_factor);
                // The metadata's Raft group refuses these values, with an error that names their own limits.
                let is_too_high = |asked: u32| asked > REPLICATION_FACTOR_MAX || asked as usize > nodes;
                if partitions > PARTITIONS_MAX || change.replication_factor.is_some_and(is_too_high) {
                    return None;
                }

                let replicas = u64::from(partitions) * u64::from(replication_factor);
                let added_replicas = replicas.checked_sub(replicas_of(present)).filter(|added| *added > 0)?;
                let adds_partitions = partitions > present_partitions;
                Some(Self {
                    topic: &change.name,
                    partitions,
                    replication_factor,
                    added_replicas,
                    field: if adds_partitions { "partitions" } else { "replication_factor" },
                    value: if adds_partitions { partitions } else { replication_factor },
                })
            }
        }
    }
}

/// The replicas that a topic has, or will have: after its replication factor was raised, they are added one at a time.
fn replicas_of(topic: &TopicState) -> u64 {
    topic.partitions.len() as u64 * u64::from(topic.replication_factor)
}

impl Session {
    /// Checks that the nodes have room for the replicas that a request adds, and that the caller's share allows them.
    pub(crate) fn check_replica_limit(&self, requested: RequestedSize<'_>) -> Result<(), ApiError> {
        let map = self.cluster.map.current();
        // Voters count before they have registered, as they do for the replication factor.
        let nodes = map.nodes.len().max(self.cluster.map.metadata_replicas().len());
        let Some(growth) = Growth::of(requested, &map, nodes).filter(|it| it.topic.counts_against_limits()) else {
            return Ok(());
        };

        let counted = map.topics.values().filter(|topic| topic.name.counts_against_limits());
        let held: u64 = counted.map(|topic| replicas_of(topic)).sum();
        let limit = self.broker.partitions_per_node;
        let all = held.saturating_add(growth.added_replicas);
        let total = limit.saturating_mul(nodes) as u64;
        if all <= total {
            return self.check_share_of_replicas(&map, &growth, all, total);
        }

        let Growth { partitions, replication_factor, field, value, .. } = growth;
        let text = format!(
            "{field}: {partitions} partitions with {replication_factor} replicas each; the {nodes} nodes hold {held} \
             replicas, and {SETTING} is {limit}"
        );
        let error = ApiError::new(Reason::TooManyPartitions, text).with("field", &field).with("value", &value);
        Err(error.with("limit_name", &SETTING).with("limit", &limit))
    }

    /// Checks the caller's share. After the growth, the cluster would have `all` of its `total` allowed replicas.
    fn check_share_of_replicas(
        &self,
        map: &ClusterMap,
        growth: &Growth<'_>,
        all: u64,
        total: u64,
    ) -> Result<(), ApiError> {
        let is_over = |own: u64| exceeds_share(own, all, total);
        // Only a grant for all names matches the empty name. Such a caller has no other callers to leave room for.
        let has_share =
            !self.cluster.caller_limits.unshared.contains(SETTING) && !self.may(Permission::TopicsCreate, "");
        if !has_share || !is_over(all) {
            return Ok(());
        }

        // The growing topic counts also for a caller that may only update it.
        let is_own = |name: &TopicName| name == growth.topic || self.may(Permission::TopicsCreate, name.as_str());
        let own_topics = map.topics.values().filter(|topic| is_own(&topic.name));
        let own = growth.added_replicas + own_topics.map(|topic| replicas_of(topic)).sum::<u64>();
        if !is_over(own) {
            return Ok(());
        }

        let caller_limit = self.caller_limit();
        let caller = caller_limit.caller();
        self.cluster.caller_limits.note_reached(caller, SETTING);
        let free = total - all;
        let field = growth.field;
        let text = format!(
            "{field}: {caller} would have {own} of the {total} replicas that {SETTING} allows, and leave {free} \
             free; a caller's share is three times what stays free"
        );
        let error = ApiError::new(Reason::TooManyPartitions, text).with("field", &field).with("caller", &caller);
        let limit = self.broker.partitions_per_node;
        Err(error.with("share_of", &SETTING).with("limit_name", &SETTING).with("limit", &limit))
    }
}
