//! Ties snapshots and schema bindings to the grant that allowed them (docs/design/access.md).
//!
//! A snapshot may keep the messages of another team's topic, and a topic may be bound to another team's schema. Such a
//! link stops working once the grant to read that topic or schema is revoked.

use prost::Message;
use quorate_model::access::Permission as P;
use quorate_model::meta::caller_limits::SharedLimit;
use quorate_model::meta::catalog::{CatalogCommand, Kind, Owner};
use quorate_model::{ClusterMap, MetaCommand, Reason};
use quorate_proto::catalog::{Schema, SchemaBinding, Snapshot, TopicSettings};

use crate::access::links::{Right, dependency, is_binding_revoked};
use crate::features::schemas::engine::{SchemaType, Stored};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::session::Session;

/// The topics that are bound to a schema, each with its settings and its binding.
pub(crate) fn bound_to<'a>(
    map: &'a ClusterMap,
    schema: &Schema,
) -> impl Iterator<Item = (&'a str, TopicSettings, SchemaBinding)> {
    map.catalog.all(Kind::Topic).filter_map(|(topic, _)| {
        let settings = TopicSettings::load(map, topic).ok()??;
        let binding = settings.schema.clone().filter(|binding| binding.id == schema.id)?;
        Some((topic, settings, binding))
    })
}

impl Session {
    /// Whether any topic enforces this schema through a binding that `counts`. A topic whose owners may no longer read
    /// the schema never counts.
    #[must_use]
    pub fn is_schema_enforced(&self, schema: &Schema, counts: fn(&SchemaBinding) -> bool) -> bool {
        let map = self.cluster.map.current();
        bound_to(&map, schema).any(|(topic, _, binding)| {
            binding.enforced && counts(&binding) && !is_binding_revoked(&map, topic, &binding)
        })
    }

    /// Checks that a schema may be deleted.
    ///
    /// # Errors
    /// Fails if a topic enforces the schema through a binding that `counts`. The error doesn't name the topic, because
    /// the caller may not be allowed to see it.
    pub fn check_schema_unenforced(
        &self,
        name: &str,
        schema: &Schema,
        counts: fn(&SchemaBinding) -> bool,
    ) -> Result<(), ApiError> {
        if !self.is_schema_enforced(schema, counts) {
            return Ok(());
        }
        let text =
            format!("a topic enforces schema {name}, and would refuse all messages; `quorate schema detach` ends that");
        Err(ApiError::new(Reason::ResourceUnusable, text).with("name", &name))
    }

    /// Whether a topic's owners may no longer read the schema that it is bound to.
    pub(crate) fn is_binding_revoked(&self, topic: &str, binding: &SchemaBinding) -> bool {
        is_binding_revoked(&self.cluster.map.current(), topic, binding)
    }

