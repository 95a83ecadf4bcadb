//! The client's cluster map, and the routing of requests to leaders.
//!
//! ```text
//!   WatchCluster ──┐
//!   NOT_LEADER  ───┼──▶ ClusterView (pure rules) ──▶ watch<Arc<ClusterView>> ──▶ Router::partition / Router::any
//!   hints          │                                                              direct to the leader, else
//!   GetTopic ──────┘                                                              forwarded by any reachable node
//! ```

mod assignment;
mod choice;
mod interest;
mod partition_state;
mod router;
mod view;
mod watched_map;
mod watcher;

pub(crate) use assignment::{Assignment, StreamId, named_partition};
pub(crate) use interest::Interest;
pub(crate) use partition_state::{FAILURES_UNTIL_REFRESH, PartitionState};
pub(crate) use router::{Route, Router, RoutingMode};
pub(crate) use view::TopicRef;
pub use view::{ClusterView, Leadership, NodeView, PartitionView, TopicView};
