//! Building only the fields that an expression reads changes none of its results.

use std::sync::Arc;

use cel::Value;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use quorate_model::Record;
use serde::de::IgnoredAny;
use serde_json::{Value as Json, json};

use super::fields::Fields;
use super::tests::property_config;
use super::{FilterFailure, Message, Template, json};

fn words(text: &str) -> impl Strategy<Value = String> + use<> {
    select(Vec::from_iter(text.split(' ').map(str::to_owned)))
}

/// Objects with few names, so that they repeat, and with values at and beyond each of the parser's limits.
fn document() -> impl Strategy<Value = Vec<u8>> {
    let plain = r#"null true 0 -0 7 -7 2.5 1e-999 9223372036854775808 18446744073709551616 "a" "é\n" "\ud83d\ude00""#;
    let unreadable = r#"1e999 "\ud83d" "\x" 01"#;
    let nested = (120..130_usize).prop_map(|depth| "[".repeat(depth) + &"]".repeat(depth));
    let object = |value: BoxedStrategy<String>| {
        let name = words(r#""a" "b" "c" "\u0061" "a.b""#);
        let field = (name, value).prop_map(|field| format!("{}:{}", field.0, field.1));
        vec(field, 0..6).prop_map(|fields| format!("{{{}}}", fields.join(",")))
    };
    let value = prop_oneof![80 => words(plain), 1 => words(unreadable), 1 => nested];
    let value = value.prop_recursive(3, 24, 4, move |inner| {
        let list = vec(inner.clone(), 0..3).prop_map(|items| format!("[{}]", items.join(",")));
        prop_oneof![3 => object(inner), 1 => list]
    });
    let text = prop_oneof![9 => object(value.clone().boxed()), 1 => value];
    let damage = proptest::option::weighted(0.1, (any::<Index>(), select(b"{}[]\",: \xff".to_vec())));
    (text, damage).prop_map(|parts| {
        let mut data = parts.0.into_bytes();
        if let Some((at, byte)) = parts.1 {
            data.insert(at.index(data.len() + 1), byte);
        }
        data
    })
}

fn expression() -> impl Strategy<Value = String> {
    let step = select(vec![".a", ".a", ".b", "['a']", "['a.b']", "[0]", "[topic + 'b']"]);
    let path = || vec(step.clone(), 0..3).prop_map(|steps| format!("json{}", steps.concat()));
    let shapes = "X; has(X.a); X == Y; size(X); X.size() + Y; 'a' in X; X[Y]; [X][0].b; {'k': X, 'l': Y}; string(X); \
                  (has(X.b) ? X : Y).a; X > 1 || Y == 'a'; X.exists(k, k == 'a'); [X].all(v, v.a != Y)";
    (select(Vec::from_iter(shapes.split("; "))), path(), path())
        .prop_map(|parts| parts.0.replace('X', &parts.1).replace('Y', &parts.2))
}

fn record(data: impl Into<Vec<u8>>) -> Record {
    Record::new(0, "", Vec::new(), data.into())
}

fn built(data: &[u8], fields: &Fields) -> Result<Json, String> {
    let value = json::read(data, fields).map_err(|failure| failure.to_string())?;
    json::write(&Value::try_from(value.as_ref()).expect("a JSON value"))
}

#[test]
fn data_is_read_and_refused_exactly_as_by_a_parser_that_builds_everything() {
    proptest!(property_config(1_000), |(data in document())| {
        let is_json = str::from_utf8(&data).is_ok_and(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
        let expected = serde_json::from_slice::<Json>(&data).map_err(|error| {
            if is_json { FilterFailure::JsonUnreadable(error.to_string()) } else { FilterFailure::NoJson }.to_string()
        });
        prop_assert_eq!(built(&data, &Fields::default()).err(), expected.clone().err());
        prop_assert_eq!(built(&data, &Fields::Whole), expected);
    });
}

#[test]
fn expressions_have_the_same_results_and_costs_as_with_the_whole_data() {
    let documents = vec(document(), 4);
    proptest!(property_config(600), |(documents in documents, texts in vec(expression(), 1..3), shares: bool)| {
        let mut templates = Vec::from_iter(texts.iter().map(|text| Template::compile(text).expect("it is valid")));
        if shares {
            Template::share_parsing(&mut templates);
        }
        for record in documents.into_iter().map(record) {
            let partial = Message::sample(&record);
            let whole = Message::sample(&record);
            whole.require(&Arc::new(Fields::Whole));
            for template in &templates {
                match [&partial, &whole].map(|message| template.apply(message)) {
                    // The text of such an error may show a map, whose order is random.
                    [Err(FilterFailure::Execution(one)), Err(FilterFailure::Execution(other))] => {
                        prop_assert_eq!(one, other);
                    }
                    [one, other] => prop_assert_eq!(format!("{one:?}"), format!("{other:?}")),
                }
                prop_assert_eq!(partial.cost(), whole.cost());
            }
        }
    });
}

#[test]
fn templates_that_share_their_parsing_build_only_the_fields_that_they_read() {
    let record = record(r#"{"id":1,"customer":{"name":"Ada","tier":2},"lines":[{"sku":"tea"}],"note":"long"}"#);
    let mut templates = ["json.customer['tier'] + json.id", "json.lines.exists(line, line.sku == 'tea')"]
        .map(|text| Template::compile(text).expect("it is valid"));
    Template::share_parsing(&mut templates);
    let message = Message::sample(&record);
    assert_eq!(templates.map(|template| template.text(&message).expect("it has a value")), ["3", "true"]);
    let value = Value::try_from(message.json().expect("it is JSON")).expect("a JSON value");
    assert_eq!(json::write(&value), Ok(json!({ "id": 1, "customer": { "tier": 2 }, "lines": [{ "sku": "tea" }] })));
}
