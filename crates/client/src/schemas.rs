//! [`Schemas`]: manages schemas, and makes topics enforce them.

use std::time::SystemTime;

use quorate_proto::v1 as pb;
use quorate_proto::v1::schema_service_client::SchemaServiceClient;
pub use quorate_proto::v1::{SchemaEncoding, SchemaType};

use crate::call::call;
use crate::{Client, ClientError};

/// The schemas of a cluster; from [`Client::schemas`].
#[derive(Debug, Clone)]
pub struct Schemas {
    client: Client,
    force: bool,
}

/// A schema with its revisions.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Schema {
    /// The name.
    pub name: String,
    /// The language of its definitions.
    pub kind: SchemaType,
    /// The oldest first.
    pub revisions: Vec<SchemaRevision>,
}

/// One revision of a schema.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SchemaRevision {
    /// The id, which the cluster has chosen.
    pub id: String,
    /// When it was added.
    pub create_time: Option<SystemTime>,
    /// Empty in a list.
    pub definition: String,
}

/// The result of [`Schemas::put`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PutSchema {
    /// The revision with the definition.
    pub revision_id: String,
    /// False: the newest revision had the definition already.
    pub changed: bool,
}

/// The schema of a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicSchema {
    /// The schema's name.
    pub name: String,
    /// The encoding of messages. By default it is JSON for a JSON Schema, and otherwise binary.
    pub encoding: SchemaEncoding,
    /// Whether each message begins with the header of Kafka's schema registries.
    pub registry_header: bool,
    /// False: Google's Pub/Sub API has set the schema, and only its publishers are checked.
    pub enforced: bool,
}

impl TopicSchema {
    /// The schema with this name, in its default encoding.
    #[must_use]
    pub fn named(name: impl Into<String>) -> Self {
        Self { name: name.into(), encoding: SchemaEncoding::Unspecified, registry_header: false, enforced: true }
    }
}

impl Client {
    /// Schemas, and the topics that enforce them.
    #[must_use]
    pub fn schemas(&self) -> Schemas {
        Schemas { client: self.clone(), force: false }
    }
}

macro_rules! ask {
    ($schemas:expr, $method:ident, $rpc:literal, $request:expr) => {
        call($schemas.client.router(), $rpc, |channel| {
            let request = $request.clone();
            Box::pin(async move { SchemaServiceClient::new(channel).$method(request).await })
        })
        .await
        .into_result()
        .map_err(ClientError::unknown_rpc_as_unsupported)
    };
}

impl Schemas {
    /// Allows incompatible revisions, and the deletion of a schema that topics enforce.
    #[must_use]
    pub fn with_force(self, force: bool) -> Self {
        Self { force, ..self }
    }

    /// Creates a schema, or adds a revision unless the newest has this definition.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `SCHEMA_INCOMPATIBLE`.
    pub async fn put(&self, name: &str, kind: SchemaType, definition: &str) -> Result<PutSchema, ClientError> {
        self.send(name, kind, definition, false).await
    }

    /// Makes the checks of [`Schemas::put`], and returns whether that would add a revision.
    ///
    /// # Errors
    /// As [`Schemas::put`].
    pub async fn check(&self, name: &str, kind: SchemaType, definition: &str) -> Result<bool, ClientError> {
        Ok(self.send(name, kind, definition, true).await?.changed)
    }

    async fn send(
        &self,
        name: &str,
        kind: SchemaType,
        definition: &str,
        validate_only: bool,
    ) -> Result<PutSchema, ClientError> {
        let (name, definition, force) = (name.to_owned(), definition.to_owned(), self.force);
        let request = pb::PutSchemaRequest { name, r#type: kind.into(), definition, force, validate_only };
        let pb::PutSchemaResponse { revision_id, changed } = ask!(self, put_schema, "PutSchema", request)?;
        Ok(PutSchema { revision_id, changed })
    }

    /// Returns a schema with its definitions.
    ///
    /// # Errors
    /// `RESOURCE_NOT_FOUND`.
    pub async fn get(&self, name: &str) -> Result<Schema, ClientError> {
        let request = pb::GetSchemaRequest { name: name.to_owned() };
        Ok(ask!(self, get_schema, "GetSchema", request)?.schema.unwrap_or_default().into())
    }

    /// Lists the schemas that the caller may see, without their definitions.
    ///
    /// # Errors
    /// If no node answers in time.
    pub async fn list(&self) -> Result<Vec<Schema>, ClientError> {
        let (mut all, mut request) = (Vec::new(), pb::ListSchemasRequest::default());
        loop {
            let page = ask!(self, list_schemas, "ListSchemas", request)?;
            all.extend(page.schemas.into_iter().map(Schema::from));
            if page.next_page_token.is_empty() {
                return Ok(all);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Deletes a schema, or one of its revisions.
    ///
    /// # Errors
    /// `RESOURCE_NOT_FOUND`; `RESOURCE_UNUSABLE` if a topic enforces the schema.
    pub async fn delete(&self, name: &str, revision_id: Option<&str>) -> Result<(), ClientError> {
        if revision_id == Some("") {
            return Err(ClientError::known(crate::Reason::InvalidArgument, "revision_id is empty"));
        }
        let (name, revision_id) = (name.to_owned(), revision_id.unwrap_or_default().to_owned());
        let request = pb::DeleteSchemaRequest { name, revision_id, force: self.force };
        ask!(self, delete_schema, "DeleteSchema", request).map(drop)
    }

    /// Makes a topic enforce a schema from now on, or none. Returns the topic's schema with its defaults.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`, `RESOURCE_NOT_FOUND`.
    pub async fn set_for_topic(
        &self,
        topic: &str,
        schema: Option<TopicSchema>,
    ) -> Result<Option<TopicSchema>, ClientError> {
        let wire = |TopicSchema { name, encoding, registry_header, enforced }| pb::TopicSchema {
            name,
            encoding: encoding.into(),
            registry_header,
            enforced,
        };
        let request = pb::SetTopicSchemaRequest { topic: topic.to_owned(), schema: schema.map(wire) };
        Ok(ask!(self, set_topic_schema, "SetTopicSchema", request)?.schema.map(Into::into))
    }
}

impl From<pb::Schema> for Schema {
    fn from(schema: pb::Schema) -> Self {
        let revision = |pb::SchemaRevision { id, create_time, definition }| SchemaRevision {
            id,
            create_time: create_time.and_then(|it| it.try_into().ok()),
            definition,
        };
        Self {
            kind: schema.r#type(),
            name: schema.name,
            revisions: schema.revisions.into_iter().map(revision).collect(),
        }
    }
}

impl From<pb::TopicSchema> for TopicSchema {
    fn from(it: pb::TopicSchema) -> Self {
        Self { encoding: it.encoding(), name: it.name, registry_header: it.registry_header, enforced: it.enforced }
    }
}
