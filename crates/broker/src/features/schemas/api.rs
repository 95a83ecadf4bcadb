//! `SchemaService`: schemas, their revisions, and the topics that enforce them.

use std::ops::{Bound, RangeBounds};

use quorate_model::access::Permission;
use quorate_model::meta::catalog::{CatalogCommand, Kind, ResourceChange};
use quorate_model::{ClusterMap, Reason, TopicChange, TopicName};
use quorate_proto::catalog::{Revision, Schema, SchemaBinding, TopicSettings};
use quorate_proto::v1;

use super::engine::{
    Compatibility, Encoding, SchemaType, Stored, Validators, add_revision, is_same, make_newest, not_found,
};
use crate::features::iam::grants::bound_to;
use crate::log::convert::paging::Paging;
use crate::log::convert::timestamp;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Creates a schema, or adds a revision.
    put_schema(PutSchemaRequest) -> PutSchemaResponse = handle_put_schema;
    /// Returns a schema with its revisions.
    get_schema(GetSchemaRequest) -> GetSchemaResponse = handle_get_schema;
    /// Returns a page of the schemas that the caller may see.
    list_schemas(ListSchemasRequest) -> ListSchemasResponse = handle_list_schemas;
    /// Deletes a schema or a revision.
    delete_schema(DeleteSchemaRequest) -> DeleteSchemaResponse = handle_delete_schema;
    /// Sets or removes a topic's schema.
    set_topic_schema(SetTopicSchemaRequest) -> SetTopicSchemaResponse = handle_set_topic_schema;
}

impl Session {
    /// This node's compiled schemas.
    #[must_use]
    pub fn validators(&self) -> &Validators {
        &self.cluster.schemas
    }

