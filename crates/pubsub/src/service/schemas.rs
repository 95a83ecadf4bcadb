//! `SchemaService`: schemas and their revisions.

use std::sync::Arc;

use quorate_broker::convert::paging::invalid_token;
use quorate_broker::schemas::{
    Encoding, REVISIONS_MAX, SchemaType, add_revision, check_new, compile, compile_for_google, violation,
};
use quorate_broker::{ApiError, Deadline, convert};
use quorate_model::ClusterMap;
use quorate_model::access::Permission;
use quorate_model::meta::catalog::Kind;

use super::documents::{Named, Stored, commit, not_found};
use super::{PubSub, Result, fields};
use crate::google as g;
use crate::google::SchemaView;
use crate::google::validate_message_request::SchemaSpec;
use crate::names::Name;
use crate::stored::{Revision, Schema};

/// Page size when definitions are included. A page of the largest schemas fits gRPC's default limit of 4 MiB.
const FULL_PAGE: i32 = 12;

/// A schema, and the map that it was read from.
struct Loaded {
    map: Arc<ClusterMap>,
    name: Name,
    schema: Schema,
}

impl PubSub {
    pub(super) async fn create_schema(&self, request: g::CreateSchemaRequest, deadline: Deadline) -> Result<g::Schema> {
        let name = fields::new_name(Kind::Schema, &new_name(&request))?;
        let given = self.valid(request.schema).await?;
        let map = self.session.newest_metadata(deadline).await?;
        Schema::check_absent(&map, &name)?;
        let schema = Schema { id: fastrand::u64(..), r#type: given.r#type, ..Schema::default() };
        self.revise(Loaded { map, name, schema }, content(given), deadline).await
    }

    pub(super) async fn get_schema(&self, request: g::GetSchemaRequest, deadline: Deadline) -> Result<g::Schema> {
        let (name, id) = split_revision(&request.name);
        let schema = self.load_schema(name, deadline).await?.schema;
        Ok(shown(request.name.clone(), &schema, revision(&schema, id)?, request.view() != SchemaView::Basic))
    }

    pub(super) async fn list_schemas(
        &self,
        request: g::ListSchemasRequest,
        deadline: Deadline,
    ) -> Result<g::ListSchemasResponse> {
        let project = fields::project(&request.parent)?;
        let map = self.session.newest_metadata(deadline).await?;
        let is_full = request.view() == SchemaView::Full;
        let size = if is_full && !(1..FULL_PAGE).contains(&request.page_size) { FULL_PAGE } else { request.page_size };
        let names = map.catalog.all(Kind::Schema).map(|(name, _)| name).filter(|name| project.contains(name));
        let (names, next_page_token) =
            fields::page(&self.session, Permission::TopicsGet, names, size, &request.page_token)?;
        let one = |name| {
            let schema = Schema::load(&map, name)?.unwrap_or_default();
            Ok(shown(project.full(Kind::Schema, name), &schema, revision(&schema, None)?, is_full))
        };
        Ok(g::ListSchemasResponse { schemas: names.into_iter().map(one).collect::<Result<_>>()?, next_page_token })
    }

    /// Lists a schema's revisions, the newest first. A page token is the creation time of the page's first revision.
    pub(super) async fn list_schema_revisions(
        &self,
        request: g::ListSchemaRevisionsRequest,
        deadline: Deadline,
    ) -> Result<g::ListSchemaRevisionsResponse> {
        let schema = self.load_schema(&request.name, deadline).await?.schema;
        let token = &request.page_token;
        let from_ms = if token.is_empty() { u64::MAX } else { token.parse().map_err(|_| invalid_token(token))? };
        let size = usize::try_from(request.page_size).ok().filter(|size| *size > 0).unwrap_or(REVISIONS_MAX);
        let mut rest = schema.revisions.iter().rev().filter(|revision| revision.created_ms <= from_ms);
        let one = |it: &Revision| {
            shown(format!("{}@{}", request.name, it.id), &schema, it, request.view() == SchemaView::Full)
        };
        let schemas = rest.by_ref().take(size).map(one).collect();
        let next_page_token = rest.next().map(|next| next.created_ms.to_string()).unwrap_or_default();
        Ok(g::ListSchemaRevisionsResponse { schemas, next_page_token })
    }

    pub(super) async fn commit_schema(&self, request: g::CommitSchemaRequest, deadline: Deadline) -> Result<g::Schema> {
        let loaded = self.load_schema(&request.name, deadline).await?;
        let given = self.valid(request.schema).await?;
        if given.r#type != loaded.schema.r#type {
            return Err(fields::invalid(
                "schema.type",
                given.r#type().as_str_name(),
                type_name(loaded.schema.r#type()),
            ));
        }
        self.revise(loaded, content(given), deadline).await
    }

    pub(super) async fn rollback_schema(
        &self,
        request: g::RollbackSchemaRequest,
        deadline: Deadline,
    ) -> Result<g::Schema> {
        let loaded = self.load_schema(&request.name, deadline).await?;
        let earlier = revision(&loaded.schema, Some(&request.revision_id))?.clone();
        self.revise(loaded, earlier, deadline).await
    }

    pub(super) async fn delete_schema_revision(
        &self,
        request: g::DeleteSchemaRevisionRequest,
        deadline: Deadline,
    ) -> Result<g::Schema> {
        let (text, id) = split_revision(&request.name);
        let Loaded { map, name, mut schema } = self.load_schema(text, deadline).await?;
        let id = revision(&schema, id.or(Some(&request.revision_id)))?.id.clone();
        schema.revisions.retain(|revision| revision.id != id);
        let last =
            schema.revisions.last().ok_or_else(|| fields::invalid("name", &request.name, "not the only revision"))?;
        commit(&self.session, schema.write(&map, &name.local, None), deadline).await?;
        Ok(shown(text.to_owned(), &schema, last, true))
    }

    pub(super) async fn delete_schema(&self, request: g::DeleteSchemaRequest, deadline: Deadline) -> Result<()> {
        let Loaded { map, name, schema } = self.load_schema(&request.name, deadline).await?;
        self.session.check_schema_unenforced(&name.local, &schema, is_native)?;
        commit(&self.session, Schema::delete(&map, &name.local, None), deadline).await.map(drop)
    }

    pub(super) async fn validate_schema(
        &self,
        request: g::ValidateSchemaRequest,
        _: Deadline,
    ) -> Result<g::ValidateSchemaResponse> {
        self.valid(request.schema).await.map(|_| g::ValidateSchemaResponse {})
    }

    pub(super) async fn validate_message(
        &self,
        request: g::ValidateMessageRequest,
        deadline: Deadline,
    ) -> Result<g::ValidateMessageResponse> {
        let encoding = Encoding::try_from(request.encoding).unwrap_or_default();
        let (kind, is_stored, content) = match request.schema_spec.ok_or_else(|| ApiError::missing("name or schema"))? {
            SchemaSpec::Schema(schema) => (schema.r#type, false, content(schema)),
            SchemaSpec::Name(name) => {
                let (name, id) = split_revision(&name);
                let schema = self.load_schema(name, deadline).await?.schema;
                (schema.r#type, true, revision(&schema, id)?.clone())
            }
        };
        let check = move || {
            let kind = SchemaType::try_from(kind).unwrap_or_default();
            let is_given_protobuf = !is_stored && kind == SchemaType::ProtocolBuffer;
            let validator = if is_given_protobuf {
                compile_for_google(kind, &content.definition)
            } else {
                compile(kind, &content)
            }?;
            validator.check(encoding, &request.message).map_err(|why| violation("message", &why))
        };
        self.session.validators().trials.run(check).await.map(|()| g::ValidateMessageResponse {})
    }

    async fn valid(&self, schema: Option<g::Schema>) -> Result<g::Schema> {
        let schema = schema.ok_or_else(|| ApiError::missing("schema"))?;
        // The type is read through Google's enum, so a type that only Quorate has counts as unspecified, and is
        // refused.
        let kind = SchemaType::try_from(i32::from(schema.r#type())).unwrap_or_default();
        let check = move || compile_for_google(kind, &schema.definition).and_then(check_new).map(|_| schema);
        self.session.validators().trials.run(check).await
    }

    async fn load_schema(&self, name: &str, deadline: Deadline) -> Result<Loaded> {
        let name = fields::name(Kind::Schema, "name", name)?;
        let map = self.session.newest_metadata(deadline).await?;
        Ok(Loaded { schema: Schema::existing(&map, &name)?, map, name })
    }

    /// Adds a revision.
    async fn revise(
        &self,
        Loaded { map, name, mut schema }: Loaded,
        new: Revision,
        deadline: Deadline,
    ) -> Result<g::Schema> {
        if self.session.is_schema_enforced(&schema, is_native) {
            let trials = &self.session.validators().trials;
            trials.check_revision(schema.clone(), new.clone()).await?;
        }
        add_revision(&mut schema, new, self.session.now_ms())?;
        commit(&self.session, schema.write(&map, &name.local, None), deadline).await?;
        Ok(shown(name.full(Kind::Schema), &schema, revision(&schema, None)?, true))
    }
}

/// Whether a binding restricts this API. Google's clients expect to revise and delete the schemas that they attach.
fn is_native(binding: &crate::stored::SchemaBinding) -> bool {
    !binding.attached_by_pubsub
}

fn content(schema: g::Schema) -> Revision {
    Revision { definition: schema.definition, ..Revision::default() }
}

pub(super) fn new_name(request: &g::CreateSchemaRequest) -> String {
    format!("{}/schemas/{}", request.parent, request.schema_id)
}

/// Splits `NAME@REVISION`.
pub(super) fn split_revision(name: &str) -> (&str, Option<&str>) {
    name.split_once('@').map_or((name, None), |(name, id)| (name, Some(id)))
}

/// The revision with this id, or the newest.
pub(super) fn revision<'a>(schema: &'a Schema, id: Option<&str>) -> Result<&'a Revision> {
    let found = schema.revisions.iter().rfind(|revision| id.is_none_or(|id| revision.id == id));
    found.ok_or_else(|| not_found(&format!("revision {:?}", id.unwrap_or_default())))
}

fn shown(name: String, schema: &Schema, revision: &Revision, is_full: bool) -> g::Schema {
    g::Schema {
        name,
        r#type: schema.r#type,
        definition: if is_full { revision.definition.clone() } else { String::new() },
        revision_id: revision.id.clone(),
        revision_create_time: Some(convert::timestamp(revision.created_ms)),
    }
}

/// A type's name without the prefix that `quorate.v1` gives it.
pub(super) fn type_name(kind: SchemaType) -> &'static str {
    kind.as_str_name().trim_start_matches("SCHEMA_TYPE_")
}
