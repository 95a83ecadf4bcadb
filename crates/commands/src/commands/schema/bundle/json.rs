//! Bundles JSON Schema. Each schema that a `$ref` names in another file is copied once into the `definitions` of the
//! bundle, and the `$ref` then points to that copy. So references may form cycles, and unused parts of files stay out.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde_json::{Map, Value};

use super::files::{self, Files};
use super::ids::{DEFAULT_DRAFT, InnerIds, draft_of, id_of, parts, resolved, split};

/// The characters that are escaped in the pointer of a reference.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'$').remove(b'~').remove(b'_').remove(b'-');

/// The index of the definition itself in [`Bundler::documents`].
const ROOT: usize = 0;

/// The definition that is being bundled, or a file that it refers to.
struct Document {
    /// The document's file. It is `None` for a definition from standard input, or one that is written in the file of
    /// `quorate apply`.
    path: Option<PathBuf>,
    /// The path without links and `..`, by which a file is recognised when another path leads to it.
    real_path: Option<PathBuf>,
    /// The content without its inner ids.
    content: Value,
    ids: InnerIds,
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
    draft: &'a str,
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
    // Without references, the cluster accepts inner ids.
    if !has_reference(&mut root.clone()) {
        return Ok(root.clone());
    }
    let real_path = file.and_then(|path| fs::canonicalize(path).ok());
    let mut bundler = Bundler {
        files,
        import_dirs,
        draft: draft_of(root).unwrap_or(DEFAULT_DRAFT),
        documents: Vec::new(),
        pending: vec![Target { document: ROOT, pointer: String::new() }],
        local_pointers: BTreeSet::from([String::new()]),
        names: BTreeMap::new(),
        taken_names: root["definitions"].as_object().into_iter().flat_map(Map::keys).cloned().collect(),
    };

    bundler.add(file.map(Path::to_owned), real_path, root.clone());
    let mut bundled = bundler.documents[ROOT].content.clone();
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

/// Returns the file's schemas under the ids by which other files may refer to them.
pub(super) fn declarations(mut file: Value) -> BTreeMap<String, Value> {
    let draft = draft_of(&file).unwrap_or(DEFAULT_DRAFT).to_owned();
    let ids = InnerIds::take(&mut file, &draft, &|_| false);
    let inner = ids.by_id.iter().filter_map(|(id, pointer)| Some((inner_name(id), file.pointer(pointer)?.clone())));
    let mut declared = BTreeMap::from_iter(inner);
    declared.extend(id_of(&file).map(|id| (id, file)));
    declared
}

/// Inner ids are declared under names of their own, so that a file wins over its copy inside another file.
fn inner_name(id: &str) -> String {
    format!("the inner id {id}")
}

fn has_reference(schema: &mut Value) -> bool {
    parts(schema).into_iter().any(|(path, part)| path == "/$ref" || has_reference(part))
}

impl Bundler<'_> {
    /// Makes the references in a schema of this document point into the bundle.
    fn redirect(&mut self, schema: &mut Value, document: usize) -> Result<(), String> {
        for (path, part) in parts(schema) {
            match part {
                Value::String(reference) if path == "/$ref" => *reference = self.follow(reference, document)?,
                inner => self.redirect(inner, document)?,
            }
        }
        Ok(())
    }

    /// Adds the target of a reference to the pending ones, and returns the reference that the bundle needs for it.
    fn follow(&mut self, reference: &str, from: usize) -> Result<String, String> {
        let (address, fragment) = split(reference);
        let Some(Target { document, pointer: base }) = self.locate(address, from)? else {
            self.files.note_missing_name();
            return Ok(reference.to_owned());
        };
        let decoded = percent_decode_str(fragment).decode_utf8_lossy().into_owned();
        let anchored = self.documents[document].ids.by_anchor.get(&(base.clone(), decoded.clone()));
        let pointer = match anchored {
            Some(pointer) => pointer.clone(),
            None if decoded.is_empty() || decoded.starts_with('/') => format!("{base}{decoded}"),
            None => return Err(format!("$ref is {reference:?}, but no schema there has the anchor {decoded:?}")),
        };
        let target = Target { document, pointer };

        if document == ROOT {
            let encoded = utf8_percent_encode(&target.pointer, ESCAPED).to_string();
            let fragment = if target.pointer == decoded { fragment } else { &encoded };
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

    /// Finds the schema that the part of a reference before its `#` names: in the same file, as a path, or as an id.
    fn locate(&mut self, address: &str, from: usize) -> Result<Option<Target>, String> {
        let whole = |document| Some(Target { document, pointer: String::new() });
        if address.is_empty() {
            return Ok(whole(from));
        }
        let id = resolved(id_of(&self.documents[from].content).as_deref(), address);
        if let Some(target) = self.inner_schema(from, &id) {
            return Ok(Some(target));
        }
        if let Some(path) = self.file_at(address, self.documents[from].path.as_deref()) {
            return self.open(path).map(whole);
        }
        if let Some(known) = self.documents.iter().position(|it| id_of(&it.content).as_ref() == Some(&id)) {
            return Ok(whole(known));
        }
        if let Some(found) = self.files.find(&id)? {
            return self.open(found.path).map(whole);
        }

        let known = |bundler: &Self| (0..bundler.documents.len()).find_map(|it| bundler.inner_schema(it, &id));
        if known(self).is_none()
            && let Some(found) = self.files.find(&inner_name(&id))?
        {
            self.open(found.path)?;
        }
        Ok(known(self))
    }

    fn inner_schema(&self, document: usize, id: &str) -> Option<Target> {
        self.documents[document].ids.by_id.get(id).map(|pointer| Target { document, pointer: pointer.clone() })
    }

    /// The file that a relative path names, from the referring file or from an import directory. Real schemas also
    /// leave out the ending, or write `file://` before the path.
    fn file_at(&self, address: &str, from: Option<&Path>) -> Option<PathBuf> {
        let relative = percent_decode_str(address.strip_prefix("file://").unwrap_or(address)).decode_utf8().ok()?;
        if Path::new(&*relative).has_root() {
            return None;
        }
        let directories = from.and_then(Path::parent).into_iter().chain(self.import_dirs.iter().map(PathBuf::as_path));
        let mut paths = directories.flat_map(|it| [it.join(&*relative), it.join(format!("{relative}.json"))]);
        paths.find(|path| path.is_file())
    }

    /// Adds a document, and returns its index.
    fn add(&mut self, path: Option<PathBuf>, real_path: Option<PathBuf>, mut content: Value) -> usize {
        let ids = InnerIds::take(&mut content, self.draft, &|address| self.file_at(address, path.as_deref()).is_some());
        self.documents.push(Document { path, real_path, content, ids });
        self.documents.len() - 1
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
        let expected = self.draft;
        if let Some(other) = draft_of(&content).filter(|draft| *draft != expected) {
            return Err(format!(
                "{} follows {other}, and the definition follows {expected}; give both the same $schema",
                path.display()
            ));
        }

        Ok(self.add(Some(path), real_path, content))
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
