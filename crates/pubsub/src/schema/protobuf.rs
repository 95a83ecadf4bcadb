//! Protocol Buffers: one top-level message, without imports.

use std::collections::BTreeMap;

use prost_reflect::{
    Cardinality, DescriptorPool, DynamicMessage, FieldDescriptor, MessageDescriptor, ReflectMessage, Value,
};
use prost_types::DescriptorProto;

use super::NAME_BYTES_MAX;
use crate::google::Encoding;

pub(super) struct Types {
    top: MessageDescriptor,
    /// The required fields of proto2 by message, which decoding ignores.
    required: BTreeMap<String, Vec<FieldDescriptor>>,
}

impl Types {
    pub(super) fn compile(definition: &str) -> Result<Self, String> {
        let file = protox::file::File::from_source("schema.proto", definition).map_err(|error| format!("{error:?}"))?;
        let file = file.file_descriptor_proto();
        if let Some(import) = file.dependency.first() {
            return Err(format!("it imports {import}, and imports aren't allowed"));
        }
        if file.message_type.len() != 1 {
            return Err(format!("it has {} top-level messages instead of one", file.message_type.len()));
        }
        let bytes = file.package().len() + longest_name(&file.message_type);
        if bytes > NAME_BYTES_MAX {
            return Err(format!("a full name has {bytes} bytes, the limit is {NAME_BYTES_MAX}"));
        }
        let mut pool = DescriptorPool::new();
        pool.add_file_descriptor_proto(file.clone()).map_err(|error| error.to_string())?;
        let required = |message: MessageDescriptor| {
            let fields: Vec<_> =
                message.fields().filter(|field| field.cardinality() == Cardinality::Required).collect();
            (!fields.is_empty()).then(|| (message.full_name().to_owned(), fields))
        };
        let top = pool.all_messages().find(|message| message.parent_message().is_none()).ok_or("it has no message")?;
        Ok(Self { top, required: pool.all_messages().filter_map(required).collect() })
    }

    pub(super) fn check(&self, encoding: Encoding, data: &[u8]) -> Result<(), String> {
        let message = if encoding == Encoding::Binary {
            DynamicMessage::decode(self.top.clone(), data).map_err(|error| error.to_string())?
        } else {
            let mut json = serde_json::Deserializer::from_slice(data);
            let message = DynamicMessage::deserialize(self.top.clone(), &mut json);
            message.and_then(|message| json.end().map(|()| message)).map_err(|error| error.to_string())?
        };
        if self.required.is_empty() { Ok(()) } else { self.check_required(&Value::Message(message)) }
    }

    fn check_required(&self, value: &Value) -> Result<(), String> {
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

fn longest_name(messages: &[DescriptorProto]) -> usize {
    messages.iter().map(|message| 1 + message.name().len() + longest_name(&message.nested_type)).max().unwrap_or(0)
}
