//! [`Schemas`]: manages schemas, and makes topics enforce them.

use std::time::SystemTime;

use bytes::Bytes;
use quorate_proto::v1 as pb;
use quorate_proto::v1::schema_service_client::SchemaServiceClient;
pub use quorate_proto::v1::{SchemaCompatibility, SchemaEncoding, SchemaType};

use crate::call::call;
use crate::{Client, ClientError};

/// The schemas of a cluster; from [`Client::schemas`].
#[derive(Debug, Clone)]
pub struct Schemas {
    client: Client,
    force: bool,
    descriptor_set: Bytes,
    message_name: String,
    compatibility: SchemaCompatibility,
}

/// A schema with its revisions.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Schema {
    /// The name.
    pub name: String,
    /// The language of its definitions.
    pub kind: SchemaType,
    /// The revisions, the oldest first.
    pub revisions: Vec<SchemaRevision>,
    /// The directions in which a new revision must be compatible with the earlier ones.
    pub compatibility: SchemaCompatibility,
}

/// One revision of a schema.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SchemaRevision {
    /// The id, which the cluster has chosen.
    pub id: String,
    /// When it was added.
    pub create_time: Option<SystemTime>,
    /// The text of the definition. [`Schemas::list`] leaves it empty.
    pub definition: String,
    /// The imports of a Protobuf definition; see [`Schemas::with_descriptor_set`]. [`Schemas::list`] leaves this empty.
    pub descriptor_set: Bytes,
    /// See [`Schemas::with_message_name`].
    pub message_name: String,
}

/// The result of [`Schemas::put`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PutSchema {
    /// The id of the revision that has the given definition.
    pub revision_id: String,
    /// Whether the schema has changed. It hasn't if the newest revision already had the definition.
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
    /// Whether the messages of all publishers are checked. If false, the schema was set through Google's Pub/Sub API,
    /// and only messages that are published through that API are checked.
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
        let (descriptor_set, message_name, compatibility) = Default::default();
        Schemas { client: self.clone(), force: false, descriptor_set, message_name, compatibility }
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
    };
}

impl Schemas {
    /// Allows incompatible revisions, and the deletion of a schema that topics enforce.
    #[must_use]
    pub fn with_force(self, force: bool) -> Self {
        Self { force, ..self }
    }

    /// Gives a Protobuf definition its imports, as an encoded `FileDescriptorSet`. With an empty definition, the set's
    /// last file takes its place.
    #[must_use]
    pub fn with_descriptor_set(self, descriptor_set: impl Into<Bytes>) -> Self {
        Self { descriptor_set: descriptor_set.into(), ..self }
    }

    /// Names the Protobuf message type that published data must conform to. By default that is the first message type
    /// in the definition.
    #[must_use]
    pub fn with_message_name(self, name: impl Into<String>) -> Self {
        Self { message_name: name.into(), ..self }
    }

    /// Makes [`Schemas::put`] set the schema's compatibility, which applies to the new revision and to later ones.
    #[must_use]
    pub fn with_compatibility(self, compatibility: SchemaCompatibility) -> Self {
        Self { compatibility, ..self }
    }

    /// Creates a schema, or adds a revision. A revision that has this definition already becomes the newest instead.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `SCHEMA_INCOMPATIBLE`.
    pub async fn put(&self, name: &str, kind: SchemaType, definition: &str) -> Result<PutSchema, ClientError> {
        self.send(name, kind, definition, false).await
    }

    /// Makes the checks of [`Schemas::put`], and returns whether that would change the schema.
    ///
    /// # Errors
    /// As [`Schemas::put`].
    pub async fn check(&self, name: &str, kind: SchemaType, definition: &str) -> Result<bool, ClientError> {
        Ok(self.send(name, kind, definition, true).await?.changed)
    }

    /// Like [`Schemas::check`], but returns the result that [`Schemas::put`] would have. Its `revision_id` is empty if
    /// the put would add a revision.
    ///
    /// # Errors
    /// As [`Schemas::put`].
    pub async fn preview(&self, name: &str, kind: SchemaType, definition: &str) -> Result<PutSchema, ClientError> {
        self.send(name, kind, definition, true).await
    }

    async fn send(
        &self,
        name: &str,
        kind: SchemaType,
        definition: &str,
        validate_only: bool,
    ) -> Result<PutSchema, ClientError> {
        let request = pb::PutSchemaRequest {
            name: name.to_owned(),
            r#type: kind.into(),
            definition: definition.to_owned(),
            force: self.force,
            validate_only,
            descriptor_set: self.descriptor_set.clone(),
            message_name: self.message_name.clone(),
            compatibility: self.compatibility.into(),
        };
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
        let mut all = Vec::new();
        let mut request = pb::ListSchemasRequest::default();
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
        let name = name.to_owned();
        let revision_id = revision_id.unwrap_or_default().to_owned();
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
        let revision =
            |pb::SchemaRevision { id, create_time, definition, descriptor_set, message_name }| SchemaRevision {
                id,
                create_time: create_time.and_then(|it| it.try_into().ok()),
                definition,
                descriptor_set,
                message_name,
            };
        Self {
            kind: schema.r#type(),
            compatibility: schema.compatibility(),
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
