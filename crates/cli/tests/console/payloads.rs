//! How the console shows payloads that aren't plain text: those with a schema, sealed messages, and blobs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::browser::Browser;
use super::{HOSTILE, post};
use crate::http::curl;
use crate::support::Cluster;

const OPEN_FIRST: &str = "(document.querySelector('td a').click(), true)";

/// Creates a Pub/Sub schema, and a topic whose messages have its binary encoding. Returns the topic's local name.
fn create_topic(cluster: &Cluster, name: &str, kind: &str, definition: &str) -> String {
    let schema = json!({ "type": kind, "definition": definition });
    let schema = post(cluster, &format!("projects/shop/schemas?schemaId={name}"), &schema);
    let topic = json!({ "schemaSettings": { "schema": schema["name"], "encoding": "BINARY" } }).to_string();
    let address = &cluster.node(1).client;
    let created = curl(address, &format!("projects/shop/topics/{name}"), &["-X", "PUT", "-d", &topic]);
    assert!(created["error"].is_null(), "{created}");
    let listed = curl(address, "topics", &[]);
    let mut names = listed["topics"].as_array().unwrap().iter().map(|it| it["name"].as_str().unwrap());
    names.find(|it| it.ends_with(name)).unwrap().to_owned()
}

pub(super) fn are_decoded_by_their_schema(cluster: &Cluster, browser: &Browser) {
    let fields = json!([{ "name": "id", "type": "long" }, { "name": "note", "type": "string" }]);
    let avro = json!({ "type": "record", "name": "Order", "fields": fields }).to_string();
    let topic = create_topic(cluster, "avro", "AVRO", &avro);
    let length = u8::try_from(2 * HOSTILE.len()).unwrap();
    let data = [&b"\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01"[..], &[length], HOSTILE.as_bytes()].concat();
    post(cluster, "projects/shop/topics/avro:publish", &json!({ "messages": [{ "data": STANDARD.encode(data) }] }));
    browser.visit(&format!("topics/{topic}?text=onerror"));
    browser.wait_for_column(2, &[json!({ "id": i64::MAX, "note": HOSTILE }).to_string()]);
    browser.wait_until(OPEN_FIRST);
    browser.wait_for("{\n  \"id\": 9223372036854775807,\n  \"note\": \"<img");

    let definition = "syntax = \"proto3\"; message Order { uint64 total_cents = 1; string product = 2; }";
    let topic = create_topic(cluster, "proto", "PROTOCOL_BUFFER", definition);
    post(cluster, "projects/shop/topics/proto:publish", &json!({ "messages": [{ "data": "CJYBEgN0ZWE=" }] }));
    browser.visit(&format!("topics/{topic}"));
    browser.wait_for_column(2, &[r#"{"total_cents":150,"product":"tea"}"#]);

    let decode = |messages: Value| {
        let body = json!({ "messages": messages }).to_string();
        curl(&cluster.node(1).client, &format!("topics/{topic}:decode"), &["-d", &body])
    };
    let truncated = decode(json!([{ "data_base64": "CJYBEgN0" }]));
    assert_eq!(truncated["messages"][0]["error"], "product: the data ends inside a field", "{truncated}");
    let too_many = decode(json!(vec![json!({}); 101]));
    assert_eq!(too_many["error"]["reason"], "INVALID_ARGUMENT", "{too_many}");
}

pub(super) fn envelopes_are_labelled(cluster: &Cluster, browser: &Browser) {
    cluster.line("topic create secrets").ok();
    let keyring = cluster.user().home().join("keys.json");
    cluster.line(&format!("keyring create {}", keyring.display())).ok();
    cluster.line(&format!("pub secrets classified --seal --keyring {}", keyring.display())).ok();
    browser.visit("topics/secrets");
    browser.wait_for("sealed encrypted with key ");
    browser.wait_until(OPEN_FIRST);
    browser.wait_for("The data is encrypted with key ");
    assert_eq!(browser.evaluate("document.body.textContent.includes('classified')"), false);
}

pub(super) fn a_blob_is_downloaded(cluster: &Cluster, browser: &Browser) {
    let stored = curl(&cluster.node(1).client, "topics/secrets/blobs", &["-X", "PUT", "-d", "large"]);
    assert!(stored["error"].is_null(), "{stored}");
    browser.visit("topics/secrets");
    browser.wait_for("blob of 5 B");
    browser.wait_until(OPEN_FIRST);
    // Replace the browser's download, so that the page keeps the content in a variable instead of saving a file.
    browser.evaluate("void (URL.createObjectURL = (it) => (it.text().then((text) => (window.saved = text)), 'blob:'))");
    browser.evaluate("void (HTMLAnchorElement.prototype.click = () => {})");
    browser.submit("Download blob", &[], "Download");
    browser.wait_until("window.saved === 'large'");
}
