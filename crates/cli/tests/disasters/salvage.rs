//! `quorate backup salvage`, which makes a backup from the data directories that are left after a majority is lost.

use std::fs;

use serde_json::json;

use super::{LOAD, assert_goes_on, collect_messages, messages, stock_shop};
use crate::support::{Cluster, Kafka, eventually, shell, typed};

#[test]
fn one_surviving_directory_brings_back_topics_subscriptions_and_positions() {
    // All clusters start before any node is killed, so that no new cluster takes a killed node's ports.
    let first = Cluster::start(3);
    let second = Cluster::start(1);
    let third = Cluster::start(1);
    // With node 2 down, every commit needs node 1. So the directory of node 1 will have every committed entry.
    first.line("dev kill 2").ok();
    let first = stock_shop(first);
    let directory = first.user().home();
    shell(&first, directory, "quorate topic create logs --retention-messages 32");
    eventually("retention", || {
        first.line("pub logs line --count 40").ok();
        first.line("topic get logs -o json").ok().object()["partition_status"][0]["log_start_offset"]
            .as_u64()
            .filter(|start| *start > 0)
    });
    shell(&first, directory, "quorate topic update logs --retention-messages forever; quorate backup create usual");
    let logs = messages(&first, "logs");
    let load = first.background(LOAD, "load.log");
    let acknowledged = eventually("there is load", || Some(messages(&first, "load")).filter(|all| all.len() > 100));
    let data = first.data_dir(1).display().to_string();
    let salvage = format!("quorate backup salvage backups/salvaged --from {data}");
    typed(&first, directory, &salvage).fails(1, &["stop that node"]);
    first.line("dev kill all").ok();
    drop(load);
    for lost in [2, 3] {
        fs::remove_dir_all(first.data_dir(lost)).unwrap();
    }

    let contents =
        || shell(&first, directory, &format!("find {data} | sort; find {data} -type f | sort | xargs cksum"));
    let before = contents();
    for places in [format!("{data}/backup"), format!("backup --scratch {data}")] {
        typed(&first, directory, &format!("quorate backup salvage {places} --from {data}")).fails(1, &["is inside"]);
    }
    shell(&first, directory, &salvage);
    assert_eq!(contents(), before);
    typed(&first, directory, &salvage).fails(1, &["choose a new location"]);
    shell(&second, directory, "quorate restore backups/salvaged");
    shell(&third, directory, "quorate restore usual");
    assert_eq!(collect_messages(&second), collect_messages(&third));
    let kept = messages(&second, "logs");
    assert!(kept.len() >= 32 && kept.is_subset(&logs));
    assert!(acknowledged.is_subset(&messages(&second, "load")));
    assert_goes_on(&second);
}

#[test]
fn salvage_takes_the_longest_log_and_names_what_is_missing() {
    let cluster = Cluster::start(3);
    let other = Cluster::start(1);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands);
    run("quorate topic create orders; quorate topic create single --replication-factor 1; quorate pub single x
quorate pub orders a; quorate cluster health --wait")
    .ok();
    let behind = cluster.leader("single", 0);
    let ahead = behind % 3 + 1;
    run(&format!("quorate dev kill {behind}; quorate pub orders b; quorate dev kill all")).ok();
    let [behind, ahead] = [behind, ahead].map(|node| format!("--from {}", cluster.data_dir(node).display()));

    let one = run(&format!("quorate backup salvage one {ahead} -o json")).fails(3, &["single/0 is missing"]).object();
    assert_eq!((&one["messages"], &one["incomplete"][0]["topic"]), (&json!(2), &json!("single")));
    let both = run(&format!("quorate backup salvage both {behind} {ahead} -o json")).ok().object();
    assert_eq!(both["messages"], 3);
    run("mkdir empty; quorate backup salvage none --from empty").fails(1, &["no data directory"]);
    shell(&other, other.user().home(), "quorate backup create b; quorate dev kill all");
    run(&format!("quorate backup salvage mixed {ahead} --from {}", other.data_dir(1).display()))
        .fails(1, &["another cluster"]);
}

