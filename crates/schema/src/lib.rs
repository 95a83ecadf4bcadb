//! Validates messages against Avro, Protocol Buffers and JSON Schema, and compares revisions of a schema. Definitions
//! and messages come from clients, so all work is limited. Nothing here knows topics, or does any I/O.
//!
//! | module | what it does |
//! |---|---|
//! | `avro`, `protobuf`, `json` | compile, check and compare one language each |
//! | `compile_cost`, `wire` | limit the compilation of Protocol Buffers, and check their binary encoding |
//! | `decode` | turns binary messages into JSON |
//! | `registry` | skips the header of Kafka's schema registries |

mod avro;
#[cfg(test)]
mod compatibility_tests;
mod compile_cost;
#[cfg(test)]
mod corpus_tests;
mod decode;
mod json;
#[cfg(test)]
mod limit_tests;
#[cfg(test)]
mod mutation;
mod protobuf;
mod registry;
#[cfg(test)]
mod specification_tests;
mod wire;

pub use quorate_proto::v1::{SchemaCompatibility as Compatibility, SchemaEncoding as Encoding, SchemaType};

/// Google's limit for the size of a definition.
const DEFINITION_BYTES_MAX: usize = 300_000;

/// The most opening brackets in a definition. The parsers are recursive, and this many, all nested, fit
/// [`PARSER_STACK_BYTES`].
const BRACKETS_MAX: usize = 5_000;
const PARSER_STACK_BYTES: usize = 256 << 20;

/// Longest full name of a type. A namespace is copied into each of its types.
const NAME_BYTES_MAX: usize = 1_000;

/// Largest decoded size of a JSON message. Binary messages are validated without building them.
const JSON_DECODED_BYTES_MAX: usize = 128 << 20;

/// Memory that each decoded JSON value takes, and that an object or list takes in addition.
const JSON_VALUE_BYTES: usize = 128;
const JSON_BRACKET_BYTES: usize = 576;

/// Errors longer than this are shortened.
const ERROR_BYTES_MAX: usize = 1_000;

/// The most pairs of types or fields in the comparison of two revisions.
const COMPARISONS_MAX: usize = 1_000_000;

const PRUNING_ADVICE: &str = "; `quorate schema put --message NAME` prunes a descriptor set to one message";
const IMPORTS_ADVICE: &str = "; if its imports are large, write a descriptor set with `protoc --include_imports -o \
                              FILE.binpb`, which `quorate schema put --message NAME` prunes to one message";

const PARSER_PANICKED: &str = "it can't be parsed";

/// A schema's definition, with the imports and the message name that Protocol Buffers may add.
#[derive(Clone, Copy, Default)]
pub struct Source<'a> {
    /// The text of the definition.
    pub definition: &'a str,
    /// Only for Protocol Buffers: an encoded `FileDescriptorSet` with the imported files. If `definition` is empty, the
    /// set's file that declares `message_name`, or else its last file, is the definition.
    pub descriptor_set: &'a [u8],
    /// Only for Protocol Buffers: the name of the message type that is checked. If it is empty, that is the first type.
    pub message_name: &'a str,
    /// Only for JSON Schema: any text passes as `idn-email` and `idn-hostname`, as it did up to 0.5.0.
    pub ignores_idn_formats: bool,
}

impl Source<'_> {
    fn bytes(&self) -> usize {
        self.definition.len() + self.descriptor_set.len()
    }
}

/// A compiled schema.
pub struct Validator(Compiled);

enum Compiled {
    Avro(avro::Types),
    Protobuf(protobuf::Types),
    Json(Box<json::Schema>),
}

impl Validator {
    /// Compiles a definition. Blocks the calling thread. Rejects a definition that is too costly to compile.
    pub fn compile(kind: SchemaType, definition: &str) -> Result<Self, String> {
        Self::compile_source(kind, Source { definition, ..Source::default() })
    }

