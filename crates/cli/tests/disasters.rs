//! Disasters on real clusters: all disks lost, a region lost, one disk lost.

#![allow(clippy::unwrap_used)]

mod salvage;
mod snapshots;

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;

use crate::support::{Cluster, Running, at_least, eventually, reaches, shell};

/// Commands that create topics with every kind of state: retention, keys, routes, dead letters, acknowledgements,
/// messages whose delivery time is past or future, and a half message.
const SHOP: &str = r#"
quorate topic create orders --partitions 3; quorate topic create invoices; quorate topic create dead; quorate topic create jobs
quorate topic create accounts --keyed; quorate topic create load --partitions 2
quorate subscription create billing --topic orders --dead-letter-topic dead --max-attempts 1
quorate subscription create workers --topic jobs; quorate subscription create loaded --topic load
quorate route create invoicing --from orders --to invoices
seq 1000 | quorate pub orders; quorate sub billing --count 400; quorate sub billing --count 2 --nack broken
quorate pub jobs done --delay 1ms; quorate sub workers --count 1
quorate pub jobs late --deliver-at 2020-01-01T00:00:00Z; quorate pub jobs future --delay 1d; quorate pub jobs urgent --priority 9
quorate pub accounts opened -k ada; quorate message purge accounts --before latest; quorate pub accounts paid -k ada
echo '{"topic":"invoices","data":"held"}' | quorate transaction hold
"#;

const LOAD: &str = "bench pub --topic load --rate 500 --size 100 --duration 10m";

/// The messages of a topic as JSON, with ids and times.
pub(crate) fn messages(cluster: &Cluster, topic: &str) -> BTreeSet<String> {
    cluster.line(&format!("read {topic} --exit -o json")).ok().text().lines().map(str::to_owned).collect()
}

/// Consumes and acknowledges the whole backlog that is due, which must be `count` messages.
#[track_caller]
pub(crate) fn consume(cluster: &Cluster, subscription: &str, count: usize) -> BTreeSet<String> {
    let got = cluster.line(&format!("sub {subscription} --count {count} -o raw")).ok().text();
    // Read on until the backlog is empty. After a restart, leadership moves back to the preferred leader, which
    // delivers the messages in flight again, so the first command may have counted some twice.
    let got = got + &cluster.line(&format!("sub {subscription} --exit -o raw")).ok().text();
    let got: BTreeSet<String> = got.lines().map(str::to_owned).collect();
    assert_eq!(got.len(), count, "distinct messages of {subscription}");
    got
}

fn open_shop() -> Cluster {
    stock_shop(Cluster::start(3))
}

fn stock_shop(cluster: Cluster) -> Cluster {
    shell(&cluster, cluster.user().home(), SHOP);
    for (topic, count) in [("invoices", 1000), ("dead", 2)] {
        let arrived = at_least(topic, count, || Vec::from_iter(messages(&cluster, topic))).len();
        assert_eq!(arrived, count, "messages in {topic}");
    }
    cluster
}

/// Collects everything that the shop's readers and subscribers receive.
fn collect_messages(cluster: &Cluster) -> Vec<BTreeSet<String>> {
    let topics = ["orders", "invoices", "dead", "jobs", "accounts"].map(|topic| messages(cluster, topic));
    let stream = BTreeSet::from([cluster.line("stream read accounts ada -o json").ok().text()]);
    [topics.to_vec(), vec![stream, consume(cluster, "billing", 598), consume(cluster, "workers", 2)]].concat()
}

/// Checks that routes, dead letters and half messages still work, and that none of their messages is dropped as a
/// duplicate.
fn assert_goes_on(cluster: &Cluster) {
    let held = cluster.line("transaction ls -o json").ok().object();
    cluster.run(&["transaction", "publish", held["handle"].as_str().unwrap()]).ok();
    cluster.line("pub orders a b c").ok();
    cluster.line("sub billing --count 3 --nack broken").ok();
    reaches("invoices", 1004, || messages(cluster, "invoices").len());
    eventually("new messages are passed on", || {
        (messages(cluster, "invoices").len() == 1004 && messages(cluster, "dead").len() == 5).then_some(())
    });
    assert_replicas_agree(cluster, "orders");
}

