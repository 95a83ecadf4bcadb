//! Routes requests to leaders: the cluster map, known leaders, connections to other nodes, and the node's budgets.

mod abandoning;
pub(crate) mod batch_parts;
pub(crate) mod caller_limits;
pub(crate) mod cluster;
mod errors;
pub(crate) mod leaders;
pub(crate) mod led_groups;
pub(crate) mod losses;
pub(crate) mod map;
pub(crate) mod merger;
pub(crate) mod message_times;
pub(crate) mod peers;
pub(crate) mod permits;
pub(crate) mod quorum;
pub(crate) mod read_budget;
pub(crate) mod retained;
pub(crate) mod router;
pub(crate) mod status;
pub(crate) mod stop_turn;
mod system_topics;
pub(crate) mod topology;
