//! The buttons that the console shows beside a finding, which remedy its cause.

use serde_json::json;

use super::browser::Browser;
use super::{HOSTILE, get, open_as, post};
use crate::support::Cluster;
use crate::teams::Teams;

const FINDINGS: &str = ".findings";

/// Makes the page ask for findings about backlogs of any age. By default, a backlog is reported only after a minute.
fn report_at_once(browser: &Browser) {
    browser.wait_for("Overview");
    browser.evaluate(
        "void (window.fetch = ((real) => (url, options) =>
            real(url.includes(':diagnose') ? `${url}&stuck_after=0s` : url, options))(fetch))",
    );
}

#[test]
fn the_button_beside_a_finding_removes_its_cause() {
    let cluster = Cluster::start(1);
    cluster.line("topic create orders --partitions 1").ok();
    let browser = Browser::open(&cluster.node(1).client, "");
    report_at_once(&browser);

    post(&cluster, "schemas/order", &json!({ "type": "SCHEMA_TYPE_JSON_SCHEMA", "definition": "{}" }));
    cluster.line("schema attach order orders").ok();
    cluster.line("schema delete order --force").ok();
    browser.wait_for_buttons(FINDINGS, &["Attach schema", "Detach schema"]);
    browser.submit("Detach schema", &[], "Detach");
    browser.wait_for("Nothing needs attention");

    cluster.line("subscription create workers --topic orders").ok();
    cluster.line("subscription pause workers").ok();
    cluster.line("pub orders first").ok();
    browser.wait_for_buttons(FINDINGS, &["Resume"]);
    browser.submit("Resume", &[], "Resume");
    browser.wait_for_buttons(FINDINGS, &["Delete subscription"]);
    browser.submit("Delete subscription", &[("confirm", "workers")], "Delete");
    browser.wait_for("0 subscriptions");

    browser.visit("");
    cluster.run(&["group", "seek", HOSTILE, "--topic", "orders", "--to", "earliest"]).ok();
    browser.wait_for_buttons(FINDINGS, &["Delete group"]);
    browser.assert_intact();
    browser.submit("Delete group", &[("confirm", HOSTILE)], "Delete");
    browser.wait_for("No Kafka client has joined a group");

    a_queues_findings_have_buttons(&cluster, &browser);
    a_full_queue_and_lost_messages_lead_to_the_topics_limits(&cluster, &browser);
    a_dead_letter_is_redriven(&cluster, &browser);
    browser.assert_intact();
}

fn a_queues_findings_have_buttons(cluster: &Cluster, browser: &Browser) {
    cluster.line("topic create jobs --queue --partitions 1").ok();
    post(cluster, "subscriptions", &json!({ "name": "picky", "topic": "jobs", "filter": "priority == 9" }));
    cluster.line("pub jobs unwanted").ok();
    browser.visit("topics/jobs");
    browser.wait_for_buttons(".finding", &["Create subscription"]);
    browser.visit("");
    browser.submit("Create subscription", &[("name", "others")], "Create");
    browser.wait_for_tile("Backlog", "1");

    // The form counts again while it is open, and its confirmation forces the deletion.
    browser.visit("subscriptions/others/settings");
    browser.press("Delete");
    browser.wait_for("Messages that others would never process: 1");
    cluster.line("pub jobs second third").ok();
    browser.wait_for("Messages that others would never process: 3");
    browser.fill(&[("confirm", "others")]);
    browser.press("Delete");
    browser.wait_for_column(1, &["picky"]);

    cluster.line("subscription update picky --filter int(attributes.n)>0").ok();
    cluster.line("pub jobs -H n=one odd").ok();
    browser.visit("subscriptions/picky");
    browser.submit("Cancel message", &[], "Cancel message");
    browser.wait_for("Cancelled in time");
    browser.press("Close");
    cluster.line("topic delete jobs --yes").ok();
}

fn a_full_queue_and_lost_messages_lead_to_the_topics_limits(cluster: &Cluster, browser: &Browser) {
    cluster.line("topic create small --queue --partitions 1 --retention-messages 1").ok();
    cluster.line("pub small first").ok();
    browser.visit("");
    browser.submit("Edit topic", &[("messages", "10")], "Save");
    browser.wait_for_no_dialog();
    cluster.line("pub small second").ok();
    cluster.line("topic delete small --yes").ok();

    cluster.line("topic create brief --partitions 1 --retention 1s").ok();
    cluster.line("subscription create late --topic brief").ok();
    cluster.line("pub brief first").ok();
    browser.submit("Edit retention", &[("age", "1d")], "Save");
    browser.wait_for_no_dialog();
    assert_eq!(get(cluster, "topic", "brief")["retention"], json!({ "age": "86400s" }));
}

fn a_dead_letter_is_redriven(cluster: &Cluster, browser: &Browser) {
    cluster.line("topic create dead --partitions 1").ok();
    let policy = json!({ "topic": "dead", "max_delivery_attempts": 1 });
    post(cluster, "subscriptions", &json!({ "name": "failing", "topic": "orders", "dead_letter_policy": policy }));
    cluster.line("pub orders second").ok();
    let pulled = post(cluster, "subscriptions/failing:pull", &json!({ "max_messages": 1, "wait": "20s" }));
    post(cluster, "subscriptions/failing:nack", &json!({ "ack_ids": [pulled["deliveries"][0]["ack_id"]] }));
    browser.visit("");
    browser.submit("Redrive", &[], "Redrive");
    browser.wait_for("1 dead letter redriven");
}

#[test]
fn a_caller_without_the_role_gets_the_remedy_as_text() {
    let cluster = Cluster::start_with(1, &["--secure"]);
    cluster.line("topic create orders").ok();
    cluster.line("subscription create workers --topic orders").ok();
    cluster.line("subscription pause workers").ok();
    cluster.line("pub orders first").ok();
    let browser = open_as(&cluster, "watcher", "viewer", "*", "");
    report_at_once(&browser);
    browser.wait_for("quorate subscription resume workers");
    browser.wait_for_buttons(FINDINGS, &[]);
    cluster.line("access grant key:watcher owner --on workers").ok();
    browser.wait_for_buttons(FINDINGS, &["Resume"]);
    browser.assert_intact();
}

#[test]
fn a_schedule_and_a_subscription_without_an_owner_are_taken_over() {
    let cluster = Cluster::start(1);
    cluster.line("topic create bills --partitions 1").ok();
    cluster.line("subscription create workers --topic bills").ok();
    cluster.line("schedule create billing --topic bills --every 14d --start 2900-03-01T09:00:00Z").ok();
    let teams = Teams::close(cluster);
    let browser = Browser::open(&teams.0.node(1).client, "");
    browser.fill(&[("secret", teams.key("admin").as_str())]);
    browser.press("Sign in");

    // Findings of one kind share a line, which shows the first of them.
    browser.wait_for("Schedule billing lacks an owner");
    browser.submit("Take over", &[], "Take over");
    browser.wait_for_buttons(FINDINGS, &["Take over"]);
    browser.submit("Take over", &[], "Take over");
    browser.wait_for("Nothing needs attention");
    browser.assert_intact();

    let schedule = teams.by("admin", "schedule get billing -o json").ok().object();
    assert_eq!(json!([schedule["owner"], schedule["start_time"]]), json!(["key:admin", "2900-03-01T09:00:00.000Z"]));
    assert_eq!(teams.by("admin", "subscription get workers -o json").ok().object()["owners"], json!(["key:admin"]));
}
