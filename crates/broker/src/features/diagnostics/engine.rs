//! The state that a node keeps for diagnostics.

pub(crate) mod history;
pub(crate) mod refused_clients;

use std::collections::BTreeMap;

use tokio::sync::Semaphore;

use self::history::SampleHistory;
use self::refused_clients::RefusedClients;

/// The figures and settings that this node reports besides its metrics.
pub(crate) struct DiagnosticsEngine {
    pub(crate) samples: SampleHistory,
    pub(crate) refused_clients: RefusedClients,
    /// Limits the concurrent `Diagnose` calls of callers without `cluster.get`.
    pub(crate) diagnoses: Semaphore,
    /// The settings that operators may see.
    pub(crate) settings: BTreeMap<String, String>,
}
