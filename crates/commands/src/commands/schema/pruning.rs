//! Shrinks a Protobuf descriptor set that exceeds the cluster's size limit. A schema validates a topic's messages
//! against one message type of the set, the *checked message*, and only the files and types which that type needs are
//! kept. A set that fits stays whole, so that putting it again matches the revision that an earlier version has stored.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};

/// The cluster's limit for a definition.
const DEFINITION_BYTES_MAX: usize = 300_000;

/// The Protobuf message type against which the topic's messages are checked. For a nested type, this is the top-level
/// message around it.
struct CheckedMessage {
    file: String,
    /// The full name with a leading dot, as fields refer to it.
    full_name: String,
}

/// Prunes `set` if it is too large, and then returns a note for the user. `message` is the name of the message type to
/// validate against. If it is empty, the first message type of the set's last file is meant.
pub(super) fn prune(set: &mut FileDescriptorSet, message: &str) -> Option<String> {
    let bytes = set.encoded_len();
    if bytes <= DEFINITION_BYTES_MAX {
        return None;
    }
    let checked = checked_message(&set.file, message)?;

    keep_imported_files(&mut set.file, &checked.file);
    let mut kept = format!("{} and its imports", checked.file);
    if set.encoded_len() > DEFINITION_BYTES_MAX
        && let Some(used) = used_types(&set.file, &checked.full_name)
    {
        for file in &mut set.file {
            keep_types(file, &used, &checked);
        }
        kept = format!("the types that {} uses", checked.full_name.trim_start_matches('.'));
    }

    Some(format!(
        "the descriptor set has {bytes} bytes and the limit is {DEFINITION_BYTES_MAX}, so it is pruned to {kept}, with \
         {} bytes",
        set.encoded_len()
    ))
}

/// Finds the message type named `message` in `files`, by the same rules as the broker. If no file declares that name,
/// returns the first message type of the last file. The set is then still pruned to fit, so the broker's error lists
/// the message types of that file instead of complaining about the size.
fn checked_message(files: &[FileDescriptorProto], message: &str) -> Option<CheckedMessage> {
    let name = message.trim_start_matches('.');
    let checked = |file: &FileDescriptorProto, message: &DescriptorProto| CheckedMessage {
        file: file.name().to_owned(),
        full_name: format!("{}{}", prefix_of(file), message.name()),
    };
    let named = files.iter().find_map(|file| {
        let local = name.strip_prefix(file.package()).and_then(|rest| rest.strip_prefix('.')).unwrap_or(name);
        let outermost = local.split('.').next();
        file.message_type.iter().find(|it| outermost == Some(it.name())).map(|it| checked(file, it))
    });
    named.or_else(|| files.last().and_then(|file| Some(checked(file, file.message_type.first()?))))
}

/// The text before the name of a top-level type in its full name, such as `.shop.v1.`.
fn prefix_of(file: &FileDescriptorProto) -> String {
    if file.package().is_empty() { ".".to_owned() } else { format!(".{}.", file.package()) }
}

/// Keeps the file `main`, and those that it imports directly or through others.
fn keep_imported_files(files: &mut Vec<FileDescriptorProto>, main: &str) {
    let imports = BTreeMap::from_iter(files.iter().map(|file| (file.name(), &file.dependency)));
    let mut needed = BTreeSet::new();
    let mut pending = vec![main];
    while let Some(name) = pending.pop() {
        if needed.insert(name.to_owned()) {
            pending.extend(imports.get(name).copied().into_iter().flatten().map(String::as_str));
        }
    }
    files.retain(|file| needed.contains(file.name()));
}

/// The full names of the types that a message uses, directly or through others, and of the messages around them.
/// `None` if the set has a relative name, which no compiler writes: resolving it would need the rules for scopes.
fn used_types(files: &[FileDescriptorProto], message: &str) -> Option<BTreeSet<String>> {
    let mut uses = BTreeMap::new();
    let mut pending = vec![message.to_owned()];
    for file in files {
        // An extension adds a field to a message in another place, so all extensions are kept.
        pending.extend(file.extension.iter().flat_map(names_in_field));
        for top in &file.message_type {
            let name = format!("{}{}", prefix_of(file), top.name());
            let messages = with_nested(top);
            if messages.iter().flat_map(|it| &it.extension).any(|it| !declares_option(it)) {
                pending.push(name.clone());
            }
            let fields = messages.iter().flat_map(|it| it.field.iter().chain(&it.extension));
            uses.insert(name, Vec::from_iter(fields.flat_map(names_in_field)));
        }
    }

    let mut used = BTreeSet::new();
    while let Some(name) = pending.pop() {
        if !name.starts_with('.') {
            return None;
        }
        if used.insert(name.clone()) {
            pending.extend(uses.remove(&name).unwrap_or_default());
            let outer = name.rsplit_once('.').map(|(outer, _)| outer).filter(|outer| !outer.is_empty());
            pending.extend(outer.map(str::to_owned));
        }
    }
    Some(used)
}

