//! Schemas, their revisions, and the topics that enforce them.

use std::fs;

use serde_json::json;

use super::browser::Browser;
use super::{HOSTILE, get, open_as};
use crate::support::Cluster;

fn definition(total: &str, title: &str) -> String {
    json!({ "title": title, "type": "object", "properties": { "total": { "type": total } } }).to_string()
}

#[test]
fn a_schema_is_created_revised_attached_and_deleted() {
    let cluster = Cluster::start(1);
    cluster.line("topic create orders").ok();
    let browser = Browser::open(&cluster.node(1).client, "schemas");
    browser.wait_for("There are no schemas yet");
    browser.submit("Create schema", &[("name", "order"), ("definition", HOSTILE)], "Create");
    browser.wait_for("quorate explain INVALID_ARGUMENT");
    browser.fill(&[("definition", &definition("number", HOSTILE))]);
    browser.press("Check");
    browser.wait_for("The definition is accepted");
    assert!(get(&cluster, "schema", "order").is_null());
    browser.press("Create");
    browser.wait_for("JSON Schema · 1 revision");
    browser.wait_for("\"title\": \"<img src=x");
    browser.assert_intact();

    a_topic_enforces_the_schema(&cluster, &browser);
    a_revision_must_be_compatible_or_forced(&cluster, &browser);
    the_schema_is_deleted_once_it_is_detached(&cluster, &browser);
    a_protobuf_revision_keeps_its_imports(&cluster, &browser);
    browser.assert_intact();
}

fn a_topic_enforces_the_schema(cluster: &Cluster, browser: &Browser) {
    browser.submit("Attach to a topic", &[("topic", "missing")], "Attach");
    browser.wait_for("quorate explain TOPIC_NOT_FOUND");
    browser.fill(&[("topic", "orders")]);
    browser.press("Attach");
    browser.wait_for("ordersJSONall publishers");
    browser.visit("topics/orders/settings");
    browser.wait_for("NameorderLanguageJSON SchemaEncodingJSON");
    browser.submit("Publish", &[("data", r#"{"total":"twenty"}"#)], "Publish");
    browser.wait_for("quorate explain SCHEMA_VIOLATION");
    browser.press("Cancel");
    browser.wait_for_no_dialog();

    browser.visit("schemas");
    browser.wait_for_column(3, &["orders"]);
    browser.submit("Create schema", &[("name", "order"), ("definition", &definition("number", "other"))], "Create");
    browser.wait_for("The schema order exists already");
    browser.press("Cancel");
    browser.wait_for_no_dialog();
    assert!(get(cluster, "schema", "order")["revisions"][1].is_null());
}

fn a_revision_must_be_compatible_or_forced(cluster: &Cluster, browser: &Browser) {
    browser.press("order");
    browser.submit("Add revision", &[], "Add");
    browser.wait_for("Nothing has changed");
    browser.press("Close");
    browser.submit("Add revision", &[("definition", &definition("string", "second"))], "Add");
    browser.wait_for("total: type changes from \"number\" to \"string\"");
    browser.fill(&[("force", "yes"), ("compatibility", "SCHEMA_COMPATIBILITY_BACKWARD")]);
    browser.press("Add");
    browser.wait_for("2 revisions · compatibility backward");
    browser.wait_for("\"title\": \"second\"");

    let before = get(cluster, "schema", "order");
    browser.press(before["revisions"][0]["id"].as_str().unwrap());
    browser.wait_for("\"title\": \"<img src=x");
    // The newest revision is listed first.
    browser.submit("Delete revision", &[], "Delete");
    browser.wait_for("1 revision ·");
    assert_eq!(get(cluster, "schema", "order")["revisions"], json!([before["revisions"][0]]));
}

fn the_schema_is_deleted_once_it_is_detached(cluster: &Cluster, browser: &Browser) {
    browser.submit("Delete", &[("confirm", "order")], "Delete");
    browser.wait_for("Topics that have it: orders");
    browser.wait_for("a topic enforces schema order");
    browser.press("Cancel");
    browser.submit("Detach", &[], "Detach");
    browser.wait_for("No topic has this schema");
    cluster.line("pub orders anything").ok();
    browser.submit("Delete", &[("confirm", "order")], "Delete");
    browser.wait_for("There are no schemas yet");
    browser.visit("schemas/order");
    browser.wait_for("schema \"order\" does not exist");
}

fn a_protobuf_revision_keeps_its_imports(cluster: &Cluster, browser: &Browser) {
    let start = "syntax = \"proto3\"; import \"money.proto\"; message Note {} message Bill { Money total = 1;";
    let file = cluster.user().home().join("bill.proto");
    fs::write(&file, format!("{start} }} // {HOSTILE}")).unwrap();
    fs::write(file.with_file_name("money.proto"), "syntax = \"proto3\"; message Money { int64 cents = 1; }").unwrap();
    cluster.run(&["schema", "put", "bill", file.to_str().unwrap(), "--message", "Bill"]).ok();
    browser.visit("schemas/bill");
    browser.wait_for("holds the imports");
    browser.wait_for(HOSTILE);
    browser.assert_intact();
    browser.submit("Add revision", &[("definition", &format!("{start} string payer = 2; }}"))], "Add");
    browser.wait_for("Protobuf · 2 revisions");

    browser.visit("topics/orders/settings");
    browser.submit("Attach schema", &[("schema", "bill"), ("encoding", "SCHEMA_ENCODING_JSON")], "Attach");
    browser.wait_for("LanguageProtobufEncodingJSON");
    cluster.run(&["pub", "orders", r#"{"total":{"cents":1},"payer":"shop"}"#]).ok();
    browser.submit("Change schema", &[("header", "yes")], "Attach");
    browser.wait_for("EncodingJSON, after a registry header");

    browser.press("bill");
    browser.submit("Delete", &[("force", "yes"), ("confirm", "bill")], "Delete");
    browser.wait_for("There are no schemas yet");
    browser.visit("topics/orders/settings");
    browser.wait_for("Namebillschema deleted");
}

#[test]
fn the_schema_pages_offer_only_the_actions_that_the_callers_roles_allow() {
    let cluster = Cluster::start_with(1, &["--secure"]);
    let file = cluster.user().home().join("order.json");
    fs::write(&file, definition("number", "order")).unwrap();
    cluster.run(&["schema", "put", "shop.order", file.to_str().unwrap()]).ok();
    cluster.run(&["schema", "put", "bank.transfer", file.to_str().unwrap()]).ok();
    let reader = open_as(&cluster, "viewer", "reader", "shop.*", "schemas/shop.order");
    reader.wait_for("Changing this schema needs the role owner on shop.order");
    reader.wait_for_buttons("main", &[]);
    drop(reader);

    let browser = open_as(&cluster, "shop", "owner", "shop.*", "schemas");
    browser.wait_for_column(1, &["shop.order"]);
    browser.submit("Create schema", &[("name", "bank.loan"), ("definition", "{}")], "Create");
    browser.wait_for("topics.update");
    browser.wait_for("quorate explain PERMISSION_DENIED");
    browser.press("Cancel");
    browser.wait_for_no_dialog();
    browser.visit("schemas/bank.transfer");
    browser.wait_for("quorate explain PERMISSION_DENIED");
    browser.assert_intact();
}
