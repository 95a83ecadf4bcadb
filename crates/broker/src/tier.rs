//! The objects that hold older messages (ADR 0100). `tasks::tiering` decides what is written and deleted.
//!
//! | module | what it does |
//! |---|---|
//! | `extents` | encodes, reads and checks the parts of objects |
//! | `writer` | builds and uploads an object |
//! | `reader` | serves the node's readers, and prefetches for them |
//! | `cache` | keeps what was read |

mod cache;
mod extents;
mod reader;
pub(crate) mod writer;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_model::GroupId;
use quorate_model::partition::tier::manifest::ObjectName;
use quorate_storage::TierSource;
use tokio::runtime::Handle;

pub(crate) use self::extents::Fault;
pub(crate) use self::reader::TierReader;
use crate::metrics::Metrics;
use crate::objects::{Content, Store};
use crate::settings::{TierLimits, TierSettings};

/// A node's access to `tier.store`.
pub(crate) struct TierStore {
    pub(crate) store: Store,
    pub(crate) limits: TierLimits,
    metrics: Arc<Metrics>,
    /// By partition, the last object that a reader found missing or changed. It may only have been replaced.
    suspects: Mutex<BTreeMap<GroupId, ObjectName>>,
}

impl TierStore {
    pub(crate) fn new(TierSettings { store, keys, limits }: TierSettings, metrics: Arc<Metrics>) -> Arc<Self> {
        let store = Store::new(Content::Tier, store, keys, Arc::clone(&metrics));
        Arc::new(Self { store, limits, metrics, suspects: Mutex::default() })
    }

    /// The id of the key that encrypts new objects.
    pub(crate) fn key_id(&self) -> Option<String> {
        self.store.keys.as_ref().map(|keys| keys.current().id().to_string())
    }

    pub(crate) fn suspects(&self) -> MutexGuard<'_, BTreeMap<GroupId, ObjectName>> {
        self.suspects.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Opens a tier for reading, outside of a node.
///
/// # Errors
/// If the metrics can't be registered.
pub fn open(settings: TierSettings) -> Result<Arc<dyn TierSource>, prometheus::Error> {
    Ok(Arc::new(TierReader::new(TierStore::new(settings, Arc::new(Metrics::new()?)), Handle::current())))
}
