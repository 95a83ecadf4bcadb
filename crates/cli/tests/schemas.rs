//! Schemas that bind every publisher of a topic.

#![allow(clippy::unwrap_used)]

use std::fs;

use futures::future::join_all;
use quorate_client::{Message, PublishError};
use quorate_kafka_wire::ErrorCode;
use quorate_model::batch::kafka::KafkaRecord;
use serde_json::json;

use crate::http::curl;
use crate::support::{Cluster, CommandOutput, Kafka, eventually, typed};
use crate::teams::Teams;

const ORDER: &str = r#"{"type":"object","properties":{"total":{"type":"integer"}},"required":["total"]}"#;
const GOOD: &str = r#"{"total":1}"#;
const BAD: &str = r#"{"total":"one"}"#;

fn run(cluster: &Cluster, commands: &str) -> CommandOutput {
    typed(cluster, cluster.user().home(), commands)
}

fn save(cluster: &Cluster, name: &str, text: &str) -> String {
    let path = cluster.user().home().join(name);
    fs::write(&path, text).unwrap();
    path.display().to_string()
}

/// A cluster whose topic `orders` enforces [`ORDER`].
fn with_orders(nodes: usize) -> Cluster {
    let cluster = Cluster::start(nodes);
    cluster.line(&format!("schema put order {}", save(&cluster, "order.json", ORDER))).ok();
    run(&cluster, "quorate topic create orders --partitions 1; quorate schema attach order orders").ok();
    cluster
}

fn stored(cluster: &Cluster, topic: &str) -> String {
    cluster.line(&format!("read {topic} --from earliest --exit -o raw")).ok().text()
}