    /// Like [`Validator::compile`], for a definition with imports.
    pub fn compile_source(kind: SchemaType, source: Source<'_>) -> Result<Self, String> {
        let Source { definition, descriptor_set, message_name, ignores_idn_formats } = source;
        if source.bytes() > DEFINITION_BYTES_MAX {
            let advice = if definition.is_empty() {
                PRUNING_ADVICE
            } else if descriptor_set.is_empty() {
                ""
            } else {
                IMPORTS_ADVICE
            };
            return Err(format!("it has {} bytes, the limit is {DEFINITION_BYTES_MAX}{advice}", source.bytes()));
        }
        if kind != SchemaType::ProtocolBuffer && !(descriptor_set.is_empty() && message_name.is_empty()) {
            return Err("only Protocol Buffers have a descriptor set or a message name; leave them out".to_owned());
        }
        let brackets = definition.matches(['{', '[', '<']).count();
        if brackets > BRACKETS_MAX {
            return Err(format!("it has {brackets} opening brackets, the limit is {BRACKETS_MAX}"));
        }
        let definition = definition.trim_start_matches('\u{feff}');
        let compile = || match kind {
            SchemaType::Avro => avro::Types::compile(definition).map(Compiled::Avro),
            SchemaType::ProtocolBuffer => {
                protobuf::Types::compile(Source { definition, ..source }).map(Compiled::Protobuf)
            }
            SchemaType::JsonSchema => {
                json::Schema::compile(definition, ignores_idn_formats).map(Box::new).map(Compiled::Json)
            }
            SchemaType::Unspecified => Err("its type must be AVRO or PROTOCOL_BUFFER".to_owned()),
        };
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().stack_size(PARSER_STACK_BYTES).spawn_scoped(scope, compile);
            let compiled = thread.map_err(|error| error.to_string())?.join().map_err(|_| PARSER_PANICKED)?;
            compiled.map(Self).map_err(|error| shortened(&error))
        })
    }

    /// A rule of the specification that the definition breaks, although messages can be checked against it. Only new
    /// definitions are refused for it, because stored ones must stay usable.
    pub fn violation(&self) -> Option<String> {
        match &self.0 {
            Compiled::Avro(types) => types.violation.as_deref().map(shortened),
            Compiled::Json(schema) => schema.violation().as_deref().map(shortened),
            Compiled::Protobuf(_) => None,
        }
    }

    /// Why Google's Pub/Sub refuses this definition, if it does.
    pub fn beyond_basic_rules(&self) -> Option<String> {
        match &self.0 {
            Compiled::Protobuf(types) => types.beyond_basic_rules.as_deref().map(shortened),
            Compiled::Json(schema) => schema.has_lookaround().then(|| "a pattern has lookaround".to_owned()),
            Compiled::Avro(_) => None,
        }
    }

    /// Checks a message's data. The error describes the mismatch, or names the limit that the message exceeds.
    pub fn check(&self, encoding: Encoding, data: &[u8]) -> Result<(), String> {
        let result = match (&self.0, encoding) {
            (Compiled::Json(schema), _) => JsonSize::of(data).check().and_then(|_| schema.check(data)),
            (Compiled::Avro(types), Encoding::Binary) => types.check_binary(data),
            (Compiled::Protobuf(types), Encoding::Binary) => types.check_binary(data),
            (Compiled::Avro(types), _) => JsonSize::of(data).check().and_then(|_| types.check_json(data)),
            (Compiled::Protobuf(types), _) => {
                JsonSize::of(data).check().and_then(|values| types.check_json(data, values))
            }
        };
        result.map_err(|error| shortened(&error))
    }

    /// Checks that this revision fits an earlier one, in the directions of `mode`. The error names the field.
    pub fn check_compatible(&self, old: &Self, mode: Compatibility) -> Result<(), String> {
        let result = match (&self.0, &old.0) {
            (Compiled::Avro(new), Compiled::Avro(old)) => avro::compare(old, new, mode),
            (Compiled::Protobuf(new), Compiled::Protobuf(old)) => protobuf::compare(&old.top, &new.top, mode),
            (Compiled::Json(new), Compiled::Json(old)) => json::compare(old, new, mode),
            _ => Err("the revisions have different types".to_owned()),
        };
        result.map_err(|error| shortened(&error))
    }

    /// An estimate of the memory of this validator, which was compiled from `source`.
    pub fn compiled_bytes(&self, source: Source<'_>) -> usize {
        const BYTES_PER_BYTE: usize = 32;
        let others = match &self.0 {
            Compiled::Json(schema) => schema.pattern_bytes(),
            Compiled::Protobuf(types) => types.imported_bytes() * BYTES_PER_BYTE,
            Compiled::Avro(_) => 0,
        };
        source.bytes() * BYTES_PER_BYTE + others
    }

    /// An estimate of the most memory that [`check`](Self::check) takes for this data, for a caller's memory budget.
    pub fn memory_bytes(encoding: Encoding, data: &[u8]) -> usize {
        match encoding {
            // Each submessage that is tracked for its required fields takes up to 1,500 bytes of memory, and at least 2
            // bytes of data.
            Encoding::Binary => (data.len() * 750).min(wire::TRACKED_BYTES_MAX + data.len() * 4),
            _ => JsonSize::of(data).decoded_bytes().min(JSON_DECODED_BYTES_MAX),
        }
    }
}