/// Makes each replica of a topic the leader in turn, and publishes a message there. Checks that all replicas serve and
/// deliver the same messages, and that `cluster verify` finds them equal.
pub(crate) fn assert_replicas_agree(cluster: &Cluster, topic: &str) {
    cluster.line(&format!("subscription create agreed --topic {topic}")).ok();
    let shown = cluster.line(&format!("topic get {topic} -o json")).ok().object();
    let mut published = BTreeSet::new();
    let mut known = messages(cluster, topic);
    for (partition, status) in shown["partition_status"].as_array().unwrap().iter().enumerate() {
        for node in status["replica_node_ids"].as_array().unwrap() {
            let transfer = format!("partition transfer-leader {topic} {partition} --to {node}");
            eventually(&transfer, || (cluster.line(&transfer).code == Some(0)).then_some(()));
            cluster.line(&format!("pub {topic} {partition}-at-{node} --partition {partition}")).ok();
            published.insert(format!("{partition}-at-{node}"));
            let served = messages(cluster, topic);
            assert!(served.is_superset(&known) && served.len() == known.len() + 1, "node {node} serves other messages");
            known = served;
        }
    }
    eventually("all new messages are delivered", || {
        cluster.line("sub agreed --exit -o raw").ok().text().lines().for_each(|data| _ = published.remove(data));
        published.is_empty().then_some(())
    });
    cluster.line("subscription delete agreed").ok();
    // Exit code 3 means that a leader changed during the comparison, so it is repeated.
    eventually("a complete comparison", || Some(cluster.line("cluster verify")).filter(|it| it.code != Some(3))).ok();
}

fn destroy(cluster: &Cluster) {
    cluster.line("dev kill all").ok();
    cluster.nodes.iter().for_each(|node| fs::remove_dir_all(cluster.data_dir(node.id)).unwrap());
}

#[test]
fn a_destroyed_cluster_is_restored_into_five_nodes() {
    let first = open_shop();
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path().display();
    let load = first.background(LOAD, "load.log");
    first.line(&format!("backup create {at}")).ok();
    // This subscriber moves its position while the next backup is made.
    let printed = first.user().home().join("printed");
    let mut subscriber = first.user().command(&["sub", "loaded", "-o", "json"]);
    let subscriber = Running(subscriber.stdout(fs::File::create(&printed).unwrap()).spawn().unwrap());
    let acknowledged = eventually("there is load", || Some(messages(&first, "load")).filter(|all| all.len() > 500));
    let mut backup = first.background(&format!("backup create {at}"), "backup.log");
    first.line("dev kill leader").ok();
    assert!(backup.0.wait().unwrap().success(), "{:?}", fs::read_to_string(first.user().home().join("backup.log")));
    let stock = collect_messages(&first);
    let later = messages(&first, "load");
    destroy(&first);
    drop((load, subscriber));

    let second = Cluster::start(5);
    second.line(&format!("backup create {at}")).fails(1, &["another cluster"]);
    println!("{}", second.line(&format!("restore {at}")).ok().text());
    second.line("dev kill all").ok();
    second.line("dev restart all").ok();
    second.wait_healthy();
    assert_eq!(collect_messages(&second), stock);
    let restored = messages(&second, "load");
    assert!(acknowledged.is_subset(&restored) && restored.is_subset(&later));
    let id = |line: &str| Some(serde_json::from_str::<Value>(line).ok()?["message_id"].as_str()?.to_owned());
    let delivered = fs::read_to_string(printed).unwrap() + "\n" + &second.line("sub loaded --exit -o json").ok().text();
    let delivered: BTreeSet<String> = delivered.lines().filter_map(id).collect();
    assert!(restored.iter().all(|message| delivered.contains(&id(message).unwrap())), "no message is skipped");
    assert_goes_on(&second);
    second.line(&format!("restore {at}")).fails(1, &["nothing was restored"]);
}

pub(crate) fn status(cluster: &Cluster, options: &str, topic: &str) -> Option<Value> {
    cluster
        .line(&format!("mirror status -o json{options}"))
        .ok()
        .objects()
        .into_iter()
        .find(|row| row["topic"] == topic)
}

/// Waits for a sync that began after this call.
pub(crate) fn wait_for_sync(cluster: &Cluster, topic: &str) {
    let now_ms = jiff::Timestamp::now().as_millisecond();
    eventually("a sync", || status(cluster, "", topic)?["synced_ms"].as_i64().filter(|synced_ms| *synced_ms > now_ms));
}

