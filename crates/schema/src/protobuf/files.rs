//! Links a definition with the files that it imports, and finds the message type against which data is validated.
//!
//! Services and most options don't affect messages, so they are removed first. An import that only they use isn't
//! needed.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use prost_reflect::{DescriptorPool, FileDescriptor, MessageDescriptor};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet,
    UninterpretedOption,
};

use super::{FILE_NAME, WELL_KNOWN, built_in};
use crate::compile_cost::CompileCost;
use crate::{NAME_BYTES_MAX, Source};

/// The most files of a definition, with those that it imports directly or through others.
const FILES_MAX: usize = 200;

/// The longest name of a file. The descriptor pool copies the name into each error.
const FILE_NAME_BYTES_MAX: usize = 255;

/// The options that affect how a message is read.
const KEPT_OPTIONS: [&str; 5] = ["allow_alias", "default", "json_name", "map_entry", "packed"];

/// Compiles a definition by the rule of Google's Pub/Sub: one top-level message, and only well-known types as imports.
pub(super) fn link_basic(definition: &str) -> Result<MessageDescriptor, String> {
    let mut cost = CompileCost::of_text(definition)?;
    let file = parse(FILE_NAME, definition)?;
    if file.message_type.len() != 1 {
        return Err(format!("it has {} top-level messages instead of one", file.message_type.len()));
    }
    cost.add_file(&file)?;
    let mut pool = DescriptorPool::new();
    for name in &file.dependency {
        let imported = well_known(name, &WELL_KNOWN).ok_or_else(|| {
            format!("it imports {name}, but only google/protobuf/NAME.proto is allowed, with a NAME of {WELL_KNOWN:?}")
        })?;
        add_well_known(&mut pool, &imported)?;
    }
    pool.add_file_descriptor_proto(file).map_err(|error| error.to_string())?;
    checked_message(&pool, FILE_NAME, "")
}

/// A compiled definition.
pub(super) struct Linked {
    /// The message that is checked.
    pub(super) top: MessageDescriptor,
    /// Whether the definition's text imports a file named [`FILE_NAME`], directly or through others.
    pub(super) imports_default_name: bool,
}

/// Compiles a definition with any messages, options and imports.
pub(super) fn link(Source { definition, descriptor_set, message_name, .. }: Source<'_>) -> Result<Linked, String> {
    if message_name.len() > NAME_BYTES_MAX {
        return Err(format!("its message's name has {} bytes, the limit is {NAME_BYTES_MAX}", message_name.len()));
    }
    let set = FileDescriptorSet::decode(descriptor_set).map_err(|error| {
        format!("its descriptor set can't be read: {error}; write one with `protoc --include_imports -o FILE`")
    })?;
    let mut linker = Linker { cost: CompileCost::of_text(definition)?, ..Linker::default() };
    let main = match set.file.iter().find(|file| declares(file, message_name)).or(set.file.last()) {
        Some(file) if definition.is_empty() => file.clone(),
        _ => with_unused_name(parse(FILE_NAME, definition)?, &set),
    };
    let name = main.name().to_owned();
    linker.given.extend(set.file.into_iter().map(|file| (file.name().to_owned(), file)));
    linker.add(main)?;
    let top = checked_message(&linker.pool, &name, message_name)?;
    let is_renamed = !definition.is_empty() && name != FILE_NAME;
    Ok(Linked { top, imports_default_name: is_renamed && linker.pool.get_file_by_name(FILE_NAME).is_some() })
}

/// Gives a definition a file name that no file imports. Otherwise such an import would mean the definition itself.
fn with_unused_name(definition: FileDescriptorProto, set: &FileDescriptorSet) -> FileDescriptorProto {
    let imported = BTreeSet::from_iter(set.file.iter().chain([&definition]).flat_map(|file| &file.dependency));
    let numbered = (1..=imported.len()).map(|number| format!("definition-{number}.proto"));
    let name = [FILE_NAME.to_owned()].into_iter().chain(numbered).find(|name| !imported.contains(name));
    FileDescriptorProto { name, ..definition }
}

