//! Protocol Buffers schemas. A definition has one top-level message, and imports only the well-known types.

mod comparison;

use std::collections::BTreeMap;

use prost_reflect::{
    Cardinality, DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value,
};

pub(super) use self::comparison::compare;
use super::compile_cost::CompileCost;
use super::wire::Layout;

/// The file name of a definition, which appears in errors.
const FILE_NAME: &str = "schema.proto";

/// Highest product of a JSON message's values and [`Types::json_value_cost`].
const JSON_COST_MAX: usize = 50_000_000;

/// The files in `google/protobuf/` that a definition may import.
const WELL_KNOWN: [&str; 10] =
    ["any", "api", "duration", "empty", "field_mask", "source_context", "struct", "timestamp", "type", "wrappers"];

/// The JSON decoder builds several messages for each value inside these types, or copies it for each level of nesting.
const COSTLY_TYPES: [&str; 3] = ["google.protobuf.Any", FIELD_MASK, "google.protobuf.Struct"];
const FIELD_MASK: &str = "google.protobuf.FieldMask";

/// Most values in a JSON message whose schema imports one of [`COSTLY_TYPES`].
const COSTLY_VALUES_MAX: usize = 100_000;

pub(super) struct Types {
    pub(super) top: MessageDescriptor,
    layout: Layout,
    /// The required fields of proto2 by message. The JSON decoder doesn't check them.
    required: BTreeMap<String, Vec<FieldDescriptor>>,
    /// The most members of a oneof or extensions of a message. The JSON decoder may scan them for each value.
    json_value_cost: usize,
}

impl Types {
    pub(super) fn compile(definition: &str) -> Result<Self, String> {
        let cost = CompileCost::of_text(definition)?;
        let file = protox::file::File::from_source(FILE_NAME, definition).map_err(|error| format!("{error:?}"))?;
        let mut file = prost_types::FileDescriptorProto::from(file);
        // The pool scans all source locations for each error and each option, which takes quadratic time.
        file.source_code_info = None;
        if file.message_type.len() != 1 {
            return Err(format!("it has {} top-level messages instead of one", file.message_type.len()));
        }
        cost.check_file(&file)?;
        let mut pool = DescriptorPool::new();
        file.dependency.iter().try_for_each(|name| import(&mut pool, name))?;
        pool.add_file_descriptor_proto(file).map_err(|error| error.to_string())?;
        if let Some(entry) = pool.all_messages().find(|it| it.is_map_entry() && !is_valid_map_entry(it)) {
            return Err(format!("{} has the option map_entry, but no valid key and value", entry.full_name()));
        }
        let required = |message: MessageDescriptor| {
            let fields: Vec<_> =
                message.fields().filter(|field| field.cardinality() == Cardinality::Required).collect();
            (!fields.is_empty()).then(|| (message.full_name().to_owned(), fields))
        };
        let scanned = |message: MessageDescriptor| {
            message.oneofs().map(|oneof| oneof.fields().len()).fold(message.extensions().len(), usize::max)
        };
        let top =
            pool.get_file_by_name(FILE_NAME).and_then(|file| file.messages().next()).ok_or("it has no message")?;
        Ok(Self {
            layout: Layout::new(&pool, &top),
            top,
            required: pool.all_messages().filter_map(required).collect(),
            json_value_cost: pool.all_messages().map(scanned).max().unwrap_or(0),
        })
    }

    pub(super) fn check_binary(&self, data: &[u8]) -> Result<(), String> {
        self.layout.check(data)
    }

    /// Checks a JSON message that has up to `values` values.
    pub(super) fn check_json(&self, data: &[u8], values: usize) -> Result<(), String> {
        let cost = values * self.json_value_cost;
        if cost > JSON_COST_MAX {
            return Err(format!(
                "its {values} values, times the {} members of the schema's largest oneof or set of extensions, are \
                 {cost}, the limit is {JSON_COST_MAX}",
                self.json_value_cost
            ));
        }
        self.check_costly_values(data, values)?;
        let mut json = serde_json::Deserializer::from_slice(data);
        let mut track = serde_path_to_error::Track::new();
        let tracked = serde_path_to_error::Deserializer::new(&mut json, &mut track);
        let message = DynamicMessage::deserialize(self.top.clone(), tracked);
        let message = message.and_then(|message| json.end().map(|()| message)).map_err(|error| match track.path() {
            path if path.iter().next().is_some() => crate::in_field(&path.to_string(), &error.to_string()),
            _ => error.to_string(),
        })?;
        if self.required.is_empty() { Ok(()) } else { self.check_required(&Value::Message(message)) }
    }

    fn check_costly_values(&self, data: &[u8], mut values: usize) -> Result<(), String> {
        let is_imported = |name: &str| self.top.parent_pool().get_message_by_name(name).is_some();
        let Some(costly) = COSTLY_TYPES.into_iter().find(|name| is_imported(name)) else { return Ok(()) };
        if is_imported(FIELD_MASK) {
            // A field mask is one string with a value after each comma, which may be escaped.
            let is_escaped_comma = |bytes: &&[u8]| bytes.eq_ignore_ascii_case(br"\u002c");
            let commas = data.split(|byte| *byte == b',').count() + data.windows(6).filter(is_escaped_comma).count();
            values = values.max(commas);
        }
        if values > COSTLY_VALUES_MAX {
            return Err(format!("it has {values} values, the limit for a schema with {costly} is {COSTLY_VALUES_MAX}"));
        }
        Ok(())
    }

    pub(super) fn check_required(&self, value: &Value) -> Result<(), String> {
        match value {
            Value::Message(message) => {
                let mut required = self.required.get(message.descriptor().full_name()).into_iter().flatten();
                match required.find(|field| !message.has_field(field)) {
                    Some(field) => Err(format!("{} is required", field.full_name())),
                    None => message.fields().try_for_each(|(_, value)| self.check_required(value)),
                }
            }
            Value::List(values) => values.iter().try_for_each(|value| self.check_required(value)),
            Value::Map(values) => values.values().try_for_each(|value| self.check_required(value)),
            _ => Ok(()),
        }
    }
}

/// Adds a file of well-known types to the pool, after the files that it imports itself.
fn import(pool: &mut DescriptorPool, name: &str) -> Result<(), String> {
    if pool.get_file_by_name(name).is_some() {
        return Ok(());
    }
    let stem = name.strip_prefix("google/protobuf/").and_then(|name| name.strip_suffix(".proto"));
    let file =
        stem.filter(|stem| WELL_KNOWN.contains(stem)).and_then(|_| DescriptorPool::global().get_file_by_name(name));
    let file = file.ok_or_else(|| {
        format!("it imports {name}, but only google/protobuf/NAME.proto is allowed, with a NAME of {WELL_KNOWN:?}")
    })?;
    file.dependencies().try_for_each(|dependency| import(pool, dependency.name()))?;
    pool.add_file_descriptor_proto(file.file_descriptor_proto().clone()).map_err(|error| error.to_string())
}

/// Whether a message has the form that the decoders assume of a map entry. A definition can set the option by hand.
fn is_valid_map_entry(entry: &MessageDescriptor) -> bool {
    let singular = |number| entry.get_field(number).filter(|field| field.cardinality() != Cardinality::Repeated);
    let is_key = |key: FieldDescriptor| {
        !matches!(key.kind(), Kind::Double | Kind::Float | Kind::Bytes | Kind::Message(_) | Kind::Enum(_))
    };
    let has_only_those = entry.fields().len() == 2 && entry.extensions().len() == 0;
    has_only_those && singular(1).is_some_and(is_key) && singular(2).is_some()
}
