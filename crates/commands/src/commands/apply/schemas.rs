//! The `[[schema]]` tables in the file of `quorate apply`, and the steps that store their definitions.

use std::path::{Path, PathBuf};

use quorate_client::{Client, ClientError, PutSchema, Reason, Schema, SchemaType, Schemas};
use serde::Deserialize;

use super::plan::{Operation, Step};
use crate::commands::schema::{Compatibility, Definition, Language, compatibility_text, with_options};

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeclaredSchema {
    pub(super) name: String,
    #[serde(rename = "type")]
    language: Option<Language>,
    file: Option<PathBuf>,
    #[serde(default)]
    definition: String,
    #[serde(default)]
    import_dirs: Vec<PathBuf>,
    message: Option<String>,
    compatibility: Option<Compatibility>,
    #[serde(default)]
    force: bool,
    /// The encoded Protobuf files that the definition needs. [`DeclaredSchema::read`] sets them.
    #[serde(skip)]
    descriptor_set: Vec<u8>,
}

impl DeclaredSchema {
    /// Reads the definition with the files that it imports. Relative paths begin at `directory`, in which the file of
    /// `quorate apply` lies.
    pub(super) fn read(&mut self, directory: &Path) -> Result<(), String> {
        let import_dirs = Vec::from_iter(self.import_dirs.iter().map(|it| directory.join(it)));
        let read = match (&self.file, self.language, self.definition.as_str()) {
            (Some(file), language, "") => {
                Definition::read(&directory.join(file), language, &import_dirs, self.message.as_deref())?
            }
            (None, Some(language), text) if !text.is_empty() => {
                Definition::of_text(language, text.replace("\r\n", "\n"), &import_dirs)?
            }
            _ => return Err(format!("schema {} needs either `file`, or `type` and `definition`", self.name)),
        };
        read.print_notes(&self.name);
        self.language = Some(read.language);
        self.definition = read.text;
        self.descriptor_set = read.descriptor_set;
        Ok(())
    }

    fn schemas(&self, client: &Client) -> Schemas {
        with_options(client, &self.descriptor_set, self.message.as_deref(), self.compatibility).with_force(self.force)
    }

    pub(super) fn kind(&self) -> SchemaType {
        self.language.map(Into::into).unwrap_or_default()
    }

    /// Asks the cluster what a put would do. The inner error says why it would be refused.
    pub(super) async fn check(&self, client: &Client) -> Result<Result<PutSchema, String>, ClientError> {
        match self.schemas(client).preview(&self.name, self.kind(), &self.definition).await {
            Err(error) if error.is(Reason::SchemaIncompatible) => {
                Ok(Err(format!("{}; `force = true` allows it", error.message())))
            }
            Err(error) if error.is(Reason::InvalidArgument) => Ok(Err(error.message().to_owned())),
            checked => checked.map(Ok),
        }
    }

    /// Returns the step that stores the definition, or `None` if `preview` says that nothing would change.
    pub(super) fn step(&self, old: Option<&Schema>, preview: &PutSchema) -> Option<Step> {
        let put = preview.changed.then(|| Operation::PutSchema(self.clone()))?;
        let Some(old) = old else { return Some(Step::create("schema", &self.name, put)) };
        let settings = |revisions: usize, newest: &str, compatibility| {
            let compatibility = compatibility_text(compatibility).to_owned();
            vec![("revisions", revisions.to_string()), ("newest", newest.to_owned()), ("compatibility", compatibility)]
        };
        let count = old.revisions.len();
        let newest = old.revisions.last().map_or("", |it| &it.id);
        let compatibility = self.compatibility.map_or(old.compatibility, Into::into);
        let after = match preview.revision_id.as_str() {
            "" => settings(count + 1, newest, compatibility),
            stored => settings(count, stored, compatibility),
        };
        Step::update("schema", &self.name, settings(count, newest, old.compatibility), after, put)
    }

    pub(super) async fn put(&self, client: &Client) -> Result<(), ClientError> {
        self.schemas(client).put(&self.name, self.kind(), &self.definition).await.map(drop)
    }
}
