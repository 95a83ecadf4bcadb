//! Reads and writes the objects that hold older messages (docs/design/tier.md). The module `task` decides which objects
//! are written and deleted.
//!
//! | module | what it does |
//! |---|---|
//! | `extents` | encodes, reads and checks the parts of objects |
//! | `writer` | builds and uploads an object |
//! | `reader` | serves the node's readers, and prefetches for them |
//! | `cache` | keeps what was read |
//! | `status` | holds what the tier's workers have found |

mod cache;
mod extents;
mod reader;
pub(crate) mod status;
pub(crate) mod writer;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use quorate_model::partition::tier::manifest::ObjectName;
use quorate_model::{GroupId, NodeId};
use quorate_storage::TierSource;
use tokio::runtime::Handle;

use crate::platform::metrics::Metrics;
use crate::platform::objects::{Content, Store};
use crate::platform::settings::{TierLimits, TierSettings};

pub(crate) use self::extents::Fault;
pub(crate) use self::reader::TierReader;

/// A node's access to `tier.store`.
pub(crate) struct TierStore {
    pub(crate) store: Store,
    pub(crate) limits: TierLimits,
    key_file: Option<std::path::PathBuf>,
    requires_key: bool,
    metrics: Arc<Metrics>,
    /// For each partition, the last object that a reader has failed to read. The partition's worker checks it soon. The
    /// object needn't be damaged, because a newer manifest may have replaced it.
    suspects: Mutex<BTreeMap<GroupId, ObjectName>>,
}

impl TierStore {
    pub(crate) fn new(
        TierSettings { store, keys, key_file, requires_key, limits }: TierSettings,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        let store = Store::new(Content::Tier, store, keys, Arc::clone(&metrics));
        Arc::new(Self { store, key_file, requires_key, limits, metrics, suspects: Mutex::default() })
    }

    /// Fails if an upload would store an encrypted node's messages unencrypted.
    pub(crate) fn check_key(&self, node: NodeId) -> Result<(), String> {
        match self.store.keys() {
            None if self.requires_key => {
                Err(format!("node {node} has storage.key_file, so it needs tier.key_file too"))
            }
            _ => Ok(()),
        }
    }

    /// Reads `tier.key_file` again. After a failure, the earlier keys stay in use.
    pub(crate) fn reload_keys(&self) -> Result<(), String> {
        let Some(file) = &self.key_file else { return Ok(()) };
        self.store.set_keys(quorate_encryption::KeyFile::load(file).map_err(|error| error.to_string())?);
        Ok(())
    }

    /// The id of the key that encrypts new objects.
    pub(crate) fn key_id(&self) -> Option<String> {
        self.store.keys().map(|keys| keys.current().id().to_string())
    }

    pub(crate) fn suspects(&self) -> MutexGuard<'_, BTreeMap<GroupId, ObjectName>> {
        self.suspects.lock()
    }
}

/// Opens a tier for reading, outside of a node.
///
/// # Errors
/// If the metrics can't be registered.
pub fn open(settings: TierSettings) -> Result<Arc<dyn TierSource>, prometheus::Error> {
    Ok(Arc::new(TierReader::new(TierStore::new(settings, Arc::new(Metrics::new()?)), Handle::current())))
}
