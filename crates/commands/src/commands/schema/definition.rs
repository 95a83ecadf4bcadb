//! Reads a definition from a file, with the files that it imports or refers to.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::path::{Component, Path, PathBuf};

use prost::Message as _;
use prost_types::{FileDescriptorProto, FileDescriptorSet};
use serde_json::Value;

use super::Language;
use super::bundle::{Bundle, bundle, without_comments};
use super::pruning::prune;
use crate::terminal::notice;

/// The largest definition file that is read. The cluster has a lower limit, and names it in its error.
pub(super) const FILE_BYTES_MAX: u64 = 1 << 20;

/// The largest descriptor set. Most of it may be comments, which aren't sent.
const SET_BYTES_MAX: u64 = 16 << 20;

const SET_ENDINGS: [&str; 4] = ["binpb", "desc", "pb", "protoset"];

/// The most opening brackets in a Protobuf file. The parser is recursive, and [`PARSER_STACK_BYTES`] of stack suffice
/// even if this many are all nested.
const BRACKETS_MAX: usize = 5_000;
const PARSER_STACK_BYTES: usize = 256 << 20;

/// A schema definition that was read from a file, with its Protobuf imports.
#[derive(Clone, Debug)]
pub(crate) struct Definition {
    pub(crate) language: Language,
    /// Empty for a descriptor set.
    pub(crate) text: String,
    pub(crate) descriptor_set: Vec<u8>,
    /// Notes for the user on how the definition differs from its file, because it was bundled or pruned.
    notes: Vec<String>,
}

impl Definition {
    /// Reads a definition. Without a `language`, the file's ending decides. Without `import_dirs`, other files are
    /// looked for in the file's directory, and for Protobuf also in those above it. A descriptor set that is too large
    /// is pruned to `message`.
    pub(crate) fn read(
        file: &Path,
        language: Option<Language>,
        import_dirs: &[PathBuf],
        message: Option<&str>,
    ) -> Result<Self, String> {
        let ending = file.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
        let in_file = |why: String| format!("{}: {why}", file.display());
        // With `--type`, a file that only has the extension of a descriptor set is read as text.
        if SET_ENDINGS.contains(&ending.as_str()) {
            match read_set(file) {
                Ok(set) => return Ok(Self::of_set(set, message.unwrap_or_default())),
                Err(why) if language.is_none() => return Err(in_file(why)),
                Err(_) => {}
            }
        }
        let text = crate::text_file::read(file, FILE_BYTES_MAX).map_err(in_file)?;
        let is_record =
            || serde_json::from_str::<Value>(&without_comments(&text)).is_ok_and(|it| it["type"] == "record");
        let language = match (language, ending.as_str()) {
            (Some(language), _) => language,
            (None, "proto") => Language::Protobuf,
            (None, "json") if !is_record() => Language::Json,
            (None, "avsc" | "json") => Language::Avro,
            _ => {
                return Err(format!(
                    "{} doesn't end in .avsc, .proto or .json; give its type: avro, protobuf or json",
                    file.display()
                ));
            }
        };
        Self::with_imports(language, text, Some(file).filter(|file| *file != Path::new("-")), import_dirs)
    }

    /// Creates a definition from a text that has no file. Its imports are looked for in `import_dirs`, and those that
    /// aren't found are left for the cluster to resolve or refuse.
    pub(crate) fn of_text(language: Language, text: String, import_dirs: &[PathBuf]) -> Result<Self, String> {
        Self::with_imports(language, text, None, import_dirs)
    }

    /// Says on standard error what was bundled or pruned for the schema with this name.
    pub(crate) fn print_notes(&self, schema: &str) {
        for note in &self.notes {
            notice!("note: schema {schema}: {note}");
        }
    }

    fn of_set(mut set: FileDescriptorSet, message: &str) -> Self {
        let notes = Vec::from_iter(prune(&mut set, message));
        Self { language: Language::Protobuf, text: String::new(), descriptor_set: set.encode_to_vec(), notes }
    }

