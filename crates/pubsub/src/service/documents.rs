//! Typed access to the catalog. A change is conditional on the version that it was derived from.

use std::sync::Arc;

use prost::Message;
use quorate_broker::{ApiError, Deadline, Session};
use quorate_model::meta::catalog::{CatalogCommand, Kind, ResourceChange};
use quorate_model::{ClusterMap, Reason};

use super::{Result, fields};
use crate::names::Name;
use crate::stored;

/// Maximum size of a document, which must fit in one metadata command.
const DOCUMENT_BYTES_MAX: usize = 1_000_000;

/// The content of a document.
pub(super) trait Stored: Message + Default {
    const KIND: Kind;

    fn load(map: &ClusterMap, name: &str) -> Result<Option<Self>> {
        let decoded = map.catalog.get(Self::KIND, name).map(|document| Self::decode(&document.bytes[..]));
        decoded.transpose().map_err(|error| ApiError::internal(format!("the document {name} is damaged: {error}")))
    }

    /// Loads a document that must exist.
    fn existing(map: &ClusterMap, name: &Name) -> Result<Self> {
        Self::load(map, &name.local)?.ok_or_else(|| not_found(&name.full(Self::KIND)))
    }

    /// Fails if the name is taken.
    fn check_absent(map: &ClusterMap, name: &Name) -> Result<()> {
        let exists = |_| Err(ApiError::new(Reason::ResourceExists, format!("{} exists", name.full(Self::KIND))));
        map.catalog.get(Self::KIND, &name.local).map_or(Ok(()), exists)
    }

    /// Builds a command that deletes the document if it still has the version in `map`.
    fn delete(map: &ClusterMap, name: &str, change: Option<ResourceChange>) -> CatalogCommand {
        let present = map.catalog.get(Self::KIND, name);
        let (expected, owner) = (present.map(|it| it.version), present.and_then(|it| it.owner));
        CatalogCommand { kind: Self::KIND, name: name.to_owned(), expected, bytes: None, owner, change }
    }

    /// Builds a command that writes the document if it still has the version in `map`.
    fn write(&self, map: &ClusterMap, name: &str, change: Option<ResourceChange>) -> CatalogCommand {
        CatalogCommand { bytes: Some(self.encode_to_vec()), ..Self::delete(map, name, change) }
    }
}

impl Stored for stored::TopicSettings {
    const KIND: Kind = Kind::Topic;
}

impl Stored for stored::SubscriptionSettings {
    const KIND: Kind = Kind::Subscription;
}

impl Stored for stored::Snapshot {
    const KIND: Kind = Kind::Snapshot;
}

impl Stored for stored::Schema {
    const KIND: Kind = Kind::Schema;
}

pub(super) fn not_found(name: &str) -> ApiError {
    ApiError::new(Reason::ResourceNotFound, format!("{name} does not exist")).with("name", &name)
}

/// Commits a command, and returns a cluster map that includes it.
pub(super) async fn commit(session: &Session, command: CatalogCommand, deadline: Deadline) -> Result<Arc<ClusterMap>> {
    if let Some(bytes) = command.bytes.as_ref().map(Vec::len).filter(|bytes| *bytes > DOCUMENT_BYTES_MAX) {
        let expected = format!("at most {DOCUMENT_BYTES_MAX} bytes for a snapshot, or a schema with all its revisions");
        return Err(fields::invalid(&command.name, &format!("{bytes} bytes"), &expected));
    }
    session.change_catalog(command, None, deadline).await
}
