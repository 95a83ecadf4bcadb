use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use quorate_model::limits::FILTER_BYTES_MAX;
use quorate_model::{Offset, PartitionId, Record, TopicId};

use super::check::FUNCTIONS;
use super::error::Problem;
use super::message::VARIABLES;
use super::{Filter, FilterError, FilterFailure, Message, Template};
use crate::FILTER_NESTING_MAX;

/// Half the stack of a runtime thread. The other half is left for the filter's callers.
const STACK_BYTES: usize = 1 << 20;

/// 2026-01-31T12:30:45.678Z
const PUBLISHED_MS: u64 = 1_769_862_645_678;

fn order() -> Record {
    let attributes = [("region", "eu"), ("amount", "12"), ("note", ""), ("größe", "klein")];
    let attributes = attributes.map(|(key, value)| (key.to_owned(), value.to_owned()));
    Record::new(PUBLISHED_MS, "customer-7", attributes, "five!")
}

/// Evaluates a filter on [`order`], as message 9 of partition 3 of the topic `orders`.
fn verdict(text: &str) -> String {
    let filter = Filter::compile(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    let record = order();
    let partition = PartitionId::new(TopicId::new(1), 3);
    match filter.matches(&Message::new("orders", partition, Offset::new(9), &record)) {
        Ok(verdict) => verdict.to_string(),
        Err(failure) => failure.to_string(),
    }
}

fn refusal(text: &str) -> String {
    match Filter::compile(text) {
        Ok(_) => format!("{text} is accepted"),
        Err(error) => error.to_string(),
    }
}

#[test]
fn an_expression_sees_attributes_and_system_fields() {
    let matching = [
        r#"attributes["region"] == "eu""#,
        r#"attributes.region == 'eu' && attributes.note == """#,
        r#"attributes["größe"] == "klein""#,
        r#""region" in attributes && !("colour" in attributes)"#,
        "has(attributes.region) && !has(attributes.colour)",
        "size(attributes) == 4",
        "attributes.region in ['eu', 'us']",
        "attributes.region.startsWith('e') && attributes.region.endsWith('u') && attributes.region.contains('eu')",
        "int(attributes.amount) > 10 && double(attributes.amount) < 12.5 && uint(attributes.amount) == 12u",
        "ordering_key == 'customer-7'",
        "topic == 'orders' && partition == 3 && offset == 9",
        "offset % 10 == 9",
        "size == 5 && size(ordering_key) == 10",
        "publish_time > timestamp('2026-01-31T12:30:45Z')",
        "publish_time < timestamp('2026-01-01T00:00:00Z') + duration('720h') + duration('13h')",
        "publish_time.getHours() == 12 && publish_time.getHours('Europe/Berlin') == 13",
        "publish_time.getFullYear() == 2026 && publish_time.getMonth() == 0 && publish_time.getDate() == 31",
        "attributes.region == 'us' ? size > 100 : size > 1",
        "attributes.colour == 'red' || size == 5",
        "true",
        " // which orders\n size == 5 ",
    ];
    for text in matching {
        assert_eq!(verdict(text), "true", "{text}");
        assert_eq!(verdict(&format!("!({text}\n)")), "false", "{text}");
    }
}

#[test]
fn an_expression_can_read_the_data_as_json() {
    let evaluate = |text: &str, data: &'static str| {
        let record = Record { data: data.into(), ..order() };
        let message = Message::new("orders", PartitionId::new(TopicId::new(1), 3), Offset::new(9), &record);
        let filter = Filter::compile(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        filter.matches(&message).map_err(|failure| failure.to_string())
    };
    let data = r#"{"total": 99.5, "count": 3, "lines": [{"sku": "tea"}], "paid": true, "note": null}"#;
    for text in [
        "json.total > 99 && json.total < 100.0 && json.count == 3",
        "json.lines[0].sku == 'tea' && size(json.lines) == 1",
        "json.paid && !has(json.colour) && json.note == null",
    ] {
        assert_eq!(evaluate(text, data), Ok(true), "{text}");
    }
    assert_eq!(evaluate("json.colour == 'red'", data), Err("No such key: colour".to_owned()));
    assert_eq!(evaluate("json.total > 1", "five"), Err("the data isn't JSON".to_owned()));
    assert_eq!(evaluate("size == 4 || json.total > 1", "five"), Ok(true));
}

#[test]
fn a_missing_value_is_told_apart_from_a_real_failure() {
    let outcome = |text: &str, data: &str| {
        let record = Record { data: data.to_owned().into(), ..order() };
        match Filter::compile_new(text).expect("a valid filter").matches(&Message::sample(&record)) {
            Ok(result) => result.to_string(),
            Err(failure) => if failure.is_missing_value() { "missing" } else { "failed" }.to_owned(),
        }
    };
    let sized = |bytes: usize| format!(r#"{{"total":500,"lines":"{}"}}"#, "x".repeat(bytes - 24));
    let too_large = sized((1 << 20) + 1);
    for (text, data, expected) in [
        ("json.total > 100", sized(1 << 20).as_str(), "true"),
        ("json.total > 100", &too_large, "failed"),
        ("json.total > 100", &too_large[1..], "missing"),
        ("json.total > 100", &"x".repeat(2 << 20), "missing"),
        ("json.total > 100", &("[".repeat(200) + &"]".repeat(200)), "failed"),
        ("json.total > 100", r#"{"total":"many"}"#, "failed"),
        ("json.total > 100", r#"{"total":null}"#, "missing"),
        ("json.total * 2 > 100", r#"{"total":null}"#, "missing"),
        ("int(json.total) > 100", r#"{"total":null}"#, "missing"),
        ("json.name.startsWith('a')", r#"{"name":null}"#, "missing"),
        ("json.total > 100", "{}", "missing"),
        ("json.total > 100", "[]", "missing"),
        ("json['total'] > 100", "[]", "missing"),
        ("json['total'] > 100", "7", "missing"),
        ("has(json.total)", "[]", "missing"),
        ("json.a.b == 1", r#"{"a":7}"#, "missing"),
        ("json[0] == 1", "[]", "missing"),
        ("json.lines.exists(x, x > 1)", r#"{"lines":null}"#, "missing"),
        ("attributes.colour != 'red'", "", "missing"),
        ("json.total > 100 || attributes.colour == 'red'", &too_large, "failed"),
        ("attributes.colour == 'red' || json.total > 100", &too_large, "failed"),
        ("attributes.colour == 'red' && json.total > 100", &too_large, "missing"),
        ("json.total > 100 && attributes.colour == 'red'", &too_large, "missing"),
        ("json.exists(x, x.n > 1)", r#"[{},{"n":"many"},{}]"#, "failed"),
    ] {
        assert_eq!(outcome(text, data), expected, "{text} for {data:.40}");
    }
}

#[test]
fn a_template_returns_text_or_json() {
    let render = |text: &str| {
        let data = r#"{"id": 7, "to": "Köln", "large": 18446744073709551615, "none": null}"#;
        let record = Record { data: data.into(), ..order() };
        let message = Message::new("orders", PartitionId::new(TopicId::new(1), 3), Offset::new(9), &record);
        let template = Template::compile(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        template.text(&message).map_err(|failure| failure.to_string())
    };
    for (text, expected) in [
        ("json.to + '!'", "Köln!"),
        ("json.id", "7"),
        ("json.large", "18446744073709551615"),
        ("{'id': json.id}", r#"{"id":7}"#),
        ("[attributes.region, offset]", r#"["eu",9]"#),
        ("bytes('x')", "x"),
        ("ordering_key == ''", "false"),
        ("publish_time", "\"2026-01-31T12:30:45.678+00:00\""),
    ] {
        assert_eq!(render(text).as_deref(), Ok(expected), "{text}");
    }
    assert!(render("json.from").is_err());
    assert_eq!(render("json.none"), Err("it returns null, which can't be written as text".to_owned()));
    assert!(Template::compile("json.").is_err());
}

#[test]
fn a_failed_evaluation_reports_its_cause() {
    let failing = [
        (r#"attributes["colour"] == "red""#, "No such key: colour"),
        ("attributes.colour == 'red' || size > 5", "No such key: colour"),
        (
            "int(attributes.region) == 1",
            "Error executing function 'int': string parse error: invalid digit found in string",
        ),
        ("10 / (size - 5) == 1", "Division by zero of Int(10)"),
        ("attributes.amount == '12' ? attributes : true", "it returns map; it must return true or false"),
        ("9223372036854775807 + size > 0", "Overflow from binary operator 'add': Int(9223372036854775807), Int(5)"),
    ];
    assert_eq!(failing.map(|(text, _)| verdict(text)), failing.map(|(_, why)| why));
}

#[test]
fn an_invalid_filter_is_rejected_with_line_and_column() {
    let refused = [
        ("", "filter, line 1, column 1: Syntax error"),
        ("size >", "filter, line 1, column 7: Syntax error"),
        ("size > 5 &&\n& true", "filter, line 2, column 1: Syntax error"),
        ("attributes[\"a\" == 'b'", "filter, line 1, column 22: Syntax error: missing ']' at '<EOF>'"),
        (
            "sise > 5",
            "filter, line 1, column 1: there is no variable \"sise\"; there are attributes, ordering_key, topic, partition, offset, publish_time, publisher_id",
        ),
        ("true &&\n  (größe == 5)", "filter, line 2, column 6: Syntax error: token recognition error at: 'ö'"),
        ("true &&\n  (data == 5)", "filter, line 2, column 4: there is no variable \"data\""),
        (
            "topic.matches('.*')",
            "filter, line 1, column 14: there is no function \"matches\"; there are has, exists, all, size,",
        ),
        (
            "['a'].exists_one(a, a == topic)",
            "filter, line 1, column 17: the only loops are exists and all: exists_one, map and filter can't be used",
        ),
        ("Message{size: 1} == Message{size: 1}", "filter, line 1, column 8: Message can't be constructed"),
        ("attributes.?a == 'b'", "filter, line 1, column 11: unsupported syntax '.?'"),
        ("size", "filter: it returns int; it must return true or false"),
        ("attributes.region", "filter: it returns string; it must return true or false"),
        ("attributes", "filter: it returns map; it must return true or false"),
        ("attributes.amount > 5", "filter: found no matching overload for '_>_' applied to '(string, int)'"),
        ("size.startsWith('5')", "filter: found no matching overload for 'startsWith' applied to 'int.(string)'"),
        ("topic + 1 == 'a1'", "filter: Unsupported binary operator"),
    ];

    let mismatches = refused.map(|(text, why)| (text, why, refusal(text)));
    let mismatches: Vec<_> = mismatches.iter().filter(|(_, why, refusal)| !refusal.starts_with(why)).collect();
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}

#[test]
fn length_and_nesting_are_limited() {
    let long = |bytes: usize| format!("size < 5 || topic == '{}'", "x".repeat(bytes - 23));
    assert_eq!(long(FILTER_BYTES_MAX).len(), FILTER_BYTES_MAX);
    assert_eq!(verdict(&long(FILTER_BYTES_MAX)), "false");
    assert_eq!(refusal(&long(FILTER_BYTES_MAX + 1)), "filter: it has 1025 bytes, the limit is 1024");

    let deepest = usize::from(FILTER_NESTING_MAX);
    // The comparison and its operands take two levels of nesting, and each addition takes one more.
    let chain = |levels: usize| format!("5{} == 5", " + 0".repeat(levels - 2));
    assert_eq!(verdict(&chain(deepest)), "true");
    let refused = refusal(&chain(deepest + 1));
    assert!(refused.ends_with("it is nested more than 32 deep, which is the limit"), "{refused}");
    let brackets = |levels: usize| format!("{}true{}", "(".repeat(levels), ")".repeat(levels));
    assert_eq!(verdict(&brackets(deepest)), "true");
    assert_eq!(refusal(&brackets(deepest + 2)), "filter: it is nested more than 32 deep, which is the limit");
    // A long chain of `||` stays within the nesting limit.
    assert_eq!(verdict(&format!("size == 1{}", " || size == 5".repeat(70))), "true");
}

#[test]
fn every_listed_variable_and_function_exists() {
    // A variable alone is refused as a filter because of its type, which shows that it exists. `json` is left out,
    // because its value may be a boolean.
    for variable in VARIABLES.iter().filter(|it| **it != "json") {
        let refused = refusal(variable);
        assert!(refused.starts_with("filter: it returns "), "{variable}: {refused}");
    }
    // No function takes five lists, and the evaluator reports a missing overload only for functions that exist.
    let is_known = |call: String| refusal(&call).contains("no matching overload");
    let lists = "[], [], [], [], []";
    let unknown = FUNCTIONS.iter().filter(|function| {
        !is_known(format!("{function}({lists}) == 5")) && !is_known(format!("size.{function}({lists}) == 5"))
    });
    assert_eq!(unknown.collect::<Vec<_>>(), Vec::<&&str>::new());
}

pub(crate) fn on_a_small_stack(work: impl FnOnce() + Send + 'static) {
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(work).expect("a thread");
    thread.join().expect("neither a panic nor an overflow");
}

/// The longest text within a filter's length limit that consists of `open` n times, `middle`, and `close` n times.
fn filled(open: &str, middle: &str, close: &str) -> String {
    let times = (FILTER_BYTES_MAX - middle.len()) / (open.len() + close.len());
    format!("{}{middle}{}", open.repeat(times), close.repeat(times))
}

#[test]
fn deeply_nested_text_does_not_overflow_the_stack() {
    let shapes = [
        ("(", "1", ")"),
        ("(", "", ""),
        ("[", "1", "]"),
        ("[", "", ""),
        ("{1:", "1", "}"),
        ("{", "", ""),
        ("topic[", "1", "]"),
        ("size(", "1", ")"),
        ("!", "true", ""),
        ("-", "1", ""),
        ("!-", "1", ""),
        ("true?1:", "1", ""),
        ("true?", "1", ":1"),
        ("", "topic", ".a"),
        ("", "topic", "[1]"),
        ("", "topic", ".size()"),
        ("", "1", "+1"),
        ("", "1", "<1"),
        ("", "1", " in 1"),
        ("", "true", "||true"),
        ("", "true", "&&true||true"),
        ("a{a:", "1", "}"),
        ("[].map(a,", "1", ")"),
        ("", "[]", ".map(a,a)"),
        ("", "[]", ".exists_one(a,a)"),
        ("", "[]", ".all(a,a)"),
        ("has(", "a.b", ")"),
        ("'", "", ""),
        ("`", "", ""),
        ("$", "", ""),
        ("\n", "", ""),
        ("\u{10ffff}", "", ""),
    ];

    on_a_small_stack(move || {
        for (open, middle, close) in shapes {
            compile_and_evaluate(&filled(open, middle, close));
        }
    });
}

/// Asserts that neither compiling a filter nor evaluating it panics.
pub(crate) fn compile_and_evaluate(text: &str) {
    let record = order();
    let partition = PartitionId::new(TopicId::new(1), 3);
    match Filter::compile(text) {
        Ok(filter) => {
            let verdict = filter.matches(&Message::new("orders", partition, Offset::new(9), &record));
            assert!(!matches!(verdict, Err(FilterFailure::Panicked)), "{text:?}");
        }
        Err(FilterError { problem, .. }) => assert!(!matches!(problem, Problem::Unreadable), "{text:?}"),
    }
}

/// Parts of CEL expressions, valid and invalid.
const FRAGMENTS: &[&str] = &[
    "attributes",
    "topic",
    "size",
    "partition",
    "offset",
    "publish_time",
    "ordering_key",
    ".region",
    "[\"a\"]",
    "[0]",
    " == ",
    " != ",
    " < ",
    " >= ",
    " && ",
    " || ",
    " + ",
    " - ",
    " * ",
    " / ",
    " % ",
    " in ",
    "!",
    "-",
    "(",
    ")",
    "[",
    "]",
    "{",
    "}",
    ",",
    ":",
    " ? ",
    "true",
    "false",
    "null",
    "1",
    "-9223372036854775808",
    "9223372036854775807",
    "1u",
    "0.5",
    "1e308",
    "'a'",
    "\"b\"",
    "b'c'",
    "r'\\d'",
    "'\\u{1F600}'",
    "'''",
    "\"\"\"",
    "//",
    "\n",
    "size(",
    ".size()",
    ".startsWith('a')",
    ".contains(",
    "int(",
    "double(",
    "uint(",
    "string(",
    "bytes(",
    "bool(",
    "timestamp(",
    "duration(",
    "duration('-9999999h')",
    "timestamp('9999-12-31T23:59:59Z')",
    ".getHours()",
    ".getHours('x')",
    "has(",
    "[1].map(a, ",
    ".all(a, ",
    ".exists(a, ",
];

/// Random sequences of CEL fragments, which compile more often than random characters.
fn pieces() -> impl Strategy<Value = String> {
    let piece = prop_oneof![
        proptest::sample::select(FRAGMENTS).prop_map(str::to_owned),
        "[ -~]{0,3}",
        any::<char>().prop_map(String::from),
    ];
    proptest::collection::vec(piece, 0..60).prop_map(|pieces| pieces.concat())
}

/// A fixed seed and `cases` cases, unless `PROPTEST_RNG_SEED` or `PROPTEST_CASES` is set.
pub(crate) fn property_config(cases: u32) -> ProptestConfig {
    let config = ProptestConfig::default();
    ProptestConfig {
        cases: if std::env::var_os("PROPTEST_CASES").is_some() { config.cases } else { cases },
        rng_seed: if config.rng_seed == RngSeed::Random { RngSeed::Fixed(1) } else { config.rng_seed },
        failure_persistence: None,
        ..config
    }
}

/// Truncates a text to the length limit of a filter.
pub(crate) fn truncated(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(FILTER_BYTES_MAX));
    text
}

#[test]
fn random_text_never_panics_the_parser_or_evaluator() {
    on_a_small_stack(|| {
        let config = property_config(20_000);
        proptest!(config, |(text in prop_oneof![3 => pieces(), 1 => any::<String>()])| compile_and_evaluate(&truncated(text)));
    });
}
