//! Estimates of the memory that each field of each request message takes when it is decoded.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};

/// The bytes that a string, a list or a number takes inside its message's struct.
const FIELD_BYTES: usize = 24;
/// The bytes that a map takes inside its message's struct, with a part of the tree node that its first entry allocates.
const MAP_BYTES: usize = 256;
const MAP_ENTRY_BYTES: usize = 96;
/// The bytes that a string in a list takes, with the overhead of its allocation.
const LISTED_STRING_BYTES: usize = 48;
const NUMBER_BYTES: usize = 8;
/// How deeply the fields of nested messages are added up. The generated types box a message that contains itself.
const INLINE_DEPTH: usize = 4;

/// The costs of the request messages of all services that the client listener serves.
pub(super) static SHAPES: LazyLock<Shapes> = LazyLock::new(|| {
    let mut shapes = Shapes { messages: vec![Vec::new()], ..Shapes::default() };
    for set in [quorate_proto::FILE_DESCRIPTOR_SET, quorate_pubsub::FILE_DESCRIPTOR_SET] {
        let pool = DescriptorPool::decode(set).expect("generated at build time");
        for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
            let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
            let is_stream = method.is_client_streaming();
            let is_call = !method.is_client_streaming() && !method.is_server_streaming();
            let method = Method { input: shapes.add(&method.input()), is_stream, is_call };
            shapes.methods.insert(path, method);
        }
    }
    shapes
});

#[derive(Default)]
pub(super) struct Shapes {
    /// The fields of each message type, indexed by field number. Entry 0 is empty and stands for an unknown type.
    messages: Vec<Vec<Field>>,
    indices: HashMap<String, usize>,
    methods: HashMap<String, Method>,
}

#[derive(Clone, Copy)]
pub(super) struct Method {
    /// The index of the method's request type in `Shapes::messages`.
    pub(super) input: usize,
    /// Whether the client sends many requests.
    pub(super) is_stream: bool,
    /// Whether the method has one request and one response.
    pub(super) is_call: bool,
}

/// The memory that decoding one occurrence of a protobuf field takes, in addition to its encoded bytes.
#[derive(Clone, Copy, Default)]
pub(super) struct Field {
    /// The fixed memory cost of each occurrence, in bytes.
    pub(super) bytes: usize,
    /// The extra memory per encoded byte of a length-delimited value. Decoding copies a string, and expands each packed
    /// number from as little as one byte to eight.
    pub(super) per_byte: usize,
    /// The index of the field's type in `Shapes::messages`, or `None` if that type is not a message.
    pub(super) message: Option<usize>,
}

impl Shapes {
    /// The method with this path. Health checks and reflection have no lists in their requests, and need no shape.
    pub(super) fn method(&self, path: &str) -> Method {
        let is_call = || !path.starts_with("/grpc.reflection.") && path != "/grpc.health.v1.Health/Watch";
        self.methods.get(path).copied().unwrap_or_else(|| Method { input: 0, is_stream: true, is_call: is_call() })
    }

    /// A field of a message. An unknown one is skipped by the decoder, and costs nothing.
    pub(super) fn field(&self, message: usize, number: u64) -> Field {
        let field = usize::try_from(number).ok().and_then(|number| self.messages[message].get(number));
        field.copied().unwrap_or_default()
    }

    fn add(&mut self, message: &MessageDescriptor) -> usize {
        if let Some(index) = self.indices.get(message.full_name()) {
            return *index;
        }
        let index = self.messages.len();
        self.indices.insert(message.full_name().to_owned(), index);
        let count = message.fields().map(|field| field.number() as usize + 1).max().unwrap_or_default();
        self.messages.push(vec![Field::default(); count]);
        for field in message.fields() {
            self.messages[index][field.number() as usize] = self.cost(&field);
        }
        index
    }

    fn cost(&mut self, field: &FieldDescriptor) -> Field {
        let listed = |bytes| if field.is_list() { bytes } else { 0 };
        match field.kind() {
            Kind::Message(inner) => {
                let bytes = if field.is_map() { MAP_ENTRY_BYTES } else { listed(inline_bytes(&inner, INLINE_DEPTH)) };
                Field { bytes, per_byte: 0, message: Some(self.add(&inner)) }
            }
            Kind::String => Field { bytes: listed(LISTED_STRING_BYTES), per_byte: 1, message: None },
            Kind::Bytes => Field { bytes: listed(LISTED_STRING_BYTES), per_byte: 0, message: None },
            _ => Field { bytes: listed(NUMBER_BYTES), per_byte: listed(NUMBER_BYTES), message: None },
        }
    }
}

/// The size of a message's struct.
fn inline_bytes(message: &MessageDescriptor, depth: usize) -> usize {
    let bytes = |field: FieldDescriptor| match field.kind() {
        _ if field.is_map() => MAP_BYTES,
        Kind::Message(inner) if !field.is_list() && depth > 0 => inline_bytes(&inner, depth - 1),
        _ => FIELD_BYTES,
    };
    message.fields().map(bytes).sum::<usize>().max(NUMBER_BYTES)
}