    async fn handle_put_schema(
        &self,
        request: v1::PutSchemaRequest,
        deadline: Deadline,
    ) -> Result<v1::PutSchemaResponse, ApiError> {
        let compatibility = Compatibility::try_from(request.compatibility).map_err(|_| {
            ApiError::invalid(
                Reason::InvalidArgument,
                "compatibility",
                &request.compatibility,
                "full, backward or forward",
            )
        })?;
        let v1::PutSchemaRequest {
            name, r#type, definition, force, validate_only, descriptor_set, message_name, ..
        } = request;
        TopicName::parse(&name).map_err(|error| ApiError::from(error).with_note("a schema is named like a topic"))?;
        let given = Revision { definition, descriptor_set, message_name, ..Revision::default() };

        loop {
            let map = self.newest_metadata(deadline).await?;
            let new = || Schema { id: fastrand::u64(..), r#type, ..Schema::default() };
            let mut schema = Schema::load(&map, &name)?.unwrap_or_else(new);
            check_type(&schema, r#type)?;

            let count = schema.revisions.len();
            let mut changes = Vec::from_iter(set_compatibility(&mut schema, compatibility));
            let newest = schema.revisions.last().filter(|it| is_same(it, &given)).map(|it| it.id.clone());
            let revision_id = match newest {
                Some(revision_id) if changes.is_empty() => {
                    return Ok(v1::PutSchemaResponse { revision_id, changed: false });
                }
                Some(id) => id,
                None => {
                    let (id, change) = self.revise(&map, &mut schema, given.clone(), force, deadline).await?;
                    changes.insert(0, change);
                    id
                }
            };

            if validate_only {
                let revision_id = if schema.revisions.len() > count { String::new() } else { revision_id };
                return Ok(v1::PutSchemaResponse { revision_id, changed: true });
            }
            if self.commit_document(schema.write(&map, &name, None), changes.join("; "), deadline).await? {
                return Ok(v1::PutSchemaResponse { revision_id, changed: true });
            }
        }
    }

    /// Makes `given` the newest revision. Returns its id, and the change for the audit log.
    async fn revise(
        &self,
        map: &ClusterMap,
        schema: &mut Schema,
        given: Revision,
        force: bool,
        deadline: Deadline,
    ) -> Result<(String, String), ApiError> {
        let compared = Schema { revisions: if force { Vec::new() } else { schema.revisions.clone() }, ..*schema };
        let checking = self.validators().trials.check_revision(compared, given);
        let new = deadline.limit(checking).await.map_err(|_| ApiError::expired())??;
        let stored = schema.revisions.iter().rposition(|it| is_same(it, &new) && !is_pinned(map, schema, it));
        let (id, verb) = match stored {
            Some(position) => (make_newest(schema, position, self.now_ms()), "returns to"),
            None => (add_revision(schema, Revision { level: map.writable_level(), ..new }, self.now_ms())?, "adds"),
        };
        let change = format!("{verb} revision {id}{}", if force { "; forced" } else { "" });
        Ok((id, change))
    }

    async fn handle_get_schema(
        &self,
        request: v1::GetSchemaRequest,
        deadline: Deadline,
    ) -> Result<v1::GetSchemaResponse, ApiError> {
        let schema = existing(&*self.cluster.known_map(deadline).await?, &request.name)?;
        Ok(v1::GetSchemaResponse { schema: Some(to_wire(request.name, schema)) })
    }

    async fn handle_list_schemas(
        &self,
        request: v1::ListSchemasRequest,
        deadline: Deadline,
    ) -> Result<v1::ListSchemasResponse, ApiError> {
        let asked = Paging::<String>::of(request.page_size, &request.page_token)?;
        let map = self.cluster.known_map(deadline).await?;
        let rest = (asked.from().map(String::as_str), Bound::Unbounded);
        let names = map.catalog.all(Kind::Schema).map(|(name, _)| name);
        let names =
            names.filter(|name| RangeBounds::<str>::contains(&rest, *name) && self.may(Permission::TopicsGet, name));
        let (names, next_page_token) = asked.cut(names, str::to_owned);
        let summary = |name: &str| {
            let mut schema = existing(&map, name)?;
            for revision in &mut schema.revisions {
                revision.definition.clear();
                revision.descriptor_set.clear();
            }
            Ok(to_wire(name.to_owned(), schema))
        };
        let schemas = names.into_iter().map(summary).collect::<Result<_, ApiError>>()?;
        Ok(v1::ListSchemasResponse { schemas, next_page_token })
    }

    async fn handle_delete_schema(
        &self,
        request: v1::DeleteSchemaRequest,
        deadline: Deadline,
    ) -> Result<v1::DeleteSchemaResponse, ApiError> {
        let v1::DeleteSchemaRequest { name, revision_id, force } = request;
        loop {
            let map = self.newest_metadata(deadline).await?;
            let mut schema = existing(&map, &name)?;
            let command = if revision_id.is_empty() {
                if !force {
                    self.check_schema_unenforced(&name, &schema, |_| true)?;
                }
                Schema::delete(&map, &name, None)
            } else {
                let found = schema.revisions.iter().position(|it| it.id == revision_id);
                schema.revisions.remove(found.ok_or_else(|| not_found(&format!("revision {revision_id:?}")))?);
                if schema.revisions.is_empty() {
                    let expected = "one that isn't the schema's only revision";
                    return Err(ApiError::invalid(Reason::InvalidArgument, "revision_id", &revision_id, expected));
                }
                schema.write(&map, &name, None)
            };
            let detail = match revision_id.as_str() {
                "" => format!("all revisions{}", if force { "; forced" } else { "" }),
                id => format!("deletes revision {id}"),
            };
            if self.commit_document(command, detail, deadline).await? {
                return Ok(v1::DeleteSchemaResponse {});
            }
        }
    }

    async fn handle_set_topic_schema(
        &self,
        request: v1::SetTopicSchemaRequest,
        deadline: Deadline,
    ) -> Result<v1::SetTopicSchemaResponse, ApiError> {
        let name = TopicName::parse(&request.topic)?;
        let topic = request.topic.as_str();
        loop {
            let map = self.newest_metadata(deadline).await?;
            let id = map.topic(topic).ok_or_else(|| ApiError::topic_not_found(topic))?.id;
            self.cluster.check_open(id).await?;
            if request.schema.is_some() && id.is_keyed() && topic.ends_with(quorate_model::names::SAGAS_SUFFIX) {
                return Err(ApiError::invalid(Reason::InvalidArgument, "topic", &topic, "a topic that holds no sagas"));
            }
            // New settings get the largest retention, so that only the topic's own retention applies.
            let present =
                TopicSettings::load(&map, topic)?.unwrap_or(TopicSettings { retention_ms: u64::MAX, schema: None });
            let schema = request.schema.as_ref().map(|it| bind(&map, it, present.schema.as_ref())).transpose()?;
            // If the grant behind the present binding was revoked, attaching the schema again makes the binding depend
            // on the caller's grant instead.
            let is_revoked = present.schema.as_ref().is_some_and(|it| self.is_binding_revoked(topic, it));
            let schema = schema.map(|it| if is_revoked { SchemaBinding { granted_in: 0, ..it } } else { it });
            let is_unchanged = schema == present.schema;
            let attached = schema.as_ref().map(|it| format!("attaches schema {}", it.name));
            let detached = present.schema.as_ref().filter(|old| schema.as_ref().is_none_or(|new| new.id != old.id));
            let detached = detached.map(|it| format!("detaches schema {}", it.name));
            let detail = Vec::from_iter(detached.into_iter().chain(attached)).join("; ");
            let change = Some(ResourceChange::UpdateTopic(TopicChange::new(name.clone())));
            let command = TopicSettings { schema, ..present }.write(&map, topic, change);
            if is_unchanged || self.commit_document(command, detail, deadline).await? {
                let schema = crate::features::schemas::engine::topic_schema(&self.cluster.map.current(), topic);
                return Ok(v1::SetTopicSchemaResponse { schema });
            }
        }
    }

    /// Commits a change, and waits until every reachable node applies it to publishers. Returns `false` if the document
    /// has changed since it was read and there is time left, so that the caller reads it again and retries.
    async fn commit_document(
        &self,
        command: CatalogCommand,
        detail: String,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        match self.change_catalog_with_detail(command, None, Some(detail), deadline).await {
            Err(error) if error.reason() == Reason::EtagMismatch && !deadline.expired() => return Ok(false),
            changed => changed?,
        };
        self.cluster.wait_for_all_maps(deadline).await;
        Ok(true)
    }
}

fn existing(map: &ClusterMap, name: &str) -> Result<Schema, ApiError> {
    Schema::load(map, name)?.ok_or_else(|| not_found(&format!("schema {name:?}")))
}

/// Sets a schema's compatibility, unless that is unspecified. Returns the change for the audit log, if there is one.
fn set_compatibility(schema: &mut Schema, asked: Compatibility) -> Option<String> {
    let (stored, name) = match asked {
        Compatibility::Unspecified => return None,
        // Full compatibility is the default, and is stored as unspecified.
        Compatibility::Full => (Compatibility::Unspecified, "full"),
        Compatibility::Backward => (asked, "backward"),
        Compatibility::Forward => (asked, "forward"),
    };
    let before = std::mem::replace(&mut schema.compatibility, stored.into());
    (before != schema.compatibility).then(|| format!("sets {name} compatibility"))
}

/// Whether making this revision the newest would change which revisions a topic accepts. A topic's range of revisions
/// is stored as their times of creation, and a revision that becomes the newest gets a new time.
fn is_pinned(map: &ClusterMap, schema: &Schema, revision: &Revision) -> bool {
    bound_to(map, schema).any(|(_, _, it)| {
        it.first_revision_id == revision.id
            || (it.last_ms < u64::MAX && (it.first_ms..=it.last_ms).contains(&revision.created_ms))
    })
}

fn check_type(schema: &Schema, asked: i32) -> Result<(), ApiError> {
    let expected = match schema.r#type() {
        SchemaType::Unspecified => "Avro, Protocol Buffers or JSON Schema for a new schema".to_owned(),
        _ if asked == 0 || asked == schema.r#type => return Ok(()),
        kind => format!("{}: a schema's type can't change", kind.as_str_name()),
    };
    let asked = SchemaType::try_from(asked).map_or_else(|_| asked.to_string(), |it| it.as_str_name().to_owned());
    Err(ApiError::invalid(Reason::InvalidArgument, "type", &asked, &expected))
}

/// Builds the binding that enforces the `asked` schema. A topic that has the schema already keeps its range of
/// revisions, and its encoding unless another is named.
fn bind(map: &ClusterMap, asked: &v1::TopicSchema, present: Option<&SchemaBinding>) -> Result<SchemaBinding, ApiError> {
    let schema = existing(map, &asked.name)?;
    let is_json = schema.r#type() == SchemaType::JsonSchema;
    let present = present.filter(|it| it.id == schema.id).cloned().unwrap_or_else(|| SchemaBinding {
        name: asked.name.clone(),
        id: schema.id,
        encoding: if is_json { Encoding::Json } else { Encoding::Binary }.into(),
        last_ms: u64::MAX,
        ..SchemaBinding::default()
    });
    let invalid =
        |value: &str, expected| Err(ApiError::invalid(Reason::InvalidArgument, "schema.encoding", value, expected));
    let encoding = match Encoding::try_from(asked.encoding) {
        Err(_) => return invalid(&asked.encoding.to_string(), "JSON or binary"),
        Ok(Encoding::Binary) if is_json => return invalid("binary", "JSON for a JSON Schema"),
        Ok(Encoding::Unspecified) => present.encoding,
        Ok(_) => asked.encoding,
    };
    let registry_header = asked.registry_header;
    Ok(SchemaBinding { encoding, enforced: true, attached_by_pubsub: false, registry_header, ..present })
}

fn to_wire(name: String, schema: Schema) -> v1::Schema {
    let revision = |Revision { id, created_ms, definition, descriptor_set, message_name, .. }| v1::SchemaRevision {
        id,
        create_time: Some(timestamp(created_ms)),
        definition,
        descriptor_set,
        message_name,
    };
    let compatibility = schema.compatibility().max(Compatibility::Full).into();
    v1::Schema {
        name,
        compatibility,
        r#type: schema.r#type,
        revisions: schema.revisions.into_iter().map(revision).collect(),
    }
}
