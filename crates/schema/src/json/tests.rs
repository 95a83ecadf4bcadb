#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use serde_json::{Map, Value, json};

use crate::{Encoding, SchemaType, Validator, mutation};

const ORDER: &str = r##"{"type":"object","required":["id"],"$defs":{"n":{"type":"integer","minimum":1}},"properties":{
    "id":{"type":"string","pattern":"^o-\\d{1,9}$"},"counts":{"items":{"$ref":"#/$defs/n"}},
    "next":{"anyOf":[{"type":"null"},{"$ref":"#"}]}}}"##;

fn compile(schema: &Value) -> Result<Validator, String> {
    Validator::compile(SchemaType::JsonSchema, &schema.to_string())
}

#[test]
fn an_error_names_the_field_and_not_its_value() {
    let order = Validator::compile(SchemaType::JsonSchema, ORDER).unwrap();
    assert_eq!(order.check(Encoding::Json, br#"{"id":"o-1","counts":[1],"next":{"id":"o-2"}}"#), Ok(()));
    for (message, expected) in [
        ("{}", r#""id" is a required"#),
        (r#"{"id":"secret"}"#, "/id: "),
        (r#"{"id":"o-1","counts":[1,0]}"#, "/counts/1: "),
        (r#"{"id":"o-1","next":"secret"}"#, "/next: "),
        (r#"{"id":"o-1","next":{"id":"secret\\\":"}}"#, "/next/id: "),
        (r#"{"id":"secret","id":"o-1"}"#, "an object has the same name twice"),
        ("secret", "it isn't JSON"),
    ] {
        let error = order.check(Encoding::Json, message.as_bytes()).unwrap_err();
        assert!(error.starts_with(expected) && !error.contains("secret"), "{error}");
    }
}

#[test]
fn a_definition_that_would_fetch_or_run_for_ever_is_refused() {
    let link = |n: u32| json!({"$ref": format!("#/$defs/{n}")});
    let mut doubling = Map::from_iter((0..60).map(|n| (n.to_string(), json!({"allOf": [link(n + 1), link(n + 1)]}))));
    doubling.insert("60".to_owned(), json!({}));
    for (schema, expected) in [
        (json!({"$ref": "other.json"}), "nothing is fetched"),
        (json!({"$schema": "urn:own"}), "\"urn:own\", which names none of the drafts"),
        (json!({"$ref": "#"}), "leads to itself"),
        (json!({"$defs": doubling}), "steps"),
        (json!({"items": {"$id": "urn:a", "items": {"$ref": "#"}}}), "inner schema"),
        (json!({"pattern": r"(a)\1"}), "backreference"),
        (json!({"pattern": "((a{999}){999}){999}"}), "at most"),
        (json!({"type": "text"}), "/type"),
    ] {
        let error = compile(&schema).err().unwrap();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_comment_in_a_definition_is_named_as_the_cause() {
    for kind in [SchemaType::JsonSchema, SchemaType::Avro] {
        for definition in ["/* Shop */ {}", "{\n\"type\": \"string\" // the id\n}"] {
            let error = Validator::compile(kind, definition).err().unwrap();
            assert!(error.contains("no comments"), "{error}");
        }
    }
}

#[test]
fn the_work_and_depth_of_a_message_are_limited() {
    let nested = |depth| format!("{}1{}", "[".repeat(depth), "]".repeat(depth)).into_bytes();
    let list = json!({"type": "array", "items": {"$ref": "#"}});
    let twice = compile(&json!({"anyOf": [list, list]})).unwrap();
    assert!(twice.check(Encoding::Json, &nested(40)).unwrap_err().contains("steps"));
    let once = compile(&json!({"anyOf": [list]})).unwrap();
    assert!(once.check(Encoding::Json, &nested(66)).unwrap_err().contains("anyOf"));
    assert!(once.check(Encoding::Json, &nested(67)).unwrap_err().contains("inside each other"));
    let unique = compile(&json!({"uniqueItems": true})).unwrap();
    let large = Vec::from_iter(i64::MAX - 20_000..i64::MAX);
    assert!(unique.check(Encoding::Json, json!(large).to_string().as_bytes()).unwrap_err().contains("steps"));
    let codes = compile(&json!({"items": {"enum": large[..2_000]}, "uniqueItems": true})).unwrap();
    assert_eq!(codes.check(Encoding::Json, json!(large[..1_000]).to_string().as_bytes()), Ok(()));
    let numbers = compile(&json!({"items": {"type": "integer"}})).unwrap();
    assert_eq!(numbers.check(Encoding::Json, json!(vec![1; 100_000]).to_string().as_bytes()), Ok(()));
}

/// A schema for arithmetic expressions: a `union` of a number and four operators, whose branches `change` may edit. The
/// property `left` is checked before the tag `op`, so validation takes exponential time unless it uses the tag.
fn expressions(union: &str, change: impl Fn(&mut Value)) -> Validator {
    let mut schema = json!({"$defs": {}, union: [{"type": "number"}]});
    for op in ["add", "divide", "multiply", "subtract"] {
        let properties = json!({"left": {"$ref": "#"}, "op": {"const": op}, "right": {"$ref": "#"}});
        let mut branch = json!({"type": "object", "required": ["left", "op", "right"], "properties": properties});
        change(&mut branch);
        schema["$defs"][op] = branch;
        schema[union].as_array_mut().unwrap().push(json!({"$ref": format!("#/$defs/{op}")}));
    }
    compile(&schema).unwrap()
}

fn check_expression(schema: &Validator, innermost: Value) -> Result<(), String> {
    let value = (0..40).fold(innermost, |left, _| json!({"kind": "node", "left": left, "op": "subtract", "right": 1}));
    schema.check(Encoding::Json, value.to_string().as_bytes())
}

#[test]
fn a_deep_message_of_a_tagged_union_is_checked_in_linear_time() {
    for union in ["anyOf", "oneOf"] {
        let (sender, checked) = std::sync::mpsc::channel();
        // The check runs in a thread with a timeout, because it never ends if the library stops using the tag.
        std::thread::spawn(move || {
            let schema = expressions(union, |_| {});
            sender.send([json!(1), json!("one")].map(|innermost| check_expression(&schema, innermost)))
        });
        let [valid, invalid] = checked.recv_timeout(std::time::Duration::from_mins(1)).expect("the tag is used");
        assert_eq!(valid, Ok(()));
        assert!(invalid.unwrap_err().contains("it doesn't match"));
    }
}

#[test]
fn all_branches_of_a_union_are_charged_if_the_validator_may_ignore_its_tag() {
    let changes: [fn(&mut Value); 4] = [
        |branch| {
            branch["required"].as_array_mut().unwrap().push("kind".into());
            branch["properties"]["kind"] = json!({"const": "node"});
        },
        |branch| branch["allOf"] = json!([{"required": ["kind"], "properties": {"kind": {"const": "node"}}}]),
        |branch| branch["unevaluatedProperties"] = json!({"type": "string"}),
        |branch| branch["required"] = json!(["left"]),
    ];
    for change in changes {
        let error = check_expression(&expressions("oneOf", change), json!(1)).unwrap_err();
        assert!(error.contains("steps"), "{error}");
    }
}

#[test]
fn mutated_definitions_and_messages_never_panic() {
    let message: &[u8] = br#"{"id":"o-1","counts":[1],"next":null}"#;
    proptest!(mutation::config(500), |(text in mutation::text(&[ORDER]), data in mutation::bytes(&[message]))| {
        match Validator::compile(SchemaType::JsonSchema, &text) {
            Ok(schema) => {
                let _ = schema.check(Encoding::Json, &data);
                prop_assert_eq!(schema.check_compatible(&schema, crate::Compatibility::Full), Ok(()));
            }
            Err(error) => prop_assert_ne!(error, crate::PARSER_PANICKED),
        }
    });
}

#[test]
fn a_schema_registrys_json_wrapper_around_a_schema_is_not_accepted_as_a_json_schema() {
    assert!(compile(&json!({"subject": "orders", "schema": "{}"})).unwrap().violation().is_some());
    assert_eq!(compile(&json!({"title": "any JSON"})).unwrap().violation(), None);
}

#[test]
fn a_schema_of_snowplow_is_checked_as_draft_4() {
    let with_dialect = |uri: &str| {
        let about = json!({"vendor": "com.example", "name": "price", "format": "jsonschema", "version": "1-0-0"});
        // Only in draft 4 is `exclusiveMinimum` a boolean.
        compile(&json!({"$schema": uri, "self": about, "minimum": 0, "exclusiveMinimum": true})).unwrap()
    };
    let snowplow =
        with_dialect("http://iglucentral.com/schemas/com.snowplowanalytics.self-desc/schema/jsonschema/1-0-0#");
    let plain = with_dialect("http://json-schema.org/draft-04/schema#");

    assert_eq!(snowplow.check(Encoding::Json, b"1"), Ok(()));
    assert!(snowplow.check(Encoding::Json, b"0").is_err());
    assert_eq!(snowplow.check_compatible(&plain, crate::Compatibility::Full), Ok(()));
}
