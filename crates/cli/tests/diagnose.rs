//! `quorate diagnose`: each symptom is caused on real nodes, and named with its remedy.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::time::Duration;

use serde_json::json;

use crate::http::post;
use crate::support::{Cluster, eventually, shell};

/// Waits until the diagnosis contains all these texts.
#[track_caller]
fn wait_for_diagnosis(cluster: &Cluster, arguments: &str, texts: &[&str]) {
    eventually(&format!("diagnose {arguments} says {texts:?}"), || {
        let result = cluster.line(&format!("diagnose --watch 0s --stuck-after 0s {arguments}"));
        (result.code == Some(10) && texts.iter().all(|text| result.text().contains(text))).then_some(())
    });
}

#[test]
fn diagnose_finds_application_problems_and_its_bundle_has_no_secrets() {
    let cluster = Cluster::start_with(1, &["--secure"]);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    run("quorate topic create orders --partitions 4; quorate topic create jobs
quorate subscription create billing --topic orders; quorate subscription create workers --topic jobs --filter 'int(attributes.s3cret) > 0'");
    for symptom in ["backlog", "duplicates", "transactions"] {
        assert_eq!(run(&format!("quorate diagnose {symptom} --watch 0s --stuck-after 0s")), "no cause found\n");
    }
    run(
        "quorate pub orders s3cret -k s3cret --count 2000; quorate pub jobs x -H s3cret=s3cret; quorate sub workers --exit",
    );
    wait_for_diagnosis(&cluster, "backlog", &["billing has a backlog of 2000", "no subscriber", "start one"]);
    wait_for_diagnosis(&cluster, "bottleneck", &["hot partition orders/", "ordering keys"]);
    run("echo '{\"topic\":\"orders\",\"data\":\"s3cret\"}' | quorate transaction hold --id s3cret");
    wait_for_diagnosis(&cluster, "transactions", &["half message", "quorate transaction publish orders~"]);

    let bundle = run("quorate diagnose --watch 0s --stuck-after 0s --bundle bundle.json || cat bundle.json");
    assert!(
        ["quorate_build_info", "limits.memory_bytes", "\"remedy\""].iter().all(|text| bundle.contains(text)),
        "{bundle}"
    );
    assert!(["s3cret", "qk_", "PRIVATE"].iter().all(|text| !bundle.contains(text)), "{bundle}");
    run("quorate subscription delete billing");
    wait_for_diagnosis(&cluster, "backlog", &["filter of subscription workers fails for message", "message cancel"]);
}

#[test]
fn diagnose_finds_node_problems() {
    let cluster = Cluster::start(3);
    let start = format!("start --config {}", cluster.node(1).config.display());
    wait_for_diagnosis(
        &cluster,
        &start,
        &[&format!("process {} has locked", cluster.pid(1).unwrap()), "port is in use"],
    );
    wait_for_diagnosis(&cluster, &format!("{start} --set node.id=2"), &["NODE_MISMATCH"]);
    wait_for_diagnosis(&cluster, &format!("{start} --set log.files=0"), &["log.files", "server template"]);

    cluster.line("topic create orders").ok();
    cluster.line("subscription create billing --topic orders --ack-deadline 1s").ok();
    let leader = cluster.leader("orders", 0);
    let address = &cluster.node(leader).client;
    let followers = (1..=3).filter(|node| *node != leader).collect::<Vec<_>>();
    let to_followers =
        |verb: &str| followers.iter().for_each(|node| drop(cluster.line(&format!("dev {verb} {node}")).ok()));
    // Retry, because a leader that notices its paused followers in time refuses the message instead of letting it wait.
    eventually("a message has waited for its quorum", || {
        to_followers("pause");
        let mut publisher = cluster.background(&format!("pub orders slow --server {address}"), "log");
        std::thread::sleep(Duration::from_secs(1));
        to_followers("resume");
        assert!(publisher.0.wait().unwrap().success(), "{:?}", fs::read_to_string(cluster.user().home().join("log")));
        cluster.line("diagnose latency --watch 0s").text().find("waited over 500 ms for a quorum\n  remedy")
    });

    post(address, "subscriptions/billing:pull", &json!({ "max_messages": 1, "wait": "20s" }));
    wait_for_diagnosis(&cluster, "duplicates", &["leases of subscription billing expired", "--ack-deadline"]);

    to_followers("kill");
    cluster.line("pub orders lost --timeout 2s").fails(1, &[]);
    wait_for_diagnosis(
        &cluster,
        "publishing --timeout 3s",
        &["no leader for", "orders/0", &format!("node {} at", followers[0]), "majority", "backup salvage"],
    );
    cluster.line(&format!("diagnose start --config {}", cluster.node(followers[0]).config.display())).ok();
}

#[test]
fn diagnose_notes_single_replicas_and_refused_callers_and_is_not_audited_as_an_export() {
    let teams = crate::teams::Teams::start(3);
    teams.by("admin", "topic create b.cache --partitions 1 --replication-factor 1").ok();
    (0..10).for_each(|_| _ = teams.by("a.lead", "topic get b.cache").fails(1, &["PERMISSION_DENIED"]));
    let command = format!("quorate --key-file {} diagnose --watch 0s 2>&1", teams.file("admin"));
    let found = crate::support::typed(&teams.0, teams.0.user().home(), &command).ok().text();
    assert!(found.contains("note: topic b.cache has one replica"), "{found}");
    assert!(found.contains("of key:a.lead at 127.0.0.1 were refused: it lacks topics.get on b.cache"), "{found}");

    teams.by("admin", "topic create after.diagnose --partitions 1").ok();
    let events = teams.wait_for("_audit", "after.diagnose");
    assert!(!events.contains("cluster.export"), "{events}");
}