/// A message, and all messages that are declared inside it.
fn with_nested(message: &DescriptorProto) -> Vec<&DescriptorProto> {
    [message].into_iter().chain(message.nested_type.iter().flat_map(with_nested)).collect()
}

/// The type of a field, and the message that it extends.
fn names_in_field(field: &FieldDescriptorProto) -> Vec<String> {
    let names = [field.type_name(), field.extendee()].into_iter();
    names.filter(|name| !name.is_empty() && !declares_option(field)).map(str::to_owned).collect()
}

/// Whether a field declares a custom option. Nodes drop those, so its type isn't needed.
fn declares_option(field: &FieldDescriptorProto) -> bool {
    field.extendee().starts_with(".google.protobuf.")
}

/// Removes the services and the unused types of a file.
fn keep_types(file: &mut FileDescriptorProto, used: &BTreeSet<String>, checked: &CheckedMessage) {
    let prefix = prefix_of(file);
    let full_name = |name: &str| format!("{prefix}{name}");
    file.service.clear();
    file.enum_type.retain(|it| used.contains(&full_name(it.name())));

    // The header of a schema registry names the checked message by its position. So the unused messages before it
    // stay, without their content.
    let position = file.message_type.iter().position(|it| full_name(it.name()) == checked.full_name).unwrap_or(0);
    for (index, message) in std::mem::take(&mut file.message_type).into_iter().enumerate() {
        if used.contains(&full_name(message.name())) {
            file.message_type.push(message);
        } else if index < position {
            file.message_type.push(DescriptorProto { name: message.name, ..DescriptorProto::default() });
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn file(name: &str, text: &str) -> FileDescriptorProto {
        let parsed = protox::file::File::from_source(name, &format!("package shop; {text}")).unwrap();
        FileDescriptorProto { source_code_info: None, ..parsed.into() }
    }

    /// A message that is larger than a definition may be.
    fn large_message() -> String {
        format!("message Large {{ optional string text = 1 [default = '{}']; }}", "x".repeat(DEFINITION_BYTES_MAX))
    }

    fn message_names(file: &FileDescriptorProto) -> Vec<&str> {
        file.message_type.iter().map(DescriptorProto::name).collect()
    }

    #[test]
    fn only_a_descriptor_set_that_is_too_large_loses_the_files_that_its_message_does_not_import() {
        let item = file("item.proto", "import 'order.proto'; message Item {}");
        let order = file("order.proto", "import 'item.proto'; message Order { message Line {} }");
        let mut small = FileDescriptorSet { file: vec![item.clone(), order.clone(), file("other.proto", "")] };
        assert_eq!(prune(&mut small, "Order"), None);
        assert_eq!(small.file.len(), 3);

        for message in ["", "Order", "shop.Order", ".shop.Order.Line"] {
            let large = file("large.proto", &large_message());
            let mut set = FileDescriptorSet { file: vec![item.clone(), large, order.clone()] };
            assert!(prune(&mut set, message).unwrap().contains("pruned to order.proto and its imports"));
            assert_eq!(set.file, [item.clone(), order.clone()]);
        }
    }

    #[test]
    fn pruning_a_large_file_keeps_the_used_types_and_the_position_of_the_checked_message() {
        let types = "message Unused {} message Box { message Item { optional .shop.Size size = 1; } } message Note {}
            enum Size { SMALL = 0; } enum Colour { RED = 0; }";
        let order = format!(
            "import 'types.proto'; {} message Order {{ optional .shop.Box.Item item = 1; extensions 9; }}
             message Later {{}} extend .shop.Order {{ optional .shop.Note note = 9; }}",
            large_message()
        );
        let mut set = FileDescriptorSet { file: vec![file("types.proto", types), file("order.proto", &order)] };

        assert!(prune(&mut set, "Order").unwrap().contains("pruned to the types that shop.Order uses"));
        assert!(set.encoded_len() < 1_000);
        assert_eq!(message_names(&set.file[0]), ["Box", "Note"]);
        assert_eq!(Vec::from_iter(set.file[0].enum_type.iter().map(|it| it.name())), ["Size"]);
        assert_eq!(message_names(&set.file[1]), ["Large", "Order"]);
    }
}
