//! The header that the serializers of Kafka's schema registries put before a value.

use crate::SchemaType;

/// Skips a zero byte and a schema id of four bytes, and for Protocol Buffers the index of the message. The id belongs
/// to the registry, and isn't checked.
pub fn without_registry_header(kind: SchemaType, data: &[u8]) -> Result<&[u8], String> {
    let [0, _, _, _, _, rest @ ..] = data else {
        return Err("it lacks the header of a schema registry: a zero byte and a schema id".to_owned());
    };
    match (kind, rest) {
        // The path of the first message, in its short form or as a list of one index.
        (SchemaType::ProtocolBuffer, [0, rest @ ..] | [2, 0, rest @ ..]) => Ok(rest),
        (SchemaType::ProtocolBuffer, _) => {
            Err("its registry header doesn't name the schema's first message".to_owned())
        }
        _ => Ok(rest),
    }
}
