#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use prost_reflect::DynamicMessage;

use super::*;

const PROTO: &str = r#"syntax = "proto2"; package shop; // {
message M {
  optional string text = 1 [default = "}"]; repeated sint32 numbers = 2; optional M one = 3; repeated Part list = 4;
  map<string, Part> parts = 5; oneof choice { Part part = 6; fixed32 code = 7; } /* { */
  optional group Legacy = 8 { optional double ratio = 1; } optional Part merged = 9; optional Kind kind = 10;
  message Part { required int32 a = 1; required bytes b = 2; } enum Kind { A = 0; B = 1; reserved 5 to 9; }
  reserved 12, 14; extensions 15, 20 to 30; extend M { optional Part extra = 15; }
}"#;

const AVRO: &str = r#"{"type":"record","name":"a.R","fields":[{"name":"n","type":["null","R","int"]},
    {"name":"m","type":{"type":"map","values":{"type":"enum","name":"E","symbols":["X"]}}},
    {"name":"f","type":{"type":"array","items":{"type":"fixed","name":"F","size":1}}}]}"#;

fn protobuf(definition: &str) -> Result<Validator, String> {
    Validator::compile(SchemaType::ProtocolBuffer, definition)
}

fn numbered(count: usize, item: impl Fn(usize) -> String) -> String {
    (1..=count).map(item).collect()
}

fn delimited(number: u8, body: &[u8]) -> Vec<u8> {
    let mut field = vec![(number << 3) | 2];
    prost::encoding::encode_varint(body.len() as u64, &mut field);
    [&field, body].concat()
}

#[test]
fn costly_protobuf_definitions_are_rejected_with_the_limit() {
    let fields = |count| numbered(count, |n| format!("optional M f{n}={n};"));
    let ranges = |count| numbered(count, |n| format!("{},", 20_000 + n));
    let values = numbered(6_000, |n| format!("V{n}={n};"));
    let defaults = numbered(4_000, |n| format!("optional E f{n}={n}[default=V6000];"));
    for definition in [
        format!("message M {{ {} reserved {}9999; }}", fields(5_000), ranges(5_000)),
        format!("message M {{ {} reserved {}9999; }}", fields(500), "1 to 500,".repeat(500)),
        format!("message M {{ extensions {}1 [{}a=1]; }}", ranges(500), "a=1,".repeat(500)),
        format!("message M {{ enum E {{ {values} }} {defaults} }}"),
        format!("package {}a; message M {{ {} }}", "a.".repeat(450), fields(500)),
    ] {
        let error = protobuf(&definition).err().unwrap();
        assert!(error.contains("the limit is 20000000"), "{error}");
    }
    // The parser itself accepts 31 nested messages. The limit of 64 also covers the braces of options.
    let nested = |depth| protobuf(&format!("{}{}", "message M {".repeat(depth), "}".repeat(depth))).err();
    assert_eq!((nested(31), nested(65).as_deref()), (None, Some("it is nested more than 64 deep, the limit")));
    let long = format!("message M {{}} extend {}M {{}}", "a . ".repeat(600));
    assert!(protobuf(&long).err().unwrap().contains("the limit is 1000"));
}

#[test]
fn a_large_ordinary_protobuf_definition_compiles() {
    let fields = numbered(40, |n| format!("string field_{n} = {n} [deprecated = true];\n"));
    let parts = numbered(100, |n| format!("message Part{n} {{ {fields} reserved 60, 70 to 80; }} Part{n} p{n} = {n};"));
    assert_eq!(protobuf(&format!("syntax = 'proto3'; package com.example.v1; message M {{ {parts} }}")).err(), None);
}

#[test]
fn definitions_that_the_decoder_would_misread_are_rejected() {
    for definition in [
        "package google.protobuf; message FieldMask { repeated string paths = 1; }",
        "message M { message E { option map_entry = true; } repeated E e = 1; }",
        "message M { option map_entry = true; optional int32 key = 1; repeated M value = 2; }",
    ] {
        assert!(protobuf(definition).is_err(), "{definition}");
    }
}

#[test]
fn binary_protobuf_is_limited_in_depth_and_tracked_submessages() {
    let validator = protobuf("message M { optional M a = 1; optional M b = 2; message R { required M m = 1; } }");
    let check = |data: &[u8]| validator.as_ref().unwrap().check(Encoding::Binary, data);
    let chain = |depth| (0..depth).fold(Vec::new(), |inner, _| delimited(1, &inner));
    assert_eq!(check(&chain(100)), Ok(()));
    assert!(check(&chain(101)).unwrap_err().ends_with("nested more than 100 deep"));
    let tree = |depth| (0..depth).fold(Vec::new(), |inner, _| [delimited(1, &inner), delimited(2, &inner)].concat());
    assert_eq!(check(&tree(13)), Ok(()));
    assert!(check(&tree(14)).unwrap_err().contains("more than 20000 submessages"));
    // List items are dropped after their check, so any number of them is accepted.
    let items = delimited(4, b"\x08\x01\x12\x00").repeat(50_000);
    assert_eq!(protobuf(PROTO).unwrap().check(Encoding::Binary, &items), Ok(()));
}