fn parse(name: &str, text: &str) -> Result<FileDescriptorProto, String> {
    let parsed = protox::file::File::from_source(name, text).map_err(|error| {
        let has_edition = text.lines().any(|line| line.trim_start().starts_with("edition"));
        if has_edition { unsupported_edition(name) } else { format!("{error:?}") }
    });
    // The source locations are dropped, because the descriptor pool scans all of them for each error and each option,
    // which takes quadratic time.
    Ok(FileDescriptorProto { source_code_info: None, ..parsed?.into() })
}

fn unsupported_edition(file: &str) -> String {
    format!("{file} names an edition, which isn't supported; use `syntax = \"proto3\";` or `syntax = \"proto2\";`")
}

/// Whether a file declares the message with this name, or the top-level message in which it is nested.
fn declares(file: &FileDescriptorProto, name: &str) -> bool {
    let name = name.trim_start_matches('.');
    let local = name.strip_prefix(file.package()).and_then(|rest| rest.strip_prefix('.')).unwrap_or(name);
    let outermost = local.split('.').next();
    file.message_type.iter().any(|message| outermost == Some(message.name()))
}

fn checked_message(pool: &DescriptorPool, file: &str, name: &str) -> Result<MessageDescriptor, String> {
    let file = pool.get_file_by_name(file).ok_or("it has no file")?;
    if name.is_empty() {
        return file.messages().next().ok_or_else(|| "it has no message; declare one".to_owned());
    }
    let name = name.trim_start_matches('.');
    let found =
        pool.get_message_by_name(&format!("{}.{name}", file.package_name())).or_else(|| pool.get_message_by_name(name));
    found.filter(|it| !it.is_map_entry() && it.package_name() != "google.protobuf").ok_or_else(|| {
        let names = Vec::from_iter(file.messages().map(|it| it.full_name().to_owned()));
        format!("it has no message {name}; name one of its messages: {}", names.join(", "))
    })
}

#[derive(Default)]
struct Linker {
    pool: DescriptorPool,
    cost: CompileCost,
    /// The files of the descriptor set that aren't linked yet.
    given: BTreeMap<String, FileDescriptorProto>,
    /// The files that are being added, each imported by the one before it.
    importing: Vec<String>,
    /// The imports that were found nowhere. An empty file is linked in place of each, which is enough if only removed
    /// options or services used it.
    missing: Vec<String>,
    /// For each linked file, the files that it imports publicly, directly or through other public imports.
    exported: BTreeMap<String, BTreeSet<String>>,
}

impl Linker {
    /// Adds a file after its imports.
    fn add(&mut self, mut file: FileDescriptorProto) -> Result<(), String> {
        if file.name().len() > FILE_NAME_BYTES_MAX {
            return Err(format!("a file's name has {} bytes, the limit is {FILE_NAME_BYTES_MAX}", file.name().len()));
        }
        if self.pool.files().len() + self.importing.len() >= FILES_MAX || file.dependency.len() > FILES_MAX {
            return Err(format!("it needs more than {FILES_MAX} files, the limit; import fewer"));
        }
        match file.syntax.as_deref() {
            None | Some("proto2" | "proto3") => {}
            Some("editions") => return Err(unsupported_edition(file.name())),
            // The descriptor pool would panic on an unknown syntax.
            Some(other) => return Err(format!("{} has the syntax {other:?}; use proto3 or proto2", file.name())),
        }
        strip_file(&mut file);
        self.cost.add_descriptor(&file)?;
        self.importing.push(file.name().to_owned());
        file.dependency.iter().try_for_each(|name| self.import(name))?;
        self.importing.pop();
        self.resolve_public_imports(&mut file);
        self.pool.add_file_descriptor_proto(file).map_err(|error| match &self.missing[..] {
            [] => error.to_string(),
            missing => format!(
                "{error}; these imports weren't given: {}. Pass their directory to `quorate schema put --import-dir`, \
                 or send them in a descriptor set",
                missing.join(", ")
            ),
        })
    }