    /// Prepares a change of the catalog. For a new snapshot or schema binding, this records in the document which grant
    /// it depends on. Before a schema changes, this detaches the topics whose owners may no longer read the schema, so
    /// that they don't see the change.
    pub(crate) async fn apply_grants(&self, command: &mut CatalogCommand, deadline: Deadline) -> Result<(), ApiError> {
        let map = self.cluster.map.current();
        let name = command.name.as_str();
        let depends_on = |managed: Right<'_>, read: Right<'_>| {
            let id = map.id.filter(|_| !self.may(managed.0, ""));
            let readers = dependency(&map, &self.caller.identities(&map), managed, read);
            id.map(|id| id.get()).zip(readers).unwrap_or_default()
        };

        match (command.kind, &mut command.bytes, command.owner) {
            (Kind::Schema, ..) => self.separate_revoked_topics(&map, name, deadline).await?,
            (Kind::Snapshot, Some(bytes), Some(Owner::Topic(topic))) if command.expected.is_none() => {
                let (Ok(snapshot), Some(topic)) = (Snapshot::decode(&bytes[..]), map.topic_by_id(topic)) else {
                    return Ok(());
                };
                let (granted_in, readers) =
                    depends_on((P::SubscriptionsCreate, name), (P::TopicsRead, topic.name.as_str()));
                *bytes = Snapshot { granted_in, readers, ..snapshot }.encode_to_vec();
            }
            (Kind::Topic, Some(bytes), _) => {
                let present = TopicSettings::load(&map, name)?.and_then(|settings| settings.schema);
                let Ok(mut settings) = TopicSettings::decode(&bytes[..]) else { return Ok(()) };
                if let Some(binding) = settings.schema.as_mut().filter(|binding| present.as_ref() != Some(binding)) {
                    let schema = binding.name.clone();
                    // A request that changes only the binding's encoding names no schema, so nothing has checked yet
                    // that the caller may read the schema. Without this check, the request would renew a revoked
                    // binding.
                    if present.is_some_and(|it| it.granted_in != 0) {
                        self.require(&|needs| needs.on(P::TopicsGet, &schema)).await?;
                    }
                    (binding.granted_in, binding.readers) =
                        depends_on((P::TopicsUpdate, name), (P::TopicsGet, &schema));
                    *bytes = settings.encode_to_vec();
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Before a schema changes, gives each topic whose owners may no longer read the schema a copy of its own. If the
    /// catalog has no room for a copy, the topic stays bound to the revisions that exist now.
    async fn separate_revoked_topics(&self, map: &ClusterMap, name: &str, deadline: Deadline) -> Result<(), ApiError> {
        let Some(schema) = Schema::load(map, name)? else { return Ok(()) };
        let revoked =
            Vec::from_iter(bound_to(map, &schema).filter(|(topic, _, it)| is_binding_revoked(map, topic, it)));
        // No user has asked for the copies, so they leave a quarter of the catalog's limit to the schemas that users
        // create.
        let limit = SharedLimit::SchemaBytes.total(map.writable_level()) / 4 * 3;
        let mut room = limit.saturating_sub(map.catalog.bytes());
        for (topic, settings, binding) in revoked {
            let (copy_name, copy) = copy_for(topic, &schema, &binding);
            let binding = if let Some(rest) = room.checked_sub(copy.encoded_len() as u64) {
                room = rest;
                self.change_as_broker(copy.write(map, &copy_name, None), deadline).await?;
                SchemaBinding { name: copy_name, id: copy.id, granted_in: 0, readers: Vec::new(), ..binding }
            } else {
                let newest_ms = schema.revisions.last().map_or(0, |it| it.created_ms);
                SchemaBinding { last_ms: binding.last_ms.min(newest_ms), ..binding }
            };
            if settings.schema.as_ref() != Some(&binding) {
                let settings = TopicSettings { schema: Some(binding), ..settings };
                self.change_as_broker(settings.write(map, topic, None), deadline).await?;
            }
        }
        Ok(())
    }

    async fn change_as_broker(&self, command: CatalogCommand, deadline: Deadline) -> Result<(), ApiError> {
        self.cluster.change(&MetaCommand::Catalog(Box::new(command)), deadline).await.map(drop)
    }
}

/// The name and the content of a topic's own copy of a schema. The copy has only the revisions that the topic accepts.
fn copy_for(topic: &str, schema: &Schema, binding: &SchemaBinding) -> (String, Schema) {
    const STEM_BYTES_MAX: usize = 220;
    let id = xxhash_rust::xxh3::xxh3_64_with_seed(topic.as_bytes(), schema.id);
    let is_accepted = |created_ms| (binding.first_ms..=binding.last_ms).contains(&created_ms);
    let mut revisions = Vec::from_iter(schema.revisions.iter().filter(|it| is_accepted(it.created_ms)).cloned());
    if schema.r#type() == SchemaType::JsonSchema {
        revisions.drain(..revisions.len().saturating_sub(1));
    }
    let stem = String::from_iter(topic.chars().take(STEM_BYTES_MAX));
    (format!("{stem}-schema-{id:016x}"), Schema { id, revisions, ..*schema })
}
