//! Compares two revisions of a message. Optional fields and enum values may come and go; those that stay keep their
//! number, name, type and default. If only one revision must read the other, its integers may be wider, and it may
//! require less.

use std::collections::{BTreeMap, BTreeSet};

use prost_reflect::{Cardinality, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, Syntax, Value};

use crate::{COMPARISONS_MAX, Compatibility, Steps, in_field, writer_and_reader};

pub(crate) fn compare(old: &MessageDescriptor, new: &MessageDescriptor, mode: Compatibility) -> Result<(), String> {
    let mut pending = vec![(old.clone(), new.clone())];
    let mut seen = BTreeSet::new();
    let mut steps = Steps::up_to(COMPARISONS_MAX);
    while let Some((old, new)) = pending.pop() {
        if !seen.insert((old.full_name().to_owned(), new.full_name().to_owned())) {
            continue;
        }

        steps.take(old.full_name().len() + new.full_name().len() + old.fields().len() + new.fields().len())?;
        check_fields_of(&old, &new, mode != Compatibility::Backward)?;
        check_fields_of(&new, &old, mode != Compatibility::Forward)?;
        steps.take(old.reserved_ranges().len() * new.fields().len())?;
        if let Some(field) = new.fields().find(|field| old.reserved_ranges().any(|it| it.contains(&field.number()))) {
            return Err(in_field(field.full_name(), &format!("its number {} is reserved", field.number())));
        }

        for (old, new) in old.fields().filter_map(|field| Some((field.clone(), new.get_field(field.number())?))) {
            let changed = |why: String| in_field(old.full_name(), &why);
            if old.name() != new.name() || old.json_name() != new.json_name() {
                let number = old.number();
                let name = new.name();
                let json = new.json_name();
                return Err(changed(format!("its number {number} now belongs to {name}, in JSON {json}")));
            }
            let is_readable = writer_and_reader(mode, &old, &new).is_some_and(|(writer, reader)| reads(reader, writer));
            if type_of(&old) != type_of(&new) && !is_readable {
                return Err(changed(format!("its type changes from {} to {}", type_of(&old), type_of(&new))));
            }
            if let Some((old, new)) = default_of(&old).zip(default_of(&new)).filter(|(old, new)| old != new) {
                return Err(changed(format!("its default changes from {old} to {new}")));
            }

            match (old.kind(), new.kind()) {
                (Kind::Message(old), Kind::Message(new)) => pending.push((old, new)),
                (Kind::Enum(old), Kind::Enum(new)) => {
                    steps.take(old.values().len() + old.reserved_ranges().len() * new.values().len())?;
                    compare_enums(&old, &new).map_err(changed)?;
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Checks that the fields of `one` keep their numbers and oneofs in `other`. If `one` must read the messages of
/// `other`, which `reads` tells, its required fields must also exist there.
fn check_fields_of(one: &MessageDescriptor, other: &MessageDescriptor, reads: bool) -> Result<(), String> {
    // For each oneof, the oneof that its first member has in the other revision.
    let mut oneofs = BTreeMap::new();
    for field in one.fields() {
        let refused = |why: &str| Err(in_field(field.full_name(), why));
        if other.get_field_by_name(field.name()).is_some_and(|it| it.number() != field.number()) {
            return refused("its number changes");
        }
        match (other.get_field(field.number()), field.containing_oneof()) {
            (None, _) if reads && field.cardinality() == Cardinality::Required => {
                return refused("a required field is added or removed");
            }
            (Some(twin), Some(oneof)) => {
                let there = twin.containing_oneof();
                let first = oneofs.insert(oneof.name().to_owned(), there.clone());
                if first.is_some_and(|first| first.is_none() || first != there) {
                    return refused("it moves into or out of a oneof with other existing fields");
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// A field's type as text, for comparing and for errors. The names of a schema's own messages and enums are left out:
/// they appear in no encoding, so they may change.
fn type_of(field: &FieldDescriptor) -> String {
    let kind = match field.kind() {
        _ if field.is_map() => return "map".to_owned(),
        _ if field.is_group() => "group".to_owned(),
        Kind::Message(message) if message.package_name() == "google.protobuf" => message.full_name().to_owned(),
        Kind::Message(_) => "message".to_owned(),
        Kind::Enum(_) => "enum".to_owned(),
        scalar => format!("{scalar:?}"),
    };
    match field.cardinality() {
        Cardinality::Optional => kind,
        Cardinality::Required => format!("required {kind}"),
        Cardinality::Repeated => format!("repeated {kind}"),
    }
}

/// Whether a field can read all that another of a different type has written.
fn reads(reader: &FieldDescriptor, writer: &FieldDescriptor) -> bool {
    let read = type_of(reader);
    let written = type_of(writer);
    let widened = written.replace("int32", "int64");
    [written.as_str(), widened.as_str()]
        .into_iter()
        .any(|it| read == it || Some(read.as_str()) == it.strip_prefix("required "))
}

/// The value that a reader sees if a singular field is absent. For an enum of proto2, that is its first value, unless
/// the field declares a default.
fn default_of(field: &FieldDescriptor) -> Option<String> {
    if field.cardinality() != Cardinality::Optional {
        return None;
    }
    let is_implicit = field.field_descriptor_proto().default_value.is_none();
    Some(match (field.kind(), field.default_value()) {
        (Kind::Enum(kind), _) if is_implicit && kind.parent_file().syntax() == Syntax::Proto2 => {
            kind.enum_descriptor_proto().value.first()?.number().to_string()
        }
        (_, Value::EnumNumber(number) | Value::I32(number)) => number.to_string(),
        (_, Value::I64(number)) => number.to_string(),
        (_, Value::U32(number)) => number.to_string(),
        (_, Value::U64(number)) => number.to_string(),
        (_, Value::F32(number)) => number.to_string(),
        (_, Value::F64(number)) => number.to_string(),
        (_, Value::Bool(flag)) => flag.to_string(),
        (_, Value::String(text)) => format!("{text:?}"),
        (_, Value::Bytes(bytes)) => format!("{bytes:?}"),
        (_, Value::Message(_) | Value::List(_) | Value::Map(_)) => return None,
    })
}

fn compare_enums(old: &EnumDescriptor, new: &EnumDescriptor) -> Result<(), String> {
    if let Some(value) = new.values().find(|value| old.reserved_ranges().any(|it| it.contains(&value.number()))) {
        return Err(format!("the number {} of {} is reserved", value.number(), value.name()));
    }
    for value in old.values() {
        let name = value.name();
        let number = value.number();
        match (new.get_value_by_name(name), new.get_value(number)) {
            (Some(twin), _) if twin.number() != number => return Err(format!("the number of {name} changes")),
            (None, Some(other)) => return Err(format!("the number of {name} now belongs to {}", other.name())),
            _ => {}
        }
    }
    Ok(())
}
