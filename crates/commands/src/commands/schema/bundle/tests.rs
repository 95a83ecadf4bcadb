#![allow(clippy::unwrap_used)]

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::avro::DEPTH_MAX;
use super::files::{ENTRIES_MAX, FILES_MAX};
use super::{Bundle, Language, bundle};

/// A directory with schemas.
struct Project(TempDir);

impl Project {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn save_text(&self, name: &str, text: &str) {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Saves a schema as an editor on Windows does.
    fn save(&self, name: &str, schema: &Value) {
        self.save_text(name, &format!("\u{feff}{schema:#}").replace('\n', "\r\n"));
    }

    fn bundle(&self, name: &str, import_dirs: &[&str]) -> Result<Bundle, String> {
        let file = self.0.path().join(name);
        let language = if name.ends_with("avsc") { Language::Avro } else { Language::Json };
        let import_dirs = Vec::from_iter(import_dirs.iter().map(|it| self.0.path().join(it)));
        bundle(language, &fs::read_to_string(&file).unwrap(), Some(&file), &import_dirs)
    }

    fn bundled(&self, name: &str, import_dirs: &[&str]) -> Value {
        serde_json::from_str(self.bundle(name, import_dirs).unwrap().text.trim_start_matches('\u{feff}')).unwrap()
    }

