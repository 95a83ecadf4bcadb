//! [`Files`]: finds the local file that declares a name, and limits what a bundle takes from files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirEntry};
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::commands::schema::definition::FILE_BYTES_MAX;

/// The most files and directories that are searched. A definition may lie in a large directory, such as the home.
pub(super) const ENTRIES_MAX: usize = 10_000;

/// The most files that a definition may refer to, directly or through others.
pub(super) const FILES_MAX: usize = 200;

/// The most bytes that are copied into a bundle. This only protects the command's memory: the cluster has a lower
/// limit, and names it in its error.
const COPIED_BYTES_MAX: usize = 4 << 20;

/// Returns the schemas that a file declares, each by the name with which other files refer to it.
pub(super) type Declarations = fn(Value) -> BTreeMap<String, Value>;

/// Whether two files that declare one name mean the same.
pub(super) type Agreement = fn(&Value, &Value) -> bool;

/// A schema that was found by its name.
pub(super) struct FoundSchema {
    pub(super) path: PathBuf,
    pub(super) schema: Value,
}

/// Searches directories level by level, so that a file beside the definition wins over one in a subdirectory.
pub(super) struct Files {
    declarations: Declarations,
    agree: Agreement,
    /// The directories that haven't been listed yet. All lie at the same depth, which is searched next.
    unsearched: Vec<PathBuf>,
    searched_entries: usize,
    /// The files that declare each name. Only those at the smallest depth that has any are kept.
    by_name: BTreeMap<String, Vec<PathBuf>>,
    /// A reason why the search may have missed a name. The user hears it only if a name is missing.
    gap: Option<String>,
    has_missing_name: bool,
    bundled: BTreeSet<PathBuf>,
    copied_bytes: usize,
}

impl Files {
    pub(super) fn new(directories: Vec<PathBuf>, declarations: Declarations, agree: Agreement) -> Self {
        Self {
            declarations,
            agree,
            unsearched: directories,
            searched_entries: 0,
            by_name: BTreeMap::new(),
            gap: None,
            has_missing_name: false,
            bundled: BTreeSet::new(),
            copied_bytes: 0,
        }
    }

    /// Finds the schema with this name. Fails if two equally near files declare it in different ways.
    pub(super) fn find(&mut self, name: &str) -> Result<Option<FoundSchema>, String> {
        while !self.by_name.contains_key(name) && !self.unsearched.is_empty() {
            self.search_next_level();
        }

        let mut found: Option<FoundSchema> = None;
        for path in self.by_name.get(name).into_iter().flatten() {
            let Some(schema) = (self.declarations)(read(path)?).remove(name) else { continue };
            if let Some(first) = found.as_ref().filter(|first| !(self.agree)(&first.schema, &schema)) {
                return Err(format!(
                    "{} and {} declare {name} in different ways; move one of them, or choose the directories with \
                     --import-dir",
                    first.path.display(),
                    path.display()
                ));
            }
            found = found.or(Some(FoundSchema { path: path.clone(), schema }));
        }
        Ok(found)
    }

