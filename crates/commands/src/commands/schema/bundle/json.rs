//! Bundles JSON Schema. Each schema that a `$ref` names in another file is copied once into the `definitions` of the
//! bundle, and the `$ref` then points to that copy. So references may form cycles, and unused parts of files stay out.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};
use url::Url;

use super::files::{self, Files};

/// The keywords whose value is a schema or a list of schemas. A `$ref` under any other, such as `const`, is plain data.
const WITH_SCHEMAS: [&str; 15] = [
    "additionalItems",
    "additionalProperties",
    "allOf",
    "anyOf",
    "contains",
    "else",
    "if",
    "items",
    "not",
    "oneOf",
    "prefixItems",
    "propertyNames",
    "then",
    "unevaluatedItems",
    "unevaluatedProperties",
];

/// The keywords whose value has schemas by name.
const WITH_NAMED_SCHEMAS: [&str; 6] =
    ["$defs", "definitions", "dependencies", "dependentSchemas", "patternProperties", "properties"];

/// The draft of a definition without `$schema`, in the form that [`draft_of`] returns.
const DEFAULT_DRAFT: &str = "json-schema.org/draft/2020-12/schema";

/// The index of the definition itself in [`Bundler::documents`].
const ROOT: usize = 0;

/// The definition that is being bundled, or a file that it refers to.
struct Document {
    /// The document's file. It is `None` for a definition from standard input, or one that is written in the file of
    /// `quorate apply`.
    path: Option<PathBuf>,
    /// The path without links and `..`, by which a file is recognised when another path leads to it.
    real_path: Option<PathBuf>,
    content: Value,
}

/// The schema that a reference names.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    document: usize,
    pointer: String,
}

struct Bundler<'a> {
    files: &'a mut Files,
    import_dirs: &'a [PathBuf],
    documents: Vec<Document>,
    /// The targets whose own references are still to be followed.
    pending: Vec<Target>,
    /// The JSON pointers into the root definition that references have named, so that each is followed only once.
    local_pointers: BTreeSet<String>,
    /// The name in `definitions` of each target in another file.
    names: BTreeMap<Target, String>,
    /// All names in `definitions`, including those that the definition has itself.
    taken_names: BTreeSet<String>,
}

/// Returns `root` with the schemas that it takes from other files. It was read from `file`, if that is given.
pub(super) fn bundle(
    root: &Value,
    file: Option<&Path>,
    import_dirs: &[PathBuf],
    files: &mut Files,
) -> Result<Value, String> {
    let real_path = file.and_then(|path| fs::canonicalize(path).ok());
    let mut bundler = Bundler {
        files,
        import_dirs,
        documents: vec![Document { path: file.map(Path::to_owned), real_path, content: root.clone() }],
        pending: vec![Target { document: ROOT, pointer: String::new() }],
        local_pointers: BTreeSet::from([String::new()]),
        names: BTreeMap::new(),
        taken_names: root["definitions"].as_object().into_iter().flat_map(Map::keys).cloned().collect(),
    };

    let mut bundled = root.clone();
    let mut copies = Map::new();
    while let Some(target) = bundler.pending.pop() {
        if let Some(name) = bundler.names.get(&target).cloned() {
            let mut copy = bundler.copy(&target)?;
            bundler.redirect(&mut copy, target.document)?;
            copies.insert(name, copy);
        } else if let Some(schema) = bundled.pointer_mut(&target.pointer) {
            bundler.redirect(schema, ROOT)?;
        }
    }

    if let Some(keywords) = bundled.as_object_mut().filter(|_| !copies.is_empty()) {
        let definitions = keywords.entry("definitions").or_insert_with(|| Value::Object(Map::new()));
        definitions.as_object_mut().ok_or("`definitions` isn't an object")?.append(&mut copies);
    }
    Ok(bundled)
}

/// Returns the file's schema under its `$id`, by which other files may refer to it. A file without an id declares
/// nothing.
pub(super) fn declarations(file: Value) -> BTreeMap<String, Value> {
    id_of(&file).map(|id| (id, file)).into_iter().collect()
}

