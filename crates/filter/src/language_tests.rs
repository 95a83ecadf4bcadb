use proptest::prelude::*;
use quorate_model::{Offset, PartitionId, Record, TopicId};

use super::cost::MESSAGE_COST_MAX;
use super::loops::NESTED_LOOPS_MAX;
use super::tests::{on_a_small_stack, property_config};
use super::{Filter, Message, Template};

fn record(data: &str) -> Record {
    Record::new(0, "key", [("region".to_owned(), "eu".to_owned())], data.to_owned())
}

/// Evaluates the template `text` for a message with this data. Returns the output, or the text of the failure.
fn render(text: &str, data: &str) -> String {
    let template = Template::compile_new(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    match template.apply(&Message::sample(&record(data))) {
        Ok(output) => String::from_utf8_lossy(&output).into_owned(),
        Err(failure) => failure.to_string(),
    }
}

#[track_caller]
fn assert_rendered(data: &str, cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        assert_eq!(render(text, data), *expected, "{text} for {data}");
    }
}

#[test]
fn every_spelling_of_a_number_gives_the_same_result() {
    for number in ["200", "200.0", "2e2", "2.00E+2"] {
        let data = format!(r#"{{"price": {number}, "count": 2, "rate": 0.5, "list": [7, 8, 9]}}"#);
        for text in [
            "json.price * 1.19 > 237.9 && 1.19 * json.price < 238.1",
            "json.price * json.count == 400 && json.price * json.rate == 100",
            "json.price + 0.5 == 200.5 && json.price - 201 == -1 && -json.price + 1u == -199",
            "json.price / 3 > 66.6 && 1 / json.price == 0.005",
            "json.price % 7 == 4 && json.price % 0.75 == 0.5",
            "json.price in [200] && json.price in {200: true} && json.list[json.price / 100] == 9",
            "int(json.price) / 3 == 66 && string(json.price) == '200'",
            "timestamp(json.price) == timestamp('1970-01-01T00:03:20Z')",
            "json.price * 100000000000000000 == 2e19",
        ] {
            assert_eq!(render(text, &data), "true", "{text} for {number}");
        }
        let key = Template::compile_new("json.price").expect("valid").text(&Message::sample(&record(&data)));
        assert_eq!(key.expect("a number is a key"), "200");
    }
}

#[test]
fn division_is_floating_point_only_with_an_operand_from_json() {
    assert_rendered(
        r#"{"cents": 1999, "list": [5], "zero": 0}"#,
        &[
            ("json.cents / 100", "19.99"),
            ("(json['cents'] + 1) / 800", "2.5"),
            ("(size > 0 ? -json.list[0] : 1) / 2", "-2.5"),
            ("[json.cents][0] / 100", "19.99"),
            ("json.list.all(n, n / 2 == 2.5) && [5].all(n, n / 2 == 2)", "true"),
            ("json.list.all(n, [5].all(n, n / 2 == 2))", "true"),
            ("(json.cents > 0 ? 5 : 1) / 2", "2"),
            ("int(json.cents) / 100", "19"),
            ("size(json.list) / 2", "0"),
            ("7 / 2", "3"),
            ("7 / 2.0", "3.5"),
            ("json.cents / json.zero", "Division by zero of Int(1999)"),
            ("json.cents % json.zero", "Remainder by zero of Int(1999)"),
            ("json.cents * 1e308", "it returns inf, which can't be written as text"),
        ],
    );
}

#[test]
fn integers_of_64_bits_in_json_lose_no_precision() {
    assert_rendered(
        r#"{"id": 9007199254740993, "large": 18446744073709551615}"#,
        &[
            ("json.id == 9007199254740992", "false"),
            (
                "[json.id, json.id + 2, int(json.id) / 1, json.id % 10.0]",
                "[9007199254740993,9007199254740995,9007199254740993,3]",
            ),
            ("[json.large - 1, json.large % 10, 1 - json.id]", "[18446744073709551614,5,-9007199254740992]"),
            ("int(json.id) * 2000", "Overflow from binary operator 'mul': Int(9007199254740993), Int(2000)"),
        ],
    );
}

#[test]
fn doubles_pass_through_a_template_unchanged() {
    let template = Template::compile_new("[json.value]").expect("valid");
    let everyday = 0.0..1_000.0_f64;
    proptest!(property_config(2_000), |(value in prop_oneof![everyday.clone(), proptest::num::f64::NORMAL])| {
        let output = template.apply(&Message::sample(&record(&format!(r#"{{"value": {value:e}}}"#))));
        let output = String::from_utf8_lossy(&output.expect("a number")).into_owned();
        prop_assert_eq!(output.trim_matches(['[', ']']).parse::<f64>().map(f64::to_bits), Ok(value.to_bits()));
    });
}

#[test]
fn timestamp_fields_are_in_utc_unless_a_zone_is_given() {
    for at in [r#""2026-01-30T23:30:00Z""#, r#""2026-01-31T00:30:00+01:00""#, "1769815800", "1769815800.0"] {
        assert_rendered(
            &format!(r#"{{"at": {at}}}"#),
            &[
                ("[timestamp(json.at).getHours(), timestamp(json.at).getDate()]", "[23,30]"),
                ("(timestamp(json.at) + duration('1h')).getDayOfWeek()", "6"),
                ("timestamp(json.at).getHours('Asia/Tokyo')", "8"),
                ("timestamp(json.at)", r#""2026-01-30T23:30:00+00:00""#),
            ],
        );
    }
    assert_rendered("1.25", &[("timestamp(json).getMilliseconds()", "250")]);
    assert_rendered("1e12", &[("timestamp(json)", "Error executing function 'timestamp': timestamp out of range")]);
}

#[test]
fn time_zones_come_from_the_database_of_schedules() {
    let time: jiff::Timestamp = "2027-01-15T16:00:00Z".parse().expect("a time");
    for zone in ["America/Vancouver", "America/Winnipeg", "Africa/Casablanca", "europe/berlin"] {
        let hour = super::time_zone(zone).expect(zone).to_datetime(time).hour().to_string();
        let data = format!(r#"{{"at": "{time}", "zones": ["{zone}"]}}"#);
        let in_loop = format!("json.zones.all(zone, timestamp(json.at).getHours(zone) == {hour})");
        assert_rendered(&data, &[(&format!("timestamp(json.at).getHours('{zone}')"), &hour), (&in_loop, "true")]);
    }
    assert_rendered(
        "0",
        &[
            ("[timestamp(json).getFullYear('-00:30'), timestamp(json).getMinutes('-03:20')]", "[1969,40]"),
            ("[timestamp(json).getHours(''), timestamp(json).getHours('02:00')]", "[0,2]"),
            ("timestamp('9999-12-31T23:00:00Z').getHours('Asia/Tokyo')", "8"),
        ],
    );
}

#[test]
fn an_unknown_constant_zone_is_refused_only_in_a_new_expression() {
    for zone in ["Asia/Beijing", "UTC+8", "+24:00", "localtime"] {
        let text = format!("[1].all(n, publish_time.getHours('{zone}') == 9)");
        for error in [Filter::compile_new(&text).map(drop), Template::compile_new(&text).map(drop)] {
            assert!(error.is_err_and(|error| error.to_string().contains(&format!("no time zone {zone:?}"))), "{zone}");
        }
        let failure = Filter::compile(&text).expect("stored").matches(&Message::sample(&record("")));
        assert!(failure.is_err_and(|failure| failure.to_string().contains("unknown time zone")), "{zone}");
    }
    assert!(Filter::compile("duration('1h').getHours('UTC') == 1").is_err());
}

#[test]
fn exists_and_all_test_the_items_of_a_list() {
    assert_rendered(
        r#"{"lines": [{"sku": "tea", "tags": []}, {"sku": "pot", "n": 2, "tags": ["new", "pot"]}], "none": []}"#,
        &[
            ("json.lines.exists(line, line.sku == 'pot')", "true"),
            ("json.lines.exists(line, line.sku == 'cup')", "false"),
            ("json.lines.all(line, has(line.sku)) && !json.lines.all(line, has(line.n))", "true"),
            ("[json.none.exists(x, true), json.none.all(x, false)]", "[false,true]"),
            ("json.lines.exists(line, line.tags.exists(tag, tag == line.sku))", "true"),
            ("attributes.exists(name, attributes[name] == 'eu')", "true"),
            // If one item decides the loop's result, it doesn't matter that the predicate fails for another item.
            ("json.lines.exists(line, line.n == 2)", "true"),
            ("json.lines.all(line, line.n == 3)", "false"),
            ("json.lines.all(line, line.n == 2)", "No such key: n"),
            ("json.lines.all(line, line.n == 2) || size > 0", "true"),
            ("json.lines.all(line, line.sku)", "it returns string; it must return true or false"),
            ("json.lines[0].sku.all(x, true)", "Unexpected type: got 'string', want 'list or map'"),
        ],
    );
    assert_rendered("no", &[("json.all(x, true)", "the data isn't JSON")]);
    for (text, expected) in [
        ("[1].all(json, true)", "a loop's variable can't be named \"json\""),
        ("[1].all(x, true) && x == 1", "there is no variable \"x\""),
        ("x.all(x, true)", "there is no variable \"x\""),
        ("[1].map(x, true) == []", "the only loops are exists and all"),
        ("[1].all(x, topic.matches('a'))", "there is no function \"matches\""),
        ("['a'].all(x, x > 1)", "no matching overload"),
    ] {
        let error = Filter::compile(text).expect_err(text).to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn a_loop_fails_when_its_iterations_exceed_the_cost_limit() {
    let zeros = |count: usize| format!("[{}]", vec!["0"; count].join(","));
    let too_costly = format!("its cost for this message is above the limit of {MESSAGE_COST_MAX}");
    assert_eq!(render("json.all(x, x == 0)", &zeros(10_000)), "true");
    assert_eq!(render("json.exists(x, x == 0)", &zeros(32_000)), "true");
    for (text, data) in [
        ("json.all(x, x == 0) || true", zeros(32_000)),
        ("json.all(x, json.all(y, json.all(z, true)))", zeros(100)),
        ("json.all(x, size([json]) == 1)", zeros(1_000)),
        ("json.all(list, list.all(x, size([list]) == 1))", format!("[{}]", zeros(1_000))),
        (
            "[bytes(json[0])].all(b, json[1].all(x, b + b != b''))",
            format!("[\"{}\",{}]", "x".repeat(50_000), zeros(999)),
        ),
    ] {
        assert_eq!(render(text, &data), too_costly, "{text}");
    }
    let copies = format!("json.all(x, size([{}]) == 0)", vec!["x"; 100].join(","));
    assert!(Filter::compile_new(&copies).is_err(), "the estimate includes the predicate");
}

#[test]
fn the_deepest_loops_do_not_overflow_the_stack() {
    on_a_small_stack(|| {
        let nested = |levels: usize| format!("{}true{}", "[1].all(x, ".repeat(levels), ")".repeat(levels));
        assert_eq!(render(&nested(NESTED_LOOPS_MAX), ""), "true");
        let error = Filter::compile(&nested(NESTED_LOOPS_MAX + 1)).expect_err("too deep").to_string();
        assert!(error.ends_with("more than 8 loops are nested, which is the limit"), "{error}");
    });
}

#[test]
fn a_filter_sees_the_pubsub_attributes_of_a_dead_letter() {
    let evaluate = |topic: &str, source: &str, text: &str| {
        let attributes = [("subscription", source), ("attempts", "5"), ("last_returned_ms", "9")];
        let attributes = attributes.map(|(name, value)| (format!("quorate.{name}"), value.to_owned()));
        let letter = Record::new(1_769_815_800_250, "", attributes, "");
        let message = Message::new(topic, PartitionId::new(TopicId::new(1), 0), Offset::ZERO, &letter);
        Template::compile_new(text).expect("valid").text(&message).expect("it has the attribute")
    };
    let names = ["Subscription", "SubscriptionProject", "DeliveryCount", "TopicPublishTime"];
    let all = format!("[{}]", names.map(|name| format!("attributes.CloudPubSubDeadLetterSource{name}")).join(","));
    assert_eq!(evaluate("shop.dead", "shop.bill_2B-s", &all), r#"["bill+s","shop","5","2026-01-30T23:30:00.250Z"]"#);
    assert_eq!(evaluate("dead", "eu.bills", &all), r#"["eu.bills","default","5","2026-01-30T23:30:00.250Z"]"#);
    let has_source = "'CloudPubSubDeadLetterSourceSubscription' in attributes";
    assert_eq!(evaluate("dead", "bills", has_source), "true");
    assert_eq!(render(has_source, ""), "false", "other messages don't have them");
    assert_eq!(evaluate("dead", "bills", "size(attributes)"), "3", "other expressions don't see them");
}

#[test]
fn unusual_operands_give_the_results_of_standard_cel() {
    assert_rendered(
        r#"{"none": null, "list": [1], "map": {"a": 1}, "text": "NaN", "span": "4.35m"}"#,
        &[
            ("json.none in json.map || json.list in json.map", "false"),
            ("double(json.text) < 1 || double(json.text) >= 1", "false"),
            ("duration(json.span).getSeconds()", "261"),
            ("timestamp('2000-01-01T00:00:00Z') - timestamp('0001-01-01T00:00:00Z') > duration('1h')", "true"),
        ],
    );
    let template = Template::compile("json.list + json.map").expect("valid");
    assert!(template.apply(&Message::sample(&record(r#"{"list": [1], "map": {"a": 1}}"#))).is_err());
}
