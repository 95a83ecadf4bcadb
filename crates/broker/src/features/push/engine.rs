//! The state that a node keeps for push subscriptions.

pub(crate) mod shutdown;

use std::sync::Arc;

use self::shutdown::PushShutdown;
use crate::platform::settings::push_policy::PushPolicy;

/// The addresses to which this node may post, and the signals that end its posts.
pub(crate) struct PushEngine {
    pub(crate) policy: Arc<PushPolicy>,
    pub(crate) shutdown: PushShutdown,
}
