//! Turns binary messages into JSON, with limited size and depth.

use std::io::{self, Write};

use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::ser::Formatter;

use super::{Compiled, Validator, shortened};
use crate::Encoding;

/// Largest message that is decoded. A message of Protocol Buffers is built in memory, which takes hundreds of bytes
/// for an empty submessage.
const DATA_BYTES_MAX: usize = 256 << 10;

/// Deepest nesting of JSON objects. The decoder's own limit begins again inside each `google.protobuf.Any`.
const DEPTH_MAX: usize = 100;

impl Validator {
    /// Decodes a binary message into JSON. Deducts what it writes from `bytes_left`, also if it fails.
    pub fn to_json(&self, data: &[u8], bytes_left: &mut usize) -> Result<String, String> {
        if data.len() > DATA_BYTES_MAX {
            return Err(format!("it has {} bytes, the limit for decoding is {DATA_BYTES_MAX}", data.len()));
        }
        self.check(Encoding::Binary, data)?;
        let mut out = LimitedOutput { json: Vec::new(), bytes_left };
        let written = match &self.0 {
            Compiled::Avro(types) => types.write_json(data, &mut out),
            Compiled::Protobuf(types) => write_protobuf(&types.top, data, &mut out),
            Compiled::Json(_) => out.write_all(data),
        };
        written.map_err(|error| shortened(&error.to_string()))?;
        String::from_utf8(out.json).map_err(|error| error.to_string())
    }
}

fn write_protobuf(top: &MessageDescriptor, data: &[u8], out: &mut impl Write) -> io::Result<()> {
    let message = DynamicMessage::decode(top.clone(), data).map_err(io::Error::other)?;
    let options = SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false);
    let mut serializer = serde_json::Serializer::with_formatter(out, LimitedDepth(0));
    Ok(message.serialize_with_options(&mut serializer, &options)?)
}

struct LimitedOutput<'a> {
    json: Vec<u8>,
    bytes_left: &'a mut usize,
}

impl Write for LimitedOutput<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let left = self.bytes_left.checked_sub(bytes.len());
        *self.bytes_left = left.ok_or_else(|| io::Error::other("its JSON would make the response too large"))?;
        self.json.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes compact JSON, and counts the open objects.
struct LimitedDepth(usize);

impl Formatter for LimitedDepth {
    fn begin_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0 += 1;
        if self.0 > DEPTH_MAX {
            return Err(io::Error::other(format!("messages are nested more than {DEPTH_MAX} deep")));
        }
        writer.write_all(b"{")
    }

    fn end_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0 -= 1;
        writer.write_all(b"}")
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use prost::Message as _;

    use super::*;
    use crate::SchemaType;

    fn json(kind: SchemaType, definition: &str, data: &[u8]) -> Result<String, String> {
        Validator::compile(kind, definition).unwrap().to_json(data, &mut 100_000)
    }

    #[test]
    fn binary_avro_is_decoded_to_its_json_encoding() {
        let schema = r#"{"type":"record","name":"Order","fields":[
            {"name":"id","type":"long"},
            {"name":"size","type":{"type":"enum","name":"Size","symbols":["SMALL","LARGE"]}},
            {"name":"note","type":["null","string"]},
            {"name":"prices","type":{"type":"map","values":"float"}},
            {"name":"flags","type":{"type":"array","items":"boolean"}},
            {"name":"hash","type":"bytes"}]}"#;
        let id = b"\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01";
        let prices =
            [&b"\x04\x02a"[..], &0.1_f32.to_le_bytes(), b"\x02b", &f32::INFINITY.to_le_bytes(), b"\x00"].concat();
        let data = [&id[..], b"\x00\x02\x02\"", &prices, b"\x02\x01\x01\x02\x00\x00", b"\x02\xff"].concat();
        let decoded = json(SchemaType::Avro, schema, &data).unwrap();
        let expected = concat!(
            r#"{"id":9223372036854775807,"size":"SMALL","note":{"string":"\""},"#,
            r#""prices":{"a":0.1,"b":"Infinity"},"flags":[true,false],"hash":"ÿ"}"#
        );
        assert_eq!(decoded, expected);
        let validator = Validator::compile(SchemaType::Avro, schema).unwrap();
        assert_eq!(validator.check(Encoding::Json, decoded.as_bytes()), Ok(()));
        assert!((0..data.len()).all(|end| validator.to_json(&data[..end], &mut 1_000).is_err()));
    }

    #[test]
    fn protobuf_keeps_its_field_names_and_long_numbers() {
        let schema = "syntax = \"proto3\"; message Order { uint64 order_id = 1; repeated string tags = 2; }";
        let data = b"\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x12\x01a";
        let decoded = json(SchemaType::ProtocolBuffer, schema, data);
        assert_eq!(decoded.as_deref(), Ok(r#"{"order_id":18446744073709551615,"tags":["a"]}"#));
    }

    #[test]
    fn decoding_to_json_is_limited_in_size_and_depth() {
        let record =
            format!(r#"{{"type":"record","name":"A","fields":[{{"name":"{}","type":"null"}}]}}"#, "x".repeat(999));
        let list = format!(r#"{{"type":"array","items":{record}}}"#);
        assert!(json(SchemaType::Avro, &list, b"\xd0\x0f\x00").unwrap_err().contains("too large"));
        assert!(json(SchemaType::Avro, &list, &vec![0; DATA_BYTES_MAX + 1]).unwrap_err().contains("limit"));

        let schema =
            "syntax = \"proto3\"; import \"google/protobuf/any.proto\"; message A { google.protobuf.Any a = 1; }";
        let mut any = prost_types::Any::default();
        for _ in 0..2_000 {
            any = prost_types::Any {
                type_url: "type.googleapis.com/google.protobuf.Any".into(),
                value: any.encode_to_vec(),
            };
        }
        let data = [&b"\x0a"[..], &any.encode_length_delimited_to_vec()].concat();
        assert!(json(SchemaType::ProtocolBuffer, schema, &data).unwrap_err().contains("nested"));
    }
}
