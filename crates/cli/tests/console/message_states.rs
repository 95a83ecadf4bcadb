//! A subscription's messages by state, and their cancellation.

use serde_json::{Value, json};

use super::browser::Browser;
use super::{HOSTILE, open_as, post};
use crate::support::Cluster;

const STATE: usize = 2;
const DATA: usize = 3;
const LAST_ERROR: usize = 6;

/// Takes the next message, and returns its ack id.
fn pull(cluster: &Cluster) -> Value {
    let pulled = post(cluster, "subscriptions/workers:pull", &json!({ "max_messages": 1, "wait": "20s" }));
    pulled["deliveries"][0]["ack_id"].clone()
}

#[test]
fn cancelling_a_message_shows_whether_a_consumer_had_it_already() {
    let cluster = Cluster::start(1);
    cluster.line("topic create jobs --partitions 1").ok();
    let retry = json!({ "fixed": { "pause": "600s" } });
    let workers = json!({ "name": "workers", "topic": "jobs", "ack_deadline": "600s", "retry_policy": retry });
    post(&cluster, "subscriptions", &workers);
    cluster.run(&["pub", "jobs", "first", HOSTILE, "third"]).ok();
    cluster.line("pub jobs reminder --delay 1d").ok();
    let browser = Browser::open(&cluster.node(1).client, "subscriptions/workers/messages?order=oldest");
    browser.wait_for_column(STATE, &["waiting", "waiting", "waiting", "scheduled"]);

    // A worker takes the message after the page has listed it.
    let first = pull(&cluster);
    browser.submit("Cancel", &[], "Cancel message");
    browser.wait_for("Too late: a consumer has the message");
    browser.press("Close");
    browser.wait_for_column(STATE, &["running", "waiting", "waiting", "scheduled"]);
    post(&cluster, "subscriptions/workers:acknowledge", &json!({ "ack_ids": [first] }));
    post(&cluster, "subscriptions/workers:nack", &json!({ "ack_ids": [pull(&cluster)], "error": HOSTILE }));
    browser.wait_for_no_dialog();
    browser.press("retrying");
    browser.wait_for_column(DATA, &[HOSTILE]);
    browser.wait_for_column(LAST_ERROR, &[HOSTILE]);
    browser.assert_intact();
    browser.submit("Cancel", &[], "Cancel message");
    browser.wait_for("Cancelled in time");
    browser.press("Close");
    browser.wait_for_column(STATE, &["cancelled"]);
    browser.wait_for_buttons("tbody", &[]);

    // A message's trace has the button too.
    browser.visit("subscriptions/workers/messages?state=scheduled");
    browser.wait_for_column(DATA, &["reminder"]);
    browser.wait_until("(document.querySelector('td a').click(), true)");
    browser.wait_for("Trace");
    browser.submit("Cancel", &[], "Cancel message");
    browser.wait_for("Cancelled in time");
    browser.press("Close");
    browser.wait_until("[...document.querySelectorAll('.timeline strong')].at(-1).textContent === 'cancelled'");
    browser.wait_for_buttons(".trace", &[]);

    browser.visit("subscriptions/workers");
    browser.press("2 cancelled");
    browser.wait_for_column(DATA, &["reminder", HOSTILE]);
    browser.press("all");
    browser.wait_for_column(STATE, &["cancelled", "waiting", "cancelled", "done"]);
    browser.fill(&[("since", "2999-01-01T00:00")]);
    browser.press("Load");
    browser.wait_for("There are no messages");
    browser.assert_intact();
}

#[test]
fn jobs_are_listed_newest_first_across_partitions_unless_the_oldest_are_wanted() {
    let cluster = Cluster::start(1);
    cluster.line("topic create jobs --partitions 2").ok();
    cluster.line("subscription create workers --topic jobs").ok();
    for (data, partition) in [("first", 0), ("second", 1), ("third", 0), ("fourth", 1)] {
        cluster.line(&format!("pub jobs {data} --partition {partition}")).ok();
    }
    let browser = Browser::open(&cluster.node(1).client, "subscriptions/workers/messages");
    browser.wait_for_column(DATA, &["fourth", "third", "second", "first"]);
    browser.wait_for("4 messages; the newest first");
    browser.press("oldest");
    browser.wait_for_column(DATA, &["first", "third", "second", "fourth"]);
    browser.wait_for("4 messages; by partition, the oldest first");
    browser.assert_intact();
}

#[test]
fn a_search_for_messages_by_state_pauses_at_its_limit_until_the_user_continues_it() {
    let cluster = Cluster::start(1);
    cluster.line("topic create jobs --partitions 1").ok();
    cluster.line("subscription create workers --topic jobs").ok();
    cluster.line("pub jobs reminder --delay 1d").ok();
    cluster.line("pub jobs filler --count 17000").ok();
    let browser = Browser::open(&cluster.node(1).client, "subscriptions/workers/messages?state=scheduled");
    browser.wait_for("Nothing found so far");
    browser.press("Continue the search");
    browser.wait_for_column(DATA, &["reminder"]);
    browser.press("waiting");
    browser.wait_for("50 messages so far");
    browser.press("Continue the search");
    browser.wait_for("100 messages so far");
    browser.assert_intact();
}

#[test]
fn messages_and_their_buttons_follow_the_callers_roles() {
    let cluster = Cluster::start_with(1, &["--secure"]);
    cluster.line("topic create jobs --partitions 1").ok();
    cluster.line("subscription create workers --topic jobs").ok();
    cluster.line("pub jobs first").ok();
    let browser = open_as(&cluster, "watcher", "operator", "*", "subscriptions/workers/messages");
    browser.wait_for("Seeing the messages needs the role reader on jobs");
    cluster.line("access grant key:watcher reader --on jobs").ok();
    browser.wait_for_column(STATE, &["waiting"]);
    browser.wait_for_buttons("tbody", &[]);
    cluster.line("access grant key:watcher subscriber --on workers").ok();
    browser.submit("Cancel", &[], "Cancel message");
    browser.wait_for("Cancelled in time");
    browser.assert_intact();
}
