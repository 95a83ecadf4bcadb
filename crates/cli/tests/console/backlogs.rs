//! Backlogs that are scheduled, lost, inexact or unknown, and the forms that could remove them.

use serde_json::json;

use super::browser::Browser;
use super::{ONE_BANNER, post};
use crate::support::Cluster;

#[test]
fn the_console_describes_a_backlog_and_asks_for_confirmation_before_retention_removes_it() {
    let cluster = Cluster::start(1);
    cluster.line("topic create jobs --partitions 1").ok();
    cluster.line("subscription create workers --topic jobs").ok();
    let browser = Browser::open(&cluster.node(1).client, "subscriptions/workers");
    cluster.line("pub jobs later --delay 1h").ok();
    browser.wait_for_tile("Scheduled", "1");
    browser.wait_for_tile("Retrying", "0");
    browser.wait_for_tile("Caught up in", "now");

    a_shorter_retention_needs_confirmation(&cluster, &browser);
    one_dead_letter_of_two_is_redriven(&cluster, &browser);
    inexact_figures_and_forecasts_are_labelled(&browser);
    browser.assert_intact();
}

fn a_shorter_retention_needs_confirmation(cluster: &Cluster, browser: &Browser) {
    cluster.line("pub jobs first second").ok();
    browser.visit("topics/jobs/settings");
    browser.submit("Edit", &[("age", "0s")], "Save");
    browser.wait_for("Retention by age: 0 is ambiguous. For no limit, write \"forever\"");
    browser.fill(&[("age", "forever"), ("bytes", "0 GiB")]);
    browser.press("Save");
    browser.wait_for("Retention by size: 0 is ambiguous");
    browser.fill(&[("bytes", ""), ("messages", "0")]);
    browser.press("Save");
    browser.wait_for("Retention by count: 0 is ambiguous");
    browser.fill(&[("age", "2w"), ("messages", "")]);
    browser.press("Save");
    browser.wait_for("Retention by age14d");

    browser.wait_for_no_dialog();
    browser.press("Edit");
    browser.fill(&[("age", "1s"), ("bytes", "10GB")]);
    browser.wait_for("This deletes about 3 messages now. Still to be processed: 3.Subscription workers: 3");
    browser.wait_until("document.querySelector('dialog .primary').disabled");
    browser.fill(&[("confirm", "jobs")]);
    browser.press("Save");
    browser.wait_for("Retention by age1sRetention by size10 GB per partition");

    browser.visit("");
    browser.wait_until(r#"(document.querySelector('.finding.bad a[href$="/workers"]').click(), true)"#);
    browser.wait_until("/to retention, \\d recently/.test(document.body.textContent)");
    browser.visit("topics/jobs/settings");
    browser.submit("Edit", &[("age", "forever")], "Save");
    browser.wait_for("Retention by ageno limit");
}

fn one_dead_letter_of_two_is_redriven(cluster: &Cluster, browser: &Browser) {
    cluster.line("topic create dead --partitions 1").ok();
    let policy = json!({ "topic": "dead", "max_delivery_attempts": 1 });
    post(cluster, "subscriptions", &json!({ "name": "failing", "topic": "jobs", "dead_letter_policy": policy }));
    cluster.line("pub jobs one two").ok();
    for _ in 0..2 {
        let pulled = post(cluster, "subscriptions/failing:pull", &json!({ "max_messages": 1, "wait": "20s" }));
        post(cluster, "subscriptions/failing:nack", &json!({ "ack_ids": [pulled["deliveries"][0]["ack_id"]] }));
    }
    browser.visit("dead-letters/dead");
    browser.wait_for_column(7, &["Redrive one", "Redrive one"]);
    let cell = |column: u8| format!("document.querySelector('td:nth-child({column})').getBoundingClientRect()");
    assert_eq!(browser.evaluate(&format!("{}.left >= {}.right - 1", cell(7), cell(6))), true, "the button covers text");
    browser.submit("Redrive one", &[], "Redrive");
    browser.wait_for("1 dead letter redriven");
    browser.press("Close");
    browser.wait_for_column(7, &["redriven", "Redrive one"]);
    browser.wait_for_tile("Not redriven", "1");

    // The subscription that holds the other letter can't cancel it, and outlives the one in which it failed.
    browser.visit("subscriptions/quorate.redrive.dead/messages?state=waiting");
    browser.wait_for("1 message;");
    browser.wait_for_buttons("table", &[]);
    browser.visit("subscriptions/failing/settings");
    browser.press("Delete");
    browser.wait_for("Its dead letters stay in dead (not redriven: 1)");
    browser.fill(&[("confirm", "failing")]);
    browser.press("Delete");
    browser.wait_for_column(1, &["workers"]);
    browser.visit("dead-letters");
    browser.wait_for_column(3, &["1"]);
}

/// Inexact figures and forecasts take minutes to provoke in a cluster, so this check rewrites the responses that the
/// page gets.
fn inexact_figures_and_forecasts_are_labelled(browser: &Browser) {
    browser.evaluate(
        "void (window.fetch = ((real) => async (url, options) => {
            const body = await (await real(url, options)).json();
            if (url.includes('subscriptions:summaries')) body.subscriptions.map((it) => Object.assign(it, window.set));
            if (url.includes(':diagnose')) Object.assign(body, { findings: [], notices: [], missing_node_ids: [2] });
            return Response.json(body);
        })(fetch))",
    );
    browser.visit("subscriptions/workers");
    browser.evaluate("window.set = { backlog_messages: 20000, accuracy: 'ACCURACY_AT_LEAST' }");
    browser.wait_for_tile("Backlog", "at least 20,000");
    browser.evaluate("window.set = { backlog_messages: 7, accuracy: 'ACCURACY_AT_MOST', caught_up_in: {} }");
    browser.wait_for_tile("Backlog", "at most 7");
    browser.wait_for_tile("Caught up in", "not expected");
    browser.evaluate("window.set = { backlog_messages: 7, accuracy: 'ACCURACY_ESTIMATE', caught_up_in: null }");
    browser.wait_for_tile("Backlog", "about 7");
    browser.wait_for_tile("Caught up in", "unknown");
    browser.evaluate("window.set = { loses_messages_in: { time: '300s', window: '120s', warning: true } }");
    browser.evaluate("window.set.reached_limit = { name: 'unsettled', value: 10000 }");
    browser.wait_for("Loses messages in5 minfrom the last 2 min");
    browser.wait_for("at its limit of 10,000 unsettled messages");

    browser.visit("");
    browser.wait_until(r#"document.querySelector('.findings').textContent === "Couldn't be read: node 2.""#);
}

#[test]
fn without_a_majority_the_console_shows_backlogs_and_dead_letters_as_unknown() {
    let cluster = Cluster::start(3);
    cluster.line("topic create jobs").ok();
    cluster.line("topic create dead").ok();
    cluster.line("subscription create workers --topic jobs --dead-letter-topic dead").ok();
    cluster.line("group seek billing --topic jobs --to earliest").ok();
    cluster.line("pub dead letter").ok();
    let browser = Browser::open(&cluster.node(1).client, "");
    browser.wait_for_tile("Dead letters", "1");
    browser.wait_for_tile("Backlog", "0");

    cluster.line("dev kill 2").ok();
    cluster.line("dev kill 3").ok();
    browser.wait_for_tile("Dead letters", "unknown");
    browser.wait_for_tile("Backlog", "unknown");
    browser.visit("dead-letters/dead");
    browser.wait_until("/are unknown|Nothing found so far/.test(document.querySelector('.empty').textContent)");
    browser.visit("groups");
    browser.wait_for("Not all consumer groups are known");
    browser.wait_until(ONE_BANNER);
    browser.visit("nodes");
    browser.wait_for("_quorate.groups/0");
    browser.wait_until("!document.querySelector('a[href*=_quorate]')");
    browser.assert_intact();
}
