//! The card of a schedule's page that shows how its last run ended.

use serde_json::json;

use super::browser::Browser;
use super::{HOSTILE, get, open_as, post};
use crate::support::{Cluster, eventually};

const SUBSCRIPTION: usize = 1;

/// Creates the schedule `tick` with these options. Pauses it once it has published, so that its last run no longer
/// changes.
fn run_and_pause(cluster: &Cluster, options: &str) {
    cluster.line(&format!("schedule create tick --every 1s {options}")).ok();
    eventually("the schedule publishes", || {
        cluster.line("schedule get tick -o json").ok().object()["published_total"].as_u64().filter(|total| *total > 0)
    });
    cluster.line("schedule pause tick").ok();
}

/// Acknowledges or nacks a subscription's messages, up to the last message that the schedule `tick` has published.
fn settle_all(cluster: &Cluster, subscription: &str, verb: &str, error: Option<&str>) {
    eventually("the last message is delivered", || {
        let pull = json!({ "max_messages": 100, "wait": "1s" });
        let pulled = post(cluster, &format!("subscriptions/{subscription}:pull"), &pull);
        let deliveries = pulled["deliveries"].as_array().filter(|all| !all.is_empty())?;
        let mut request = json!({ "ack_ids": Vec::from_iter(deliveries.iter().map(|it| it["ack_id"].clone())) });
        if let Some(error) = error {
            request["error"] = json!(error);
        }
        post(cluster, &format!("subscriptions/{subscription}:{verb}"), &request);

        let id = get(cluster, "schedule", "tick")["status"]["last_message_id"].as_str()?.to_owned();
        let status = cluster.line(&format!("message status {id} --subscription {subscription}")).ok().text();
        (!status.starts_with("waiting")).then_some(())
    });
}

#[test]
fn a_schedules_last_run_shows_its_state_in_each_subscription_or_why_that_is_unknown() {
    let cluster = Cluster::start(1);
    cluster.line("topic create reports --partitions 1").ok();
    cluster.line("subscription create archive --topic reports").ok();
    cluster.line("subscription create idle --topic reports").ok();
    let retry = json!({ "fixed": { "pause": "600s" } });
    post(&cluster, "subscriptions", &json!({ "name": "mail", "topic": "reports", "retry_policy": retry }));
    run_and_pause(&cluster, "--topic reports");
    settle_all(&cluster, "archive", "acknowledge", None);
    settle_all(&cluster, "mail", "nack", Some(HOSTILE));
    cluster.line("subscription create late --topic reports --from latest").ok();

    let browser = Browser::open(&cluster.node(1).client, "schedules/tick");
    browser.wait_for_column(SUBSCRIPTION, &["archive", "idle", "late", "mail"]);
    let reason = "The message lies before the subscription's start";
    for text in ["archivedone", "idlewaiting", "mailretrying1", HOSTILE, reason] {
        browser.wait_for(text);
    }
    browser.visit("subscriptions/late/messages");
    browser.wait_for(reason);

    browser.visit("schedules/tick");
    cluster.line("message purge reports --before latest").ok();
    browser.wait_for("The message was deleted, or retention has removed it");
    browser.assert_intact();
}

#[test]
fn a_last_run_that_its_queue_has_removed_points_to_the_retention_setting() {
    let cluster = Cluster::start(1);
    cluster.line("topic create jobs --partitions 1 --queue --retention-acknowledged 0s").ok();
    cluster.line("subscription create workers --topic jobs").ok();
    run_and_pause(&cluster, "--topic jobs");
    let browser = Browser::open(&cluster.node(1).client, "schedules/tick");
    browser.wait_for("workerswaiting");
    settle_all(&cluster, "workers", "acknowledge", None);
    browser.wait_for("The queue has already removed the job");
    browser.wait_for("quorate topic update jobs --retention-acknowledged");
    browser.assert_intact();
}

#[test]
fn a_scheduled_tasks_last_run_shows_only_subscriptions_whose_filter_matches_and_queries_them_page_by_page() {
    let cluster = Cluster::start(1);
    cluster.line("topic create shop.tasks --partitions 1").ok();
    for task in (10..40).map(|number| format!("job{number}")) {
        let name = format!("shop.task.{task}");
        let filter = format!("attributes.task == \"{task}\"");
        post(&cluster, "subscriptions", &json!({ "name": name, "topic": "shop.tasks", "filter": filter }));
    }
    run_and_pause(&cluster, "--topic shop.tasks --task job39");

    let browser = Browser::open(&cluster.node(1).client, "schedules/tick");
    browser.wait_for_column(SUBSCRIPTION, &["shop.task.job39"]);
    browser.wait_for("Not shown: 24 subscriptions whose filter doesn't match");
    let requests = "performance.getEntriesByType('resource').map((it) => it.name.split(':status?')[1]).filter(Boolean)";
    assert_eq!(browser.evaluate(&format!("new Set({requests}).size")), 25);
    browser.press("Next");
    browser.wait_for("Subscriptions 26 to 30 of 30");
    browser.wait_for("None of these subscriptions takes the message");
    browser.assert_intact();
}

#[test]
fn the_last_run_shows_only_the_subscriptions_that_the_caller_may_see() {
    let cluster = Cluster::start_with(1, &["--secure"]);
    cluster.line("topic create reports --partitions 1").ok();
    cluster.line("subscription create shop.mail --topic reports").ok();
    cluster.line("subscription create bank.audit --topic reports").ok();
    run_and_pause(&cluster, "--topic reports");

    let browser = open_as(&cluster, "watcher", "subscriber", "tick", "schedules/tick");
    browser.wait_for("The topic has no subscription that your roles let you see");
    cluster.line("access grant key:watcher subscriber --on shop.*").ok();
    browser.wait_for_column(SUBSCRIPTION, &["shop.mail"]);
    browser.wait_for("Your roles may hide further subscriptions");
    let leaks = "[/bank/.test(document.body.textContent), document.querySelector('[role=alert]')]";
    assert_eq!(browser.evaluate(leaks), json!([false, null]));
    browser.assert_intact();
}
