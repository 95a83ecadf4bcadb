//! Forms and searches when an answer is late or lost, and when the user goes back.

use serde_json::json;

use super::browser::{Browser, ENTER};
use crate::support::Cluster;

#[test]
fn forms_survive_a_lost_answer_and_searches_follow_the_history() {
    let cluster = Cluster::start(1);
    cluster.line("topic create orders --partitions 1").ok();
    cluster.line("subscription create idle --topic orders").ok();
    let browser = Browser::open(&cluster.node(1).client, "topics/orders");

    a_repeated_publish_stores_one_message(&cluster, &browser);
    back_returns_to_the_earlier_search_and_position(&cluster, &browser);

    browser.visit("subscriptions/idle");
    browser.wait_for_tile("Backlog", "41");
    assert_eq!(browser.evaluate("/Caught up innow/.test(document.body.textContent)"), false);

    cluster.line("schedule create nightly --topic orders --every 1h").ok();
    browser.press("Menu");
    browser.fill(&[("goto", "nightly")]);
    browser.wait_until("(document.querySelector('[name=goto]').focus(), true)");
    browser.type_keys(ENTER);
    browser.wait_until("location.hash === '#/schedules/nightly'");
    browser.assert_intact();
}

fn a_repeated_publish_stores_one_message(cluster: &Cluster, browser: &Browser) {
    browser.submit("Publish", &[("data", "once"), ("delay", "1h30m"), ("attributes", "a=1\na=2")], "Publish");
    browser.wait_for("Attributes: two lines have the key \"a\"");

    // The first publish reaches the broker, and its answer is lost when the test says so.
    browser.evaluate(
        "void (window.fetch = ((real) => async (url, options) => {
            const response = await real(url, options);
            if (url.endsWith(':publish') && !window.lose) await new Promise((_, reject) => window.lose = reject);
            return response;
        })(fetch))",
    );
    browser.fill(&[("attributes", "region = eu")]);
    browser.press("Publish");
    browser.wait_until("window.lose && document.querySelector('dialog footer button').disabled");
    browser.evaluate("window.lose()");
    browser.wait_for("The request may have been carried out");
    browser.press("Publish");
    browser.wait_for("at offset 0 of partition 0");
    browser.press("Close");
    let stored = cluster.line("message ls orders -o json").ok().object();
    assert_eq!(stored["attributes"], json!({ "region": "eu" }));
}

fn back_returns_to_the_earlier_search_and_position(cluster: &Cluster, browser: &Browser) {
    cluster.line(&format!("pub orders {}", ["tea"; 40].join(" "))).ok();
    browser.wait_for_no_dialog();
    for (text, rows) in [("once", 1), ("tea", 40)] {
        browser.fill(&[("text", text)]);
        browser.press("Search");
        browser.wait_until(&format!("document.querySelectorAll('tbody tr').length === {rows}"));
    }
    browser.evaluate("scrollTo(0, 600)");
    browser.visit("nodes");
    browser.evaluate("history.back()");
    browser.wait_until("scrollY === 600");
    browser.evaluate("history.back()");
    browser.wait_until("document.querySelector('[name=text]').value === 'once'");
}