/// Parses an Avro or JSON Schema definition.
fn parse_definition(definition: &str) -> Result<serde_json::Value, String> {
    serde_json::from_str(definition).map_err(|error| {
        let line = definition.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
        match line.get(error.column().saturating_sub(1)..).and_then(|rest| rest.get(..2)) {
            Some("//" | "/*") => format!("{error}; JSON has no comments, but `quorate schema put` removes them"),
            _ => error.to_string(),
        }
    })
}

/// Counts of a JSON message, taken in one pass without parsing it.
struct JsonSize {
    bytes: usize,
    brackets: usize,
    /// An upper limit of the message's values: one more than the opening brackets and commas.
    values: usize,
}

impl JsonSize {
    fn of(data: &[u8]) -> Self {
        let mut brackets = 0;
        let mut commas = 0;
        let mut in_string = false;
        let mut bytes = data.iter();
        while let Some(byte) = bytes.next() {
            match (byte, in_string) {
                (b'"', _) => in_string = !in_string,
                (b'\\', true) => _ = bytes.next(),
                (b'{' | b'[', false) => brackets += 1,
                (b',', false) => commas += 1,
                _ => {}
            }
        }
        Self { bytes: data.len(), brackets, values: 1 + brackets + commas }
    }

    fn decoded_bytes(&self) -> usize {
        self.bytes + self.brackets * JSON_BRACKET_BYTES + self.values * JSON_VALUE_BYTES
    }

    /// Returns the number of values, unless the decoded message would be too large.
    fn check(&self) -> Result<usize, String> {
        let Self { brackets, values, .. } = self;
        let decoded = self.decoded_bytes();
        if decoded <= JSON_DECODED_BYTES_MAX {
            return Ok(*values);
        }
        Err(format!(
            "with {values} values and {brackets} opening brackets, its decoded size is {decoded} bytes, the limit is \
             {JSON_DECODED_BYTES_MAX}"
        ))
    }
}

/// Counts the steps of some work, up to a limit.
struct Steps {
    taken: usize,
    limit: usize,
}

impl Steps {
    fn up_to(limit: usize) -> Self {
        Self { taken: 0, limit }
    }

    fn take(&mut self, steps: usize) -> Result<(), String> {
        self.taken = self.taken.saturating_add(steps);
        if self.taken > self.limit {
            return Err(format!("checking it takes more than {} steps, the limit", self.limit));
        }
        Ok(())
    }
}

/// Orders two revisions as the one that writes and the one that reads. `None` if each must read the other.
fn writer_and_reader<T>(mode: Compatibility, old: T, new: T) -> Option<(T, T)> {
    match mode {
        Compatibility::Backward => Some((old, new)),
        Compatibility::Forward => Some((new, old)),
        Compatibility::Full | Compatibility::Unspecified => None,
    }
}

/// Prefixes an error with the field that it occurred in.
fn in_field(field: &str, error: &str) -> String {
    shortened(&format!("{field}: {error}"))
}

/// Cuts the middle out of a long error. Errors quote names and values, whose length the client controls.
fn shortened(error: &str) -> String {
    if error.len() <= ERROR_BYTES_MAX {
        return error.to_owned();
    }
    let head = ERROR_BYTES_MAX / 2;
    let tail = error.len() - ERROR_BYTES_MAX / 2;
    format!("{}…{}", &error[..error.floor_char_boundary(head)], &error[error.ceil_char_boundary(tail)..])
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
    fn deep_nesting_and_huge_counts_are_rejected() {
        let list = Validator::compile(SchemaType::Avro, LIST).unwrap();
        assert!(list.check(Encoding::Binary, &b"\x00\x00\x02".repeat(1 << 20)).unwrap_err().contains("nested"));
        let nulls = Validator::compile(SchemaType::Avro, r#"{"type":"array","items":"null"}"#).unwrap();
        assert!(nulls.check(Encoding::Binary, b"\xfe\xff\xff\xff\xff\xff\xff\x7f\x00").is_err());
        assert!(nulls.check(Encoding::Json, &b"[],".repeat(300_000)).is_err_and(|why| why.contains("brackets")));
        assert!(Validator::compile(SchemaType::Avro, &LIST.replace("shop", &"x".repeat(NAME_BYTES_MAX))).is_err());
        let deep = "message A{".repeat(BRACKETS_MAX);
        for text in [deep.as_str(), "import \"other.proto\"; message A { B b = 1; }", ""] {
            assert!(Validator::compile(SchemaType::ProtocolBuffer, text).is_err());
        }
    }
}
