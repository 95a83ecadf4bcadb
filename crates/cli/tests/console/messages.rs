//! Listing, searching, showing and publishing messages.

use quorate_client::Reason;
use serde_json::{Value, json};

use super::browser::{Browser, ENTER};
use super::{HOSTILE, post};
use crate::support::Cluster;

/// The column of a message's data.
const DATA: usize = 2;

#[test]
fn messages_are_listed_searched_shown_exactly_and_published() {
    let cluster = Cluster::start(1);
    cluster.line("topic create orders --partitions 12").ok();
    // Each partition's messages are newer than those of the partition before it.
    for partition in 0..12 {
        let messages = Vec::from_iter((0..10).map(|index| json!({ "data": format!("m{}", partition * 10 + index) })));
        post(&cluster, "topics/orders:publish", &json!({ "partition": partition, "messages": messages }));
    }
    let browser = Browser::open(&cluster.node(1).client, "topics/orders");
    let newest = |count: usize| Vec::from_iter((0..120).rev().take(count).map(|number| format!("m{number}")));
    browser.wait_for_column(DATA, &newest(50));
    browser.press("Show older");
    browser.wait_for_column(DATA, &newest(100));
    browser.press("Show older");
    browser.wait_for_column(DATA, &newest(120));

    a_search_continues_to_the_start_and_follows_new_messages(&cluster, &browser);
    data_is_shown_as_it_is_stored(&cluster, &browser);
    a_published_message_has_its_attributes_priority_and_delay(&cluster, &browser);
    a_topic_is_edited_purged_and_deleted(&cluster, &browser);
    escapes_tombstones_and_failing_filters_are_explained(&cluster, &browser);
    super::payloads::are_decoded_by_their_schema(&cluster, &browser);
    super::payloads::envelopes_are_labelled(&cluster, &browser);
    super::payloads::a_blob_is_downloaded(&cluster, &browser);
    browser.assert_intact();
}

