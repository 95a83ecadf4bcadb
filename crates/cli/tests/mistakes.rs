//! A user's mistake destroys no data, and leads to the right command.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use quorate_client::Message;
use serde_json::json;

use crate::http::post;
use crate::support::{Cluster, eventually, shell, typed};

#[test]
fn a_retention_of_zero_is_refused_and_an_update_says_what_changed() {
    let cluster = Cluster::start(1);
    cluster.line("topic create jobs").ok();
    let advice = ["forever", "message purge"];
    for option in ["--retention 0", "--retention 0s", "--retention-bytes 0GiB", "--retention-messages 0"] {
        cluster.line(&format!("topic update jobs {option}")).fails(2, &advice);
        cluster.line(&format!("topic create other {option}")).fails(2, &advice);
    }
    let file = "printf '[[topic]]\\nname = \"jobs\"\\nretention_bytes = 0' | quorate apply -f -";
    let refused = typed(&cluster, cluster.user().home(), file);
    assert!(refused.code != Some(0) && refused.err.contains("message purge"), "{}", refused.err);
    let changes = cluster.line("topic update jobs --retention 9d").ok().text();
    assert!(changes.ends_with("\n  retention: forever -> 9d\n  retention_acknowledged: 7d -> forever\n"), "{changes}");
}

#[test]
fn a_delay_beyond_the_retention_fails_only_its_own_message() {
    let cluster = Cluster::start(1);
    cluster.line("topic create jobs").ok();
    cluster.line("pub jobs late --delay 30d").fails(1, &["deliver_at", "30d", "retention of 7d"]);
    let messages =
        json!({ "messages": [{ "data": "late", "deliver_at": "2999-01-01T00:00:00Z" }, { "data": "first" }] });
    let results = post(&cluster.node(1).client, "topics/jobs:publish", &messages);
    assert!(results["results"][0]["error"].to_string().contains("deliver_at"), "{results}");
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let publisher = cluster.client().publisher("jobs").batch_records(10).build().await.unwrap();
        let mut receipts = Vec::new();
        for number in 0..200 {
            let delay = Duration::from_hours(if number % 7 == 3 { 200 } else { 100 });
            receipts.push(publisher.send(Message::new(number.to_string()).deliver_after(delay)).await.unwrap());
        }
        for (number, receipt) in receipts.into_iter().enumerate() {
            assert_eq!(receipt.await.is_err(), number % 7 == 3, "{number}");
        }
    });
    let stored: String = (0..200).filter(|number| number % 7 != 3).map(|number| format!("{number}\n")).collect();
    assert_eq!(cluster.line("read jobs --exit -o raw").ok().text(), format!("first\n{stored}"));
    cluster.line("topic update jobs --retention 31d").ok();
    cluster.line("pub jobs late --delay 30d").ok();
}

#[test]
fn apply_prune_spares_the_resources_that_the_broker_created_itself() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    run("quorate topic create dead; quorate pub dead x --key k; quorate topic create shop.sagas --keyed
quorate dlq redrive dead --to shop.sagas
quorate subscription create shop.do.pay --topic shop.sagas; quorate subscription create old --topic dead
quorate group seek reports --topic dead --to earliest; quorate subscription get quorate.redrive.dead");
    let prune = |topic: &str| run(&format!("printf '[[topic]]\\nname = \"{topic}\"' | quorate apply -f - --prune '*'"));
    assert_eq!(prune("dead"), "deleted subscription old\n1 change made\n");
    assert_eq!(prune("other"), "created topic other\ndeleted topic dead\n2 changes made\n");
}

#[test]
fn command_names_from_other_brokers_work_or_lead_to_the_right_command() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    run("quorate topic create mails; quorate subscription create sender --topic mails; quorate produce mails a b c
quorate group seek reports --topic mails --to earliest; quorate topic list; quorate subscription describe sender");
    assert!(run("quorate topic describe mails").contains("subscribed   sender\ngroups       reports\n"));
    assert!(run("quorate consume sender --count 3").contains("0@2"));
    assert!(run("quorate trace mails 0@2").contains("acknowledged"));
    cluster.line("trace 0@2").fails(2, &["quorate trace TOPIC 0@2"]);
    cluster.line("consume mails").fails(1, &["mails is a topic", "quorate read mails"]);
    assert_eq!(run("quorate version"), run("quorate --version"));
}

#[test]
fn diagnose_reports_the_stuck_saga_of_a_detached_demo_until_its_step_is_skipped() {
    let cluster = Cluster::start_with(1, &["--demo"]);
    let is_found = || cluster.line("diagnose transactions --watch 0s").text().contains("saga ls demo --stuck");
    eventually("the saga is stuck", || is_found().then_some(()));
    eventually("it is skipped", || {
        cluster.line("saga skip demo checkout-1 --reason paid").code.filter(|code| *code == 0)
    });
    eventually("the finding is gone", || (!is_found()).then_some(()));
}
