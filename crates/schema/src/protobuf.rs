//! Protocol Buffers schemas. Data is checked against one message type of a definition.

mod built_in;
mod comparison;
mod files;

use std::collections::BTreeMap;

use prost_reflect::{Cardinality, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value};

pub(super) use self::comparison::compare;
use self::files::Linked;
use super::Source;
use super::wire::Layout;

/// The file name of a definition, which appears in errors. A definition that imports this name gets another.
const FILE_NAME: &str = "schema.proto";

/// Highest product of a JSON message's values and [`Types::json_value_cost`].
const JSON_COST_MAX: usize = 50_000_000;

/// The files in `google/protobuf/` that any definition may import.
const WELL_KNOWN: [&str; 10] =
    ["any", "api", "duration", "empty", "field_mask", "source_context", "struct", "timestamp", "type", "wrappers"];

/// The JSON decoder builds several messages for each value inside these types, or copies it for each level of nesting.
const COSTLY_TYPES: [&str; 3] = ["google.protobuf.Any", FIELD_MASK, "google.protobuf.Struct"];
const FIELD_MASK: &str = "google.protobuf.FieldMask";

/// Most values in a JSON message whose schema imports one of [`COSTLY_TYPES`].
const COSTLY_VALUES_MAX: usize = 100_000;

pub(super) struct Types {
    pub(super) top: MessageDescriptor,
    /// Why Google's Pub/Sub would refuse the definition, which allows only one top-level message and well-known
    /// imports. `None` if it would accept it.
    pub(super) beyond_basic_rules: Option<String>,
    /// Whether the definition imports a file named [`FILE_NAME`].
    imports_default_name: bool,
    layout: Layout,
    /// The required fields of proto2 by message. The JSON decoder doesn't check them.
    required: BTreeMap<String, Vec<FieldDescriptor>>,
    /// The size of the largest oneof or set of extensions in any message. The JSON decoder may scan that many fields
    /// for each value.
    json_value_cost: usize,
}

impl Types {
    pub(super) fn compile(source: Source<'_>) -> Result<Self, String> {
        let basic = match source {
            Source { descriptor_set: [], message_name: "", definition, .. } => files::link_basic(definition),
            _ => Err("it has a descriptor set or names its message".to_owned()),
        };
        let beyond_basic_rules = basic.as_ref().err().cloned();
        let Linked { top, imports_default_name } = match basic {
            Ok(top) => Linked { top, imports_default_name: false },
            Err(_) => files::link(source)?,
        };
        let pool = top.parent_pool().clone();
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
        Ok(Self {
            layout: Layout::new(&pool, &top),
            top,
            beyond_basic_rules,
            imports_default_name,
            required: pool.all_messages().filter_map(required).collect(),
            json_value_cost: pool.all_messages().map(scanned).max().unwrap_or(0),
        })
    }

    /// The encoded size of the files that the definition imports.
    pub(super) fn imported_bytes(&self) -> usize {
        let files = self.top.parent_pool().file_descriptor_protos();
        let imported = files.filter(|file| self.imports_default_name || file.name() != FILE_NAME);
        imported.map(prost::Message::encoded_len).sum()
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

/// Whether a message has the form that the decoders assume of a map entry. A definition can set the option by hand.
fn is_valid_map_entry(entry: &MessageDescriptor) -> bool {
    let singular = |number| entry.get_field(number).filter(|field| field.cardinality() != Cardinality::Repeated);
    let is_key = |key: FieldDescriptor| {
        !matches!(key.kind(), Kind::Double | Kind::Float | Kind::Bytes | Kind::Message(_) | Kind::Enum(_))
    };
    let has_only_those = entry.fields().len() == 2 && entry.extensions().len() == 0;
    has_only_those && singular(1).is_some_and(is_key) && singular(2).is_some()
}