#[test]
fn salvage_takes_each_entry_from_any_good_copy_and_keeps_the_offsets_of_groups() {
    let cluster = Cluster::start(3);
    let other = Cluster::start(1);
    let home = cluster.user().home();
    let mut rng = fastrand::Rng::with_seed(71);
    let orders: Vec<String> = (0..6).map(|_| (0..100_000).map(|_| rng.alphanumeric()).collect()).collect();
    cluster.line("topic create orders").ok();
    for order in &orders {
        cluster.user().run_with_input(&["pub", "orders", "--compression", "none"], order.as_bytes()).ok();
    }
    cluster.line("group seek billing --topic orders --to 2").ok();
    eventually("all replicas are complete", || cluster.line("cluster verify").code.filter(|code| *code == 0));

    // After a restart, the entries lie before the part of the journal that recovery reads. Then damage a different
    // message on each node.
    shell(&cluster, home, "quorate dev restart all; quorate dev kill all");
    let from = [1_u8, 2, 3].map(|node| {
        let data = cluster.data_dir(node.into());
        let wanted = &orders[usize::from(node)].as_bytes()[500..540];
        let flipped = fs::read_dir(data.join("journal")).unwrap().filter_map(|file| {
            let path = file.unwrap().path();
            let mut bytes = fs::read(&path).unwrap();
            let at = memchr::memmem::find(&bytes, wanted)?;
            bytes[at] ^= 1;
            fs::write(path, bytes).ok()
        });
        assert_eq!(flipped.count(), 1);
        format!("--from {}", data.display())
    });

    typed(&cluster, home, &format!("quorate backup salvage one {}", from[0])).fails(3, &["orders/0"]);
    shell(&cluster, home, &format!("quorate backup salvage all {}", from.join(" ")));
    shell(&other, home, "quorate restore all");
    assert!(other.line("read orders --exit -o raw").ok().text().lines().eq(&orders));
    assert_eq!(other.line("group get billing -o json").ok().object()["partitions"][0]["committed_offset"], 2);
}

#[test]
fn salvage_keeps_schemas_and_the_consumer_group_offsets_committed_before_a_damaged_log_entry() {
    let cluster = Cluster::start(1);
    let other = Cluster::start(1);
    let home = cluster.user().home();
    let later_group = "later-4f9a1c7e2b";
    fs::write(home.join("order.json"), r#"{"type": "object"}"#).unwrap();
    shell(
        &cluster,
        home,
        "quorate topic create orders; quorate pub orders {} {}; quorate schema put order order.json
quorate schema attach order orders; quorate group seek billing --topic orders --to 1",
    );
    // The metadata makes the commit large, because only a large entry stays in the journal.
    Kafka::new(&cluster, None).commit_with_metadata(later_group, "orders", 2, &"m".repeat(4090)).unwrap();
    shell(&cluster, home, "quorate dev restart all; quorate dev kill all");
    let data = cluster.data_dir(1);
    let flipped = fs::read_dir(data.join("journal")).unwrap().filter_map(|file| {
        let path = file.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        let at = memchr::memmem::find(&bytes, later_group.as_bytes())?;
        bytes[at] ^= 1;
        fs::write(path, bytes).ok()
    });
    assert_eq!(flipped.count(), 1);
    let salvaged = typed(&cluster, home, &format!("quorate backup salvage s --from {}", data.display()));
    salvaged.fails(3, &["the commits from a damaged entry on"]);
    typed(&other, home, "quorate restore s").fails(3, &["damaged entry"]);
    assert_eq!(other.line("group get billing -o json").ok().object()["partitions"][0]["committed_offset"], 1);
    other.line("pub orders text").fails(1, &["schema"]);
    let renamed = typed(&other, home, "quorate restore s --topic orders --as before").ok();
    assert!(renamed.err.contains("not restored: the schema"), "{}", renamed.err);
}
