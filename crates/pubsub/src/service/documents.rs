//! Looks up and changes documents of the catalog, and reports errors with Google's resource names. The catalog is the
//! part of the cluster's metadata that stores schemas, snapshots, and the settings that only Pub/Sub has. A document is
//! the encoded entry for one such resource.

use std::sync::Arc;

pub(super) use quorate_broker::schemas::{Stored, not_found};
use quorate_broker::{ApiError, Deadline, Session};
use quorate_model::meta::catalog::CatalogCommand;
use quorate_model::{ClusterMap, Reason};

use super::Result;
use crate::names::Name;

/// Lookups of catalog documents whose errors give Google's full resource name, with the project.
pub(super) trait Named: Stored {
    /// Loads a document that must exist.
    fn existing(map: &ClusterMap, name: &Name) -> Result<Self> {
        Self::load(map, &name.local)?.ok_or_else(|| not_found(&name.full(Self::KIND)))
    }

    /// Fails if the name is taken.
    fn check_absent(map: &ClusterMap, name: &Name) -> Result<()> {
        let exists = |_| Err(ApiError::new(Reason::ResourceExists, format!("{} exists", name.full(Self::KIND))));
        map.catalog.get(Self::KIND, &name.local).map_or(Ok(()), exists)
    }
}

impl<T: Stored> Named for T {}

/// Commits a command, and returns a cluster map that includes it.
pub(super) async fn commit(session: &Session, command: CatalogCommand, deadline: Deadline) -> Result<Arc<ClusterMap>> {
    session.change_catalog(command, None, deadline).await
}
