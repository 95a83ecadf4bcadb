//! Definitions in the styles in which teams and their tools write them.

#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use prost::Message as _;
use prost_types::{DescriptorProto, FileDescriptorProto, FileDescriptorSet};

use super::*;

/// A change event as Debezium writes it for a table with a nullable `NUMERIC(10, 2)`.
const ENVELOPE: &str = r#"{"type":"record","name":"Envelope","namespace":"shop.public.orders","fields":[
    {"name":"before","default":null,"type":["null",{"type":"record","name":"Value","fields":[
        {"name":"id","type":{"type":"int","connect.default":0},"default":0},
        {"name":"price","default":null,"type":["null",{"type":"bytes","scale":2,"precision":10,"connect.version":1,
            "connect.parameters":{"scale":"2"},"logicalType":"decimal"}]},
        {"name":"day","default":null,"type":["null",{"type":"int","logicalType":"date"}]}]}]},
    {"name":"after","type":["null","Value"],"default":null},
    {"name":"op","type":"string"},{"name":"ts_ms","type":["null","long"],"default":null}]}"#;

const ORDER: &str = r#"syntax = "proto3";
    package shop.v1;
    import "buf/validate/validate.proto";
    import "google/api/annotations.proto";
    import "google/protobuf/descriptor.proto";
    import "google/type/money.proto";
    import "shop/v1/customer.proto";
    option go_package = "example.com/shop/v1;shopv1";
    extend google.protobuf.FieldOptions { bool personal = 50001; }
    message OrderPlaced {
        string id = 1 [(buf.validate.field).string.uuid = true, json_name = "orderId"];
        repeated Item items = 2 [(buf.validate.field).repeated = { min_items: 1 }];
        Customer customer = 3 [(personal) = true];
    }
    message Item { message Part { bool spare = 1; } google.type.Money price = 1; }
    service Orders { rpc Place(OrderPlaced) returns (google.longrunning.Operation) {
        option (google.api.http) = { post: "/v1/orders" }; } }"#;

const CUSTOMER: &str = "syntax = 'proto3'; package shop.v1; message Customer { string name = 1; }";

/// A model with a `Decimal` and a tagged union, in the form that Pydantic gives it.
const PYDANTIC: &str = r##"{"title":"Payment","type":"object","required":["amount","method"],"$defs":{
    "Card":{"type":"object","required":["kind"],"properties":{"kind":{"const":"card","type":"string"}}},
    "Cash":{"type":"object","required":["kind"],"properties":{"kind":{"const":"cash","type":"string"}}},
    "Wire":{"type":"object","required":["kind"],"properties":{"kind":{"const":"wire","type":"string"}}}},
    "properties":{"amount":{"anyOf":[{"type":"number"},
        {"type":"string","pattern":"^(?!^[-+.]*$)[+-]?0*\\d*\\.?\\d*$"}],"title":"Amount"},
    "method":{"discriminator":{"propertyName":"kind"},"oneOf":[{"$ref":"#/$defs/Card"},{"$ref":"#/$defs/Cash"}]}}}"##;

/// A strict object with a host name and a duration, in the form that Zod gives it.
const ZOD: &str = r#"{"$schema":"https://json-schema.org/draft/2020-12/schema","type":"object",
    "additionalProperties":false,"required":["host"],"properties":{
    "host":{"type":"string","pattern":"^(?=.{1,253}$)[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?(?:\\.[a-z0-9]{1,63})*$"},
    "wait":{"type":"string","pattern":"^P(?:(\\d+W)|(?!.*W)(?=\\d|T\\d)(\\d+D)?(T(?=\\d)(\\d+H)?(\\d+M)?)?)$"}}}"#;

fn descriptor_set(files: &[(&str, &str)]) -> Vec<u8> {
    let parsed = files.iter().map(|(name, text)| protox::file::File::from_source(name, text).unwrap().into());
    let parsed = parsed.map(|file| FileDescriptorProto { source_code_info: None, ..file });
    FileDescriptorSet { file: parsed.collect() }.encode_to_vec()
}

fn protobuf(definition: &str, descriptor_set: &[u8], message_name: &str) -> Result<Validator, String> {
    Validator::compile_source(
        SchemaType::ProtocolBuffer,
        Source { definition, descriptor_set, message_name, ..Source::default() },
    )
}

