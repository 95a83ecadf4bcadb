//! The header that the serializers of Kafka's schema registries put before a value.

use prost::encoding::decode_varint;
use prost_reflect::MessageDescriptor;

use crate::{Compiled, Validator};

impl Validator {
    /// Skips a zero byte and a schema id of four bytes, and for Protocol Buffers the index of the message. The id
    /// belongs to the registry, and isn't checked.
    pub fn without_registry_header<'a>(&self, data: &'a [u8]) -> Result<&'a [u8], String> {
        let [0, _, _, _, _, rest @ ..] = data else {
            return Err("it lacks the header of a schema registry: a zero byte and a schema id".to_owned());
        };
        let Compiled::Protobuf(types) = &self.0 else { return Ok(rest) };
        let indexes = indexes(&types.top);
        after_indexes(rest, &indexes).ok_or_else(|| match indexes[..] {
            [0] => "its registry header doesn't name the schema's first message".to_owned(),
            _ => format!("its registry header doesn't name the message {}", types.top.full_name()),
        })
    }
}

/// The path of indexes that locates a message type: that of its top-level message in the file, then that of each nested
/// message.
fn indexes(message: &MessageDescriptor) -> Vec<u64> {
    message.path().iter().skip(1).step_by(2).map(|index| index.unsigned_abs().into()).collect()
}

/// Returns the data after the header's message indexes, if those equal `indexes`. The header has the number of indexes
/// and then each index, as zigzag varints. For the first message, a single zero byte is enough.
fn after_indexes<'a>(mut data: &'a [u8], indexes: &[u64]) -> Option<&'a [u8]> {
    if let ([0], [0, rest @ ..]) = (indexes, data) {
        return Some(rest);
    }
    let mut expected = [indexes.len() as u64].into_iter().chain(indexes.iter().copied());
    expected.all(|number| decode_varint(&mut data).is_ok_and(|read| read == number * 2)).then_some(data)
}
