//! `quorate schema`: schemas, and the topics that enforce them.

mod bundle;
mod definition;
mod pruning;

use std::io::{self, IsTerminal as _, Write as _};
use std::path::PathBuf;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::{Args, Subcommand, ValueEnum};
use quorate_client::{
    Client, Schema, SchemaCompatibility, SchemaEncoding, SchemaRevision, SchemaType, Schemas, TopicSchema,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

pub(crate) use self::definition::Definition;
use super::subscription::details::time_text;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::terminal::{notice, write_raw};

#[derive(Debug, Subcommand)]
pub(crate) enum SchemaCommand {
    /// Create a schema, or add a revision. It must fit the readers and messages of the earlier revisions
    #[command(visible_aliases = ["create", "update"])]
    Put(Put),
    /// Print a schema's definition, byte for byte into a file or pipe
    Get {
        /// Name of the schema
        name: String,
        /// The revision to print [default: the newest]
        #[arg(long, value_name = "ID")]
        revision: Option<String>,
    },
    /// List the schemas with their topics, or the revisions of one
    #[command(visible_alias = "list")]
    Ls {
        /// Name of the schema whose revisions are listed
        name: Option<String>,
    },
    /// Delete a schema, or one revision
    Delete {
        /// Name of the schema
        name: String,
        /// Delete only this revision
        #[arg(long, value_name = "ID")]
        revision: Option<String>,
        /// Delete it although topics enforce it. They then refuse all messages until `attach` or `detach`
        #[arg(long, conflicts_with = "revision")]
        force: bool,
    },
    /// Make a topic refuse the messages that don't match a schema. Stored messages aren't checked
    Attach {
        /// Name of the schema
        name: String,
        /// Name of the topic
        topic: String,
        /// Encoding of the messages [default: json for a JSON Schema, else binary]
        #[arg(long)]
        encoding: Option<Encoding>,
        /// Each message begins with the header that the serializers of Kafka's schema registries write
        #[arg(long)]
        registry_header: bool,
    },
    /// Remove a topic's schema
    Detach {
        /// Name of the topic
        topic: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Put {
    /// Name of the schema
    name: String,
    /// File with the definition, or a Protobuf descriptor set (.binpb, .desc, .pb or .protoset); `-` is standard input
    file: PathBuf,
    /// Language of the definition [default: by the file's ending: .avsc, .proto or .json]
    #[arg(long = "type", value_name = "TYPE")]
    language: Option<Language>,
    /// Directory with the files that the definition imports or refers to; repeatable [default: the file's directory,
    /// and for Protobuf those above it]
    #[arg(short = 'I', long = "import-dir", value_name = "DIR")]
    import_dirs: Vec<PathBuf>,
    /// The Protobuf message that is checked [default: the first]
    #[arg(long, value_name = "NAME")]
    message: Option<String>,
    /// Directions in which this and later revisions must fit the earlier ones [default: unchanged; at first full]
    #[arg(long, value_name = "MODE")]
    compatibility: Option<Compatibility>,
    /// Add the revision although it doesn't fit an earlier one
    #[arg(long)]
    force: bool,
    /// Check the definition, and change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Clone, Copy, Debug, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Language {
    Avro,
    Protobuf,
    Json,
}

#[derive(Clone, Copy, Debug, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Encoding {
    Binary,
    Json,
}

#[derive(Clone, Copy, Debug, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Compatibility {
    /// Both of the following
    Full,
    /// New readers can read old messages
    Backward,
    /// Old readers can read new messages
    Forward,
}

#[derive(Serialize)]
pub(crate) struct TopicSchemaRow {
    name: String,
    encoding: &'static str,
    registry_header: bool,
    enforced: bool,
}

#[derive(Serialize)]
struct SchemaRow<'a> {
    name: &'a str,
    r#type: &'static str,
    revisions: usize,
    topics: Vec<&'a str>,
    compatibility: &'static str,
}

#[derive(Serialize)]
struct RevisionRow {
    revision: String,
    create_time: String,
}

impl SchemaCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        let schemas = client.schemas();
        match self {
            Self::Put(put) => put.run(&client, output).await,
            Self::Get { name, revision } => {
                let schema = schemas.get(name).await?;
                let found = schema.revisions.iter().rfind(|it| revision.as_ref().is_none_or(|id| it.id == *id));
                let missing =
                    Failure::new(format!("schema {name} has no revision {}", revision.as_deref().unwrap_or("")));
                let found = found.ok_or_else(|| missing.advise(format!("`quorate schema ls {name}` lists them")))?;
                print_revision(&schema, found, output)
            }

            Self::Ls { name: None } => list(&client, output).await,
            Self::Ls { name: Some(name) } => {
                let rows = schemas.get(name).await?.revisions.into_iter().map(|it| RevisionRow {
                    revision: it.id,
                    create_time: it.create_time.map(time_text).unwrap_or_default(),
                });
                output.list(&["revision", "created"], &Vec::from_iter(rows), |it| {
                    vec![it.revision.clone(), it.create_time.clone()]
                })
            }

            Self::Delete { name, revision, force } => {
                schemas.with_force(*force).delete(name, revision.as_deref()).await?;
                let part = revision.as_ref().map(|id| format!("revision {id} of ")).unwrap_or_default();
                output.result(&json!({"name": name, "revision": revision}), || format!("{part}schema {name} deleted"))
            }

            Self::Attach { name, topic, encoding, registry_header } => {
                let mut schema = TopicSchema::named(name);
                schema.encoding = encoding.map(Into::into).unwrap_or_default();
                schema.registry_header = *registry_header;
                let row =
                    TopicSchemaRow::of(&schemas.set_for_topic(topic, Some(schema.clone())).await?.unwrap_or(schema));
                output.result(&json!({"topic": topic, "schema": row}), || {
                    format!("topic {topic} enforces schema {}", row.text())
                })
            }
            Self::Detach { topic } => {
                schemas.set_for_topic(topic, None).await?;
                output.result(&json!({"topic": topic, "schema": null}), || format!("topic {topic} has no schema"))
            }
        }
    }
}

