//! Subscriptions, dead letters and transactions.

use serde_json::json;

use super::browser::Browser;
use super::{HOSTILE, post};
use crate::support::Cluster;

#[test]
fn subscriptions_dead_letters_and_transactions_are_shown_and_operated() {
    let cluster = Cluster::start(1);
    cluster.line("topic create books").ok();
    cluster.line("topic create dead").ok();
    cluster.run(&["pub", "books", HOSTILE, "second", "third"]).ok();
    let browser = Browser::open(&cluster.node(1).client, "subscriptions");
    let fields = [("name", "printers"), ("topic", "books"), ("start", "earliest"), ("deadline", "1h")];
    browser.submit("Create subscription", &fields, "Create");
    browser.wait_for("3 messages wait, 0 of them in flight. No consumer is connected");

    // A worker that uses Pull is a consumer, although it isn't connected.
    browser.visit("subscriptions/printers/settings");
    browser.submit("Edit", &[("dead", "dead"), ("attempts", "1"), ("retry", "fixed"), ("first", "2s")], "Save");
    browser.wait_for("fixed, 2sDead-letter topicdead, after 1 attempt");
    browser.visit("subscriptions/printers");
    let pulled = post(&cluster, "subscriptions/printers:pull", &json!({ "max_messages": 1, "wait": "20s" }));
    let delivery = &pulled["deliveries"][0];
    browser.wait_for("3 messages wait, 1 of them in flight. Workers take them with Pull.");

    browser.wait_for_column(5, &["3"]);
    a_refresh_keeps_scroll_position_selection_and_focus(&cluster, &browser);
    browser.visit("subscriptions/printers/consumers");
    browser.wait_for_column(1, &["pull"]);
    browser.wait_for_column(3, &["127.0.0.1"]);

    post(&cluster, "subscriptions/printers:nack", &json!({ "ack_ids": [delivery["ack_id"]], "error": HOSTILE }));
    browser.visit(&format!("messages/{}", delivery["message_id"].as_str().unwrap()));
    browser.wait_for("dead lettered");
    browser.wait_for("Dead letter in dead: ");
    a_dead_letter_is_redriven(&cluster, &browser);

    browser.visit("subscriptions/printers");
    browser.submit("Seek", &[("to", "latest"), ("confirm", "printers")], "Seek");
    browser.wait_for_tile("Backlog", "0");

    a_half_message_is_published(&cluster, &browser);
    a_subscription_is_paused_and_its_breaker_opens(&cluster, &browser);
    a_long_table_is_paged_sorted_and_searched(&cluster, &browser);
    browser.assert_intact();
}

fn a_refresh_keeps_scroll_position_selection_and_focus(cluster: &Cluster, browser: &Browser) {
    browser.evaluate(
        "[document.querySelector('.scroll').focus(), document.querySelector('.scroll').scrollLeft = 200,
          getSelection().selectAllChildren(document.querySelector('td')), scrollTo(0, 300)].length",
    );
    cluster.line("pub books fourth").ok();
    browser.wait_for("4 messages wait");
    let state = "[document.activeElement.scrollLeft, getSelection().toString().trim(), scrollY > 0]";
    assert_eq!(browser.evaluate(state), json!([200, "0", true]));
}

