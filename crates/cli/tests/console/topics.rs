//! Creating and editing queues and compacted topics.

use serde_json::json;

use super::browser::{Browser, ENTER, TAB};
use super::{HOSTILE, get};
use crate::support::{Cluster, eventually};

#[test]
fn queues_and_compacted_topics_are_created_and_edited() {
    let cluster = Cluster::start(1);
    let browser = Browser::open(&cluster.node(1).client, "topics");
    browser.press("Create topic");
    browser.wait_until("document.activeElement.name === 'name'");
    browser.type_keys(&format!("plain{TAB}{TAB}2{ENTER}"));
    browser.wait_for("2 partitions · 1 replica");
    let times = || {
        let topic = get(&cluster, "topic", "plain");
        json!([topic["acknowledged_retention"], topic["retention"]["age"]])
    };
    assert_eq!(times(), json!(["604800s", null]));

    // A limit on size leaves the kept time, and a limit on age replaces it. Nothing goes, so nothing is asked.
    browser.visit("topics/plain/settings");
    browser.submit("Edit", &[("bytes", "1GB")], "Save");
    browser.wait_for("7d, and until they are processedRetention by ageno limitRetention by size1 GB");
    browser.submit("Edit", &[("age", "30d")], "Save");
    browser.wait_for("Retention by age30d");
    assert_eq!(times(), json!([null, "2592000s"]));

    a_queue_has_its_settings(&cluster, &browser);
    a_compacted_topic_keeps_the_last_message_of_each_key(&cluster, &browser);
    browser.assert_intact();
}

fn a_queue_has_its_settings(cluster: &Cluster, browser: &Browser) {
    browser.visit("topics");
    let fields = [("name", "jobs"), ("kind", "queue"), ("messages", "100"), ("acknowledged", HOSTILE)];
    browser.submit("Create topic", &fields, "Create");
    browser.wait_for("topic.acknowledged_retention: \"<img");
    browser.assert_intact();
    browser.fill(&[("acknowledged", "5m")]);
    browser.press("Create");
    browser.wait_for("3 partitions · 1 replicaqueue");
    let queue = get(cluster, "topic", "jobs");
    assert_eq!(queue["retention"], json!({ "messages": 100 }));
    assert_eq!(queue["acknowledged_retention"], "300s");
    assert_eq!(queue["unhandled"], "keep");

    cluster.line("subscription create picky --topic jobs --filter priority==9").ok();
    cluster.line("pub jobs unwanted").ok();
    browser.visit("topics/jobs/settings");
    browser.press("Edit");
    browser.fill(&[("unhandled", "drop")]);
    browser.wait_for("This deletes 1 job that no subscription takes");
    browser.wait_until("document.querySelector('dialog .primary').disabled");
    browser.fill(&[("confirm", "jobs")]);
    browser.press("Save");
    browser.wait_for("Keep finished jobs for5mUnhandled jobsdrop");
}

fn a_compacted_topic_keeps_the_last_message_of_each_key(cluster: &Cluster, browser: &Browser) {
    // A retention limit that was typed before the kind was changed to `compacted` doesn't apply.
    browser.visit("topics");
    let fields = [("name", "prices"), ("messages", "1"), ("kind", "compacted"), ("tombstones", "2d")];
    browser.submit("Create topic", &fields, "Create");
    browser.wait_for("3 partitions · 1 replicacompacted");
    assert_eq!(get(cluster, "topic", "prices")["retention"], json!({}));

    browser.visit("topics/prices/settings");
    browser.submit("Edit", &[("maxLag", "1h")], "Save");
    browser.wait_for("Tombstone retention2dMinimum compaction lagnoneMaximum compaction lag1h");

    cluster.line("pub prices --key-separator = tea=cheap tea=dear").ok();
    browser.submit("Compact", &[], "Compact");
    browser.press("Show its progress");
    browser.wait_for("compacted before offset 2");
    let is_compacted = || cluster.line("read prices --exit -o raw").ok().text() == "dear\n";
    eventually("the older message is gone", || is_compacted().then_some(()));
}
