//! Converts routing failures into errors for callers.

use quorate_consensus::BacklogLimit;
use quorate_model::{ClusterMap, Reason};

use super::leaders::KnownLeader;
use super::router::{RouteError, Routing};
use crate::platform::error::ApiError;

impl ApiError {
    /// This node does not lead.
    pub(crate) fn not_leader(what: &str, leader: KnownLeader, map: &ClusterMap) -> Self {
        let address = map.nodes.get(&leader.node).map(|info| info.client_address.clone()).unwrap_or_default();
        Self::new(Reason::NotLeader, format!("{what} is led by node {} at {address}", leader.node))
            .with("leader_node_id", &leader.node)
            .with("address", &address)
            .with("term", &leader.term)
    }

    /// Converts a routing error into an error for the caller. `what` names the group.
    pub(crate) fn route(error: RouteError, what: &str, routing: Routing, map: &ClusterMap) -> Self {
        match error {
            RouteError::NotLeader(Some(leader)) if routing == Routing::Direct => Self::not_leader(what, leader, map),
            RouteError::NotLeader(_) => Self::no_leader(what),
            RouteError::Overloaded(overload) => overload.into(),
            RouteError::NotYetSupported { level } => Self::not_yet_supported(level, map),
            RouteError::DiskFull { node, backlog: Some(BacklogLimit { bytes, subscription }) } => {
                let text = format!(
                    "{what} takes no messages, because the disk of node {node} is short of space, and its backlog is \
                     above the limit of {bytes} bytes"
                );
                let error = Self::new(Reason::DiskFull, text).with("node_id", &node).with("limit", &bytes);
                match subscription {
                    // A session adds the name, because only some callers may see it.
                    Some(id) => error.with("subscription_id", &id.get()),
                    None => error,
                }
            }
            RouteError::DiskFull { node, backlog: None } => {
                let text = format!("{what} takes no messages, because the disk of node {node} is nearly full");
                Self::new(Reason::DiskFull, text).with("node_id", &node)
            }
            RouteError::QueueFull(reached) => {
                let limit = reached.limit;
                let unit = reached.setting;
                let text = format!("{what} is full: the queue's limit is {limit} {unit} in each partition");
                Self::new(Reason::QueueFull, text)
                    .with("limit_name", &format!("retention.{unit}"))
                    .with("limit", &limit)
            }
            RouteError::Unknown(why) => Self::new(
                Reason::CommitUnknown,
                format!("{what}: it is unknown whether the command was committed: {why}"),
            ),
        }
    }
}
