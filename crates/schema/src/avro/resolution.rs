//! Decides by Avro's rules of schema resolution whether a reader can read all that a writer can write.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{Type, Types};
use crate::{COMPARISONS_MAX, Compatibility, Steps, in_field};

/// The attributes of a type or a field that only resolution needs.
pub(super) struct Attributes {
    aliases: BTreeSet<String>,
    has_default: bool,
    logical_type: Option<String>,
    fields: Vec<Attributes>,
}

impl Attributes {
    pub(super) fn of(schema: &Value) -> Self {
        let list = |key: &str| schema[key].as_array().into_iter().flatten();
        let logical_type = schema["logicalType"].as_str().map(|name| match name {
            "decimal" => format!("decimal({}, {})", schema["precision"], schema["scale"].as_u64().unwrap_or(0)),
            name => name.to_owned(),
        });
        Self {
            aliases: list("aliases").filter_map(Value::as_str).map(|it| unqualified(it).to_owned()).collect(),
            has_default: schema.get("default").is_some(),
            logical_type,
            fields: list("fields").map(Self::of).collect(),
        }
    }
}

fn unqualified(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or(name)
}

struct Resolution<'a> {
    reader: &'a Types,
    writer: &'a Types,
    /// The pairs that have yet to be compared: the indexes of a reader's and a writer's type, and the name of their
    /// field for errors.
    pending: Vec<(usize, usize, &'a str)>,
    steps: Steps,
}

pub(crate) fn compare(old: &Types, new: &Types, mode: Compatibility) -> Result<(), String> {
    if mode != Compatibility::Forward {
        new.check_reads(old).map_err(|why| format!("new readers can't read old messages: {why}"))?;
    }
    if mode != Compatibility::Backward {
        old.check_reads(new).map_err(|why| format!("old readers can't read new messages: {why}"))?;
    }
    Ok(())
}

impl Types {
    fn check_reads(&self, writer: &Self) -> Result<(), String> {
        let pending = vec![(0, 0, self.all[0].0.as_str())];
        let mut resolution = Resolution { reader: self, writer, pending, steps: Steps::up_to(COMPARISONS_MAX) };
        let mut seen = BTreeSet::new();
        while let Some((read, written, field)) = resolution.pending.pop() {
            if seen.insert((read, written)) {
                resolution.resolve(read, written, field).map_err(|why| in_field(field, &why))?;
            }
        }
        Ok(())
    }
}

impl<'a> Resolution<'a> {
    fn resolve(&mut self, read: usize, written: usize, field: &'a str) -> Result<(), String> {
        let reader = self.reader;
        let writer = self.writer;
        let (read_name, read_type) = &reader.all[read];
        let (written_name, written_type) = &writer.all[written];
        let attributes = &reader.attributes[read];
        self.steps.take(1)?;

        match (read_type, written_type) {
            (_, Type::Union(branches, _)) => {
                self.steps.take(branches.len())?;
                self.pending.extend(branches.iter().map(|branch| (read, *branch, field)));
                return Ok(());
            }
            (Type::Union(branches, _), _) => {
                self.steps.take(branches.len())?;
                let exact = branches.iter().find(|branch| reader.all[**branch].0 == *written_name);
                let branch = exact.or_else(|| branches.iter().find(|branch| self.matches(**branch, written)));
                let branch = branch.ok_or_else(|| format!("the union has no branch for {written_name}"))?;
                self.pending.push((*branch, written, field));
                return Ok(());
            }
            _ if !self.matches(read, written) => return Err(format!("{written_name} can't be read as {read_name}")),
            (Type::Array(read), Type::Array(written)) | (Type::Map(read), Type::Map(written)) => {
                self.pending.push((*read, *written, field));
            }
            (Type::Enum(known), Type::Enum(symbols)) if !attributes.has_default => {
                self.steps.take(symbols.len())?;
                if let Some(symbol) = symbols.difference(known).next() {
                    return Err(format!("{read_name} has neither the symbol {symbol} nor a default"));
                }
            }
            (Type::Record(wanted), Type::Record(given)) => {
                self.steps.take(given.len())?;
                let given = BTreeMap::from_iter(given.iter().map(|(name, kind)| (name, *kind)));
                for ((name, kind), attributes) in wanted.iter().zip(&attributes.fields) {
                    self.steps.take(1 + attributes.aliases.len())?;
                    match [name].into_iter().chain(&attributes.aliases).find_map(|name| given.get(name)) {
                        Some(written) => self.pending.push((*kind, *written, name)),
                        None if attributes.has_default => {}
                        None => return Err(format!("the field {name} is missing, and has no default")),
                    }
                }
            }
            _ => {}
        }

        check_logical_types(attributes, &writer.attributes[written])
    }

    /// Whether two types match, apart from the types inside them.
    fn matches(&self, read: usize, written: usize) -> bool {
        let (read_name, read_type) = &self.reader.all[read];
        let (written_name, written_type) = &self.writer.all[written];
        let name = unqualified(written_name);
        let has_name = unqualified(read_name) == name || self.reader.attributes[read].aliases.contains(name);
        match (read_type, written_type) {
            (Type::Record(_), Type::Record(_)) | (Type::Enum(_), Type::Enum(_)) => has_name,
            (Type::Fixed(read), Type::Fixed(written)) => has_name && read == written,
            (Type::Float(read), Type::Float(written)) => read >= written,
            (Type::Long | Type::Float(_), Type::Int | Type::Long)
            | (Type::Bytes | Type::String, Type::Bytes | Type::String) => true,
            _ => std::mem::discriminant(read_type) == std::mem::discriminant(written_type),
        }
    }
}

/// Refuses a change of the logical type: the reader could decode the bytes, but would give them another unit or scale.
fn check_logical_types(reader: &Attributes, writer: &Attributes) -> Result<(), String> {
    match (&reader.logical_type, &writer.logical_type) {
        (Some(read), Some(written)) if read != written => Err(format!("{written} would be read as {read}")),
        (Some(one), None) | (None, Some(one)) if one.starts_with("decimal") => {
            Err(format!("only one revision reads it as {one}"))
        }
        _ => Ok(()),
    }
}
