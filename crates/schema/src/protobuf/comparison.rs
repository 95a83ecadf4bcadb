//! Compares two revisions of a message. Optional fields and enum values may come and go; those that stay keep their
//! number, name and type.

use std::collections::{BTreeMap, BTreeSet};

use prost_reflect::{Cardinality, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};

use crate::{COMPARISONS_MAX, Steps, in_field};

pub(crate) fn compare(old: &MessageDescriptor, new: &MessageDescriptor) -> Result<(), String> {
    let (mut pending, mut seen) = (vec![(old.clone(), new.clone())], BTreeSet::new());
    let mut steps = Steps::up_to(COMPARISONS_MAX);
    while let Some((old, new)) = pending.pop() {
        if !seen.insert((old.full_name().to_owned(), new.full_name().to_owned())) {
            continue;
        }
        steps.take(old.full_name().len() + new.full_name().len() + old.fields().len() + new.fields().len())?;
        check_fields_of(&old, &new)?;
        check_fields_of(&new, &old)?;
        for (old, new) in old.fields().filter_map(|field| Some((field.clone(), new.get_field(field.number())?))) {
            let changed = |why: String| in_field(old.full_name(), &why);
            if old.name() != new.name() || old.json_name() != new.json_name() {
                let (number, name, json) = (old.number(), new.name(), new.json_name());
                return Err(changed(format!("its number {number} now belongs to {name}, in JSON {json}")));
            }
            if type_of(&old) != type_of(&new) {
                return Err(changed(format!("its type changes from {} to {}", type_of(&old), type_of(&new))));
            }
            match (old.kind(), new.kind()) {
                (Kind::Message(old), Kind::Message(new)) => pending.push((old, new)),
                (Kind::Enum(old), Kind::Enum(new)) => {
                    steps.take(old.values().len())?;
                    compare_enums(&old, &new).map_err(changed)?;
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Checks what one revision requires of the other.
fn check_fields_of(one: &MessageDescriptor, other: &MessageDescriptor) -> Result<(), String> {
    // For each oneof, the oneof that its first member has in the other revision.
    let mut oneofs = BTreeMap::new();
    for field in one.fields() {
        let refused = |why: &str| Err(in_field(field.full_name(), why));
        if other.get_field_by_name(field.name()).is_some_and(|it| it.number() != field.number()) {
            return refused("its number changes");
        }
        match (other.get_field(field.number()), field.containing_oneof()) {
            (None, _) if field.cardinality() == Cardinality::Required => {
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

/// A field's type. The names of a schema's own messages and enums are in no encoding, so they may change.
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

fn compare_enums(old: &EnumDescriptor, new: &EnumDescriptor) -> Result<(), String> {
    for value in old.values() {
        let (name, number) = (value.name(), value.number());
        match (new.get_value_by_name(name), new.get_value(number)) {
            (Some(twin), _) if twin.number() != number => return Err(format!("the number of {name} changes")),
            (None, Some(other)) => return Err(format!("the number of {name} now belongs to {}", other.name())),
            _ => {}
        }
    }
    Ok(())
}