impl Put {
    async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        let message = self.message.as_deref();
        let read = Definition::read(&self.file, self.language, &self.import_dirs, message).map_err(Failure::new)?;
        read.print_notes(&self.name);
        let schemas = with_options(client, &read.descriptor_set, message, self.compatibility).with_force(self.force);
        let name = &self.name;
        let Definition { language, text: definition, .. } = read;
        if self.dry_run {
            let changed = schemas.check(name, language.into(), &definition).await?;
            let text = if changed { "would get a new revision" } else { "is unchanged" };
            return output.result(&json!({"name": name, "changed": changed}), || format!("schema {name} {text}"));
        }
        let put = schemas.put(name, language.into(), &definition).await?;
        if self.force && put.changed {
            notice!("note: earlier revisions stay until `quorate schema delete {name} --revision ID` removes them");
        }
        let text = if put.changed { "has the new revision" } else { "is unchanged at revision" };
        let row = json!({"name": name, "revision": put.revision_id, "changed": put.changed});
        output.result(&row, || format!("schema {name} {text} {}", put.revision_id))
    }
}

/// Returns the client's handle for schemas, set up with the options that `put` and `check` then send.
pub(crate) fn with_options(
    client: &Client,
    descriptor_set: &[u8],
    message: Option<&str>,
    compatibility: Option<Compatibility>,
) -> Schemas {
    let schemas = client.schemas().with_descriptor_set(descriptor_set.to_vec());
    schemas
        .with_message_name(message.unwrap_or_default())
        .with_compatibility(compatibility.map(Into::into).unwrap_or_default())
}

fn print_revision(schema: &Schema, revision: &SchemaRevision, output: Output) -> Result<(), Failure> {
    let SchemaRevision { id, definition, descriptor_set, message_name, .. } = revision;
    if output.is_json() {
        return output.object(&json!({
            "name": schema.name,
            "type": type_text(schema),
            "revision": id,
            "definition": definition,
            "descriptor_set": BASE64_STANDARD.encode(descriptor_set),
            "message": message_name,
            "compatibility": compatibility_text(schema.compatibility),
        }));
    }
    let mut out = io::stdout().lock();
    write_raw(&mut out, if definition.is_empty() { descriptor_set } else { definition.as_bytes() })?;
    if out.is_terminal() && !definition.ends_with('\n') {
        writeln!(out)?;
    }
    Ok(out.flush()?)
}

pub(crate) fn compatibility_text(compatibility: SchemaCompatibility) -> &'static str {
    match compatibility {
        SchemaCompatibility::Backward => "backward",
        SchemaCompatibility::Forward => "forward",
        SchemaCompatibility::Full | SchemaCompatibility::Unspecified => "full",
    }
}

async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    let schemas = client.schemas().list().await?;
    let topics = client.topics().list().await?;
    let mut users = std::collections::BTreeMap::<_, Vec<_>>::new();
    for (schema, topic) in topics.iter().filter_map(|it| Some((&it.schema.as_ref()?.name, &it.name))) {
        users.entry(schema).or_default().push(topic.as_str());
    }
    let rows = schemas.iter().map(|it| SchemaRow {
        name: &it.name,
        r#type: type_text(it),
        revisions: it.revisions.len(),
        topics: users.remove(&it.name).unwrap_or_default(),
        compatibility: compatibility_text(it.compatibility),
    });
    output.list(&["name", "type", "revisions", "topics"], &Vec::from_iter(rows), |it| {
        vec![it.name.to_owned(), it.r#type.to_owned(), it.revisions.to_string(), it.topics.join(" ")]
    })
}

fn type_text(schema: &Schema) -> &'static str {
    match schema.kind {
        SchemaType::Avro => "avro",
        SchemaType::ProtocolBuffer => "protobuf",
        SchemaType::JsonSchema => "json",
        SchemaType::Unspecified => "unknown",
    }
}

impl TopicSchemaRow {
    pub(crate) fn of(schema: &TopicSchema) -> Self {
        let encoding = if schema.encoding == SchemaEncoding::Binary { "binary" } else { "json" };
        Self { name: schema.name.clone(), encoding, registry_header: schema.registry_header, enforced: schema.enforced }
    }

    pub(crate) fn text(&self) -> String {
        let header = if self.registry_header { ", after a registry header" } else { "" };
        let scope = if self.enforced { "" } else { ", only for Pub/Sub's publishers" };
        format!("{} ({}{header}{scope})", self.name, self.encoding)
    }
}

impl From<Language> for SchemaType {
    fn from(language: Language) -> Self {
        match language {
            Language::Avro => Self::Avro,
            Language::Protobuf => Self::ProtocolBuffer,
            Language::Json => Self::JsonSchema,
        }
    }
}

impl From<Compatibility> for SchemaCompatibility {
    fn from(compatibility: Compatibility) -> Self {
        match compatibility {
            Compatibility::Full => Self::Full,
            Compatibility::Backward => Self::Backward,
            Compatibility::Forward => Self::Forward,
        }
    }
}

impl From<Encoding> for SchemaEncoding {
    fn from(encoding: Encoding) -> Self {
        match encoding {
            Encoding::Binary => Self::Binary,
            Encoding::Json => Self::Json,
        }
    }
}