    fn search_next_level(&mut self) {
        let directories = std::mem::take(&mut self.unsearched);
        let listed = directories.iter().filter_map(|directory| fs::read_dir(directory).ok()).flatten();
        let mut entries: Vec<DirEntry> = listed.filter_map(Result::ok).take(ENTRIES_MAX + 1).collect();
        self.searched_entries += entries.len();
        if self.searched_entries > ENTRIES_MAX {
            let advice = "name smaller directories with --import-dir";
            self.gap = Some(format!("the search has ended at its limit of {ENTRIES_MAX} files; {advice}"));
            return;
        }
        entries.retain(|entry| !entry.file_name().to_string_lossy().starts_with('.'));
        entries.sort_by_key(DirEntry::path);

        let mut level = BTreeMap::<String, Vec<PathBuf>>::new();
        for entry in entries {
            let path = entry.path();
            // A link to a directory doesn't count as one here, so links can't lead the search in a circle.
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                self.unsearched.push(path);
                continue;
            }
            for name in self.names_in(&path) {
                level.entry(name).or_default().push(path.clone());
            }
        }
        level.retain(|name, _| !self.by_name.contains_key(name));
        self.by_name.append(&mut level);
    }

    /// The names that a file declares. A file that can't be read may be unrelated, so it doesn't end the search.
    fn names_in(&mut self, path: &Path) -> Vec<String> {
        let ending = path.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
        if !matches!(ending.as_str(), "avsc" | "json") || !path.is_file() {
            return Vec::new();
        }
        match read(path) {
            Ok(content) => (self.declarations)(content).into_keys().collect(),
            Err(why) => {
                self.gap.get_or_insert_with(|| format!("the search has skipped {why}"));
                Vec::new()
            }
        }
    }

    /// Records that a reference stays unresolved.
    pub(super) fn note_missing_name(&mut self) {
        self.has_missing_name = true;
    }

    /// Records a file that the definition refers to. Fails if there are more than [`FILES_MAX`].
    pub(super) fn count_file(&mut self, path: &Path) -> Result<(), String> {
        self.bundled.insert(path.to_owned());
        if self.bundled.len() > FILES_MAX {
            return Err(format!("the definition refers to more than {FILES_MAX} files, the limit"));
        }
        Ok(())
    }

    /// Adds the size of a schema that is copied into the bundle. Fails if the total exceeds [`COPIED_BYTES_MAX`].
    pub(super) fn count_copy(&mut self, schema: &Value) -> Result<(), String> {
        self.copied_bytes += schema.to_string().len();
        if self.copied_bytes > COPIED_BYTES_MAX {
            return Err(format!("the definition refers to more than {COPIED_BYTES_MAX} bytes of schemas, the limit"));
        }
        Ok(())
    }

    pub(super) fn has_bundled_any(&self) -> bool {
        !self.bundled.is_empty()
    }

    /// Tells the user which files the cluster gets, and why a name may be missing.
    pub(super) fn into_notes(self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.has_bundled_any() {
            let paths = Vec::from_iter(self.bundled.iter().map(|path| path.display().to_string()));
            notes.push(format!("the definition is bundled with {}", paths.join(", ")));
        }
        if self.has_missing_name {
            notes.extend(self.gap);
        }
        notes
    }
}

/// Reads a JSON file. The error begins with its path.
pub(super) fn read(path: &Path) -> Result<Value, String> {
    let text = crate::text_file::read(path, FILE_BYTES_MAX).map(|text| without_comments(&text));
    let parsed = text.and_then(|text| serde_json::from_str::<Value>(&text).map_err(|error| error.to_string()));
    parsed.map_err(|why| format!("{}: {why}", path.display()))
}

/// Removes the comments from JSON, which Avro's Java parser allows. Their line breaks stay, so that errors name the
/// right line.
pub(crate) fn without_comments(text: &str) -> String {
    let mut kept = String::with_capacity(text.len());
    let mut rest = text;
    let mut is_in_string = false;
    let mut is_escaped = false;
    while let Some(char) = rest.chars().next() {
        let comment_bytes = match rest.get(..2).filter(|_| !is_in_string) {
            Some("//") => rest.find(['\n', '\r']).unwrap_or(rest.len()),
            Some("/*") => match rest[2..].find("*/") {
                Some(inside) => inside + 4,
                // The parser reports a comment that never ends.
                None => return kept + rest,
            },
            _ => 0,
        };
        if comment_bytes > 0 {
            kept.push(' ');
            kept.extend(rest[..comment_bytes].matches('\n'));
            rest = &rest[comment_bytes..];
            continue;
        }
        is_in_string ^= char == '"' && !is_escaped;
        is_escaped = char == '\\' && !is_escaped;
        kept.push(char);
        rest = &rest[char.len_utf8()..];
    }
    kept
}