    fn with_imports(
        language: Language,
        text: String,
        file: Option<&Path>,
        import_dirs: &[PathBuf],
    ) -> Result<Self, String> {
        if let Some(missing) = import_dirs.iter().find(|directory| !directory.is_dir()) {
            return Err(format!("the import directory {} doesn't exist", missing.display()));
        }
        if !matches!(language, Language::Protobuf) {
            let Bundle { text, notes } = bundle(language, &text, file, import_dirs)?;
            return Ok(Self { language, text, descriptor_set: Vec::new(), notes });
        }

        let absolute = file.filter(|_| import_dirs.is_empty()).and_then(|file| std::path::absolute(file).ok());
        let around = absolute.iter().flat_map(|file| file.ancestors().skip(1)).map(Path::to_owned);
        let directories = Vec::from_iter(import_dirs.iter().cloned().chain(around));
        let descriptor_set = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().stack_size(PARSER_STACK_BYTES);
            let parsing = thread.spawn_scoped(scope, || imports(&text, &directories)).map_err(|it| it.to_string())?;
            parsing.join().unwrap_or_else(|_| Err("its imports can't be parsed".to_owned()))
        })?;
        Ok(Self { language, text, descriptor_set, notes: Vec::new() })
    }
}

fn read_set(file: &Path) -> Result<FileDescriptorSet, String> {
    let mut bytes = Vec::new();
    File::open(file).and_then(|it| it.take(SET_BYTES_MAX + 1).read_to_end(&mut bytes)).map_err(|it| it.to_string())?;
    if bytes.len() as u64 > SET_BYTES_MAX {
        return Err(format!("the file is larger than the limit of {SET_BYTES_MAX} bytes"));
    }
    let set = FileDescriptorSet::decode(&bytes[..]).ok().filter(|set| !set.file.is_empty());
    let set = set.ok_or("it isn't a descriptor set; write one with `protoc --include_imports -o FILE`")?;
    Ok(stripped(set.file))
}

/// The set of these files without their comments, and without the files that every node has.
fn stripped(files: Vec<FileDescriptorProto>) -> FileDescriptorSet {
    let own = files.into_iter().filter(|file| !is_well_known(file.name()));
    let file = own.map(|file| FileDescriptorProto { source_code_info: None, ..file }).collect();
    FileDescriptorSet { file }
}

fn is_well_known(name: &str) -> bool {
    name.starts_with("google/protobuf/")
}

/// Returns the encoded descriptor set of the files that a definition imports, directly or through other files.
fn imports(definition: &str, directories: &[PathBuf]) -> Result<Vec<u8>, String> {
    // A definition that can't be parsed is sent without imports, and the cluster's error explains what is wrong.
    let mut pending = parse("", definition).map(|file| file.dependency).unwrap_or_default();
    let mut seen = BTreeSet::new();
    let mut files = Vec::new();
    while let Some(name) = pending.pop() {
        let is_inside = Path::new(&name).components().all(|part| matches!(part, Component::Normal(_)));
        if !is_inside || is_well_known(&name) || !seen.insert(name.clone()) {
            continue;
        }
        let Some(path) = directories.iter().map(|it| it.join(&name)).find(|path| path.is_file()) else { continue };
        let file = crate::text_file::read(&path, FILE_BYTES_MAX).and_then(|text| parse(&name, &text));
        let file = file.map_err(|why| format!("{}: {why}", path.display()))?;
        pending.extend(file.dependency.iter().cloned());
        files.push(file);
    }
    Ok(stripped(files).encode_to_vec())
}

fn parse(name: &str, text: &str) -> Result<FileDescriptorProto, String> {
    let brackets = text.matches(['{', '[', '<']).count();
    if brackets > BRACKETS_MAX {
        return Err(format!("it has {brackets} opening brackets, the limit is {BRACKETS_MAX}"));
    }
    protox::file::File::from_source(name, text).map(Into::into).map_err(|error| format!("{error:?}"))
}