    #[track_caller]
    fn assert_refused(&self, name: &str, expected: &str) {
        let error = self.bundle(name, &[]).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

/// A record in the namespace `shop`, with one field for each type.
fn record(name: &str, types: &[Value]) -> Value {
    let fields = types.iter().enumerate().map(|(nth, kind)| json!({"name": format!("f{nth}"), "type": kind}));
    json!({"type": "record", "name": name, "namespace": "shop", "fields": Vec::from_iter(fields)})
}

#[test]
fn a_definition_that_refers_to_no_file_keeps_its_text() {
    let project = Project::new();
    project.save("other.json", &json!({}));
    for (name, text) in [
        ("a.json", r##"{ "items": {"$ref": "#/$defs/a"}, "$defs": {"a": {"const": {"$ref": "other.json"}}} }"##),
        ("b.json", r#"{ "$ref": "urn:example:missing" }"#),
        ("c.json", "{ no JSON"),
        ("e.json", r#"{ "items": {"$id": "https://example.invalid/a", "title": "\"/* \\", "default": "// */"} }"#),
        ("f.json", r##"{ "items": {"$ref": "#/$defs/a%2Eb"}, "$defs": {"a.b": {"$id": "#a", "$anchor": "b"}} }"##),
        ("d.avsc", r#"{ "type": "record", "name": "A", "fields": [{"name": "next", "type": ["null", "A"]}] }"#),
    ] {
        project.save_text(name, text);
        let bundle = project.bundle(name, &[]).unwrap();
        assert_eq!(bundle.text, text);
        assert!(bundle.notes.is_empty(), "{:?}", bundle.notes);
    }
}

#[test]
fn an_avro_type_is_defined_at_its_first_use_also_in_a_cycle() {
    let project = Project::new();
    let size = json!({"type": "enum", "name": "Size", "symbols": ["S"]});
    project.save("order.avsc", &record("Order", &[json!(["null", "Item"]), json!("shop.Item"), json!("Size")]));
    project.save("parts/any-name.avsc", &record("Item", &[json!({"type": "array", "items": "Order"})]));
    project.save("size.avsc", &size);

    let item = record("Item", &[json!({"type": "array", "items": "Order"})]);
    let size = json!({"type": "enum", "name": "Size", "namespace": "", "symbols": ["S"]});
    assert_eq!(project.bundled("order.avsc", &[]), record("Order", &[json!(["null", item]), json!("shop.Item"), size]));
    assert!(project.bundle("order.avsc", &[]).unwrap().notes[0].contains("parts/any-name.avsc"));
}

#[test]
fn an_avro_type_that_two_files_contain_is_defined_once_if_they_agree() {
    let project = Project::new();
    let money = record("Money", &[json!("long")]);
    let cart = record("Cart", std::slice::from_ref(&money));
    project.save("order.avsc", &record("Order", &[json!("Cart"), json!("Bill")]));
    project.save("cart.avsc", &cart);
    project.save("bill.avsc", &record("Bill", &[money]));
    assert_eq!(project.bundled("order.avsc", &[]), record("Order", &[cart, record("Bill", &[json!("shop.Money")])]));

    project.save("bill.avsc", &record("Bill", &[record("Money", &[json!("string")])]));
    project.assert_refused("order.avsc", "shop.Money is defined twice");
}

#[test]
fn avro_files_agree_although_one_defines_an_inner_type_and_the_other_only_names_it() {
    let project = Project::new();
    let currency = |symbol: &str| json!({"type": "enum", "name": "Currency", "symbols": [symbol]});
    let placed = record("Placed", &[record("Money", &[json!(["null", currency("EUR")])])]);
    let refund = |symbol| record("Refund", &[currency(symbol), record("Money", &[json!(["null", "Currency"])])]);
    project.save("placed.avsc", &placed);
    project.save("refund.avsc", &refund("EUR"));
    project.save("events.avsc", &json!(["shop.Placed", "shop.Refund"]));
    project.save("reversed.avsc", &json!(["shop.Refund", "shop.Placed"]));
    project.save("price.avsc", &record("Price", &[json!("Money")]));

    let named = record("Refund", &[json!("shop.Currency"), json!("shop.Money")]);
    assert_eq!(project.bundled("events.avsc", &[]), json!([placed, named]));
    assert_eq!(project.bundled("reversed.avsc", &[]), json!([refund("EUR"), record("Placed", &[json!("shop.Money")])]));
    assert_eq!(project.bundled("price.avsc", &[])["fields"][0]["type"], placed["fields"][0]["type"]);

    project.save("refund.avsc", &refund("CNY"));
    project.assert_refused("events.avsc", "shop.Currency is defined twice");
    project.assert_refused("reversed.avsc", "shop.Currency is defined twice");
}

#[test]
fn comments_are_removed_from_a_definition_and_from_its_files() {
    let project = Project::new();
    let item = record("Item", &[json!("long")]);
    project.save_text("item.avsc", &format!("/* © \"Shop\n*/ {item} // the end"));
    project.save_text("order.avsc", &format!("// \"Shop\r\n{}/**/", record("Order", &[json!("Item")])));
    assert_eq!(project.bundled("item.avsc", &[]), item);
    assert_eq!(project.bundled("order.avsc", &[]), record("Order", &[item]));
}

#[test]
fn inner_ids_and_anchors_become_pointers() {
    let project = Project::new();
    let references = json!([{"$ref": "v2/address"}, {"$ref": "v2/address#city"}, {"$ref": "#city"}]);
    let address =
        json!({"$id": "v2/address", "$defs": {"a b": {"$anchor": "city"}}, "items": {"$ref": "#/$defs/a%20b"}});
    let definitions = json!({"address": address, "city": {"$anchor": "city"}});
    project.save("a.json", &json!({"$id": "https://example.invalid/a", "allOf": references, "$defs": definitions}));

    let bundled = project.bundled("a.json", &[]);
    let city = json!({"$ref": "#/$defs/address/$defs/a%20b"});
    assert_eq!(bundled["allOf"], json!([{"$ref": "#/$defs/address"}, city, {"$ref": "#/$defs/city"}]));
    assert_eq!(bundled["$defs"]["address"], json!({"$defs": {"a b": {"$anchor": "city"}}, "items": city}));
}

#[test]
fn a_json_reference_finds_an_inner_id_or_an_anchor_in_another_file() {
    let project = Project::new();
    let digest = json!({"$id": "https://example.invalid/digest", "items": {"$ref": "size.json#bytes"}});
    project.save("defs.json", &json!({"$defs": {"digest": digest}}));
    project.save("size.json", &json!({"not": {"$anchor": "bytes"}}));
    let copy = json!({"items": {"$ref": "#/definitions/size_not"}});
    for reference in ["https://example.invalid/digest", "defs.json#/$defs/digest"] {
        project.save("a.json", &json!({"$ref": reference}));
        let expected = json!({"defs__defs_digest": copy, "size_not": {"$anchor": "bytes"}});
        assert_eq!(project.bundled("a.json", &[])["definitions"], expected);
    }
}

#[test]
fn an_id_beside_a_reference_has_no_effect_in_draft_4() {
    let project = Project::new();
    let definitions = json!({"item": {"id": "#item"}});
    let items = json!([{"id": "https://example.invalid/a", "$ref": "#/definitions/item"}, {"$ref": "#item"}]);
    let draft = "http://json-schema.org/draft-04/schema#";
    project.save("a.json", &json!({"$schema": draft, "items": items, "definitions": definitions}));
    let item = json!({"$ref": "#/definitions/item"});
    assert_eq!(project.bundled("a.json", &[])["items"], json!([item, item]));
}

#[test]
fn a_type_is_taken_from_the_shallowest_directory_and_files_at_one_depth_must_agree() {
    let project = Project::new();
    let near = record("Item", &[json!("long")]);
    let far = record("Item", &[json!("int")]);
    project.save("order.avsc", &record("Order", &[json!("Item")]));
    project.save("item.avsc", &near);
    project.save("old/item.avsc", &far);
    assert_eq!(project.bundled("order.avsc", &[])["fields"][0]["type"], near);
    assert_eq!(project.bundled("order.avsc", &["old"])["fields"][0]["type"], far);

    project.save("item-copy.avsc", &far);
    project.assert_refused("order.avsc", "declare shop.Item in different ways");
}

#[test]
fn an_unresolved_type_name_gets_a_note_if_the_search_for_files_was_incomplete() {
    let project = Project::new();
    project.save("order.avsc", &record("Order", &[json!("Item")]));
    project.save_text("parts/item.avsc", "{ broken");
    std::os::unix::fs::symlink(project.0.path(), project.0.path().join("parts/circle")).unwrap();
    let note = |import_dirs: &[&str]| project.bundle("order.avsc", import_dirs).unwrap().notes.join("\n");
    assert!(note(&[]).contains("skipped") && note(&[]).contains("item.avsc"), "{}", note(&[]));

    // Listing one directory many times is cheaper than creating so many files.
    for number in 0..100 {
        project.save_text(&format!("many/{number}.txt"), "");
    }
    let mut directories = vec!["many"; ENTRIES_MAX / 100];
    assert_eq!(note(&directories), "");
    directories.push("many");
    assert!(note(&directories).contains("limit of 10000 files"));
}

#[test]
fn a_long_chain_of_avro_files_is_refused() {
    let project = Project::new();
    for number in 0..=DEPTH_MAX {
        project.save(&format!("{number}.avsc"), &record(&format!("T{number}"), &[json!(format!("T{}", number + 1))]));
    }
    assert!(project.bundle("1.avsc", &[]).is_ok());
    project.assert_refused("0.avsc", "nested more than 128 deep");
}

#[test]
fn json_references_point_to_copies_of_the_used_parts_also_in_a_cycle() {
    let project = Project::new();
    let order = json!({"definitions": {"item": true}, "properties": {
        "item": {"$ref": "../common/item.json"},
        "price": {"$ref": "file://../common/item.json#/$defs/a%20price"},
        "self": {"$ref": "order.json#/definitions/item"}}});
    let item = json!({"$id": "urn:example:item", "$schema": "http://json-schema.org/draft/2020-12/schema#",
        "$defs": {"a price": {"type": "number"}, "unused": {"$ref": "missing.json"}},
        "anyOf": [{"$ref": "#/$defs/a%20price"}, {"items": {"$ref": "../events/order.json"}}]});
    project.save("events/order.json", &order);
    project.save("common/item.json", &item);

    let price = json!({"$ref": "#/definitions/item__defs_a_price"});
    let expected = json!({
        "properties": {
            "item": {"$ref": "#/definitions/item-1"},
            "price": price,
            "self": {"$ref": "#/definitions/item"}},
        "definitions": {
            "item": true,
            "item-1": {"anyOf": [price, {"items": {"$ref": "#"}}]},
            "item__defs_a_price": {"type": "number"}}});
    assert_eq!(project.bundled("events/order.json", &[]), expected);
}

#[test]
fn a_json_reference_finds_a_file_by_its_id_or_without_its_ending() {
    let project = Project::new();
    let references = json!([{"$ref": "parts/link"}, {"$ref": "user-id"}, {"$ref": "urn:example:time"}]);
    project.save("event.json", &json!({"$id": "https://example.invalid/v1/event", "allOf": references}));
    project.save("parts/link.json", &json!({"title": "link"}));
    project.save("parts/user.json", &json!({"$id": "https://example.invalid/v1/user-id", "title": "user"}));
    project.save("time.json", &json!({"id": "urn:example:time#", "title": "time"}));

    let expected = json!({"link": {"title": "link"}, "user": {"title": "user"}, "time": {"title": "time"}});
    assert_eq!(project.bundled("event.json", &[])["definitions"], expected);
}

#[test]
fn a_json_reference_reads_no_absolute_path() {
    let project = Project::new();
    project.save("private.json", &json!({"title": "private"}));
    let path = project.0.path().join("private.json").display().to_string();
    let schema = json!({"anyOf": [{"$ref": path}, {"$ref": format!("file://{path}")}]});
    project.save("a.json", &schema);
    assert_eq!(project.bundled("a.json", &[]), schema);
}

#[test]
fn a_json_file_that_cannot_be_bundled_is_named() {
    let project = Project::new();
    project.save("old.json", &json!({"$schema": "http://json-schema.org/draft-04/schema#"}));
    project.save("item.json", &json!({"title": "item"}));
    project.save_text("broken.json", "{");
    project.save_text("huge.json", &" ".repeat((1 << 20) + 1));
    for (reference, expected) in [
        ("old.json", "old.json follows json-schema.org/draft-04/schema"),
        ("item.json#/title", "item.json has no schema at \"#/title\""),
        ("item.json#anchor", "has the anchor \"anchor\""),
        ("broken.json", "broken.json: EOF"),
        ("huge.json", "huge.json: the file is larger"),
    ] {
        project.save("a.json", &json!({"$ref": reference}));
        project.assert_refused("a.json", expected);
    }
}

#[test]
fn the_files_and_bytes_of_a_json_bundle_are_limited() {
    let project = Project::new();
    for number in 0..=FILES_MAX {
        project.save(&format!("{number}.json"), &json!({"items": {"$ref": format!("{}.json", number + 1)}}));
    }
    project.save(&format!("{}.json", FILES_MAX + 1), &json!(true));
    assert!(project.bundle("1.json", &[]).is_ok());
    project.assert_refused("0.json", "more than 200 files");

    // Each level of the file is copied with all that it contains.
    let nested = (0..5).fold(json!({"title": "x".repeat(900_000)}), |inner, _| json!({"not": inner}));
    let references = (0..5).map(|depth| json!({"$ref": format!("large.json#{}", "/not".repeat(depth))}));
    project.save("large.json", &nested);
    project.save("a.json", &json!({"allOf": Vec::from_iter(references)}));
    project.assert_refused("a.json", "bytes of schemas");
}
