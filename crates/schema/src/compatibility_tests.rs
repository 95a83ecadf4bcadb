//! Changes of a definition that are allowed, and those that are refused.

use super::*;

/// Checks changes of `base` for full compatibility. Each case has a part of `base`, its replacement, and a part of the
/// expected error, which is empty if the change is allowed. The reverse change must be allowed or refused likewise.
fn check(kind: SchemaType, base: &str, cases: &[(&str, &str, &str)]) {
    let old = Validator::compile(kind, base).expect("valid");
    for (from, to, expected) in cases {
        assert!(base.contains(from), "{from}");
        let new = Validator::compile(kind, &base.replacen(from, to, 1)).expect(to);
        let error = new.check_compatible(&old, Compatibility::Full).err().unwrap_or_default();
        assert!(error.contains(expected) && error.is_empty() == expected.is_empty(), "{to}: {error}");
        assert_eq!(old.check_compatible(&new, Compatibility::Full).is_ok(), expected.is_empty(), "{to}");
    }
}

#[test]
fn avro_revisions_must_resolve_in_both_directions() {
    let base = r#"{"type":"record","name":"Order","fields":[{"name":"id","type":"int"},
        {"name":"at","type":{"type":"long","logicalType":"timestamp-millis"}},
        {"name":"size","type":{"type":"enum","name":"Size","symbols":["S"]}},
        {"name":"kind","type":{"type":"enum","name":"Kind","symbols":["A"],"default":"A"}},
        {"name":"next","type":["null","Order"]}]}"#;
    let cases = [
        ("[{", r#"[{"name":"note","type":"string","default":""},{"#, ""),
        (r#"["A"]"#, r#"["A","B"]"#, ""),
        (r#""null","Order""#, r#""Order","null""#, ""),
        ("[{", r#"[{"name":"note","type":"string"},{"#, "old messages: Order: the field note is missing"),
        (r#""int""#, r#""long""#, "old readers can't read new messages: id: long can't be read as int"),
        (r#"["S"]"#, r#"["S","M"]"#, "size: Size has neither the symbol M"),
        (r#""null","#, r#""null","int","#, "next: the union has no branch for int"),
        ("millis", "micros", "at: timestamp-millis would be read as timestamp-micros"),
        (r#""id""#, r#""key","aliases":["id"]"#, "new messages: Order: the field id is missing"),
    ];
    check(SchemaType::Avro, base, &cases);
}

#[test]
fn protobuf_fields_keep_their_numbers_names_and_types() {
    let base = "syntax = 'proto2'; message Order { optional int32 id = 1; optional string note = 2;
        message Item { optional Order order = 1; optional sint64 count = 2; } map<string, Item> items = 3;
        enum Size { S = 0; M = 1; } optional Size size = 4; }";
    let cases = [
        ("size = 4;", "size = 4; repeated bool flags = 5;", ""),
        ("M = 1;", "M = 1; L = 2;", ""),
        ("optional int32 id = 1;", "oneof key { int32 id = 1; string code = 9; }", ""),
        ("size = 4;", "size = 4; required bool paid = 5;", "Order.paid: a required field"),
        ("id = 1", "id = 7", "Order.id: its number changes"),
        ("note", "address", "its number 2 now belongs to address"),
        ("sint64", "int64", "Order.Item.count: its type changes from sint64 to int64"),
        ("optional string", "repeated string", "Order.note: its type"),
        ("M = 1", "M = 2", "the number of M changes"),
        ("optional int32 id = 1; optional string note = 2;", "oneof key { int32 id = 1; string note = 2; }", "oneof"),
    ];
    check(SchemaType::ProtocolBuffer, base, &cases);
}

#[test]
fn json_schema_revisions_differ_only_in_annotations_and_optional_properties() {
    let base = r##"{"required":["id","at"],"$defs":{"text":{"type":"string"}},"properties":{"id":{"type":"integer"},
        "at":{"$ref":"#/$defs/text"},"next":{"$ref":"#"},"box":{"additionalProperties":false,"properties":{}}}}"##;
    let cases = [
        (r#""next""#, r#""note":{"type":"string"},"next""#, ""),
        (r#"["id","at"]"#, r#"["at","id"],"title":"Order","additionalProperties":true"#, ""),
        (r##"{"$ref":"#/$defs/text"}"##, r#"{"type":["string"]}"#, ""),
        (r#""at"]"#, r#""at","next"]"#, "required changes"),
        ("integer", "number", "id: type changes"),
        (r#""string""#, r#""string","maxLength":9"#, "at: maxLength changes from none to 9"),
        ("{}", r#"{"width":{}}"#, "box: the old revision lacks the property width"),
        ("false", "true", "box: additionalProperties changes"),
    ];
    check(SchemaType::JsonSchema, base, &cases);
}

#[test]
fn adding_a_json_property_is_refused_if_another_schema_of_the_object_constrains_it() {
    let base = r##"{"$ref":"#/$defs/base","$defs":{"base":{"properties":{"zip":{"minimum":0}}}},"if":{},"then":{},
        "anyOf":[{"type":"object"},{"type":"null"}],
        "oneOf":[{"properties":{"kind":{"const":1}}},{"properties":{"kind":{"const":2},"note":{}}}]}"##;
    let cases = [
        (r#""then":{"#, r#""then":{"properties":{"zip":{"maximum":9}}"#, "other constraints on the property zip"),
        (r#""if""#, r#""properties":{"note":false},"if""#, "other constraints on the property note"),
        (r#""kind":{"const":1}"#, "", "other constraints on the property kind"),
        (r#""kind""#, r#""note":{},"kind""#, ""),
        (r#""object"},{"type":"null""#, r#""null"},{"type":"object""#, ""),
        (":0", ":0.0", ""),
        ("{", r#"{"$schema":"https://json-schema.org/draft/2020-12/schema","#, ""),
        ("{", r#"{"$schema":"http://json-schema.org/draft-07/schema#","#, "$schema changes"),
    ];
    check(SchemaType::JsonSchema, base, &cases);
}

/// The error of replacing a part of `base`; empty if there is none.
fn error_of(kind: SchemaType, mode: Compatibility, base: &str, from: &str, to: &str) -> String {
    assert!(base.contains(from), "{from}");
    let [old, new] = [base, &base.replacen(from, to, 1)].map(|text| Validator::compile(kind, text).expect(text));
    new.check_compatible(&old, mode).err().unwrap_or_default()
}

/// Checks that each change of `base` is backward compatible only, and that the reverse change is forward compatible
/// only.
fn check_looser(kind: SchemaType, base: &str, cases: &[(&str, &str)]) {
    use Compatibility::{Backward, Forward, Full};
    for (from, to) in cases {
        assert!(base.contains(from), "{from}");
        let [old, new] = [base, &base.replacen(from, to, 1)].map(|text| Validator::compile(kind, text).expect(text));
        assert_eq!(new.check_compatible(&old, Backward), Ok(()), "{to}");
        assert_eq!(old.check_compatible(&new, Forward), Ok(()), "{to}");
        assert!([Forward, Full].iter().all(|mode| new.check_compatible(&old, *mode).is_err()), "{to}");
        assert!(old.check_compatible(&new, Backward).is_err(), "{to}");
    }
}

#[test]
fn protobuf_revisions_cannot_reuse_reserved_numbers_or_change_defaults() {
    let base = "syntax = 'proto2'; message Order { reserved 5 to 7; optional int32 count = 1 [default = 1];
        enum Size { S = 1; M = 2; reserved 9; } optional Size size = 2; optional bool paid = 3; }";
    let cases = [
        ("reserved 5 to 7;", "optional bool gift = 7;", "Order.gift: its number 7 is reserved"),
        ("reserved 9;", "L = 9;", "the number 9 of L is reserved"),
        ("default = 1", "default = 100", "Order.count: its default changes from 1 to 100"),
        ("S = 1; M = 2;", "M = 2; S = 1;", "Order.size: its default changes from 1 to 2"),
        ("paid = 3", "paid = 3 [default = false]", ""),
        ("optional bool paid = 3;", "reserved 3;", ""),
    ];
    for (from, to, expected) in cases {
        for mode in [Compatibility::Full, Compatibility::Backward, Compatibility::Forward] {
            let error = error_of(SchemaType::ProtocolBuffer, mode, base, from, to);
            assert!(error.contains(expected) && error.is_empty() == expected.is_empty(), "{to}: {error}");
        }
    }
}

#[test]
fn a_looser_revision_is_backward_compatible_but_not_forward_compatible() {
    let avro = r#"{"type":"record","name":"Order","fields":[{"name":"id","type":"int"},
        {"name":"size","type":{"type":"enum","name":"Size","symbols":["S"]}}]}"#;
    let cases = [(r#""int""#, r#""long""#), (r#""int""#, r#"["null","int"]"#), (r#"["S"]"#, r#"["S","M"]"#)];
    check_looser(SchemaType::Avro, avro, &cases);

    let protobuf = "syntax = 'proto2'; message Order { required string id = 1; optional int32 count = 2; }";
    let cases = [("int32", "int64"), ("required", "optional"), ("required string id = 1;", "")];
    check_looser(SchemaType::ProtocolBuffer, protobuf, &cases);

    let json = r#"{"additionalProperties":false,"required":["id","size"],"properties":{"id":{"type":"integer"},
        "size":{"enum":["S"]},"kind":{"const":1},"note":{"type":"string","maxLength":9}}}"#;
    let cases = [
        (r#"["S"]"#, r#"["S","M"]"#),
        (r#""const":1"#, r#""enum":[1,2]"#),
        ("integer", "number"),
        (":9", ":10"),
        (r#","maxLength":9"#, ""),
        (r#""id","size""#, r#""id""#),
        (r#""note""#, r#""gift":{"type":"boolean"},"note""#),
        (r#"{"type":"integer"}"#, r#"{"anyOf":[{"type":"integer"},{"type":"null"}]}"#),
        ("false", "true"),
    ];
    check_looser(SchemaType::JsonSchema, json, &cases);
}

#[test]
fn loosening_a_json_subschema_under_not_if_or_one_of_is_not_backward_compatible() {
    let base = r#"{"not":{"enum":[1]},"oneOf":[{"maximum":5},{"minimum":10}],"if":{"maximum":0},"then":false}"#;
    for (from, to) in [("[1]", "[1,2]"), (":5", ":20"), (":10}", ":10},{}"), (":0", ":3")] {
        assert_ne!(error_of(SchemaType::JsonSchema, Compatibility::Backward, base, from, to), "", "{to}");
    }
}
