//! What the metadata group keeps about nodes, and the commands that change it.

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// A node's details, as the node reports them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The node's address for clients, as `host:port`.
    pub client_address: String,
    /// The node's address for other nodes, as `host:port`.
    pub peer_address: String,
    /// Random id of the node's data directory. A node can never rejoin with a different one.
    pub store_id: u64,
    /// The node's failure domain, such as a rack. Empty: unknown.
    pub zone: String,
    /// The highest feature level that the node supports: its build's [`FEATURE_LEVEL`](crate::FEATURE_LEVEL).
    pub level: u32,
}

/// A command about a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeCommand {
    /// Register a node that knows its id. Repeated at every start.
    Register {
        /// The node.
        node: NodeId,
        /// The node's details.
        info: NodeInfo,
    },
    /// Assign a never-used id to a node with an empty data directory. A retry gets the same id.
    Join {
        /// The node's details.
        info: NodeInfo,
    },
    /// Move all replicas off a node, and place no new ones on it.
    Drain {
        /// The node.
        node: NodeId,
        /// The node that takes over the replicas where possible; `None`: they are spread over the other nodes.
        successor: Option<NodeId>,
    },
    /// Cancel a drain, so that the node may hold replicas again.
    Undrain {
        /// The node.
        node: NodeId,
    },
    /// Permanently remove a node that holds no replicas. Its id is never reused.
    Remove {
        /// The node.
        node: NodeId,
    },
    /// Record a node's address for the clients of its Kafka listener.
    SetKafkaAddress {
        /// The node.
        node: NodeId,
        /// The address, as `host:port`; `None`: the node has no such listener.
        address: Option<String>,
    },
    /// Record the names that a node's certificate covers beside the hosts of its addresses.
    SetTlsNames {
        /// The node.
        node: NodeId,
        /// DNS names and IP addresses.
        names: Vec<String>,
    },
}