impl Bundler<'_> {
    /// Makes the references in a schema of this document point into the bundle.
    fn redirect(&mut self, schema: &mut Value, document: usize) -> Result<(), String> {
        for (keyword, value) in schema.as_object_mut().into_iter().flatten() {
            let keyword = keyword.as_str();
            match value {
                Value::String(reference) if keyword == "$ref" => *reference = self.follow(reference, document)?,
                Value::Object(named) if WITH_NAMED_SCHEMAS.contains(&keyword) => {
                    named.values_mut().try_for_each(|inner| self.redirect(inner, document))?;
                }
                Value::Array(listed) if WITH_SCHEMAS.contains(&keyword) => {
                    listed.iter_mut().try_for_each(|inner| self.redirect(inner, document))?;
                }
                inner if WITH_SCHEMAS.contains(&keyword) => self.redirect(inner, document)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Adds the target of a reference to the pending ones, and returns the reference that the bundle needs for it.
    fn follow(&mut self, reference: &str, from: usize) -> Result<String, String> {
        let (address, fragment) = reference.split_once('#').unwrap_or((reference, ""));
        let Some(document) = self.locate(address, from)? else {
            self.files.note_missing_name();
            return Ok(reference.to_owned());
        };
        let target = Target { document, pointer: percent_decode_str(fragment).decode_utf8_lossy().into_owned() };

        if document == ROOT {
            if self.local_pointers.insert(target.pointer.clone()) {
                self.pending.push(target);
            }
            return Ok(format!("#{fragment}"));
        }

        if !self.names.contains_key(&target) {
            let name = self.take_name(&target);
            self.names.insert(target.clone(), name);
            self.pending.push(target.clone());
        }
        Ok(format!("#/definitions/{}", self.names[&target]))
    }

    /// Chooses a free name in `definitions`, of characters that need no escaping in a reference.
    fn take_name(&mut self, target: &Target) -> String {
        let path = self.documents[target.document].path.as_deref();
        let stem = path.and_then(Path::file_stem).unwrap_or_default().to_string_lossy();
        let plain = format!("{stem}{}", target.pointer).replace(|it: char| !it.is_ascii_alphanumeric(), "_");

        let mut name = plain.clone();
        let mut number = self.names.len();
        while !self.taken_names.insert(name.clone()) {
            number += 1;
            name = format!("{plain}-{number}");
        }
        name
    }

    /// Finds the document that the part of a reference before its `#` names: as a path, or else as an id.
    fn locate(&mut self, address: &str, from: usize) -> Result<Option<usize>, String> {
        if address.is_empty() {
            return Ok(Some(from));
        }
        if let Some(path) = self.file_at(address, from) {
            return self.open(path).map(Some);
        }

        let base = id_of(&self.documents[from].content).and_then(|id| Url::parse(&id).ok());
        let id = base.and_then(|base| base.join(address).ok()).map_or_else(|| normalised(address), String::from);
        if let Some(known) = self.documents.iter().position(|it| id_of(&it.content).as_ref() == Some(&id)) {
            return Ok(Some(known));
        }
        self.files.find(&id)?.map(|found| self.open(found.path)).transpose()
    }

    /// The file that a relative path names, from the referring file or from an import directory. Real schemas also
    /// leave out the ending, or write `file://` before the path.
    fn file_at(&self, address: &str, from: usize) -> Option<PathBuf> {
        let relative = percent_decode_str(address.strip_prefix("file://").unwrap_or(address)).decode_utf8().ok()?;
        if Path::new(&*relative).has_root() {
            return None;
        }
        let own = self.documents[from].path.as_deref().and_then(Path::parent);
        let directories = own.into_iter().chain(self.import_dirs.iter().map(PathBuf::as_path));
        let mut paths = directories.flat_map(|it| [it.join(&*relative), it.join(format!("{relative}.json"))]);
        paths.find(|path| path.is_file())
    }

    /// Reads a file unless it is known, and returns the index of its document.
    fn open(&mut self, path: PathBuf) -> Result<usize, String> {
        let real_path = Some(fs::canonicalize(&path).map_err(|error| format!("{}: {error}", path.display()))?);
        if let Some(known) = self.documents.iter().position(|it| it.real_path == real_path) {
            return Ok(known);
        }
        self.files.count_file(&path)?;
        let content = files::read(&path)?;

        // A bundle has one draft, and another one would give some keywords another meaning.
        let expected = draft_of(&self.documents[ROOT].content).unwrap_or(DEFAULT_DRAFT);
        if let Some(other) = draft_of(&content).filter(|draft| *draft != expected) {
            return Err(format!(
                "{} follows {other}, and the definition follows {expected}; give both the same $schema",
                path.display()
            ));
        }

        self.documents.push(Document { path: Some(path), real_path, content });
        Ok(self.documents.len() - 1)
    }

    /// Copies a schema from another file, without the keywords that belong to that file.
    fn copy(&mut self, target: &Target) -> Result<Value, String> {
        let document = &self.documents[target.document];
        let found = document.content.pointer(&target.pointer).filter(|it| it.is_object() || it.is_boolean());
        let Some(mut copy) = found.cloned() else {
            return Err(format!(
                "{} has no schema at \"#{}\"; a $ref needs a pointer to one, such as \"#/$defs/item\"",
                document.path.clone().unwrap_or_default().display(),
                target.pointer
            ));
        };

        if let Some(keywords) = copy.as_object_mut() {
            // The schema's own definitions are dropped. Each one that a reference names gets a copy of its own in the
            // bundle.
            keywords.retain(|keyword, _| !matches!(keyword.as_str(), "$defs" | "definitions"));
            if target.pointer.is_empty() {
                keywords.retain(|keyword, _| !matches!(keyword.as_str(), "$id" | "id" | "$schema"));
            }
        }
        self.files.count_copy(&copy)?;
        Ok(copy)
    }
}

/// The id of a file. Draft 4 has it in `id`.
fn id_of(file: &Value) -> Option<String> {
    let id = file["$id"].as_str().or(file["id"].as_str())?;
    Some(normalised(id.trim_end_matches('#')))
}

fn normalised(id: &str) -> String {
    Url::parse(id).map_or_else(|_| id.to_owned(), String::from)
}

/// A file's `$schema`, without the scheme and the final `#`, which people write in several ways.
fn draft_of(file: &Value) -> Option<&str> {
    let uri = file["$schema"].as_str()?.trim_end_matches('#');
    Some(uri.split_once("://").map_or(uri, |(_, rest)| rest))
}