    /// Replaces a file's public imports by direct imports of all files that it can see. The descriptor pool would take
    /// exponential time to follow public imports.
    fn resolve_public_imports(&mut self, file: &mut FileDescriptorProto) {
        let public = BTreeSet::from_iter(std::mem::take(&mut file.public_dependency));
        let mut visible = BTreeSet::new();
        let mut exported = BTreeSet::new();
        for (index, name) in (0..).zip(&file.dependency) {
            let names = self.exported.get(name).into_iter().flatten().chain([name]);
            exported.extend(names.clone().filter(|_| public.contains(&index)));
            visible.extend(names);
        }
        let [visible, exported] = [visible, exported].map(|names| BTreeSet::from_iter(names.into_iter().cloned()));
        file.dependency = visible.into_iter().collect();
        file.weak_dependency = Vec::new();
        self.exported.insert(file.name().to_owned(), exported);
    }

    fn import(&mut self, name: &str) -> Result<(), String> {
        if self.pool.get_file_by_name(name).is_some() {
            return Ok(());
        }
        if self.importing.iter().any(|it| it == name) {
            return Err(format!("the imports form a cycle: {} -> {name}; remove one", self.importing.join(" -> ")));
        }
        if let Some(file) = well_known(name, &WELL_KNOWN).or_else(|| well_known(name, &["descriptor"])) {
            return add_well_known(&mut self.pool, &file);
        }
        let given = self.given.remove(name).filter(|_| !name.starts_with("google/protobuf/"));
        let file = match (given, built_in::text(name)) {
            (Some(file), _) => file,
            (None, Some(text)) => parse(name, &text)?,
            (None, None) => {
                self.missing.push(name.to_owned());
                FileDescriptorProto { name: Some(name.to_owned()), ..FileDescriptorProto::default() }
            }
        };
        self.add(file)
    }
}

/// The file `google/protobuf/STEM.proto`, for one of these stems.
fn well_known(name: &str, stems: &[&str]) -> Option<FileDescriptor> {
    let stem = name.strip_prefix("google/protobuf/")?.strip_suffix(".proto")?;
    DescriptorPool::global().get_file_by_name(name).filter(|_| stems.contains(&stem))
}

/// Adds a file of well-known types to the pool, after the files that it imports itself.
fn add_well_known(pool: &mut DescriptorPool, file: &FileDescriptor) -> Result<(), String> {
    if pool.get_file_by_name(file.name()).is_some() {
        return Ok(());
    }
    file.dependencies().try_for_each(|dependency| add_well_known(pool, &dependency))?;
    pool.add_file_descriptor_proto(file.file_descriptor_proto().clone()).map_err(|error| error.to_string())
}

fn strip_file(file: &mut FileDescriptorProto) {
    file.options = None;
    file.source_code_info = None;
    file.service.clear();
    strip_scope(&mut file.message_type, &mut file.enum_type, &mut file.extension);
}

fn strip_scope(
    messages: &mut [DescriptorProto],
    enums: &mut [EnumDescriptorProto],
    extensions: &mut Vec<FieldDescriptorProto>,
) {
    // Extensions of Google's own messages declare custom options, so they are removed.
    extensions.retain(|it| !it.extendee().trim_start_matches('.').starts_with("google.protobuf."));
    extensions.iter_mut().filter_map(|it| it.options.as_mut()).for_each(|it| strip(&mut it.uninterpreted_option));
    for kind in enums {
        kind.options.iter_mut().for_each(|it| strip(&mut it.uninterpreted_option));
        kind.value.iter_mut().for_each(|it| it.options = None);
    }
    for message in messages {
        message.options.iter_mut().for_each(|it| strip(&mut it.uninterpreted_option));
        message
            .field
            .iter_mut()
            .filter_map(|it| it.options.as_mut())
            .for_each(|it| strip(&mut it.uninterpreted_option));
        message.oneof_decl.iter_mut().for_each(|it| it.options = None);
        message.extension_range.iter_mut().for_each(|it| it.options = None);
        strip_scope(&mut message.nested_type, &mut message.enum_type, &mut message.extension);
    }
}

fn strip(options: &mut Vec<UninterpretedOption>) {
    let is_kept = |option: &UninterpretedOption| match &option.name[..] {
        [only] => !only.is_extension && KEPT_OPTIONS.contains(&only.name_part.as_str()),
        _ => false,
    };
    options.retain(is_kept);
}
