//! No mirror, restore or watch keeps a value that its source has removed.

#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use crate::disasters::wait_for_sync;
use crate::support::{Cluster, eventually, shell, typed};

fn data(cluster: &Cluster, topic: &str) -> String {
    cluster.line(&format!("read {topic} --exit -o raw")).ok().text().replace('\n', " ")
}

fn delete_last(cluster: &Cluster, topic: &str, key: &str) {
    let messages = cluster.line(&format!("read {topic} --exit -o json")).objects();
    let last = messages.iter().rfind(|it| it["ordering_key"] == key).unwrap();
    cluster.line(&format!("message delete {}", last["message_id"].as_str().unwrap())).ok();
}

#[test]
fn a_mirror_matches_its_source_after_a_message_deletion_whichever_cluster_had_compacted() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    let topics = ["there", "here"];
    for topic in topics {
        source.line(&format!("topic create {topic} --compact")).ok();
        source.line(&format!("pub {topic} --key-separator = ann=old bob=b ann=new eve=e")).ok();
    }
    let _mirror =
        target.background(&format!("mirror run --sync-every 1s --from {}", source.servers()[0]), "mirror.log");
    topics.iter().for_each(|topic| wait_for_sync(&target, topic));
    source.line("topic compact there --wait").ok();
    target.line("cluster erase --wait").ok();
    assert_eq!(data(&target, "here"), "b new e ");
    source.line("pub there --key-separator = joe=old joe=new eve=f").ok();
    wait_for_sync(&target, "there");
    source.line("topic compact there --wait").ok();

    delete_last(&source, "there", "joe");
    delete_last(&source, "here", "ann");
    topics.iter().for_each(|topic| wait_for_sync(&target, topic));
    target.line("mirror promote there here").ok();
    assert_eq!(topics.map(|topic| data(&source, topic)), ["b new f ", "old b e "]);
    assert_eq!(topics.map(|topic| data(&target, topic)), ["b new f ", "old b e "], "the mirror has other values");
    assert!(target.metric("quorate_topic_messages_imported_total{topic=\"here\"}") == 4);
    assert!(source.metric("quorate_topic_messages_exported_total{topic=\"here\"}") >= 4);
}

/// Runs `commands`, and removes the segments that they add to the backup `b`.
fn remove_segments_of(source: &Cluster, commands: &str) {
    let home = source.user().home();
    let files = || std::fs::read_dir(home.join("b/data")).unwrap().flat_map(|it| std::fs::read_dir(it.unwrap().path()));
    let segments = || Vec::from_iter(files().flatten().map(|it| it.unwrap().path()));
    let first = segments();
    shell(source, home, commands);
    let is_second = |path: &std::path::PathBuf| !first.contains(path) && !path.to_str().unwrap().contains("positions");
    segments().into_iter().filter(is_second).for_each(|path| std::fs::remove_file(path).unwrap());
}

#[test]
fn a_restore_that_resumes_with_a_newer_backup_run_brings_back_no_deleted_key() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    let home = source.user().home();
    // The large values make the first run's file too large for the second run to merge it into its own file.
    shell(
        &source,
        home,
        "quorate kv create s --tombstone-retention 0s; quorate kv put s ann old
quorate kv put s large \"$(head -c 90000 /dev/urandom | base64 -w0)\"
for key in a b c; do quorate kv put s $key \"$(head -c 90000 /dev/urandom | base64 -w0)\"; done
quorate backup create b",
    );
    remove_segments_of(&source, "quorate kv put s bob b; quorate backup create b");
    typed(&target, home, "quorate restore b").fails(1, &["it is missing"]);

    shell(
        &source,
        home,
        "quorate kv delete s ann; quorate kv put s eve e; quorate topic compact s --wait
quorate kv put s eve f; quorate topic compact s --wait; quorate backup create b",
    );
    assert_eq!(source.line("read s --exit -o json").objects().len(), 6, "the tombstone is gone");
    shell(&target, home, "quorate restore b --strict");
    target.line("kv get s ann").fails(1, &["has no value"]);
    assert_eq!(target.line("kv ls s").ok().text(), source.line("kv ls s").ok().text());
}

/// Deletes the message of `ann` in the topic `t`, and lets retention remove all messages of that topic once.
fn delete_and_trim(source: &Cluster) {
    delete_last(source, "t", "ann");
    source.line("topic update t --retention 1s").ok();
    eventually("a trim", || data(source, "t").is_empty().then_some(()));
    source.line("topic update t --retention 7d").ok();
}