fn a_dead_letter_is_redriven(cluster: &Cluster, browser: &Browser) {
    browser.visit("");
    browser.wait_until(r#"document.querySelector('.finding.info a[href$="/dead-letters/dead"]')"#);
    browser.visit("dead-letters");
    browser.press("dead");
    browser.wait_for_column(2, &[HOSTILE]);
    browser.submit("Redrive", &[], "Redrive");
    browser.wait_for("1 dead letter redriven");
    browser.press("Close");
    browser.wait_for_tile("Not redriven", "0");
    assert_eq!(cluster.line("dlq redrive dead -o json").ok().object()["redriven"], 0);
    browser.wait_for_column(7, &["redriven"]);
    browser.visit("subscriptions/printers");
    browser.wait_for_tile("Backlog", "4");
    assert_eq!(cluster.line("read books --last 1 --exit -o raw").ok().text(), "fourth\n", "nothing was published");
}

fn a_subscription_is_paused_and_its_breaker_opens(cluster: &Cluster, browser: &Browser) {
    let get = || crate::http::curl(&cluster.node(1).client, "subscriptions/printers", &[])["subscription"].take();
    browser.visit("subscriptions/printers/settings");
    browser.submit("Pause", &[], "Pause");
    browser.wait_for_no_dialog();
    assert_eq!(get()["paused"], true);
    browser.wait_until("document.querySelector('header .badge').textContent === 'paused'");

    // The subscription is paused, so nothing is ever posted to this URL.
    let url = format!("http://{}/unused", cluster.node(1).client);
    browser.submit("Edit", &[("url", &url), ("format", "PUSH_FORMAT_RAW"), ("secret", "0123456789abcdef")], "Save");
    browser.wait_for(&format!("Push to{url}Push formatThe data alone"));
    browser.submit("Edit", &[("concurrency", "3")], "Save");
    browser.wait_for("3 per nodeSignatureby the secret");
    let breaker = [("url", ""), ("dead", ""), ("breaker", "on"), ("window", "2"), ("probe", "1h")];
    browser.submit("Edit", &breaker, "Save");
    browser.wait_for("opens when 50 % of the last 2 messages have failed, and at least 2; probes every 1h");
    browser.submit("Resume", &[], "Resume");
    browser.wait_for_no_dialog();
    assert!(get()["push"].is_null() && get()["paused"] == false, "{}", get());

    cluster.line("pub books failing").ok();
    for _ in 0..2 {
        let pulled = post(cluster, "subscriptions/printers:pull", &json!({ "max_messages": 1, "wait": "20s" }));
        let ack_ids = [&pulled["deliveries"][0]["ack_id"]];
        post(cluster, "subscriptions/printers:nack", &json!({ "ack_ids": ack_ids, "error": HOSTILE }));
    }
    browser.visit("subscriptions/printers");
    browser.wait_for("The circuit breaker of subscription printers is open");
    browser.wait_for("breaker open since");
    browser.wait_for(&format!("Last error: {HOSTILE}"));
    let diagnosed = cluster.line("diagnose backlog --watch 0s").text();
    assert!(diagnosed.contains("the circuit breaker of subscription printers is open"), "{diagnosed}");
}

fn a_half_message_is_published(cluster: &Cluster, browser: &Browser) {
    let messages = json!([{ "topic": "books", "message": { "data": "decided" } }]);
    post(cluster, "transactions:commit", &json!({ "transaction_id": HOSTILE, "messages": messages, "hold": {} }));
    browser.visit("transactions");
    browser.wait_for_column(2, &[HOSTILE]);
    browser.assert_intact();
    browser.wait_until("document.querySelector('td .danger').getBoundingClientRect().right <= 400");
    browser.submit("Publish", &[], "Publish");
    browser.wait_for("No transaction is pending");
    assert_eq!(cluster.line("read books --last 1 --exit -o raw").ok().text(), "decided\n");
}

fn a_long_table_is_paged_sorted_and_searched(cluster: &Cluster, browser: &Browser) {
    let names = Vec::from_iter((10..75).map(|number| format!("idle-{number}")));
    for name in &names {
        post(cluster, "subscriptions", &json!({ "name": name, "topic": "dead" }));
    }
    browser.visit("subscriptions");
    browser.evaluate("performance.clearResourceTimings()");
    browser.wait_for("66 subscriptions");
    browser.wait_for_column(1, &names[..50]);
    cluster.line("pub books more --count 20").ok();
    browser.press("Backlog");
    browser.wait_until("/^printers.*22/.test(document.querySelector('tbody tr').textContent)");
    let requests = "performance.getEntriesByType('resource').filter((it) => it.name.includes('/idle-')).length";
    assert_eq!(browser.evaluate(requests), 0, "a table takes no request for each row");
    browser.press("Next");
    browser.wait_for_column(1, &names[49..]);
    browser.fill(&[("q", "IDLE-7")]);
    browser.reload();
    browser.wait_for_column(1, &names[60..]);

    browser.visit("subscriptions/idle-74/settings");
    browser.submit("Delete", &[], "Delete");
    browser.wait_for("65 subscriptions");
}