#[test]
fn json_is_limited_by_decoded_size_and_work() {
    let numbers = |count| format!("[{}0]", "0,".repeat(count));
    let avro = Validator::compile(SchemaType::Avro, r#"{"type":"array","items":["int","string"]}"#).unwrap();
    assert!(avro.check(Encoding::Json, numbers(1_100_000).as_bytes()).unwrap_err().contains("limit is 134217728"));
    let text = format!(r#"[{{"string":"\"{}"}}]"#, "{[,".repeat(400_000));
    assert_eq!(avro.check(Encoding::Json, text.as_bytes()), Ok(()), "punctuation in strings isn't counted");

    let members = numbered(2_000, |n| format!("int32 f{n}={n};"));
    let wide = protobuf(&format!("message M {{ oneof o {{ {members} }} repeated M list = 3000; }}")).unwrap();
    let list = |count| format!(r#"{{"list":[{}{{}}]}}"#, r#"{"f1":1},"#.repeat(count));
    assert_eq!(wide.check(Encoding::Json, list(10).as_bytes()), Ok(()));
    assert!(wide.check(Encoding::Json, list(30_000).as_bytes()).unwrap_err().contains("limit is 50000000"));
}

#[test]
fn avro_validation_limits_zero_length_items_and_error_length() {
    let nulls = Validator::compile(SchemaType::Avro, r#"{"type":"array","items":"null"}"#).unwrap();
    let mut data = Vec::new();
    prost::encoding::encode_varint(2 * 40_000_000, &mut data);
    data.resize(4 << 20, 0);
    assert!(nulls.check(Encoding::Binary, &data).unwrap_err().contains("more than 32000000 values"));

    let endless = format!(r#"{{"type":"record","name":"R","fields":[{{"name":"{}","type":"R"}}]}}"#, "f".repeat(9_000));
    let error = Validator::compile(SchemaType::Avro, &endless).unwrap().check(Encoding::Binary, b"").unwrap_err();
    assert!(error.len() < 2_000 && error.ends_with("nested more than 128 deep"), "{}", error.len());
}

#[test]
fn binary_validation_agrees_with_decoding_the_message() {
    let types = protobuf::Types::compile(Source { definition: PROTO, ..Source::default() }).unwrap();
    let valid: [&[u8]; 5] = [
        b"\x0a\x02\xc3\xa9\x10\x03\x12\x02\x01\x02\x1a\x04\x1a\x02\x50\x01\x22\x04\x08\x01\x12\x00",
        b"\x2a\x09\x0a\x01k\x12\x04\x08\x01\x12\x00\x43\x09\0\0\0\0\0\0\0\0\x44",
        // A oneof member replaces an incomplete one.
        b"\x32\x02\x08\x01\x3d\0\0\0\0",
        // Two occurrences of a submessage have one required field each.
        b"\x4a\x02\x08\x01\x50\x07\x4a\x02\x12\x00",
        // An incomplete extension, and an unknown group.
        b"\x7a\x00\x5b\x08\x01\x5b\x5c\x5c",
    ];
    assert!(valid.iter().all(|data| types.check_binary(data).is_ok()));
    proptest!(mutation::config(10_000), |(data in mutation::bytes(&valid))| {
        let decoded = DynamicMessage::decode(types.top.clone(), data.as_slice()).map_err(|error| error.to_string());
        let expected = decoded.and_then(|message| types.check_required(&prost_reflect::Value::Message(message)));
        let result = types.check_binary(&data);
        // The two checks may differ in one case: decoding accepts an incomplete map value if a later entry with the
        // same key replaces it, and the binary check doesn't.
        let may_repeat_key = data.iter().filter(|byte| **byte >> 3 == 5).count() > 1;
        let is_stricter = may_repeat_key && result.as_ref().is_err_and(|error| error.ends_with("is required"));
        prop_assert!(result.is_ok() == expected.is_ok() || is_stricter, "{result:?}, expected {expected:?}");
    });
}

#[test]
fn mutated_definitions_and_messages_never_panic() {
    let messages: [&[u8]; 4] = [
        br#"{"text":"a","numbers":[1],"parts":{"k":{"a":1,"b":"AA=="}},"code":7,"kind":"B","[shop.M.extra]":{}}"#,
        br#"{"n":{"int":1},"m":{"k":"X"},"f":["a"]}"#,
        b"\x04\x02\x02\x02k\x00\x00\x01\x02a\x00",
        b"\x2a\x09\x0a\x01k\x12\x04\x08\x01\x12\x00",
    ];
    proptest!(mutation::config(1_500), |(text in mutation::text(&[PROTO, AVRO]), data in mutation::bytes(&messages))| {
        let kind = if text.contains("fields") { SchemaType::Avro } else { SchemaType::ProtocolBuffer };
        match Validator::compile(kind, &text) {
            Ok(validator) => {
                for encoding in [Encoding::Binary, Encoding::Json] {
                    prop_assert!(validator.check(encoding, &data).err().is_none_or(|error| !error.is_empty()));
                }
            }
            Err(error) => prop_assert_ne!(error, PARSER_PANICKED),
        }
    });
}