#[test]
fn a_mirror_drops_a_deleted_message_but_keeps_those_that_only_retention_removed() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    source.line("topic create t --partitions 1").ok();
    source.line("pub t --key-separator = ann=secret bob=b").ok();
    let run = format!("mirror run --sync-every 1s --from {}", source.servers()[0]);
    let mirror = target.background(&run, "first.log");
    wait_for_sync(&target, "t");
    drop(mirror);
    assert_eq!(data(&target, "t"), "secret b ");

    delete_and_trim(&source);
    source.line("pub t new").ok();
    let _mirror = target.background(&run, "second.log");
    wait_for_sync(&target, "t");
    assert_eq!(data(&target, "t"), "b new ", "the copy has other messages");
}

#[test]
fn a_resumed_restore_removes_a_deleted_message_but_keeps_those_that_only_retention_removed() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    let home = source.user().home();
    shell(
        &source,
        home,
        "quorate topic create t --partitions 2; quorate pub t --partition 0 --key-separator = ann=secret bob=b
quorate backup create b",
    );
    remove_segments_of(&source, "quorate pub t --partition 1 other; quorate backup create b");
    typed(&target, home, "quorate restore b").fails(1, &["it is missing"]);
    assert_eq!(target.metric("quorate_topic_messages_imported_total{topic=\"t\"}"), 2);

    delete_and_trim(&source);
    shell(&source, home, "quorate pub t --partition 0 new; quorate backup create b");
    shell(&target, home, "quorate restore b --strict");
    assert_eq!(data(&target, "t"), "b new ");
}

#[test]
fn a_restore_never_imports_the_events_of_a_deleted_stream_and_keeps_its_version() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    let home = source.user().home();
    shell(
        &source,
        home,
        "quorate topic create accounts --keyed; quorate stream append accounts ada secret --expect none
quorate stream append accounts bob b --expect none; quorate stream delete accounts ada; quorate backup create b",
    );
    shell(&target, home, "quorate restore b --strict");
    let version = |cluster: &Cluster| cluster.line("stream version accounts ada").ok().text();
    assert_eq!((data(&target, "accounts"), version(&target)), ("b ".to_owned(), version(&source)));
    assert_eq!(target.metric("quorate_topic_messages_imported_total{topic=\"accounts\"}"), 1, "it was never imported");
}

/// Starts a watch of the store `s` at these positions. Returns the positions in its first response, or its error. Each
/// position is a topic id, an offset and a history number.
fn watch(cluster: &Cluster, positions: &Value) -> Result<Value, String> {
    use quorate_proto::v1::key_value_service_client::KeyValueServiceClient;
    use quorate_proto::v1::{WatchPosition, WatchValuesRequest};
    let number = |it: &Value, at: usize| it[at].as_u64().unwrap();
    let position = |it: &Value| WatchPosition {
        topic_id: number(it, 0),
        next_offset: number(it, 1),
        history: number(it, 2),
        ..WatchPosition::default()
    };
    let positions = positions.as_array().unwrap().iter().map(position).collect();
    let request = WatchValuesRequest { store: "s".to_owned(), only_new: true, positions, ..Default::default() };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut client = KeyValueServiceClient::connect(format!("http://{}", cluster.servers()[0])).await.unwrap();
        let responses = client.watch_values(request).await.map_err(|status| status.message().to_owned());
        let first = responses?.into_inner().message().await.unwrap().unwrap().positions[0];
        Ok(json!([[first.topic_id, first.next_offset, first.history]]))
    })
}

#[test]
fn a_watch_that_resumes_on_a_restored_store_is_reset() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    run("quorate kv create s; quorate kv put s k 1; quorate backup create b; quorate kv put s k mistake");
    let before = watch(&cluster, &json!([])).unwrap();
    assert_eq!(watch(&cluster, &before).as_ref(), Ok(&before));
    run("quorate topic delete s; quorate restore b");
    // The Rust SDK of earlier releases doesn't send the position's field `history` back.
    let without_history = json!([[before[0][0], before[0][1], 0]]);
    for _ in ["the gap is pending", "a record follows it"] {
        for positions in [&before, &without_history] {
            assert!(watch(&cluster, positions).unwrap_err().contains("was restored"));
        }
        let new = watch(&cluster, &json!([])).unwrap();
        assert_eq!(watch(&cluster, &new).as_ref(), Ok(&new));
        run("quorate kv put s k 2");
    }
}
