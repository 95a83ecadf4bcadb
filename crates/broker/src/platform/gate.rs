//! [`Gate`]: keeps clients and features waiting until the cluster can write all that they need.

use std::sync::Arc;

use tokio::sync::SetOnce;

/// Opens once the cluster is bootstrapped and has at least [`OLDEST_LEVEL`](quorate_model::level::OLDEST_LEVEL), and
/// then stays open. Code that runs behind the gate therefore never asks for a feature level up to that one.
///
/// The node's saved cluster map opens it too, so an ordinary restart doesn't wait for other nodes. Clones share their
/// state.
#[derive(Clone, Default)]
pub(crate) struct Gate(Arc<SetOnce<()>>);

impl Gate {
    pub(crate) fn open(&self) {
        // This fails only if the gate is open already.
        _ = self.0.set(());
    }

    pub(crate) fn is_open(&self) -> bool {
        self.0.initialized()
    }

    pub(crate) async fn opened(&self) {
        self.0.wait().await;
    }
}
