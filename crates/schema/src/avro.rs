//! Checks Avro's binary and JSON encodings with limited depth and work. Checking builds no values from binary data
//! (docs/design/schemas.md).

mod json;
mod resolution;
mod rules;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

pub(super) use self::resolution::compare;
use super::{NAME_BYTES_MAX, in_field};

/// Deepest nesting of binary data. The JSON parser has the same limit.
const DEPTH_MAX: usize = 128;

/// A binary message may hold `VALUES_FREE` values plus `VALUES_PER_BYTE` per byte, up to `VALUES_MAX`. Nulls and
/// records take no bytes, so without a limit a short message could hold any number.
const VALUES_PER_BYTE: usize = 16;
const VALUES_FREE: usize = 10_000;
const VALUES_MAX: usize = 32_000_000;

/// The types of a schema, the root first. They refer to each other by index.
#[derive(Default)]
pub(super) struct Types {
    /// Each type, with the name that tags it in a union.
    all: Vec<(String, Type)>,
    named: BTreeMap<String, usize>,
    /// The symbols of each enum, in the order of the schema, keyed by the enum's index in `all`.
    symbols: BTreeMap<usize, Vec<String>>,
    /// The aliases, defaults and logical type of each type in `all`.
    attributes: Vec<resolution::Attributes>,
    /// The schema's first violation of the specification's [`rules`], if it has one.
    pub(super) violation: Option<String>,
}

enum Type {
    Null,
    Boolean,
    Int,
    Long,
    /// A float or double, with its size in bytes.
    Float(usize),
    Bytes,
    String,
    Fixed(usize),
    Enum(BTreeSet<String>),
    Array(usize),
    Map(usize),
    /// The indexes of a union's branches twice: in the order of the schema, and sorted by the branches' names.
    Union(Vec<usize>, Vec<usize>),
    Record(Vec<(String, usize)>),
}

struct Input<'a> {
    rest: &'a [u8],
    values_left: usize,
    values_max: usize,
}

impl Types {
    pub(super) fn compile(definition: &str) -> Result<Self, String> {
        let mut types = Self::default();
        let schema = super::parse_definition(definition)?;
        types.add(&schema, "")?;
        types.violation = rules::check(&types, &schema).err();
        Ok(types)
    }

    /// Adds a type within a namespace, and returns its index. A logical type counts as its underlying type.
    fn add(&mut self, schema: &Value, namespace: &str) -> Result<usize, String> {
        let kind = if schema.is_array() { Some("union") } else { schema.get("type").unwrap_or(schema).as_str() };
        let kind = kind.ok_or("a type must be a name, a list, or an object with a name in \"type\"")?;
        if let Some(defined) = self.referenced(schema, kind, namespace) {
            return Ok(defined);
        }

        let index = self.all.len();
        let mut name = kind.to_owned();
        if ["record", "enum", "fixed"].contains(&kind) {
            name = full_name(identifier(&schema["name"])?, schema["namespace"].as_str().unwrap_or(namespace));
            if name.len() > NAME_BYTES_MAX {
                return Err(format!("a full name has {} bytes, the limit is {NAME_BYTES_MAX}", name.len()));
            }
            if self.named.insert(name.clone(), index).is_some() {
                return Err(format!("{name} is defined twice"));
            }
        }

        self.all.push((name.clone(), Type::Null));
        self.attributes.push(resolution::Attributes::of(schema));
        let missing = |key: &str| format!("{name} needs {key:?}");
        let list = |key| schema[key].as_array().ok_or_else(|| missing(key));
        self.all[index].1 = match (kind, schema) {
            ("null", _) => Type::Null,
            ("boolean", _) => Type::Boolean,
            ("int", _) => Type::Int,
            ("long", _) => Type::Long,
            ("float", _) => Type::Float(4),
            ("double", _) => Type::Float(8),
            ("bytes", _) => Type::Bytes,
            ("string", _) => Type::String,
            ("fixed", _) => {
                Type::Fixed(schema["size"].as_u64().and_then(|it| it.try_into().ok()).ok_or_else(|| missing("size"))?)
            }
            ("enum", _) => {
                let symbols = list("symbols")?;
                self.symbols.insert(index, symbols.iter().filter_map(Value::as_str).map(str::to_owned).collect());
                Type::Enum(distinct(symbols.iter().map(identifier))?)
            }
            ("array", _) => Type::Array(self.add(schema.get("items").ok_or_else(|| missing("items"))?, namespace)?),
            ("map", _) => Type::Map(self.add(schema.get("values").ok_or_else(|| missing("values"))?, namespace)?),
            ("record", _) => self.record(list("fields")?, name.rsplit_once('.').unwrap_or_default().0)?,
            (_, Value::Array(branches)) => self.union(branches, namespace)?,
            _ => {
                return Err(format!(
                    "the type {kind:?} isn't defined; define it before its first use, or pass the directory of its \
                     file to `quorate schema put --import-dir`"
                ));
            }
        };
        Ok(index)
    }

