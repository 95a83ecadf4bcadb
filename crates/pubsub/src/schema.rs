//! Validates messages against Avro and Protocol Buffers schemas.

mod avro;
mod protobuf;

use crate::google::{Encoding, SchemaType};

/// Google's limit for a definition.
const DEFINITION_BYTES_MAX: usize = 300_000;

/// The parsers are recursive. This many opening brackets, all nested, fit [`PARSER_STACK_BYTES`].
const BRACKETS_MAX: usize = 5_000;
const PARSER_STACK_BYTES: usize = 256 << 20;

/// Longest full name of a type. A namespace is copied into each of its types.
const NAME_BYTES_MAX: usize = 1_000;

/// Most objects and lists in a JSON message. Parsed, each takes up to 700 bytes.
const JSON_BRACKETS_MAX: usize = 200_000;

/// A compiled schema.
pub struct Validator(Compiled);

enum Compiled {
    Avro(avro::Types),
    Protobuf(protobuf::Types),
}

impl Validator {
    /// Compiles a definition, and blocks meanwhile.
    pub fn compile(kind: SchemaType, definition: &str) -> Result<Self, String> {
        if definition.len() > DEFINITION_BYTES_MAX {
            return Err(format!("it has {} bytes, the limit is {DEFINITION_BYTES_MAX}", definition.len()));
        }
        let brackets = definition.matches(['{', '[', '<']).count();
        if brackets > BRACKETS_MAX {
            return Err(format!("it has {brackets} opening brackets, the limit is {BRACKETS_MAX}"));
        }
        let definition = definition.trim_start_matches('\u{feff}');
        let compile = || match kind {
            SchemaType::Avro => avro::Types::compile(definition).map(Compiled::Avro),
            SchemaType::ProtocolBuffer => protobuf::Types::compile(definition).map(Compiled::Protobuf),
            SchemaType::TypeUnspecified => Err("its type must be AVRO or PROTOCOL_BUFFER".to_owned()),
        };
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().stack_size(PARSER_STACK_BYTES).spawn_scoped(scope, compile);
            thread.map_err(|error| error.to_string())?.join().map_err(|_| "it can't be parsed")?.map(Self)
        })
    }

    /// Checks a message's data. The error says what doesn't match.
    pub fn check(&self, encoding: Encoding, data: &[u8]) -> Result<(), String> {
        if encoding != Encoding::Binary
            && data.iter().filter(|byte| b"{[".contains(byte)).nth(JSON_BRACKETS_MAX).is_some()
        {
            return Err(format!("it has more than {JSON_BRACKETS_MAX} opening brackets"));
        }
        match (&self.0, encoding) {
            (Compiled::Avro(types), Encoding::Binary) => types.check_binary(data),
            (Compiled::Avro(types), _) => types.check_json(data),
            (Compiled::Protobuf(types), _) => types.check(encoding, data),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const LIST: &str = r#"{"type":"record","name":"Item","namespace":"shop","fields":[
        {"name":"at","type":{"type":"long","logicalType":"timestamp-millis"}},
        {"name":"tags","type":{"type":"array","items":"string"}},
        {"name":"next","type":["null","Item"]}]}"#;

    #[test]
    fn avro_is_checked_in_both_encodings() {
        let list = Validator::compile(SchemaType::Avro, LIST).unwrap();
        let binary = b"\x02\x02\x02a\x00\x02\x04\x00\x00";
        assert_eq!(list.check(Encoding::Binary, binary), Ok(()));
        assert!((0..binary.len()).all(|end| list.check(Encoding::Binary, &binary[..end]).is_err()));
        assert!(list.check(Encoding::Binary, &[&binary[..], b"x"].concat()).is_err());
        let json = r#"{"at":1,"tags":["a"],"next":{"shop.Item":{"at":2,"tags":[],"next":null}}}"#;
        assert_eq!(list.check(Encoding::Json, json.as_bytes()), Ok(()));
        let wrong = list.check(Encoding::Json, json.replace('2', "\"2\"").as_bytes());
        assert_eq!(wrong, Err("next: at: expected long".to_owned()));
    }

    #[test]
    fn protobuf_is_checked_in_both_encodings() {
        let text = "\u{feff}syntax = \"proto2\";\r\nmessage Order { required string id = 1; }";
        let order = Validator::compile(SchemaType::ProtocolBuffer, text).unwrap();
        assert_eq!(order.check(Encoding::Binary, b"\x0a\x01a"), Ok(()));
        assert_eq!(order.check(Encoding::Json, br#"{"id":"a"}"#), Ok(()));
        assert_eq!(order.check(Encoding::Binary, b""), Err("Order.id is required".to_owned()));
        for wrong in [r#"{"id":1}"#, r#"{"id":"a","x":1}"#, r#"{"id":"a"} x"#] {
            assert!(order.check(Encoding::Json, wrong.as_bytes()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn extreme_input_is_refused_without_exhausting_stack_or_time() {
        let list = Validator::compile(SchemaType::Avro, LIST).unwrap();
        assert!(list.check(Encoding::Binary, &b"\x00\x00\x02".repeat(1 << 20)).unwrap_err().contains("nested"));
        let nulls = Validator::compile(SchemaType::Avro, r#"{"type":"array","items":"null"}"#).unwrap();
        assert!(nulls.check(Encoding::Binary, b"\xfe\xff\xff\xff\xff\xff\xff\x7f\x00").is_err());
        assert!(nulls.check(Encoding::Json, &b"[],".repeat(300_000)).is_err_and(|why| why.contains("brackets")));
        assert!(Validator::compile(SchemaType::Avro, &LIST.replace("shop", &"x".repeat(NAME_BYTES_MAX))).is_err());
        let deep = "message A{".repeat(BRACKETS_MAX);
        for text in [deep.as_str(), "import \"other.proto\"; message A {}", ""] {
            assert!(Validator::compile(SchemaType::ProtocolBuffer, text).is_err());
        }
    }
}
