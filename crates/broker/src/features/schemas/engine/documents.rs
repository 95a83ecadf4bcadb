//! Typed access to the documents of the catalog. A write or a deletion succeeds only if the document still has the
//! version that the writer has read.

use prost::Message;
use quorate_model::meta::catalog::{CatalogCommand, Kind, ResourceChange};
use quorate_model::{ClusterMap, Reason};
use quorate_proto::catalog::{Schema, SchemaBinding, Snapshot, SubscriptionSettings, TopicSettings};
use quorate_proto::v1;

use crate::platform::error::ApiError;

/// Maximum size of a document, which must fit in one metadata command.
pub(crate) const DOCUMENT_BYTES_MAX: usize = 1_000_000;

/// The content of a document.
pub trait Stored: Message + Default {
    /// The kind of document that has this content.
    const KIND: Kind;

    /// Decodes the document with this name, if there is one.
    ///
    /// # Errors
    /// If it is damaged.
    fn load(map: &ClusterMap, name: &str) -> Result<Option<Self>, ApiError> {
        let decoded = map.catalog.get(Self::KIND, name).map(|document| Self::decode(&document.bytes[..]));
        decoded.transpose().map_err(|error| ApiError::internal(format!("the document {name} is damaged: {error}")))
    }

    /// Builds a command that deletes the document if it still has the version in `map`.
    fn delete(map: &ClusterMap, name: &str, change: Option<ResourceChange>) -> CatalogCommand {
        let present = map.catalog.get(Self::KIND, name);
        let expected = present.map(|it| it.version);
        let owner = present.and_then(|it| it.owner);
        CatalogCommand { kind: Self::KIND, name: name.to_owned(), expected, bytes: None, owner, change }
    }

    /// Builds a command that writes the document if it still has the version in `map`.
    fn write(&self, map: &ClusterMap, name: &str, change: Option<ResourceChange>) -> CatalogCommand {
        CatalogCommand { bytes: Some(self.encode_to_vec()), ..Self::delete(map, name, change) }
    }
}

impl Stored for TopicSettings {
    const KIND: Kind = Kind::Topic;
}

impl Stored for SubscriptionSettings {
    const KIND: Kind = Kind::Subscription;
}

impl Stored for Snapshot {
    const KIND: Kind = Kind::Snapshot;
}

impl Stored for Schema {
    const KIND: Kind = Kind::Schema;
}

/// The error for a missing document or revision.
#[must_use]
pub fn not_found(name: &str) -> ApiError {
    ApiError::new(Reason::ResourceNotFound, format!("{name} does not exist")).with("name", &name)
}

/// The schema that all of a topic's publishers must match, if it has one.
pub(crate) fn enforced_binding(map: &ClusterMap, topic: &str) -> Result<Option<SchemaBinding>, ApiError> {
    Ok(TopicSettings::load(map, topic)?.and_then(|settings| settings.schema).filter(|binding| binding.enforced))
}

/// A topic's schema, for its description.
pub(crate) fn topic_schema(map: &ClusterMap, topic: &str) -> Option<v1::TopicSchema> {
    let SchemaBinding { name, encoding, registry_header, enforced, .. } =
        TopicSettings::load(map, topic).ok()??.schema?;
    Some(v1::TopicSchema { name, encoding, registry_header, enforced })
}

/// Those of these topics that enforce a schema which no longer exists.
pub(crate) fn with_deleted_schema<'a>(map: &ClusterMap, topics: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut ids = std::collections::BTreeMap::new();
    let id_of = |name: &String| Some(Schema::load(map, name).ok()??.id);
    let bound = topics.filter_map(|topic| Some((topic, enforced_binding(map, topic).ok()??)));
    let deleted = bound.filter(|(_, it)| *ids.entry(it.name.clone()).or_insert_with_key(id_of) != Some(it.id));
    deleted.map(|(topic, _)| topic.to_owned()).collect()
}
