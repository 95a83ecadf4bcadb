use proptest::prelude::*;
use proptest::sample::{Index, select};
use quorate_model::Record;

use super::cost::JSON_BYTE_COST;
use super::tests::{compile_and_evaluate, property_config, truncated};
use super::{Filter, FilterFailure, Message, Template};

fn record(data: &str) -> Record {
    Record::new(0, "key", [("region".to_owned(), "eu".to_owned())], data.to_owned())
}

/// 64,001 bytes of JSON: a list of 32,000 zeros.
fn zeros() -> String {
    format!("[{}]", repeated("0", ",", 32_000))
}

fn repeated(item: &str, separator: &str, times: usize) -> String {
    vec![item; times].join(separator)
}

fn copies_of_json(times: usize) -> String {
    format!("size([{}]) == 0", repeated("json", ",", times))
}

/// Evaluates a stored filter. Returns its result and the cost charged to the message.
fn evaluate(text: &str, record: &Record) -> (Result<bool, FilterFailure>, usize) {
    let message = Message::sample(record);
    (Filter::compile(text).expect("a stored filter loads").matches(&message), message.cost())
}

#[test]
fn a_new_expression_with_a_high_estimate_is_rejected() {
    let error = Filter::compile_new(&copies_of_json(200)).expect_err("too costly");
    let text = "filter: its estimated cost for the largest message is 52432065, the limit is 16000000";
    assert!(error.to_string().starts_with(text), "{error}");
    assert!(error.metadata().contains(&("limit", "16000000".to_owned())));
    assert!(Filter::optional(&copies_of_json(200)).is_err());
    assert!(Filter::compile_new(&copies_of_json(61)).is_ok());
    assert!(Filter::compile_new(&copies_of_json(62)).is_err());
    assert!(Template::compile_new(&repeated("json.a", "+", 30)).is_err());
}

#[test]
fn a_stored_costly_filter_fails_only_for_large_messages() {
    let large = record(&zeros());
    let small = record("[0]");
    for text in [
        copies_of_json(200),
        format!("{} || true", copies_of_json(100)),
        format!("size({}) == 0", repeated("json", "+", 25)),
        repeated("json == json", " && ", 60),
        repeated("1 in json", "||", 90),
        // The errors of these operations hold a copy of the list.
        repeated("json * 2 == 0", "||", 50) + "||true",
        repeated("json[0.5] == 0", "||", 50) + "||true",
    ] {
        assert!(matches!(evaluate(&text, &large).0, Err(FilterFailure::TooCostly)), "{text}");
        assert!(evaluate(&text, &small).0.is_ok(), "{text}");
    }
    let durations = record(&format!("\"{}\"", "1s".repeat(32_000)));
    let text = repeated("duration(json) == duration('1s')", "||", 20);
    assert!(matches!(evaluate(&text, &durations).0, Err(FilterFailure::TooCostly)));
}

#[test]
fn copies_of_the_attributes_are_charged_by_their_size() {
    let text = format!("size([{}]) == 90", repeated("attributes", ",", 90));
    let full = Record::new(0, "", (0..100).map(|n| (format!("{n:0256}"), "v".repeat(1_024))), "");
    assert!(matches!(evaluate(&text, &full).0, Err(FilterFailure::TooCostly)));
    assert!(matches!(evaluate(&text, &record("")).0, Ok(true)));
}

#[test]
fn ordinary_filters_are_not_charged_for_json_values_that_they_do_not_read() {
    let data = format!(r#"{{"state":"paid","total":7,"tags":["a"],"lines":[{{"sku":"tea"}}],"rest":{}}}"#, zeros());
    for text in [
        repeated("json.state == 'new'", " || ", 40) + " || json.total * 2 > 10",
        "json.lines[0].sku.contains('e') && 'a' in json.tags && size(json.rest) > 5 && has(json.rest)".to_owned(),
        "attributes.region in ['eu', 'us'] && json['state'] + '!' == 'paid!' && json != null".to_owned(),
    ] {
        assert!(Filter::compile_new(&text).is_ok(), "{text}");
        let (result, cost) = evaluate(&text, &record(&data));
        assert!(matches!(result, Ok(true)) && cost < data.len() * JSON_BYTE_COST + 5_000, "{text}: {cost}");
    }
    let (result, cost) = evaluate(&format!("size > 0 || {}", copies_of_json(100)), &record(&zeros()));
    assert!(matches!(result, Ok(true)) && cost < 5_000, "JSON isn't parsed after a short circuit: {cost}");
}

#[test]
fn templates_that_wrap_or_rearrange_64_kib_of_json_are_within_the_cost_limit() {
    let record = record(&zeros());
    for text in ["json", "{'a': {'b': [json]}, 'c': attributes}", "size > 9 ? json : size > 5 ? json : [json]"] {
        let data = Template::compile_new(text).expect("accepted").apply(&Message::sample(&record));
        assert!(data.is_ok_and(|data| data.len() >= record.data.len()), "{text}");
    }
    let fields: Vec<String> = (0..70).map(|n| format!("{n}:json.f{n}")).collect();
    assert!(Template::compile_new(&format!("{{{}}}", fields.join(","))).is_ok());
}

#[test]
fn the_templates_of_a_route_share_one_limit_per_message() {
    let template = Template::compile_new("json").expect("accepted");
    let record = record(&zeros());
    let message = Message::sample(&record);
    assert!(template.apply(&message).is_ok() && template.apply(&message).is_ok());
    let failure = template.apply(&message).expect_err("the third copy exceeds the limit");
    assert_eq!(failure.to_string(), "its cost for this message is above the limit of 1500000");
}

#[test]
fn mutated_expressions_never_panic_and_cost_at_least_one_unit_for_each_byte_of_output() {
    let valid = select(vec![
        "{'a': json.list + json.list, 'b': [json, attributes, json.text + topic]}",
        "json.list[0] > 1 ? [json.text, string(json.list[1])] : json.map['k']",
        "duration(json.span) + publish_time > timestamp('2026-01-31T12:30:45Z') - duration('1h')",
        "publish_time.getHours('+01:00') == int(attributes.region) % -1 || json.text.contains('é')",
    ]);
    let pieces =
        ["json", ".list", "[0]", "+json", "-", "9223372036854775807", "1e308", "é", ",json", "0", "", ":", "'"];
    let edits = proptest::collection::vec((any::<Index>(), 0..4_usize, select(pieces.to_vec())), 0..3);
    let data = format!(r#"{{"list":[2,1e300],"text":"{}","map":{{"k":[]}},"span":"-2562047h"}}"#, "x".repeat(9_000));
    let record = record(&data);
    proptest!(property_config(2_000), |(text in valid, edits in edits)| {
        let mut text = text.to_owned();
        for (at, removed, piece) in edits {
            let start = text.floor_char_boundary(at.index(text.len()));
            text.replace_range(start..text.floor_char_boundary(start + removed), piece);
        }
        let text = truncated(text);
        compile_and_evaluate(&text);
        if let Ok(template) = Template::compile(&text) {
            let message = Message::sample(&record);
            match template.apply(&message) {
                Ok(output) => {
                    let parsing = if output.len() > 9_000 { data.len() * JSON_BYTE_COST } else { 0 };
                    prop_assert!(output.len() + parsing <= message.cost() && message.is_within_limit());
                }
                Err(failure) => prop_assert!(!matches!(failure, FilterFailure::Panicked), "{text}"),
            }
        }
    });
}
