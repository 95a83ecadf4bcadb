//! Cases from the specifications of Avro and Protocol Buffers. `test_avro.py` compares with Avro's libraries.

#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use super::*;

fn avro(schema: &Value) -> Validator {
    Validator::compile(SchemaType::Avro, &schema.to_string()).unwrap()
}

fn record(name: &str, fields: &Value) -> Value {
    json!({"type": "record", "name": name, "fields": fields})
}

#[test]
fn an_avro_type_may_have_the_name_of_a_complex_type() {
    for name in ["record", "enum", "fixed", "array", "map", "union"] {
        let fields = json!([
            {"name": "r", "type": record("R", &json!([]))},
            {"name": "e", "type": {"type": "enum", "name": "E", "symbols": ["X"]}},
            {"name": "f", "type": {"type": "fixed", "name": "F", "size": 1}},
            {"name": "a", "type": {"type": "array", "items": name}},
            {"name": "m", "type": {"type": "map", "values": "int"}},
            {"name": "u", "type": ["null", "int"]},
        ]);
        let validator = avro(&record(name, &fields));
        let message = |list: Value| json!({"r": {}, "e": "X", "f": "x", "a": list, "m": {"k": 1}, "u": null});
        let check = |list| validator.check(Encoding::Json, message(list).to_string().as_bytes());
        assert_eq!((validator.violation(), check(json!([message(json!([]))]))), (None, Ok(())), "{name}");
        assert_eq!(check(json!([1])), Err(format!("a: expected {name}")));
    }
}

#[test]
fn stored_avro_schemas_that_break_a_rule_still_compile() {
    let field = |field: Value| record("R", &json!([field]));
    let part = record("P", &json!([{"name": "a", "type": "int"}, {"name": "b", "type": "int", "default": 1}]));
    for (schema, expected) in [
        (field(json!({"name": "f", "type": ["null", "int"], "default": 1, "order": "ignore", "aliases": ["-"]})), None),
        (field(json!({"name": "f", "type": part, "default": {"a": 1}})), None),
        (
            field(json!({"name": "f", "type": part, "default": {"b": 1}})),
            Some(r#"f: the default {"b":1} isn't a valid P"#),
        ),
        (field(json!({"name": "f", "type": "int", "default": null})), Some("f: the default null isn't a valid int")),
        (field(json!({"name": "a.b", "type": "int"})), Some(r#""a.b" isn't a valid name"#)),
        (field(json!({"name": "f", "type": "int", "aliases": 1})), Some("f: aliases is 1, expected a list of strings")),
        (record("a.int", &json!([])), Some("a.int has the name of a primitive type")),
        (json!({"type": "fixed", "name": "F", "namespace": "a-b", "size": 1}), Some(r#""a-b.F" isn't a valid name"#)),
        (json!({"type": "enum", "name": "E", "symbols": [], "default": 1}), Some("the default 1 isn't a symbol of E")),
    ] {
        assert_eq!(avro(&schema).violation().as_deref(), expected, "{schema}");
    }
}

#[test]
fn checking_avro_defaults_is_limited() {
    let inner = record("B", &json!([{"name": "f", "type": ["A", "B"]}]));
    let default = (0..60).fold(json!(1), |inner, _| json!({"f": inner}));
    let schema = record("A", &json!([{"name": "f", "type": ["A", inner], "default": default}]));
    assert!(avro(&schema).violation().unwrap().contains("more than 1000000 steps"));
}

#[test]
fn an_avro_block_must_have_its_declared_size() {
    let numbers = avro(&json!({"type": "array", "items": "int"}));
    assert_eq!(numbers.check(Encoding::Binary, b"\x03\x04\x02\x02\x02\x02\x00"), Ok(()));
    let wrong = numbers.check(Encoding::Binary, b"\x03\x02\x02\x02\x00");
    assert_eq!(wrong.unwrap_err(), "a block declares 1 bytes, but its items have 2");
}

fn importing(files: &[&str], fields: &str) -> Result<Validator, String> {
    let imports = files.iter().map(|file| format!("import 'google/protobuf/{file}.proto';")).collect::<Vec<_>>();
    let text = format!("syntax = 'proto3'; {} message Order {{ {fields} }}", imports.concat());
    Validator::compile(SchemaType::ProtocolBuffer, &text.replace('$', "google.protobuf."))
}

#[test]
fn protobuf_schemas_may_import_the_well_known_types() {
    for (file, kind, valid, invalid) in [
        ("timestamp", "Timestamp", json!("2030-01-02T03:04:05Z"), json!("monday")),
        ("duration", "Duration", json!("1.5s"), json!(1)),
        ("wrappers", "Int32Value", json!(1), json!("x")),
        ("field_mask", "FieldMask", json!("a.b,c"), json!([])),
        ("struct", "Struct", json!({"a": [1, null]}), json!(1)),
        ("empty", "Empty", json!({}), json!({"a": 1})),
        ("any", "Any", json!({"@type": "type.googleapis.com/Order"}), json!({"@type": "type.googleapis.com/Other"})),
        ("api", "Api", json!({"sourceContext": {"fileName": "a"}}), json!({"name": 1})),
        ("type", "Type", json!({"name": "a"}), json!({"name": 1})),
        ("source_context", "SourceContext", json!({}), json!(1)),
    ] {
        let order = importing(&[file], &format!("${kind} f = 1;")).unwrap();
        let check = |value| order.check(Encoding::Json, json!({"f": value}).to_string().as_bytes());
        assert_eq!((check(valid), check(invalid).is_err()), (Ok(()), true), "{kind}");
    }
    let order = importing(&["timestamp"], "$Timestamp at = 1;").unwrap();
    assert_eq!(order.check(Encoding::Binary, b"\x0a\x02\x08\x01"), Ok(()));
    assert!(order.check(Encoding::Binary, b"\x0a\x02\x0a\x00").unwrap_err().starts_with("at: seconds: "));
    assert!(importing(&["duration"], "$Timestamp at = 1;").is_err());
    assert!(importing(&["descriptor"], "").unwrap().beyond_basic_rules().unwrap().contains("with a NAME of"));
}

#[test]
fn json_with_well_known_types_is_limited() {
    let order = importing(&["any", "field_mask", "struct"], "$Any a = 1; $FieldMask m = 2; $Value v = 3;").unwrap();
    let check = |text: String| order.check(Encoding::Json, text.as_bytes());
    for text in [
        format!(r#"{{"m":"{}"}}"#, "a,".repeat(100_000)),
        format!(r#"{{"m":"{}"}}"#, concat!("a\\", "u002C").repeat(100_000)),
        format!(r#"{{"v":[{}0]}}"#, "0,".repeat(100_000)),
    ] {
        assert!(check(text).unwrap_err().ends_with("is 100000"));
    }
    // The deepest nesting that the JSON parser accepts fits the stack.
    let nested = r#"{"@type":"type.googleapis.com/Order","a":"#.repeat(126);
    assert_eq!(check(format!(r#"{{"a":{nested}null{}}}"#, "}".repeat(126))), Ok(()));
    assert!(check(format!(r#"{{"v":{}{}}}"#, "[".repeat(126), "]".repeat(126))).is_err());
}