#[test]
fn a_promoted_mirror_lacks_exactly_the_messages_that_its_status_reported_as_lag() {
    let first = open_shop();
    let second = Cluster::start(3);
    let from = format!(" --from {}", first.servers().join(","));
    first.line(&format!("mirror run{from}")).fails(1, &["same cluster"]);
    let load = first.background(LOAD, "load.log");
    let mirrors = ["a.log", "b.log"].map(|log| second.background(&format!("mirror run --sync-every 1s{from}"), log));
    wait_for_sync(&second, "load");
    for refused in [
        "pub orders x",
        "sub billing --exit",
        "subscription seek billing --to earliest",
        "message purge jobs --before latest",
    ] {
        second.line(refused).fails(1, &["TOPIC_IMPORTING"]);
    }
    for cluster in [&first, &second] {
        cluster.line("dev kill leader").ok();
    }
    first.line("subscription update billing --ack-deadline 77s").ok();
    wait_for_sync(&second, "load");
    drop((mirrors, load));
    eventually("the metric shows that syncs have stopped", || {
        (second.metric("quorate_mirror_behind_seconds") > 0).then_some(())
    });
    first.line("pub load unmirrored --count 7").ok();
    let stock = collect_messages(&first);
    let all = messages(&first, "load");
    let result = status(&second, &from, "load").unwrap();
    destroy(&first);

    assert_eq!(status(&second, "", "load").unwrap()["end_offsets"], result["end_offsets"]);
    let began = std::time::Instant::now();
    println!(
        "{}promoted in {:?}",
        second.line("mirror promote orders* jobs accounts load").ok().text(),
        began.elapsed()
    );
    let kept = messages(&second, "load");
    assert!(kept.is_subset(&all) && all.len() >= kept.len() + 7);
    assert_eq!(result["messages_behind"], all.len() - kept.len());
    assert_eq!(collect_messages(&second), stock);
    assert!(second.line("subscription get billing").ok().text().contains("1m17s"));
    second.line("dev restart all").ok();
    second.wait_healthy();
    assert_goes_on(&second);
}

#[test]
fn a_standby_reports_topics_that_are_not_mirrored() {
    let first = Cluster::start(1);
    let second = Cluster::start(1);
    let from = format!("--from {}", first.node(1).client);
    let directory = first.user().home();
    shell(
        &first,
        directory,
        "quorate topic create seeded; quorate backup create b; quorate topic create orders
quorate subscription create billing --topic orders; quorate pub orders a",
    );
    shell(&second, directory, "quorate restore b");
    let _mirror = second.background(&format!("mirror run --sync-every 1s {from}"), "log");
    wait_for_sync(&second, "orders");
    assert!(fs::read_to_string(second.user().home().join("log")).unwrap().contains("seeded isn't synced"));

    first.line("dev kill all").ok();
    first.line(&format!("diagnose --server {}", first.node(1).client)).fails(1, &["diagnose start"]);
    assert!(
        second
            .line(&format!("mirror status --timeout 3s {from}"))
            .fails(1, &["without --from"])
            .text()
            .contains("orders")
    );
    let found = second.line("diagnose backlog --watch 0s --stuck-after 0s").fails(10, &["1 cause"]).text();
    assert!(found.contains("the mirror of orders"), "{found}");
}

#[test]
fn a_mirror_stops_if_its_source_has_removed_uncopied_messages_or_recreated_the_topic() {
    let first = Cluster::start(1);
    let second = Cluster::start(1);
    let run = format!("mirror run --sync-every 1s --from {}", first.node(1).client);
    let warns =
        |text: &str| eventually(text, || fs::read_to_string(second.user().home().join("log")).unwrap().find(text));
    let start = || {
        first.line("topic get logs -o json").ok().object()["partition_status"][0]["log_start_offset"].as_u64().unwrap()
    };
    let trim_beyond = |offset| {
        eventually("retention", || {
            first.line("pub logs line --count 40").ok();
            (start() > offset).then_some(())
        });
    };
    first.line("topic create logs --retention-messages 32").ok();
    first.line("pub logs old").ok();
    let mirror = second.background(&run, "log");
    wait_for_sync(&second, "logs");
    drop(mirror);
    trim_beyond(1);
    first.line("topic update logs --retention-messages forever").ok();
    let mirror = second.background(&run, "log");
    warns("removed offsets 1 to");
    assert_eq!(messages(&second, "logs").len(), 1);
    drop(mirror);

    let _mirror = second.background(&format!("{run} --accept-gap"), "log");
    wait_for_sync(&second, "logs");
    second.line("dev restart all").ok();
    let copied = messages(&second, "logs");
    assert_eq!(copied, messages(&first, "logs"));
    shell(
        &first,
        first.user().home(),
        "quorate topic delete logs; quorate topic create logs; seq 5000 | quorate pub logs",
    );
    warns("another history");
    assert_eq!(messages(&second, "logs"), copied);
}