    /// The index of the named type that a schema refers to; `None` if the schema defines a type itself. A user's type
    /// may be named `array`, for example, so the schema's attributes decide, and not only `kind`.
    fn referenced(&self, schema: &Value, kind: &str, namespace: &str) -> Option<usize> {
        let is_definition = match kind {
            "record" => schema.get("fields").is_some(),
            "enum" => schema.get("symbols").is_some(),
            "fixed" => schema.get("size").is_some(),
            "array" => schema.get("items").is_some(),
            "map" => schema.get("values").is_some(),
            _ => schema.is_array(),
        };
        self.named.get(&full_name(kind, namespace)).or(self.named.get(kind)).copied().filter(|_| !is_definition)
    }

    fn record(&mut self, fields: &[Value], namespace: &str) -> Result<Type, String> {
        distinct(fields.iter().map(|field| identifier(&field["name"])))?;
        let field = |field: &Value| Ok((identifier(&field["name"])?.to_owned(), self.add(&field["type"], namespace)?));
        fields.iter().map(field).collect::<Result<_, _>>().map(Type::Record)
    }

    fn union(&mut self, branches: &[Value], namespace: &str) -> Result<Type, String> {
        if branches.iter().any(Value::is_array) {
            return Err("a union can't contain a union".to_owned());
        }
        let branches = branches.iter().map(|branch| self.add(branch, namespace)).collect::<Result<Vec<_>, _>>()?;
        distinct(branches.iter().map(|branch| Ok(self.all[*branch].0.as_str())))?;
        let mut by_name = branches.clone();
        by_name.sort_unstable_by_key(|branch| &self.all[*branch].0);
        Ok(Type::Union(branches, by_name))
    }

    pub(super) fn check_json(&self, data: &[u8]) -> Result<(), String> {
        self.json(0, &serde_json::from_slice(data).map_err(|error| error.to_string())?)
    }

    fn json(&self, index: usize, value: &Value) -> Result<(), String> {
        let (name, kind) = &self.all[index];
        let is_bytes = |text: &str| text.chars().all(|it| it <= '\u{ff}');

        let matches = match (kind, value) {
            (Type::Null, Value::Null)
            | (Type::Boolean, Value::Bool(_))
            | (Type::Float(_), Value::Number(_))
            | (Type::String, Value::String(_)) => true,
            (Type::Float(_), Value::String(text)) => ["NaN", "Infinity", "-Infinity"].contains(&text.as_str()),
            (Type::Int, _) => value.as_i64().is_some_and(|number| i32::try_from(number).is_ok()),
            (Type::Long, _) => value.is_i64(),
            (Type::Bytes, Value::String(text)) => is_bytes(text),
            (Type::Fixed(size), Value::String(text)) => is_bytes(text) && text.chars().count() == *size,
            (Type::Enum(symbols), Value::String(symbol)) => symbols.contains(symbol),
            (Type::Array(item), Value::Array(all)) => return all.iter().try_for_each(|it| self.json(*item, it)),
            (Type::Map(item), Value::Object(all)) => return all.values().try_for_each(|it| self.json(*item, it)),
            (Type::Union(branches, by_name), _) => return self.json_union(branches, by_name, value),
            (Type::Record(fields), Value::Object(given)) => {
                for (field, kind) in fields {
                    let value = given.get(field).ok_or_else(|| format!("{field} is missing"))?;
                    self.json(*kind, value).map_err(|error| in_field(field, &error))?;
                }
                if given.len() == fields.len() {
                    return Ok(());
                }
                let known = BTreeSet::from_iter(fields.iter().map(|(field, _)| field));
                let extra = given.keys().find(|field| !known.contains(field)).map_or("", String::as_str);
                return Err(format!("the field {extra:?} isn't part of {name}"));
            }
            _ => false,
        };
        matches.then_some(()).ok_or_else(|| format!("expected {name}"))
    }

    fn json_union(&self, branches: &[usize], by_name: &[usize], value: &Value) -> Result<(), String> {
        let tagged = value.as_object().filter(|object| object.len() == 1).and_then(|object| object.iter().next());
        let (tag, inner) =
            tagged.map_or((value.is_null().then_some("null"), value), |(tag, inner)| (Some(tag.as_str()), inner));
        let name = |branch: &usize| self.all[*branch].0.as_str();
        match tag.and_then(|tag| by_name.binary_search_by_key(&tag, name).ok()) {
            Some(found) => self.json(by_name[found], inner),
            None => {
                Err(format!("expected {{TYPE: value}} with a TYPE of {:?}", Vec::from_iter(branches.iter().map(name))))
            }
        }
    }

