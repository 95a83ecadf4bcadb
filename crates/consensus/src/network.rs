//! Node-to-node traffic: one long-lived bidirectional stream per ordered pair of nodes and [`Class`] of
//! traffic, over which all groups are multiplexed. Each class has a connection of its own, so that votes
//! and heartbeats never wait behind data.
//!
//! ```text
//!  client node                                        server node
//!  client (openraft's Net* traits)                    service
//!    └─ call / session ─▶ link ══ frames ══▶ inbound ─▶ group's Raft
//!                           ◀═══ frames ════           (responses matched by call id)
//! ```
//!
//! - `link`: the client side of one stream: connects, matches responses to calls, fails them on disconnect.
//! - `peers`: the links to all peers, and the checks of their identity.
//! - `client`: openraft's network traits over links.
//! - `commits`: delays the commit index that followers receive.
//! - `service`, `requests`: the server side of a stream, and of one request.
//! - `streams`, `wire`: the bodies of a stream, and their bytes.
//! - `repeats`: rate limit for repeated log lines.
//! - `throttle`: rate limit for replication to joining replicas.

pub(crate) mod client;
mod commits;
pub(crate) mod link;
pub(crate) mod peers;
pub(crate) mod repeats;
mod requests;
pub(crate) mod service;
mod streams;
pub(crate) mod throttle;
mod wire;

use std::time::Duration;

use quorate_proto::internal::{Envelope, Hello, Refusal, StorePosition, envelope};

/// Largest message that either side accepts. Fits the largest record batch or snapshot, with its envelope.
pub(crate) const FRAME_BYTES_MAX: usize = 96 << 20;
/// The most envelopes that may wait for a stream to become writable. An *envelope* is one request or response, with its
/// group, replica and call id.
const OUTBOX_ENVELOPES: usize = 4096;
/// Maximum requests in flight per replication session. The follower buffers as many.
pub(crate) const SESSION_WINDOW: usize = 64;
/// Maximum bytes of entries in flight per replication session.
pub(crate) const SESSION_BYTES: u32 = 4 << 20;
/// Maximum bytes of entries in flight over all sessions of one link.
pub(crate) const LINK_BYTES: usize = 32 << 20;
/// Timeout for the peer's `Hello` on a new stream.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// How the refusal begins if the node holds another replica of the group. Released versions send this text.
pub(crate) const OTHER_REPLICA: &str = "this node holds replica";

/// Upper limit on the timeout of a forwarded command at the leader.
const FORWARD_TIME_MAX: Duration = Duration::from_secs(30);

// A request that needs more permits than the link has would wait forever.
const _: () = assert!(SESSION_BYTES as usize <= LINK_BYTES);

/// The class of traffic on a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Class {
    /// Votes, heartbeats, leadership transfers.
    Control,
    /// Log replication and snapshots.
    Data,
    /// Commands forwarded to a leader.
    Forward,
}

impl Class {
    pub(crate) const ALL: [Self; 3] = [Self::Control, Self::Data, Self::Forward];

    /// The path of the class's method in `raft.proto`.
    fn path(self) -> &'static str {
        match self {
            Self::Control => "/quorate.internal.v1.RaftService/Control",
            Self::Data => "/quorate.internal.v1.RaftService/Data",
            Self::Forward => "/quorate.internal.v1.RaftService/Forward",
        }
    }
}

/// The identity that a node sends in its `Hello` when a stream opens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) cluster: String,
    pub(crate) node: u64,
    pub(crate) store_id: u64,
    /// Distinguishes clusters with the same name. 0 until it is known.
    pub(crate) cluster_id: u64,
    /// The newest feature level that the node supports.
    pub(crate) feature_level: u32,
}

impl Identity {
    fn hello(&self, receiver_position: Option<StorePosition>) -> Envelope {
        let Self { cluster, node, store_id, cluster_id, feature_level } = self.clone();
        let hello = Hello { cluster, node_id: node, store_id, cluster_id, feature_level, receiver_position };
        address(0, 0, 0, envelope::Body::Hello(hello))
    }
}

impl From<Hello> for Identity {
    fn from(hello: Hello) -> Self {
        let Hello { cluster, node_id, store_id, cluster_id, feature_level, .. } = hello;
        Self { cluster, node: node_id, store_id, cluster_id, feature_level }
    }
}

fn address(group_id: u64, to_replica_id: u64, call_id: u64, body: envelope::Body) -> Envelope {
    Envelope { group_id, to_replica_id, call_id, body: Some(body) }
}

pub(crate) fn refusal(reason: &impl ToString) -> envelope::Body {
    envelope::Body::Refusal(Refusal { reason: reason.to_string() })
}
