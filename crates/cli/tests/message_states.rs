//! The state of a message in a subscription, and its cancellation.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use quorate_client::{Delivery, Message, MessageState, Settled};
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::support::{Cluster, CommandOutput, data, eventually};
use crate::teams::Teams;

fn id(published: CommandOutput) -> String {
    published.ok().object()["message_ids"][0].as_str().unwrap().to_owned()
}

fn listed(cluster: &Cluster, state: &str) -> Vec<String> {
    let found = cluster.line(&format!("message ls --subscription work --state {state} -o json")).ok().objects();
    found.iter().map(|it| String::from_utf8(data(it)).unwrap()).collect()
}

#[test]
fn a_cancelled_message_is_delivered_neither_after_a_failover_nor_a_seek_nor_a_restore() {
    let cluster = Cluster::start(3);
    let restored = Cluster::start(1);
    for line in
        ["topic create jobs --partitions 1", "subscription create work -t jobs", "subscription create all -t jobs"]
    {
        cluster.line(line).ok();
    }
    let [first, second, later] =
        ["first", "second", "later --delay 1h"].map(|it| id(cluster.line(&format!("pub jobs {it} -o json"))));
    let on_work = |command: &str, id: &str| cluster.line(&format!("message {command} {id} --subscription work"));
    assert!(on_work("status", &later).ok().text().starts_with("scheduled; due at"));
    on_work("status --wait 200ms", &first).fails(1, &["hasn't ended"]);
    for id in [&second, &later, &second] {
        assert_eq!(on_work("cancel", id).ok().text(), "cancelled\n");
    }
    cluster.line(&format!("dev kill {}", cluster.leader("jobs", 0))).ok();
    for _ in 0..2 {
        assert_eq!(cluster.line("sub work --exit -o raw").ok().text(), "first\n");
        on_work("cancel", &first).fails(1, &["because it is done"]);
        assert_eq!([listed(&cluster, "done"), listed(&cluster, "cancelled")], [vec!["first"], vec!["second", "later"]]);
        cluster.line("subscription seek work --to earliest").ok();
    }
    assert_eq!(cluster.line("sub all --exit -o raw").ok().text(), "first\nsecond\n");
    assert!(cluster.line(&format!("trace {second}")).ok().text().contains("cancelled"));

    let backup = cluster.user().home().join("backup").display().to_string();
    cluster.line(&format!("backup create {backup}")).ok();
    restored.line(&format!("restore {backup}")).ok();
    assert_eq!(restored.line("sub work --exit -o raw").ok().text(), "first\n");
    assert_eq!(listed(&restored, "cancelled"), ["second", "later"]);
}

/// In the ordered subscription, the worker's SDK has already taken the later jobs, and they wait behind the running job
/// of their key.
#[tokio::test(flavor = "multi_thread")]
async fn cancelling_recalls_a_workers_prefetched_job_and_with_even_if_running_its_running_job() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let messages = client.messages();
    for (name, flag) in [("plain", " --unordered"), ("keyed", "")] {
        cluster.line(&format!("topic create {name} --partitions 1")).ok();
        cluster.line(&format!("subscription create {name} -t {name}{flag}")).ok();
        let publisher = client.publisher(name).build().await.unwrap();
        let mut ids = Vec::new();
        for data in ["running", "prefetched", "last"] {
            let published = publisher.publish(Message::new(data).ordering_key("k")).await.unwrap();
            ids.push(published.message_id.to_string());
        }

        // Each handler passes its job to the test, and runs until the test drops the sender that comes with the job.
        let (started, mut jobs) = mpsc::unbounded_channel();
        let mut subscriber = client.subscriber(name).build().await.unwrap();
        let handler = move |job: Delivery| {
            let (finish, finished) = oneshot::channel::<()>();
            started.send((job, finish)).unwrap();
            finished
        };
        let concurrency = if name == "plain" { 1 } else { 8 };
        let worker = tokio::spawn(async move { subscriber.run(concurrency, handler).await });
        let (running, finish) = jobs.recv().await.unwrap();

        assert!(messages.cancel(name, &ids[1]).await.unwrap().cancelled, "{name}");
        assert_eq!(messages.cancel(name, &ids[0]).await.unwrap().status.state, MessageState::Running);
        assert!(!running.lease_lost());

        cluster.line(&format!("message cancel {} --subscription {name} --even-if-running", ids[0])).ok();
        let noticed = async {
            while !running.lease_lost() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(60), noticed).await.unwrap();
        assert_eq!(running.ack().await.unwrap(), Settled::Already);
        drop(finish);

        let (next, _finish) = jobs.recv().await.unwrap();
        assert_eq!(next.message.data, "last");
        worker.abort();
    }
}

#[test]
fn a_queue_removes_a_cancelled_job_without_counting_it_as_lost() {
    let cluster = Cluster::start(1);
    cluster.line("topic create jobs --queue --retention-acknowledged 0s").ok();
    cluster.line("subscription create work -t jobs").ok();
    let job = id(cluster.line("pub jobs unwanted -o json"));
    cluster.line(&format!("message cancel {job}")).fails(1, &["subscription", "no task of a bus"]);
    cluster.line(&format!("message cancel {job} --subscription missing")).fails(1, &["SUBSCRIPTION_NOT_FOUND"]);
    cluster.line("message status 17 --subscription work").fails(1, &["message_id"]);
    cluster.line(&format!("message cancel {job} --subscription work")).ok();
    let status = || cluster.line(&format!("message status {job} --subscription work")).ok().text();
    eventually("the job is freed", || (status() == "unknown\n").then_some(()));
    let work = cluster.line("subscription get work -o json").ok().object();
    assert_eq!(json!([work["cancelled_total"], work["lost_total"], work["backlog_messages"]]), json!([1, 0, 0]));
}