    pub(super) fn check_binary(&self, data: &[u8]) -> Result<(), String> {
        let values_max = (VALUES_FREE + VALUES_PER_BYTE * data.len()).min(VALUES_MAX);
        let mut input = Input { rest: data, values_left: values_max, values_max };
        self.binary(0, &mut input, 0)?;
        input.rest.is_empty().then_some(()).ok_or_else(|| format!("{} bytes follow the value", input.rest.len()))
    }

    fn binary(&self, index: usize, input: &mut Input<'_>, depth: usize) -> Result<(), String> {
        if depth > DEPTH_MAX {
            return Err(format!("values are nested more than {DEPTH_MAX} deep"));
        }
        input.values_left = input.values_left.checked_sub(1).ok_or_else(|| input.too_many_values())?;

        let (name, kind) = &self.all[index];
        let expected = || format!("expected {name}");
        let matches = match kind {
            Type::Null => true,
            Type::Boolean => matches!(input.take(1), Some([0 | 1])),
            Type::Int => input.long().is_some_and(|number| i32::try_from(number).is_ok()),
            Type::Long => input.long().is_some(),
            Type::Float(size) | Type::Fixed(size) => input.take(*size).is_some(),
            Type::Bytes => input.bytes().is_some(),
            Type::String => input.string().is_some(),
            Type::Enum(symbols) => input.size().is_some_and(|symbol| symbol < symbols.len()),
            Type::Union(branches, _) => {
                let branch = input.size().and_then(|branch| branches.get(branch)).ok_or_else(expected)?;
                return self.binary(*branch, input, depth + 1);
            }
            Type::Record(fields) => {
                for (field, kind) in fields {
                    self.binary(*kind, input, depth + 1).map_err(|error| in_field(field, &error))?;
                }
                true
            }
            Type::Array(item) | Type::Map(item) => {
                while let (count @ 1.., size) = input.block().ok_or_else(expected)? {
                    let before = input.rest.len();
                    if count > input.values_left as u64 {
                        return Err(input.too_many_values());
                    }
                    for _ in 0..count {
                        if matches!(kind, Type::Map(_)) {
                            input.string().ok_or_else(expected)?;
                        }
                        self.binary(*item, input, depth + 1)?;
                    }
                    // A declared size must be right, because readers use it to skip the block.
                    let bytes = before - input.rest.len();
                    if let Some(size) = size.filter(|size| *size != bytes) {
                        return Err(format!("a block declares {size} bytes, but its items have {bytes}"));
                    }
                }
                true
            }
        };
        matches.then_some(()).ok_or_else(expected)
    }
}

fn full_name(name: &str, namespace: &str) -> String {
    if name.contains('.') || namespace.is_empty() { name.to_owned() } else { format!("{namespace}.{name}") }
}

fn identifier(name: &Value) -> Result<&str, String> {
    let is_valid = |part: &str| {
        part.starts_with(|first: char| !first.is_ascii_digit())
            && part.chars().all(|it| it.is_ascii_alphanumeric() || it == '_')
    };
    name.as_str().filter(|name| name.split('.').all(is_valid)).ok_or_else(|| format!("{name} isn't a valid name"))
}

fn distinct<'a>(mut names: impl Iterator<Item = Result<&'a str, String>>) -> Result<BTreeSet<String>, String> {
    names.try_fold(BTreeSet::new(), |mut seen, name| match seen.replace(name?.to_owned()) {
        Some(twice) => Err(format!("{twice} is listed twice")),
        None => Ok(seen),
    })
}

impl<'a> Input<'a> {
    fn too_many_values(&self) -> String {
        format!("it has more than {} values, the limit for a message of its size", self.values_max)
    }

    fn take(&mut self, bytes: usize) -> Option<&'a [u8]> {
        self.rest.split_off(..bytes)
    }

    /// Reads a zigzag varint.
    fn long(&mut self) -> Option<i64> {
        let number = prost::encoding::decode_varint(&mut self.rest).ok()?;
        Some((number >> 1).cast_signed() ^ -(number & 1).cast_signed())
    }

    fn size(&mut self) -> Option<usize> {
        self.long()?.try_into().ok()
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        self.size().and_then(|size| self.take(size))
    }

    fn string(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    /// Reads the number of items in a block, and the block's size, which follows a negative count.
    fn block(&mut self) -> Option<(u64, Option<usize>)> {
        let count = self.long()?;
        Some((count.unsigned_abs(), if count < 0 { Some(self.size()?) } else { None }))
    }
}