#[test]
fn a_node_replaces_itself_after_each_lost_disk() {
    let cluster = Cluster::start(3);
    shell(
        &cluster,
        cluster.user().home(),
        "quorate topic create orders --partitions 3; seq 100 | quorate pub orders; quorate dev kill 2",
    );
    let start = || cluster.start_server(2, &["cluster.replace_lost_disk=true"]);
    for number in [4, 5] {
        fs::remove_dir_all(cluster.data_dir(2)).unwrap();
        let _node = start();
        eventually("the old number is gone", || {
            let nodes = cluster.line("node ls -o json").ok().objects();
            nodes.iter().map(|node| node["node_id"].as_u64().unwrap()).eq([1, 3, number]).then_some(())
        });
        cluster.wait_healthy();
    }
    cluster
        .line(&format!(
            "diagnose start --config {} --set cluster.replace_lost_disk=true",
            cluster.node(2).config.display()
        ))
        .ok();
    let _node = start();
    cluster.wait_healthy();
    assert_replicas_agree(&cluster, "orders");
    cluster.line("dev kill 1").ok();
    cluster.line("pub orders a b c").ok();
    assert_eq!(messages(&cluster, "orders").len(), 112);
}

#[test]
fn a_node_sets_a_damaged_database_aside_and_rebuilds_from_the_others() {
    let cluster = Cluster::start(3);
    shell(
        &cluster,
        cluster.user().home(),
        "quorate topic create orders; seq 100 | quorate pub orders; quorate dev kill all",
    );
    let data = cluster.data_dir(2);
    let config = cluster.node(2).config.display();
    let settings = ["cluster.replace_lost_disk=true", "cluster.replace_damaged_disk=true"];
    fs::remove_file(data.join("db/CURRENT")).unwrap();
    cluster.line(&format!("server --config {config} --set {}", settings[0])).fails(1, &["CORRUPT_LOG", settings[1]]);
    cluster.line(&format!("server check --config {config} --set {}", settings[1])).fails(1, &[settings[0]]);
    let both = format!("--config {config} --set {}", settings.join(" --set "));
    cluster.line(&format!("server check --config {config}")).fails(1, &["db/CURRENT is missing"]);
    assert!(cluster.line(&format!("server check {both}")).ok().text().contains("will be set aside"));
    assert!(data.join("db").exists());
    // A damaged node that is one of the initial voters must not bootstrap an empty cluster, even if it is then started
    // without the settings that replace its disk.
    for options in [both, format!("--config {config}")] {
        cluster.line(&format!("server {options}")).fails(1, &["Start the other nodes", "damaged-1"]);
    }

    shell(&cluster, cluster.user().home(), "quorate dev restart 1; quorate dev restart 3");
    for number in [4, 5] {
        let node = cluster.start_server(2, &settings);
        eventually("the old number is gone", || {
            let nodes = cluster.line("node ls -o json").ok().objects();
            nodes.iter().map(|node| node["node_id"].as_u64().unwrap()).eq([1, 3, number]).then_some(())
        });
        cluster.wait_healthy();
        assert_eq!(messages(&cluster, "orders").len(), 100);
        drop(node);
        // Damage the disk for the next round, with the marker file that a node leaves when a compaction finds
        // corruption.
        fs::write(data.join("damage"), "Corruption: block checksum mismatch").unwrap();
    }
    assert!(["damaged-1/db", "damaged-2/db/CURRENT"].iter().all(|kept| data.join(kept).exists()));
}