#[test]
fn message_status_gives_the_reason_why_a_state_is_unknown() {
    let cluster = Cluster::start(1);
    cluster.line("topic create events --partitions 1").ok();
    let early = id(cluster.line("pub events early -o json"));
    cluster.line("subscription create picky -t events --filter false").ok();
    let unwanted = id(cluster.line("pub events unwanted -o json"));
    let deleted = id(cluster.line("pub events deleted -o json"));
    cluster.line(&format!("message delete {deleted}")).ok();

    for (message, reason) in [(&early, "before_start"), (&unwanted, "filtered"), (&deleted, "not_found")] {
        let status = cluster.line(&format!("message status {message} --subscription picky -o json")).ok().object();
        assert_eq!(json!([status["state"], status["unknown_reason"]]), json!(["unknown", reason]));
    }
    let shown = cluster.line(&format!("message status {unwanted} --subscription picky")).ok();
    assert!(shown.err.contains("filter doesn't match"), "{}", shown.err);
}

#[test]
fn cancelling_the_message_of_a_saga_step_is_refused() {
    let cluster = Cluster::start(1);
    cluster.line("topic create shop.sagas --keyed --partitions 1").ok();
    cluster.line("subscription create shop.do.pay -t shop.sagas").ok();
    let step = id(cluster.line("pub shop.sagas {} -k order-1 -H next=do:pay -o json"));
    cluster.line(&format!("message cancel {step} --subscription shop.do.pay")).fails(1, &["no step of a saga"]);
}

#[test]
fn a_message_that_an_earlier_filter_skipped_is_not_listed_as_done() {
    let cluster = Cluster::start(1);
    cluster.line("topic create jobs --partitions 1").ok();
    cluster.line("subscription create work -t jobs --filter size>4").ok();
    cluster.line("pub jobs tiny larger").ok();
    cluster.line("sub work --exit").ok();
    assert_eq!(listed(&cluster, "done"), ["larger"]);
    cluster.line("subscription update work --filter size>0").ok();
    cluster.line("pub jobs new").ok();
    cluster.line("sub work --count 1").ok();
    assert_eq!(listed(&cluster, "done"), ["new"]);
}

#[test]
fn a_sender_may_ask_about_and_cancel_only_its_own_tasks() {
    let teams = Teams::start(1);
    for line in
        ["topic create b.tasks", "subscription create b.task.mail -t b.tasks", "subscription create b.audit -t b.tasks"]
    {
        teams.by("b.lead", line).ok();
    }
    let granted = teams.by("b.lead", "access grant key:a.lead publisher --on b.tasks").ok();
    assert!(!granted.err.contains("no key"), "b.lead can't see the other team's keys: {}", granted.err);
    let [own, other] = ["a.lead", "b.lead"].map(|key| id(teams.by(key, "pub b.tasks {} -H task=mail -o json")));
    let shown = teams.by("b.lead", &format!("message get {own}")).ok().text().to_owned();
    assert!(shown.contains("publisher  key:a.lead\n") && shown.contains("attribute  task=mail\n"), "{shown}");
    let ask = |command: &str, id: &str| teams.by("a.lead", &format!("message {command} {id}"));
    for command in ["status", "cancel"] {
        ask(command, &own).ok();
        ask(command, &other).fails(1, &["PERMISSION_DENIED"]);
        ask(command, "nonsense").fails(1, &["INVALID_ARGUMENT", "the id of a message"]);
        ask(&format!("{command} --subscription b.audit"), &own).fails(1, &["PERMISSION_DENIED"]);
    }
    teams.by("a.lead", "message ls --subscription b.task.mail").fails(1, &["PERMISSION_DENIED"]);
    teams.by("b.lead", "access revoke key:a.lead publisher --on b.tasks").ok();
    ask("status", &own).fails(1, &["PERMISSION_DENIED"]);
}

#[test]
fn an_operator_and_a_worker_are_told_to_name_the_subscription_of_a_task() {
    let teams = Teams::start(1);
    teams.by("b.lead", "topic create b.tasks").ok();
    teams.by("b.lead", "subscription create b.task.mail -t b.tasks").ok();
    let task = id(teams.by("b.lead", "pub b.tasks {} -H task=mail -o json"));
    for (role, names, command, permission) in [
        ("operator", "*", "status", "subscriptions.get"),
        ("subscriber", "b.task.mail", "cancel", "subscriptions.consume"),
    ] {
        let file = teams.file(role);
        teams.by("admin", &format!("access key create {role} --role {role} --on {names} --file {file}")).ok();
        let line = format!("message {command} {task}");
        let refused = teams.by(role, &line).fails(1, &["PERMISSION_DENIED", "add `--subscription NAME`", permission]);
        assert!(!refused.err.contains("b.task"), "the refusal reveals the topic or the subscription: {}", refused.err);
        teams.by(role, &format!("{line} --subscription b.task.mail")).ok();
    }
}