#[test]
fn a_definition_with_a_comment_and_an_inner_id_checks_its_idn_formats() {
    let cluster = Cluster::start(1);
    let definition = r#"/* The shop's customers. */ {"$schema": "http://json-schema.org/draft-07/schema#",
        "properties": {"email": {"$ref": "urn:shop:email"}},
        "definitions": {"email": {"$id": "urn:shop:email", "format": "idn-email"}}}"#;
    cluster.line(&format!("schema put customer {}", save(&cluster, "customer.json", definition))).ok();
    run(&cluster, "quorate topic create customers --partitions 1; quorate schema attach customer customers").ok();
    cluster.run(&["pub", "customers", r#"{"email":"jörg@bücher.example"}"#]).ok();
    cluster.run(&["pub", "customers", r#"{"email":"jörg"}"#]).fails(1, &["SCHEMA_VIOLATION", "/email"]);
}

#[test]
fn a_schema_violation_is_refused_with_its_field_in_every_protocol_even_after_a_failover() {
    let cluster = with_orders(3);
    cluster.line("topic create other").ok();
    for server in cluster.servers() {
        let body = json!({"messages": [{"data": BAD}]}).to_string();
        let answer = curl(&server, "topics/orders:publish", &["-d", &body]).to_string();
        assert!(answer.contains("SCHEMA_VIOLATION") && answer.contains("total"), "{answer}");
    }
    cluster.line(&format!("dev kill {}", cluster.leader("orders", 0))).ok();
    cluster.run(&["pub", "orders", GOOD]).ok();
    for command in ["pub orders", "pub orders --delay 1s", "transaction commit --to other --to orders"] {
        run(&cluster, &format!("echo '{BAD}' | quorate {command}")).fails(1, &["SCHEMA_VIOLATION", "/total"]);
    }
    let kafka = Kafka::new(&cluster, None);
    let refused = kafka.refusal("orders", [GOOD, BAD].map(KafkaRecord::of).into(), ErrorCode::INVALID_RECORD);
    assert_eq!(Vec::from_iter(refused.record_errors.iter().map(|it| it.batch_index)), [1]);
    assert!(refused.error_message.is_some_and(|it| it.contains("/total")));
    assert_eq!((stored(&cluster, "orders"), stored(&cluster, "other")), (format!("{GOOD}\n"), String::new()));

    let tombstone = KafkaRecord { key: Some("k".into()), ..KafkaRecord::default() };
    assert_eq!(kafka.produce_all("orders", vec![KafkaRecord::of(GOOD), tombstone], None), Some(1));
    run(&cluster, "quorate schema detach orders; quorate pub orders anything").ok();
}

#[test]
fn a_schema_violation_in_a_store_or_a_stream_names_the_field_of_the_request() {
    let cluster = with_orders(1);
    run(&cluster, "quorate kv create prices; quorate schema attach order prices").ok();
    run(&cluster, "quorate topic create accounts --keyed; quorate schema attach order accounts").ok();
    for (path, body, field) in [
        ("stores/prices/values/tea", json!({"value": BAD}), "value"),
        (
            "topics/accounts/streams/a",
            json!({"expected_version": "any", "events": [{"data": GOOD}, {"data": BAD}]}),
            "events[1]",
        ),
    ] {
        let answer = curl(&cluster.node(1).client, path, &["-d", &body.to_string()]);
        let start = format!("{field} failed schema validation: /total");
        assert!(answer["error"]["message"].as_str().is_some_and(|it| it.starts_with(&start)), "{answer}");
        assert_eq!(answer["error"]["metadata"]["field"], field);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_invalid_messages_of_a_batch_fail() {
    let cluster = with_orders(1);
    let publisher = cluster.client().publisher("orders").build().await.unwrap();
    let text = |number| if number % 7 == 3 { BAD.to_owned() } else { json!({"total": number}).to_string() };
    let mut sent = Vec::new();
    for number in 0..200 {
        sent.push(publisher.send(Message::new(text(number))).await.unwrap());
    }
    for (number, result) in (0..).zip(join_all(sent).await) {
        let expected = (text(number) == BAD).then_some("SCHEMA_VIOLATION");
        assert_eq!(result.as_ref().err().map(PublishError::reason), expected, "message {number}");
    }
    assert!(stored(&cluster, "orders").lines().eq((0..200).map(text).filter(|it| it != BAD)));
}

#[test]
fn a_route_turns_an_invalid_message_into_a_dead_letter() {
    let cluster = with_orders(1);
    run(&cluster, "quorate topic create inbox --partitions 1; quorate topic create dead").ok();
    cluster.line("route create accept --from inbox --to orders --dead-letters dead").ok();
    cluster.run(&["pub", "inbox", BAD, GOOD]).ok();
    let dead = cluster.line("read dead --from earliest --count 1 -o json").ok().object();
    assert!(dead["data"] == BAD && dead["attributes"]["quorate.last_error"].to_string().contains("/total"), "{dead}");
    let routed = eventually("a message is routed", || Some(stored(&cluster, "orders")).filter(|it| !it.is_empty()));
    assert_eq!(routed, format!("{GOOD}\n"));
}

#[test]
fn an_incompatible_revision_needs_force_in_every_language() {
    let cluster = Cluster::start(1);
    let avro = r#"{"type":"record","name":"Order","fields":[{"name":"total","type":"int"}]}"#;
    let protobuf = r#"syntax = "proto3"; message Order { int32 total = 1; }"#;
    for (name, first, number) in [("json", ORDER, "integer"), ("avsc", avro, "int"), ("proto", protobuf, "int32")] {
        let put = |text: &str, flags| {
            cluster.line(&format!("schema put {name} {} -o json{flags}", save(&cluster, &format!("a.{name}"), text)))
        };
        assert_eq!(put(&format!("\u{feff}{first}"), "").ok().object()["changed"], true);
        assert_eq!(put(first, "").ok().object()["changed"], false);
        put(&first[..20], "").fails(1, &["schema.definition"]);
        put(&first.replace(number, "string"), "").fails(1, &["SCHEMA_INCOMPATIBLE", "total"]);
        put(&first.replace(number, "string"), " --force").ok();
        assert_eq!(cluster.line(&format!("schema ls {name} -o json")).ok().objects().len(), 2);
    }
}

#[test]
fn an_applied_schema_is_enforced_after_a_restore_and_its_deletion_is_diagnosed() {
    let cluster = Cluster::start(1);
    let other = Cluster::start(1);
    save(&cluster, "order.json", ORDER);
    let plan = "[[schema]]\nname = 'order'\nfile = 'order.json'\n[[topic]]\nname = 'orders'\nschema = 'order'\n";
    let plan = save(&cluster, "plan.toml", plan);
    run(&cluster, "quorate topic create orders; quorate pub orders earlier").ok();
    cluster.run(&["apply", "--file", &plan]).ok();
    assert_eq!(cluster.run(&["apply", "--file", &plan, "-o", "json"]).ok().text(), "");
    run(&cluster, "quorate backup create backup").ok();
    typed(&other, cluster.user().home(), "quorate restore backup").ok();
    assert_eq!(stored(&other, "orders"), "earlier\n");
    other.run(&["pub", "orders", BAD]).fails(1, &["/total"]);
    other.run(&["pub", "orders", GOOD]).ok();

    other.line("schema delete order").fails(1, &["a topic enforces schema order"]);
    other.line("schema delete order --force").ok();
    other.run(&["pub", "orders", GOOD]).fails(1, &["schema order was deleted"]);
    assert!(other.line("diagnose -o json").text().contains("schema_deleted"));
    assert_eq!(other.metric("quorate_topics_with_deleted_schema"), 1);
}

#[test]
fn a_team_cannot_read_change_or_detach_the_schema_of_another() {
    let teams = Teams::start(1);
    let put = format!("schema put a.order {}", save(&teams.0, "order.json", ORDER));
    for line in [&put, "topic create a.orders", "schema attach a.order a.orders"] {
        teams.by("a.lead", line).ok();
    }
    teams.by("b.lead", "topic create b.own").ok();
    for line in
        [&put, "schema get a.order", "schema delete a.order", "schema detach a.orders", "schema attach a.order b.own"]
    {
        teams.by("b.lead", line).fails(1, &["PERMISSION_DENIED"]);
    }
    assert_eq!(teams.by("b.lead", "schema ls -o json").ok().text(), "");
}

#[test]
fn restoring_a_topic_keeps_the_newer_revisions_of_a_schema_that_another_topic_enforces() {
    let cluster = with_orders(1);
    save(&cluster, "order.json", &ORDER.replacen(r#""total""#, r#""note":{"type":"string"},"total""#, 1));
    run(&cluster, "quorate topic create old; quorate schema attach order old; quorate backup create backup").ok();
    run(&cluster, "quorate schema put order order.json; quorate topic delete old; quorate restore backup --topic old")
        .ok();
    for topic in ["orders", "old"] {
        cluster.run(&["pub", topic, r#"{"total":1,"note":2}"#]).fails(1, &["/note"]);
    }
}

#[test]
fn a_protobuf_file_gets_its_imports_from_the_directories_around_it_or_from_a_descriptor_set() {
    let cluster = Cluster::start(1);
    let home = cluster.user().home();
    fs::create_dir_all(home.join("proto/shop")).unwrap();
    save(
        &cluster,
        "proto/shop/item.proto",
        "\u{feff}syntax = 'proto3';\r\npackage shop; message Item { int32 count = 1; }",
    );
    let order = "syntax = 'proto3'; package shop;\timport 'shop/item.proto'; import 'buf/validate/validate.proto';\n\
                 message Cart {} message Order { Item item = 1 [(buf.validate.field).required = true]; } // 订单";
    save(&cluster, "proto/shop/order.proto", order);
    save(&cluster, "alone.proto", order);
    let item = protox::file::File::from_source("item.proto", "message Item {}").unwrap();
    let set = prost_types::FileDescriptorSet { file: vec![item.into()] };
    fs::write(home.join("item.binpb"), prost::Message::encode_to_vec(&set)).unwrap();

    run(&cluster, "quorate schema put order alone.proto").fails(1, &["shop/item.proto", "--import-dir"]);
    run(&cluster, "quorate schema put order alone.proto -I nowhere").fails(1, &["nowhere doesn't exist"]);
    run(&cluster, "quorate schema put order proto/shop/order.proto --message Order").ok();
    let again = run(&cluster, "quorate schema put order alone.proto -I proto --message Order -o json").ok();
    assert_eq!(again.object()["changed"], false);
    assert_eq!(run(&cluster, "quorate schema get order").ok().text(), order);
    run(&cluster, "quorate schema put item item.binpb; quorate schema get item > got.binpb").ok();
    assert_eq!(run(&cluster, "quorate schema put item got.binpb -o json").ok().object()["changed"], false);

    run(&cluster, "quorate topic create orders; quorate schema attach order orders --encoding json").ok();
    run(&cluster, r#"quorate pub orders '{"item": {"count": 2}}'"#).ok();
    run(&cluster, r#"quorate pub orders '{"item": {"count": "two"}}'"#).fails(1, &["item.count"]);
}

#[test]
fn a_backward_compatible_schema_can_be_widened_and_a_known_definition_reuses_its_revision() {
    let cluster = with_orders(1);
    let put = |text: &str, flags| {
        cluster.line(&format!("schema put order {} -o json{flags}", save(&cluster, "a.json", text)))
    };
    let revisions = || {
        Vec::from_iter(cluster.line("schema ls order -o json").ok().objects().iter().map(|it| it["revision"].clone()))
    };
    let noted = ORDER.replace(r#""total":{"#, r#""note":{},"total":{"#);
    put(&noted, "").ok();
    let before = revisions();
    assert_eq!(put(ORDER, "").ok().object(), json!({"name": "order", "revision": before[0], "changed": true}));
    assert_eq!(revisions(), [before[1].clone(), before[0].clone()]);

    let wider = ORDER.replace(r#""integer""#, r#"["integer","string"]"#);
    put(&wider, "").fails(1, &["SCHEMA_INCOMPATIBLE"]);
    put(&wider, " --compatibility backward").ok();
    cluster.run(&["pub", "orders", BAD]).ok();
    put(&wider.replace(r#""string""#, r#""string","null""#), "").ok();
    put(ORDER, "").fails(1, &["SCHEMA_INCOMPATIBLE"]);
    assert_eq!(cluster.line("schema get order -o json").ok().object()["compatibility"], "backward");

    let flag = ORDER.replace("integer", "boolean");
    put(&flag, " --force --compatibility full").ok();
    put(&flag.replace(r#""total":{"#, r#""note":{},"total":{"#), "").ok();
}

#[test]
fn a_wrong_wire_type_in_an_added_protobuf_field_passes_with_full_compatibility_and_is_refused_with_backward() {
    let cluster = Cluster::start(1);
    let put = |fields: &str, flags: &str| {
        let file = save(&cluster, "order.proto", &format!("syntax = 'proto3'; message Order {{ {fields} }}"));
        cluster.line(&format!("schema put order {file}{flags}")).ok();
    };
    put("int32 total = 1;", "");
    run(&cluster, "quorate topic create orders; quorate schema attach order orders").ok();
    let noted = "int32 total = 1; string note = 2;";
    let number_in_field_2 = "\u{10}\u{1}";
    put(noted, "");
    cluster.run(&["pub", "orders", number_in_field_2]).ok();
    put(noted, " --compatibility backward");
    cluster.run(&["pub", "orders", number_in_field_2]).fails(1, &["SCHEMA_VIOLATION", "note: the wire type"]);
    cluster.run(&["pub", "orders", "\u{8}\u{1}"]).ok();
}

#[test]
fn a_schema_that_spans_files_is_enforced_in_every_language() {
    let cluster = Cluster::start(1);
    save(&cluster, "order.json", r#"{"properties": {"item": {"$ref": "item.json"}}}"#);
    save(
        &cluster,
        "item.json",
        r##"{"$id": "urn:example:item", "properties": {"count": {"$ref": "#/$defs/count"}},
        "$defs": {"count": {"type": "integer"}}}"##,
    );
    save(
        &cluster,
        "order.avsc",
        r#"{"type": "record", "name": "Order", "fields": [{"name": "item", "type": "Item"}]}"#,
    );
    save(&cluster, "item.avsc", r#"{"type": "record", "name": "Item", "fields": [{"name": "count", "type": "int"}]}"#);
    save(&cluster, "order.proto", "syntax = 'proto3'; import 'schema.proto'; message Order { Item item = 1; }");
    save(&cluster, "schema.proto", "syntax = 'proto3'; message Item { int32 count = 1; }");

    for (name, language) in [("json", "json"), ("avsc", "avro"), ("proto", "protobuf")] {
        let alone = format!("quorate schema put {name} - --type {language} < order.{name}");
        run(&cluster, &alone).fails(1, &["--import-dir"]);
        run(&cluster, &format!("quorate schema put {name} order.{name}")).ok();
        assert_eq!(run(&cluster, &format!("{alone} -I . -o json")).ok().object()["changed"], false);

        run(&cluster, &format!("quorate topic create {name}; quorate schema attach {name} {name} --encoding json"))
            .ok();
        cluster.run(&["pub", name, r#"{"item": {"count": 2}}"#]).ok();
        cluster.run(&["pub", name, r#"{"item": {"count": "two"}}"#]).fails(1, &["SCHEMA_VIOLATION", "count"]);
    }

    let plan = save(&cluster, "plan.toml", "[[schema]]\nname = 'json'\nfile = 'order.json'\n");
    assert_eq!(cluster.run(&["apply", "--file", &plan, "-o", "json"]).ok().text(), "");
}

#[test]
fn a_descriptor_set_that_is_too_large_is_pruned_with_a_note() {
    let cluster = Cluster::start(1);
    let text = format!(
        "message Large {{ optional string text = 1 [default = '{}']; }} message Item {{ optional int32 count = 1; }}
         message Order {{ optional .Item item = 1; }}",
        "x".repeat(300_000)
    );
    let file = protox::file::File::from_source("all.proto", &text).unwrap();
    let set = prost_types::FileDescriptorSet { file: vec![file.into()] };
    fs::write(cluster.user().home().join("all.binpb"), prost::Message::encode_to_vec(&set)).unwrap();

    let printed = run(&cluster, "quorate schema put order all.binpb --message Order 2>&1").ok().text();
    assert!(printed.contains("pruned to the types that Order uses"), "{printed}");
    run(&cluster, "quorate topic create orders; quorate schema attach order orders --encoding json").ok();
    cluster.run(&["pub", "orders", r#"{"item": {"count": 2}}"#]).ok();
    cluster.run(&["pub", "orders", r#"{"item": {"count": "two"}}"#]).fails(1, &["item.count"]);
}