#[test]
fn an_avro_change_event_can_get_a_column_but_its_decimal_keeps_its_scale() {
    let compile = |text: &str| Validator::compile(SchemaType::Avro, text).unwrap();
    let fits =
        |from, to| compile(&ENVELOPE.replace(from, to)).check_compatible(&compile(ENVELOPE), Compatibility::Full);
    assert_eq!(
        fits(r#"{"name":"day""#, r#"{"name":"note","type":["null","string"],"default":null},{"name":"day""#),
        Ok(())
    );
    let scaled = fits(r#""scale":2"#, r#""scale":3"#).unwrap_err();
    assert!(scaled.contains("price: decimal(10, 2) would be read as decimal(10, 3)"), "{scaled}");
    assert!(fits(r#","logicalType":"decimal""#, "").unwrap_err().contains("only one revision reads it"));
}

#[test]
fn a_file_with_several_messages_options_and_imports_checks_its_first_or_a_named_message() {
    let imports = descriptor_set(&[("shop/v1/customer.proto", CUSTOMER)]);
    let whole = descriptor_set(&[("shop/v1/customer.proto", CUSTOMER), ("shop/v1/order.proto", ORDER)]);
    for (definition, set) in [(ORDER, &imports), ("", &whole)] {
        let order = protobuf(definition, set, "").unwrap();
        assert!(order.beyond_basic_rules().is_some());
        let json = br#"{"orderId":"a","items":[{"price":{"units":"3"}}],"customer":{"name":"b"}}"#;
        assert_eq!(order.check(Encoding::Json, json), Ok(()));
        assert_eq!(
            order.check(Encoding::Binary, b"\x1a\x03\x0a\x01\xff"),
            Err("customer: name: the string isn't UTF-8".into())
        );
        for name in ["Item", "shop.v1.Item", ".shop.v1.Item"] {
            let item = protobuf(definition, set, name).unwrap();
            assert_eq!(item.check(Encoding::Json, br#"{"price":{"currencyCode":"CNY"}}"#), Ok(()));
            assert!(item.check(Encoding::Json, json).is_err());
        }
        assert_eq!(protobuf(definition, set, "Customer").unwrap().check(Encoding::Json, br#"{"name":"b"}"#), Ok(()));
    }
}

#[test]
fn a_definition_may_import_a_file_of_any_name() {
    let item = ("schema.proto", "message Item { optional int32 count = 1; }");
    let between = ("definition-1.proto", "import public 'schema.proto';");
    let order = |import: &str| format!("import '{import}'; message Order {{ optional Item item = 1; }}");
    let imports = descriptor_set(&[item, between]);
    for import in ["schema.proto", "definition-1.proto"] {
        let validator = protobuf(&order(import), &imports, "").unwrap();
        assert_eq!(validator.check(Encoding::Json, br#"{"item":{"count":1}}"#), Ok(()));
        assert!(validator.check(Encoding::Json, br#"{"item":{"count":"one"}}"#).is_err());
    }

    let whole = descriptor_set(&[item, ("order.proto", &order("schema.proto"))]);
    assert!(protobuf("", &whole, "").is_ok());
    assert!(protobuf("message Order {}", &imports, "").is_ok());
}

#[test]
fn the_indexes_in_a_schema_registry_header_must_name_the_protobuf_message_type_that_is_enforced() {
    let imports = descriptor_set(&[("shop/v1/customer.proto", CUSTOMER)]);
    let headers: [&[u8]; 4] = [b"\0", b"\x02\0", b"\x02\x02", b"\x04\x02\0"];
    let accepted = |name| {
        let validator = protobuf(ORDER, &imports, name).unwrap();
        headers.map(|indexes| validator.without_registry_header(&[b"\0\0\0\0\x07", indexes, b"x"].concat()) == Ok(b"x"))
    };
    assert_eq!(accepted(""), [true, true, false, false]);
    assert_eq!(accepted("Item"), [false, false, true, false]);
    assert_eq!(accepted("Item.Part"), [false, false, false, true]);
}

#[test]
fn each_refusal_of_a_protobuf_file_says_what_to_do() {
    let cycle = descriptor_set(&[("a.proto", "import 'b.proto';"), ("b.proto", "import 'a.proto'; message B {}")]);
    let many = String::from_iter((0..200).map(|number| format!("import '{number}.proto';"))) + "message A {}";
    let large = vec![0; DEFINITION_BYTES_MAX + 1];
    let cases: [(&str, &[u8], &str, &str); 9] = [
        (ORDER, &[], "", "shop/v1/customer.proto. Pass their directory to `quorate schema put --import-dir`"),
        (CUSTOMER, &[], "Client", "no message Client; name one of its messages: shop.v1.Customer"),
        ("edition = \"2023\";\nmessage A {}", &[], "", "use `syntax = \"proto3\";`"),
        ("syntax = 'proto3'; enum A { B = 0; }", &[], "", "it has no message; declare one"),
        ("", b"message A {}", "", "protoc --include_imports"),
        ("", &cycle, "", "b.proto -> a.proto -> b.proto; remove one"),
        (&many, &[], "", "more than 200 files"),
        ("", &large, "", "`quorate schema put --message NAME` prunes"),
        ("message A {}", &large, "", "write a descriptor set with `protoc --include_imports -o FILE.binpb`"),
    ];
    for (definition, set, name, expected) in cases {
        let error = protobuf(definition, set, name).err().unwrap_or_default();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn chained_public_imports_compile_and_oversized_descriptor_sets_are_refused() {
    let names = Vec::from_iter((0..60).map(|number| format!("{number}.proto")));
    let texts = Vec::from_iter((0..60).map(|number| {
        let imports = String::from_iter(names[..number].iter().map(|name| format!("import public '{name}';")));
        format!("{imports} message M{number} {{}}")
    }));
    let set =
        descriptor_set(&Vec::from_iter(names.iter().zip(&texts).map(|(name, text)| (name.as_str(), text.as_str()))));
    assert!(protobuf("import '59.proto'; message A { optional M0 first = 1; }", &set, "").is_ok());

    let unnamed = |name: &str, count| {
        let message_type = vec![DescriptorProto::default(); count];
        let file = FileDescriptorProto { name: Some(name.to_owned()), message_type, ..Default::default() };
        FileDescriptorSet { file: vec![file] }.encode_to_vec()
    };
    let long = "x".repeat(150_000);
    for (set, name, expected) in [
        (unnamed(&long, 50_000), "", "a file's name"),
        (unnamed("a", 149_000), "", "cost"),
        (unnamed("a", 9), &long, "message's name"),
    ] {
        assert!(protobuf("", &set, name).is_err_and(|why| why.contains(expected)), "{expected}");
    }
}

#[test]
fn a_damaged_descriptor_set_is_refused_or_checks_messages_without_a_panic() {
    let order =
        "syntax = 'proto2'; message A { map<string, A> m = 1; oneof o { E e = 2; group G = 3 {} } enum E { X = 1; } }";
    let set = descriptor_set(&[("a.proto", order)]);
    let mut compiled = 0;
    for (position, byte) in (0..set.len()).flat_map(|position| [0, 1, 3, 11].map(|byte| (position, byte))) {
        let mut damaged = set.clone();
        damaged[position] = byte;
        let Ok(validator) = protobuf("", &damaged, "") else { continue };
        compiled += 1;
        let _ = validator.to_json(b"\x0a\x05\x0a\x01k\x12\0\x10\x01\x1b\x1c", &mut 1_000);
        let _ = validator.check(Encoding::Json, br#"{"m":{"k":{"e":"X"}},"g":{}}"#);
        let _ = validator.check_compatible(&validator, Compatibility::Full);
    }
    assert!(compiled > 20, "{compiled}");
}

#[test]
fn an_unknown_syntax_in_a_descriptor_set_is_named() {
    for syntax in ["proto4", ""] {
        let file = FileDescriptorProto { syntax: Some(syntax.to_owned()), ..Default::default() };
        let refusal = protobuf("", &FileDescriptorSet { file: vec![file] }.encode_to_vec(), "").err().unwrap();
        assert!(refusal.contains(&format!("syntax {syntax:?}")), "{refusal}");
    }
}

#[test]
fn lookaround_in_generated_patterns_is_checked() {
    let [pydantic, zod] = [PYDANTIC, ZOD].map(|text| Validator::compile(SchemaType::JsonSchema, text).unwrap());
    let pays = |amount| {
        pydantic.check(Encoding::Json, format!(r#"{{"amount":"{amount}","method":{{"kind":"cash"}}}}"#).as_bytes())
    };
    assert_eq!(["12.50", "-.", "x"].map(|amount| pays(amount).is_ok()), [true, false, false]);
    let connects =
        |host: &str, wait| zod.check(Encoding::Json, format!(r#"{{"host":"{host}","wait":"{wait}"}}"#).as_bytes());
    assert_eq!(connects("broker-1.example.com", "P1DT2H"), Ok(()));
    assert!(connects("a", "PT").is_err() && connects(&"a.".repeat(127).replace(".a.", ".aa."), "P1W").is_err());
    assert!(connects(&"a".repeat(100_000), "P1W").unwrap_err().contains("steps"));
    let backreference = Validator::compile(SchemaType::JsonSchema, r#"{"pattern":"(?=a)(a)\\1"}"#);
    assert!(backreference.is_err_and(|why| why.contains("backreferences")));
}

#[test]
fn adding_a_branch_to_a_tagged_union_is_backward_but_not_fully_compatible() {
    let grown = PYDANTIC.replace(r#"Cash"}]"#, r##"Cash"},{"$ref":"#/$defs/Wire"}]"##);
    let [old, new] = [PYDANTIC, &grown].map(|text| Validator::compile(SchemaType::JsonSchema, text).unwrap());
    assert_eq!(new.check_compatible(&old, Compatibility::Backward), Ok(()));
    assert_eq!(new.check_compatible(&old, Compatibility::Full), Err("method: oneOf changes".to_owned()));
}

/// Checks a message against a mutated definition, and compares that definition with its original. Full compatibility
/// must imply both directions, and backward compatibility must equal forward compatibility of the reverse change.
fn exercise(mutated: Result<Validator, String>, original: &Validator, data: &[u8]) -> Result<(), TestCaseError> {
    let Ok(mutated) = mutated else {
        prop_assert_ne!(mutated.err().unwrap(), PARSER_PANICKED);
        return Ok(());
    };
    for encoding in [Encoding::Binary, Encoding::Json] {
        prop_assert!(mutated.check(encoding, data).err().is_none_or(|error| !error.is_empty()));
    }
    let fits = |new: &Validator, old, mode| new.check_compatible(old, mode).is_ok();
    let [full, backward, forward] = [Compatibility::Full, Compatibility::Backward, Compatibility::Forward]
        .map(|mode| fits(&mutated, original, mode));
    prop_assert!(!full || (backward && forward));
    prop_assert_eq!(backward, fits(original, &mutated, Compatibility::Forward));
    prop_assert_eq!(mutated.check_compatible(&mutated, Compatibility::Full), Ok(()));
    Ok(())
}

#[test]
fn mutated_revisions_never_panic_and_backward_equals_forward_of_the_reverse_change() {
    let messages: [&[u8]; 3] = [
        br#"{"amount":"12.50","method":{"kind":"cash"}}"#,
        br#"{"host":"broker-1.example.com","wait":"P1DT2H"}"#,
        b"\x00\x02\x02\x02\x04\x04\xe2\x00\x02c\x00",
    ];
    for (kind, text) in
        [(SchemaType::JsonSchema, PYDANTIC), (SchemaType::JsonSchema, ZOD), (SchemaType::Avro, ENVELOPE)]
    {
        let original = Validator::compile(kind, text).unwrap();
        proptest!(mutation::config(100), |(text in mutation::text(&[text]), data in mutation::bytes(&messages))| {
            exercise(Validator::compile(kind, &text), &original, &data)?;
        });
    }
}

#[test]
fn mutated_imports_and_descriptor_sets_never_panic() {
    let imports = descriptor_set(&[("shop/v1/customer.proto", CUSTOMER)]);
    let whole = descriptor_set(&[("shop/v1/customer.proto", CUSTOMER), ("shop/v1/order.proto", ORDER)]);
    let original = protobuf(ORDER, &imports, "").unwrap();
    let messages: [&[u8]; 2] =
        [br#"{"orderId":"a","items":[{"price":{"units":"3"}}],"customer":{"name":"b"}}"#, b"\x1a\x03\x0a\x01b"];
    let inputs = (mutation::text(&[ORDER]), mutation::bytes(&[&whole]), mutation::bytes(&messages));
    proptest!(mutation::config(100), |((text, set, data) in inputs)| {
        exercise(protobuf(&text, &imports, ""), &original, &data)?;
        exercise(protobuf("", &set, ""), &original, &data)?;
    });
}
