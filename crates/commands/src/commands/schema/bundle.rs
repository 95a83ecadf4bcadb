//! Makes one definition of an Avro or JSON Schema file and the files that it refers to, because a node takes only one
//! text. Only local files are read. A reference that no file resolves stays as it is, and the cluster refuses it.

mod avro;
mod files;
mod ids;
mod json;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use serde_json::Value;

use self::files::Files;
pub(super) use self::files::without_comments;
use super::Language;

/// A definition that needs no other file.
#[derive(Debug)]
pub(super) struct Bundle {
    pub(super) text: String,
    /// Remarks for the user, such as the list of the bundled files.
    pub(super) notes: Vec<String>,
}

/// Bundles the `text` of an Avro or JSON Schema definition, which was read from `file` if that is given. Without
/// `import_dirs`, the directory of `file` is searched. A definition that the cluster accepts keeps its exact text.
pub(super) fn bundle(
    language: Language,
    text: &str,
    file: Option<&Path>,
    import_dirs: &[PathBuf],
) -> Result<Bundle, String> {
    let text = without_comments(text);
    // A definition that can't be parsed is sent as it is, and the cluster's error explains what is wrong.
    let Ok(root) = serde_json::from_str::<Value>(text.trim_start_matches('\u{feff}')) else {
        return Ok(Bundle { text, notes: Vec::new() });
    };

    // The parent of a bare file name would be the empty path, which can't be listed.
    let file = file.map(|file| Path::new(".").join(file));
    let mut directories = import_dirs.to_vec();
    if directories.is_empty() {
        directories.extend(file.as_deref().and_then(Path::parent).map(Path::to_owned));
    }

    let is_avro = matches!(language, Language::Avro);
    let mut files = if is_avro {
        Files::new(directories, avro::declarations, avro::agree)
    } else {
        Files::new(directories, json::declarations, |one, other| one == other)
    };
    let bundled = if is_avro {
        avro::bundle(&root, &mut files)?
    } else {
        json::bundle(&root, file.as_deref(), import_dirs, &mut files)?
    };
    let text = if bundled == root { text } else { bundled.to_string() };
    Ok(Bundle { text, notes: files.into_notes() })
}
