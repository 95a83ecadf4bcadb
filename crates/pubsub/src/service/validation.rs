//! Binds topics to schemas, and validates their messages off the async runtime.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use quorate_broker::ApiError;
use quorate_model::meta::catalog::Kind;
use quorate_model::{ClusterMap, Reason};
use tokio::sync::Semaphore;

use super::documents::Stored;
use super::{Result, fields, schemas};
use crate::google as g;
use crate::names::Project;
use crate::schema::Validator;
use crate::stored::{Revision, Schema, SchemaBinding};

/// Maximum concurrent validations. A decoded message can take many times the memory of its encoding.
const AT_ONCE: usize = 2;

/// A cache of compiled schemas, keyed by document version. Versions are unique across documents.
pub(super) struct Validation {
    compiled: Mutex<BTreeMap<u64, Arc<Compiled>>>,
    turns: Arc<Semaphore>,
}

pub(super) struct Compiled {
    name: String,
    pub(super) id: u64,
    pub(super) kind: g::SchemaType,
    /// The newest first.
    pub(super) revisions: Vec<(Revision, Validator)>,
}

impl Default for Validation {
    fn default() -> Self {
        Self { compiled: Mutex::default(), turns: Arc::new(Semaphore::new(AT_ONCE)) }
    }
}

impl Validation {
    /// Runs CPU-heavy work off the async runtime.
    pub(super) async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
        let turn = Arc::clone(&self.turns).acquire_owned().await;
        let done = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            work()
        });
        done.await.map_err(|error| ApiError::internal(error.to_string()))?
    }

    /// Validates messages, and adds the attributes that name the newest revision which each one matches.
    pub(super) async fn stamp(
        &self,
        map: &ClusterMap,
        project: &Project,
        binding: &SchemaBinding,
        mut messages: Vec<g::PubsubMessage>,
    ) -> Result<Vec<g::PubsubMessage>> {
        let (name, encoding) = (project.full(Kind::Schema, &binding.name), binding.encoding());
        let deleted = || ApiError::new(Reason::ResourceUnusable, format!("the topic's schema {name} was deleted"));
        let schema = self.compiled(map, &binding.name).await?.filter(|it| it.id == binding.id).ok_or_else(deleted)?;
        let accepted = binding.first_ms..=binding.last_ms;
        self.run(move || {
            for (nth, message) in messages.iter_mut().enumerate() {
                let revisions = schema.revisions.iter().filter(|(revision, _)| accepted.contains(&revision.created_ms));
                let mut checks =
                    revisions.map(|(it, validator)| validator.check(encoding, &message.data).map(|()| &it.id));
                let newest = checks.next().unwrap_or_else(|| Err("all accepted revisions were deleted".to_owned()));
                let revision = newest.or_else(|why| checks.flatten().next().ok_or(why));
                let revision = revision.map_err(|why| violation(&format!("messages[{nth}]"), &why))?;
                let stamps = [("name", name.as_str()), ("encoding", encoding.as_str_name()), ("revisionid", revision)];
                message
                    .attributes
                    .extend(stamps.map(|(key, value)| (format!("googclient_schema{key}"), value.to_owned())));
            }
            Ok(messages)
        })
        .await
    }

    pub(super) async fn compiled(&self, map: &ClusterMap, name: &str) -> Result<Option<Arc<Compiled>>> {
        let version_of = |name: &str| map.catalog.get(Kind::Schema, name).map(|document| document.version);
        let cache = || self.compiled.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(version) = version_of(name) else { return Ok(None) };
        if let Some(compiled) = cache().get(&version) {
            return Ok(Some(Arc::clone(compiled)));
        }
        let schema = Schema::load(map, name)?.unwrap_or_default();
        let (id, kind) = (schema.id, schema.r#type());
        let with_validator = move |it: Revision| compile(kind, &it.definition).map(|validator| (it, validator));
        let revisions = self.run(move || schema.revisions.into_iter().rev().map(with_validator).collect()).await?;
        let compiled = Arc::new(Compiled { name: name.to_owned(), id, kind, revisions });
        cache().retain(|version, compiled| version_of(&compiled.name) == Some(*version));
        cache().insert(version, Arc::clone(&compiled));
        Ok(Some(compiled))
    }
}

pub(super) fn compile(kind: g::SchemaType, definition: &str) -> Result<Validator> {
    Validator::compile(kind, definition).map_err(|why| invalid_definition(&why))
}

/// Compiles a definition that is about to be stored.
pub(super) fn compile_new(kind: g::SchemaType, definition: &str) -> Result<Validator> {
    let validator = compile(kind, definition)?;
    match validator.violation() {
        Some(why) => Err(invalid_definition(&why)),
        None => Ok(validator),
    }
}

fn invalid_definition(why: &str) -> ApiError {
    let text = format!("schema.definition isn't valid: {why}");
    ApiError::new(Reason::InvalidArgument, text).with("field", &"schema.definition")
}

pub(super) fn violation(field: &str, why: &str) -> ApiError {
    ApiError::new(Reason::SchemaViolation, format!("{field} failed schema validation: {why}")).with("field", &field)
}

/// Resolves the schema settings of a topic.
pub(super) fn bind(map: &ClusterMap, settings: &g::SchemaSettings) -> Result<SchemaBinding> {
    let name = fields::name(Kind::Schema, "schema_settings.schema", &settings.schema)?;
    let schema = Schema::existing(map, &name)?;
    let g::SchemaSettings { first_revision_id, last_revision_id, .. } = settings.clone();
    let bound = |id: &str, open| {
        if id.is_empty() { Ok(open) } else { schemas::revision(&schema, Some(id)).map(|it| it.created_ms) }
    };
    let (first_ms, last_ms) = (bound(&first_revision_id, 0)?, bound(&last_revision_id, u64::MAX)?);
    if first_ms > last_ms {
        return Err(fields::invalid(
            "first_revision_id",
            &first_revision_id,
            "one that isn't newer than last_revision_id",
        ));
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
    })
}

pub(super) fn shown(map: &ClusterMap, project: &Project, binding: SchemaBinding) -> Result<g::SchemaSettings> {
    let SchemaBinding { name, id, encoding, first_revision_id, last_revision_id, .. } = binding;
    let exists = Schema::load(map, &name)?.is_some_and(|schema| schema.id == id);
    let schema = if exists { project.full(Kind::Schema, &name) } else { "_deleted-schema_".to_owned() };
    Ok(g::SchemaSettings { schema, encoding, first_revision_id, last_revision_id })
}
