//! Binds topics to schemas, and marks messages with the revision that they match.

use quorate_broker::Session;
use quorate_broker::schemas::{SchemaType, violation};
use quorate_model::ClusterMap;
use quorate_model::meta::catalog::Kind;

use super::documents::{Named, Stored};
use super::{Result, fields, schemas};
use crate::google as g;
use crate::names::Project;
use crate::stored::{Schema, SchemaBinding};

/// Validates messages, and adds the attributes that name the newest revision which each one matches.
pub(super) async fn stamp(
    session: &Session,
    project: &Project,
    binding: &SchemaBinding,
    messages: &mut [g::PubsubMessage],
) -> Result<()> {
    let name = project.full(Kind::Schema, &binding.name);
    let encoding = g::Encoding::try_from(binding.encoding);
    let data = messages.iter().map(|message| message.data.clone()).collect();
    let verdicts = session.validators().publishing.verdicts(&session.metadata(), binding, data, 1).await?;
    for (nth, (message, verdict)) in messages.iter_mut().zip(verdicts).enumerate() {
        let revision = verdict.map_err(|why| violation(&format!("messages[{nth}]"), &why))?;
        let stamps = [
            ("name", name.as_str()),
            ("encoding", encoding.unwrap_or_default().as_str_name()),
            ("revisionid", &revision),
        ];
        message.attributes.extend(stamps.map(|(key, value)| (format!("googclient_schema{key}"), value.to_owned())));
    }
    Ok(())
}

/// Resolves the schema settings of a topic.
pub(super) fn bind(map: &ClusterMap, settings: &g::SchemaSettings) -> Result<SchemaBinding> {
    let name = fields::name(Kind::Schema, "schema_settings.schema", &settings.schema)?;
    let schema = Schema::existing(map, &name)?;

    let g::SchemaSettings { first_revision_id, last_revision_id, .. } = settings.clone();
    let bound = |id: &str, open| {
        if id.is_empty() { Ok(open) } else { schemas::revision(&schema, Some(id)).map(|it| it.created_ms) }
    };
    let first_ms = bound(&first_revision_id, 0)?;
    let last_ms = bound(&last_revision_id, u64::MAX)?;
    if first_ms > last_ms {
        return Err(fields::invalid(
            "first_revision_id",
            &first_revision_id,
            "one that isn't newer than last_revision_id",
        ));
    }

    if schema.r#type() == SchemaType::JsonSchema && (settings.encoding() == g::Encoding::Binary || last_ms < u64::MAX) {
        let expected = "the encoding JSON and no last revision, because it is a JSON Schema";
        return Err(fields::invalid("schema_settings.schema", &settings.schema, expected));
    }

    let encoding =
        if settings.encoding() == g::Encoding::Binary { g::Encoding::Binary } else { g::Encoding::Json }.into();
    Ok(SchemaBinding {
        name: name.local,
        id: schema.id,
        encoding,
        first_revision_id,
        last_revision_id,
        first_ms,
        last_ms,
        enforced: true,
        attached_by_pubsub: true,
        ..SchemaBinding::default()
    })
}

pub(super) fn shown(map: &ClusterMap, project: &Project, binding: SchemaBinding) -> Result<g::SchemaSettings> {
    let SchemaBinding { name, id, encoding, first_revision_id, last_revision_id, .. } = binding;
    let exists = Schema::load(map, &name)?.is_some_and(|schema| schema.id == id);
    let schema = if exists { project.full(Kind::Schema, &name) } else { "_deleted-schema_".to_owned() };
    Ok(g::SchemaSettings { schema, encoding, first_revision_id, last_revision_id })
}
