//! Declared schemas.

use std::path::{Path, PathBuf};

use quorate_client::{Client, ClientError, Reason, Schema, SchemaType};
use serde::Deserialize;

use super::plan::{Operation, Step};
use crate::commands::schema::{Language, read_definition};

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
    force: bool,
}

impl DeclaredSchema {
    /// Reads the definition. A relative path begins at the `directory` of the resources' file.
    pub(super) fn read(&mut self, directory: &Path) -> Result<(), String> {
        let (name, has_definition) = (&self.name, !self.definition.is_empty());
        match &self.file {
            Some(file) if !has_definition => {
                let (language, definition) = read_definition(&directory.join(file), self.language)?;
                (self.language, self.definition) = (Some(language), definition);
            }
            None if has_definition && self.language.is_some() => {
                self.definition = self.definition.replace("\r\n", "\n")
            }
            _ => return Err(format!("schema {name} needs either `file`, or `type` and `definition`")),
        }
        Ok(())
    }

    pub(super) fn kind(&self) -> SchemaType {
        self.language.map(Into::into).unwrap_or_default()
    }

    /// Asks the cluster whether the definition is new. The inner error says why it would be refused.
    pub(super) async fn check(&self, client: &Client) -> Result<Result<bool, String>, ClientError> {
        match client.schemas().with_force(self.force).check(&self.name, self.kind(), &self.definition).await {
            Err(error) if error.is(Reason::SchemaIncompatible) => {
                Ok(Err(format!("{}; `force = true` allows it", error.message())))
            }
            Err(error) if error.is(Reason::InvalidArgument) => Ok(Err(error.message().to_owned())),
            checked => checked.map(Ok),
        }
    }

    /// The step that stores a new definition.
    pub(super) fn step(&self, old: Option<&Schema>) -> Option<Step> {
        let (put, count) = (Operation::PutSchema(self.clone()), |count: usize| vec![("revisions", count.to_string())]);
        match old.map(|old| old.revisions.len()) {
            None => Some(Step::create("schema", &self.name, put)),
            Some(revisions) => Step::update("schema", &self.name, count(revisions), count(revisions + 1), put),
        }
    }

    pub(super) async fn put(&self, client: &Client) -> Result<(), ClientError> {
        client.schemas().with_force(self.force).put(&self.name, self.kind(), &self.definition).await.map(drop)
    }
}
