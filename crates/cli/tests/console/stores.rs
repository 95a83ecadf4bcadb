//! The values of key-value stores.

use serde_json::json;

use super::browser::Browser;
use super::{HOSTILE, get, open_as, post};
use crate::support::Cluster;

const KEY: usize = 1;
const VALUE: usize = 2;

fn value(cluster: &Cluster, key: &str) -> String {
    cluster.run(&["kv", "get", "settings", key, "-o", "raw"]).ok().text()
}

#[test]
fn a_store_is_created_and_shows_only_current_values() {
    let cluster = Cluster::start(1);
    let browser = Browser::open(&cluster.node(1).client, "topics");
    browser.submit("Create topic", &[("name", "settings"), ("kind", "store")], "Create");
    browser.wait_for("The store has no values");
    assert_eq!(get(&cluster, "topic", "settings")["retention"], json!({}));
    cluster.line("kv put settings colour red").ok();
    cluster.line("kv put settings colour green").ok();
    cluster.line("kv put settings size large").ok();
    cluster.line("kv delete settings size").ok();
    browser.press("Load");
    browser.wait_for_column(VALUE, &["green"]);

    no_change_overwrites_an_unseen_value(&cluster, &browser);
    keys_and_values_stay_exact(&cluster, &browser);
    a_long_list_is_continued(&cluster, &browser);
    browser.assert_intact();
}

fn no_change_overwrites_an_unseen_value(cluster: &Cluster, browser: &Browser) {
    browser.submit("Put value", &[("key", "colour"), ("value", "blue")], "Put");
    browser.wait_for("quorate explain VERSION_MISMATCH");
    browser.fill(&[("expected", "any")]);
    browser.press("Put");
    browser.press("Close");
    browser.wait_for_column(VALUE, &["blue"]);

    cluster.line("kv put settings colour black").ok();
    browser.submit("Edit", &[("value", "white")], "Save");
    browser.wait_for("quorate explain VERSION_MISMATCH");
    browser.press("Cancel");
    browser.wait_for_column(VALUE, &["black"]);
    cluster.line("kv put settings colour grey").ok();
    browser.submit("Delete", &[], "Delete");
    browser.wait_for("quorate explain VERSION_MISMATCH");
    browser.press("Cancel");
    browser.wait_for_column(VALUE, &["grey"]);
    browser.submit("Delete", &[], "Delete");
    browser.wait_for("The store has no values");
}

fn keys_and_values_stay_exact(cluster: &Cluster, browser: &Browser) {
    let key = format!("../a:watch?b=%2F+#{HOSTILE} ");
    browser.submit("Put value", &[("key", &key), ("value", HOSTILE), ("encoding", "value_base64")], "Put");
    browser.wait_for("quorate explain INVALID_ARGUMENT");
    browser.fill(&[("encoding", "value")]);
    browser.press("Put");
    browser.press("Close");
    browser.wait_for_column(KEY, &[&key]);
    browser.wait_for_column(VALUE, &[HOSTILE]);
    browser.assert_intact();
    assert_eq!(value(cluster, &key), HOSTILE);
    browser.press(key.trim());
    browser.wait_for(&format!("Key{key}Revision"));
    browser.submit("Edit", &[("value", "a\u{202e}bc")], "Save");
    browser.wait_for("a\\u202ebc");
    assert_eq!(value(cluster, &key), "a\u{202e}bc");
    browser.submit("Delete", &[], "Delete");
    browser.wait_for("The key has no value");

    // An edit must keep a carriage return, which an HTML text area would drop.
    cluster.run(&["kv", "put", "settings", "lines", "a\r\nb"]).ok();
    browser.visit("topics/settings/values?key=lines");
    browser.submit("Edit", &[], "Save");
    browser.wait_for_no_dialog();
    assert_eq!(value(cluster, "lines"), "a\r\nb");
    post(cluster, "stores/settings/values/bytes", &json!({ "value_base64": "/wA=" }));
    browser.visit("topics/settings/values?prefix=by");
    browser.wait_for_column(VALUE, &["ff 00"]);

    cluster.line("kv put settings .. dots").ok();
    browser.visit("topics/settings/values?prefix=.");
    browser.wait_for_column(VALUE, &["dots"]);
    browser.submit("Delete", &[], "Delete");
    browser.wait_for("A browser can't send the key \"..\"");
    browser.press("Cancel");
    browser.wait_for_no_dialog();
}

fn a_long_list_is_continued(cluster: &Cluster, browser: &Browser) {
    for number in 0..130 {
        post(cluster, &format!("stores/settings/values/user-{number}"), &json!({ "value": "on" }));
    }
    browser.fill(&[("prefix", "user-")]);
    browser.press("Load");
    browser.wait_for("100 keys so far");
    browser.press("Show more");
    browser.wait_for("130 keys");
    assert_eq!(browser.evaluate("document.querySelector('tbody tr:last-child td').textContent"), "user-129");
    browser.wait_for_buttons(".pager", &[]);
}

#[test]
fn the_page_of_a_key_value_store_offers_only_the_actions_that_the_callers_roles_allow() {
    let cluster = Cluster::start_with(1, &["--secure"]);
    cluster.line("kv create settings").ok();
    cluster.line("kv put settings colour red").ok();
    let reader = open_as(&cluster, "viewer", "reader", "settings", "topics/settings");
    reader.wait_for_column(VALUE, &["red"]);
    reader.wait_for_buttons("main", &["Load"]);
    drop(reader);

    let browser = open_as(&cluster, "writer", "publisher", "settings", "topics/settings");
    browser.wait_for("Seeing the values needs the role reader on settings");
    browser.submit("Put value", &[("key", "size"), ("value", "large")], "Put");
    browser.press("Close");
    assert_eq!(value(&cluster, "size"), "large");

    // The role is revoked while a form is open.
    browser.wait_for_no_dialog();
    browser.press("Put value");
    browser.fill(&[("key", "shape")]);
    cluster.line("access revoke key:writer publisher --on settings").ok();
    browser.press("Put");
    browser.wait_for("topics.publish");
    browser.wait_for("quorate explain PERMISSION_DENIED");
    browser.assert_intact();
}