fn a_search_continues_to_the_start_and_follows_new_messages(cluster: &Cluster, browser: &Browser) {
    cluster.line("topic create long").ok();
    cluster.line(r#"pub long {"rare":1}"#).ok();
    // More messages than one request of the search scans. The filter passes them, because they aren't JSON.
    cluster.line("pub long filler --count 12000").ok();
    browser.visit("topics/long");
    browser.fill(&[("filter", "json.rare >")]);
    browser.press("Search");
    browser.wait_for("quorate explain INVALID_FILTER");
    browser.fill(&[("filter", "json.rare > 0")]);
    browser.press("Search");
    browser.wait_for_column(DATA, &[r#"{"rare":1}"#]);
    browser.wait_for("Read 12,001 of 12,001 messages");

    // The search and the live tail are part of the page's URL, so they survive a reload.
    browser.press("Live");
    browser.reload();
    browser.wait_for_column(DATA, &[r#"{"rare":1}"#]);
    cluster.line(r#"pub long filler {"rare":2}"#).ok();
    browser.wait_for_column(DATA, &[r#"{"rare":2}"#, r#"{"rare":1}"#]);
    browser.visit("topics/orders?text=M11&partition=1");
    browser.wait_for_column(DATA, &["m11"]);
}

fn data_is_shown_as_it_is_stored(cluster: &Cluster, browser: &Browser) {
    let show = |message: Value| {
        let published = post(cluster, "topics/orders:publish", &json!({ "messages": [message] }));
        browser.visit(&format!("messages/{}", published["results"][0]["published"]["message_id"].as_str().unwrap()));
    };
    show(json!({ "data": r#"{"id":1893456789012346877,"2":1.10,"1":["\u0041,\"]",{}],"id":1e400}"# }));
    browser.wait_for(
        "{\n  \"id\": 1893456789012346877,\n  \"2\": 1.10,\n  \"1\": [\n    \"\\u0041,\\\"]\",\n    {}\n  ],\n  \"id\": 1e400\n}",
    );
    show(json!({ "data_base64": "CJYBEgN0ZWE=" }));
    browser.wait_for("1: 150\n2: \"tea\"");
    browser.press("Hex");
    browser.wait_for("00000000  08 96 01 12 03 74 65 61");
    show(json!({ "data": HOSTILE, "ordering_key": HOSTILE, "attributes": { HOSTILE: HOSTILE } }));
    browser.wait_for(&format!("{HOSTILE}{HOSTILE}"));
    browser.visit("topics/orders");
    browser.wait_for(&format!("{HOSTILE}{HOSTILE}"));
}

fn a_published_message_has_its_attributes_priority_and_delay(cluster: &Cluster, browser: &Browser) {
    let fields = [("data", "by hand"), ("attributes", "query=a=b"), ("priority", "7"), ("delay", "soon")];
    browser.submit("Publish", &fields, "Publish");
    browser.wait_for("Delay: \"soon\" isn't a duration");
    browser.fill(&[("delay", "2h")]);
    browser.press("Publish");
    browser.wait_for("Published as");
    browser.press("Close");
    browser.wait_for_no_dialog();
    browser.wait_for("by hand");
    let stored = cluster.run(&["read", "orders", "--exit", "-o", "json", "--filter", "priority == 7"]).ok().object();
    assert_eq!((&stored["data"], &stored["attributes"]), (&json!("by hand"), &json!({ "query": "a=b" })));
    assert!(stored["deliver_at"].as_str().unwrap() > stored["publish_time"].as_str().unwrap());

    browser.press("Menu");
    browser.wait_until("document.querySelector('aside.open')");
    browser.type_keys(&format!("/{}{ENTER}", stored["message_id"].as_str().unwrap()));
    browser.wait_for("Delivered from");
}

fn a_topic_is_edited_purged_and_deleted(cluster: &Cluster, browser: &Browser) {
    browser.visit("topics/long/traffic");
    browser.wait_for_tile("Messages", "12,003");
    browser.visit("topics/long/settings");
    browser.submit("Edit", &[("bytes", "1.5 GiB"), ("labels", &format!("team={HOSTILE}"))], "Save");
    browser.wait_for("1536 MiB");
    let topic = cluster.line("topic get long -o json").ok().object();
    assert_eq!((&topic["retention"]["bytes"], &topic["labels"]["team"]), (&json!(1_610_612_736), &json!(HOSTILE)));

    // An edit doesn't overwrite a change that was made while its form was open.
    browser.press("Edit");
    browser.fill(&[("labels", "")]);
    cluster.line("topic update long --partitions 2").ok();
    browser.press("Save");
    browser.wait_for("ETAG_MISMATCH");
    browser.press("Cancel");
    browser.wait_for_no_dialog();

    browser.press("Purge");
    browser.wait_for("This deletes 12,003 messages now");
    browser.fill(&[("confirm", "orders")]);
    browser.wait_until("document.querySelector('dialog .primary').disabled");
    browser.fill(&[("confirm", "long")]);
    browser.press("Purge");
    browser.wait_for("12,003 messages deleted");
    browser.press("Close");
    browser.submit("Delete", &[], "Delete");
    browser.wait_for_column(1, &["orders"]);
    browser.visit("topics/long");
    browser.wait_for("quorate explain TOPIC_NOT_FOUND");
    browser.wait_for(&Reason::TopicNotFound.advice().replace('`', ""));
}

fn escapes_tombstones_and_failing_filters_are_explained(cluster: &Cluster, browser: &Browser) {
    cluster.line("topic create cities").ok();
    cluster.run(&["pub", "cities", r#"["\u5317\u4eac \ud83d\ude00"]"#, r#"["\\u5317\\u4eac"]"#]).ok();
    browser.visit("topics/cities?text=%E5%8C%97%E4%BA%AC");
    browser.wait_for_column(DATA, &["[\"\u{5317}\u{4eac} \u{1f600}\"]"]);
    browser.visit("topics/cities?filter=int(json[0])==1");
    browser.wait_for("the filter fails for message");
    browser.visit("topics/cities?text=%F0%9F%98%80");
    browser.wait_until("(document.querySelector('td a').click(), true)");
    browser.wait_for("[\n  \"\u{5317}\u{4eac} \u{1f600}\"\n]");

    cluster.run(&["pub", "cities", "a\u{202e}bc", "-k", "gone"]).ok();
    cluster.run(&["pub", "cities", "", "-k", "gone", "-H", "quorate.null=true"]).ok();
    browser.visit("topics/cities?key=gone");
    browser.wait_for_column(DATA, &["tombstone", "a\\u202ebc"]);
}
