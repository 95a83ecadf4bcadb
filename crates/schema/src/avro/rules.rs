//! The rules of Avro's specification that don't affect how messages are checked: names, defaults and attributes.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Type, Types, identifier};
use crate::in_field;

const PRIMITIVES: [&str; 8] = ["null", "boolean", "int", "long", "float", "double", "bytes", "string"];

/// Most comparisons of a default value with a type. Each branch of a union is tried, at every level of nesting.
const STEPS_MAX: usize = 1_000_000;

/// Checks a schema against the types that were compiled from it.
pub(super) fn check(types: &Types, schema: &Value) -> Result<(), String> {
    let mut rules = Rules { types, visited: BTreeSet::new(), defaults: Vec::new(), optional: BTreeSet::new() };
    rules.definition(0, schema)?;
    let mut steps = 0;
    for (field, index, default) in &rules.defaults {
        let fits = rules.fits(*index, default, &mut steps);
        if steps > STEPS_MAX {
            return Err(format!("checking its defaults takes more than {STEPS_MAX} steps, the limit"));
        }
        if !fits {
            return Err(in_field(field, &format!("the default {default} isn't a valid {}", types.all[*index].0)));
        }
    }
    Ok(())
}

struct Rules<'a> {
    types: &'a Types,
    /// The types whose definitions were checked. Any later occurrence is a reference.
    visited: BTreeSet<usize>,
    /// Each field that has a default: its name, the index of its type, and the default value.
    defaults: Vec<(&'a str, usize, &'a Value)>,
    /// The fields that have a default, each as the index of its record's type and its index in that record.
    optional: BTreeSet<(usize, usize)>,
}

impl<'a> Rules<'a> {
    fn definition(&mut self, index: usize, schema: &'a Value) -> Result<(), String> {
        if !self.visited.insert(index) {
            return Ok(());
        }

        let (name, kind) = &self.types.all[index];
        if matches!(kind, Type::Record(_) | Type::Enum(_) | Type::Fixed(_)) {
            identifier(&Value::from(name.as_str()))?;
            if name.rsplit('.').next().is_some_and(|last| PRIMITIVES.contains(&last)) {
                return Err(format!("{name} has the name of a primitive type"));
            }
            if !(schema["namespace"].is_null() || schema["namespace"].is_string()) {
                return Err(format!("the namespace of {name} must be a string"));
            }
            aliases(schema).map_err(|error| in_field(name, &error))?;
        }

        match kind {
            Type::Array(item) => self.definition(*item, &schema["items"]),
            Type::Map(item) => self.definition(*item, &schema["values"]),
            Type::Union(branches, _) => {
                branches.iter().enumerate().try_for_each(|(nth, branch)| self.definition(*branch, &schema[nth]))
            }
            Type::Enum(symbols) => {
                symbols.iter().try_for_each(|symbol| simple_name(symbol))?;
                let is_symbol = |value: &Value| value.as_str().is_some_and(|symbol| symbols.contains(symbol));
                let wrong = schema.get("default").filter(|default| !default.is_null() && !is_symbol(default));
                wrong.map_or(Ok(()), |default| Err(format!("the default {default} isn't a symbol of {name}")))
            }
            Type::Record(fields) => fields.iter().enumerate().try_for_each(|(nth, (field, kind))| {
                let given = &schema["fields"][nth];
                simple_name(field)?;
                aliases(given).and_then(|()| order(given)).map_err(|error| in_field(field, &error))?;
                if let Some(default) = given.get("default") {
                    self.defaults.push((field, *kind, default));
                    self.optional.insert((index, nth));
                }
                self.definition(*kind, &given["type"])
            }),
            _ => Ok(()),
        }
    }

    /// Whether a value is a valid default for a type. Unlike in a message, a union's value has no tag, and a record may
    /// leave out the fields that have defaults.
    fn fits(&self, index: usize, value: &Value, steps: &mut usize) -> bool {
        *steps += 1 + value.as_str().map_or(0, |text| text.len() / 16);
        if *steps > STEPS_MAX {
            return false;
        }
        match (&self.types.all[index].1, value) {
            (Type::Array(item), Value::Array(all)) => all.iter().all(|it| self.fits(*item, it, steps)),
            (Type::Map(item), Value::Object(all)) => all.values().all(|it| self.fits(*item, it, steps)),
            (Type::Union(branches, _), _) => branches.iter().any(|branch| self.fits(*branch, value, steps)),
            (Type::Record(fields), Value::Object(given)) => {
                *steps += fields.len();
                fields.iter().enumerate().all(|(nth, (field, kind))| match given.get(field) {
                    Some(value) => self.fits(*kind, value, steps),
                    None => self.optional.contains(&(index, nth)),
                })
            }
            _ => self.types.json(index, value).is_ok(),
        }
    }
}

/// Refuses a field's name or a symbol that has a dot. Only the names of types can have a namespace.
fn simple_name(name: &str) -> Result<(), String> {
    if name.contains('.') { Err(format!("{name:?} isn't a valid name")) } else { Ok(()) }
}

/// Checks that `aliases` is a list of strings. An alias can be any string, so that it can repair an invalid name.
fn aliases(schema: &Value) -> Result<(), String> {
    let is_valid = |aliases: &Value| aliases.as_array().is_some_and(|all| all.iter().all(Value::is_string));
    let wrong = schema.get("aliases").filter(|aliases| !is_valid(aliases));
    wrong.map_or(Ok(()), |aliases| Err(format!("aliases is {aliases}, expected a list of strings")))
}

fn order(field: &Value) -> Result<(), String> {
    let is_valid = |order: &Value| matches!(order.as_str(), Some("ascending" | "descending" | "ignore"));
    let wrong = field.get("order").filter(|order| !is_valid(order));
    wrong.map_or(Ok(()), |order| Err(format!("order is {order}, expected ascending, descending or ignore")))
}
