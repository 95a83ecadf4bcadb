//! A blob is kept exactly as long as a message in any topic refers to it.

use std::fs;

use super::{assert_has_content, begin_upload, files, id_of, publish, random_file, store, stored_bytes};
use crate::http::post;
use crate::support::{Cluster, eventually, shell};
use serde_json::json;

#[test]
fn a_blob_is_kept_by_any_copy_of_its_message_and_deleted_when_none_is_left() {
    let cluster = Cluster::start(1);
    let home = cluster.user().home();
    let run = |commands: &str| shell(&cluster, home, commands);
    let first = |topic: &str| {
        eventually(topic, || cluster.line(&format!("read {topic} --exit -o json")).ok().objects().first().map(id_of))
    };
    let handle = copy_messages_in_every_way(&cluster);
    first("routed");

    // Kill the node during an upload, and restart it with a grace period of two seconds for unused blobs.
    let upload = begin_upload(&cluster, 1, "in");
    run("quorate topic delete saved
         quorate message purge in --before latest
         quorate dev kill 1");
    let _node = cluster.start_server(1, &["blobs.grace_ms=2s"]);
    drop(upload);
    // Seven blobs of 1,000 bytes remain. The half message must keep its own blob, but not the unused one.
    eventually("the unused blob and the broken upload are deleted", || (stored_bytes(&cluster) <= 7_000).then_some(()));
    publish(&cluster, "in", &random_file(&cluster, "later", 1_000));
    cluster.line("message purge in --before latest").ok();
    eventually("another grace period has passed", || (stored_bytes(&cluster) <= 7_000).then_some(()));
    cluster.line(&format!("transaction publish {handle}")).ok();
    let kept = ["routed", "dead", "redriven", "copied", "sent", "held", "restored"];
    for topic in kept {
        assert_has_content(cluster.line(&format!("blob get {}", first(topic))), home.join(topic).to_str().unwrap());
    }

    // Content that was deleted is uploaded again.
    assert_eq!(publish(&cluster, "in", home.join("unused").to_str().unwrap())["uploaded"], true);
    for topic in kept.iter().chain(&["in"]) {
        cluster.line(&format!("message purge {topic} --before latest")).ok();
    }
    let is_no_blob =
        |file: &std::path::PathBuf| ["topics", "markers"].iter().any(|it| file.parent().unwrap().ends_with(it));
    eventually("no blob is left", || files(&store(&cluster)).iter().all(is_no_blob).then_some(()));
}

/// Publishes messages with blobs, and copies each in a different way to the topic that is named after that way. Returns
/// the handle of the half message for the topic `held`.
fn copy_messages_in_every_way(cluster: &Cluster) -> String {
    let home = cluster.user().home();
    let address = &cluster.node(1).client;
    let run = |commands: &str| shell(cluster, home, commands);

    run("for topic in in routed dead redriven copied sent held saved; do quorate topic create $topic; done
         quorate route create copy --from in --to routed --when \"attributes.way == 'routed'\"
         quorate subscription create work --topic in --dead-letter-topic dead --max-attempts 1 \
             --filter \"attributes.way in ['dead', 'redriven']\"");
    let ways = ["routed", "dead", "redriven", "copied", "sent", "held", "unused"];
    for way in ways {
        let file = random_file(cluster, way, 1_000);
        cluster.line(&format!("pub in --blob {file} -H way={way}")).ok();
    }
    publish(cluster, "saved", &random_file(cluster, "restored", 1_000));
    for _ in 0..2 {
        let pulled = post(address, "subscriptions/work:pull", &json!({ "max_messages": 1, "wait": "20s" }));
        post(address, "subscriptions/work:nack", &json!({ "ack_ids": [pulled["deliveries"][0]["ack_id"]] }));
    }
    let letters = eventually("two dead letters", || {
        Some(cluster.line("read dead --exit -o json").ok().objects()).filter(|letters| letters.len() == 2)
    });
    let message = |way: &str| {
        let all = cluster.line("read in --exit -o json").ok().objects();
        json!({ "attributes": all.iter().find(|it| it["attributes"]["way"] == way).unwrap()["attributes"] })
    };
    post(address, "topics/sent:publish", &json!({ "messages": [message("sent")] }));
    let held = json!({ "messages": [{ "topic": "held", "message": message("held") }], "hold": {} });
    let handle = post(address, "transactions:commit", &held)["handle"].as_str().unwrap().to_owned();
    run("quorate read in --exit -o json | grep '\"copied\"' | quorate pub copied --format json
         quorate dlq redrive dead --to redriven
         quorate backup create backup
         quorate restore backup --topic saved --as restored");
    let redriven = cluster.line("read redriven --exit -o json").ok().objects();
    assert!(redriven[0]["attributes"]["quorate.subscription"].is_null(), "{redriven:?}");
    cluster.line(&format!("message delete {} {}", id_of(&redriven[0]), id_of(&letters[1]))).ok();
    handle
}

#[test]
fn blob_references_of_a_large_log_are_saved_and_keep_their_blobs_after_a_restart() {
    let cluster = Cluster::start(1);
    let saved = || files(&store(&cluster)).into_iter().find(|file| file.parent().unwrap().ends_with("references"));
    let restart = || (cluster.line("dev kill 1").ok(), cluster.start_server(1, &["blobs.grace_ms=2s"])).1;
    cluster.line("topic create large").ok();
    let early = random_file(&cluster, "early", 1_000);
    let late = random_file(&cluster, "late", 1_000);
    let early_id = id_of(&publish(&cluster, "large", &early));
    cluster.line("bench pub --topic large --payload random --messages 20000 --warm-up 0s").ok();
    // A dangling symbolic link makes writes of the references fail, as a full store would.
    let link = fs::read_dir(store(&cluster)).unwrap().flatten().map(|it| it.path()).find(|it| it.is_dir()).unwrap();
    let link = link.join("references");
    std::os::unix::fs::symlink("missing", &link).unwrap();
    let node = restart();
    let delete_unused = || {
        cluster.line("topic create other").ok();
        publish(&cluster, "other", &random_file(&cluster, "unused", 5_000));
        cluster.line("topic delete other").ok();
        eventually("the unused blob is deleted", || (stored_bytes(&cluster) < 3_000).then_some(()));
    };
    delete_unused();
    fs::remove_file(link).unwrap();
    eventually("the references are saved", saved);
    let late_id = id_of(&publish(&cluster, "large", &late));
    drop(node);

    let _node = cluster.start_server(1, &["blobs.grace_ms=2s"]);
    delete_unused();
    assert_has_content(cluster.line(&format!("blob get {early_id}")), &early);
    assert_has_content(cluster.line(&format!("blob get {late_id}")), &late);
    cluster.line("topic delete large").ok();
    eventually("the saved references go with their topic", || saved().is_none().then_some(()));
}
