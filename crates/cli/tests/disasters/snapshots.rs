//! The procedures for volume snapshots, as docs/operating/salvage.md prints them.

use std::fs;

use super::{assert_replicas_agree, messages};
use crate::support::{Cluster, blocks, eventually, page, shell};

#[test]
fn a_cluster_is_recovered_from_volume_snapshots_that_were_taken_at_different_times() {
    let first = Cluster::start(3);
    let second = Cluster::start(1);
    let directory = first.user().home();
    let run = |commands: &str| shell(&first, directory, commands);
    run("quorate topic create ledger; quorate pub ledger before");
    for node in 1..=3 {
        let data = first.data_dir(node).display().to_string();
        run(&format!(
            "quorate dev kill {node}; cp -a {data} snapshot-{node}; quorate dev restart {node}
quorate cluster health --wait; quorate pub ledger after-{node}"
        ));
        if node == 2 {
            // Rebuild the replica on node 3. Only the newest snapshot then knows the replica that has the newest data.
            run("quorate partition move ledger 0 --from 3 --to 3");
            eventually("it has caught up", || (first.line("cluster verify").code == Some(0)).then_some(()));
        }
    }
    let all = messages(&first, "ledger");
    run("quorate dev kill all");
    let page = blocks(&page("docs/operating/salvage.md"), "sh");
    let block = |text: &str| page.iter().find(|block| block.contains(text)).unwrap();

    shell(&second, directory, &block("/mnt/snapshot-1").replace("/mnt/", ""));
    let restored = messages(&second, "ledger");
    assert!(restored.len() == 3 && restored.is_subset(&all), "{restored:?}");
    assert_replicas_agree(&second, "ledger");

    let (server, check) = block("accept_older_data").split_once('\n').unwrap();
    let server = server.strip_prefix("quorate ").unwrap().split("  ").next().unwrap();
    let _nodes = [1, 2, 3].map(|node| {
        fs::remove_dir_all(first.data_dir(node)).unwrap();
        run(&format!("cp -a snapshot-{node} {}", first.data_dir(node).display()));
        let config = first.node(node).config.display().to_string();
        if node == 3 {
            let log = || fs::read_to_string(directory.join("node-2.log")).unwrap();
            eventually("the older majority waits", || log().find("waived_nodes on the other nodes node=3"));
            assert_ne!(first.line("pub ledger early --timeout 2s").code, Some(0));
        }
        first.background(&server.replace("/etc/quorate/node.toml", &config), &format!("node-{node}.log"))
    });
    run(check);
    assert_eq!(messages(&first, "ledger"), restored, "the newest snapshot wins");
    assert_replicas_agree(&first, "ledger");
}

#[test]
fn a_node_in_waived_nodes_that_returns_with_newer_data_is_rebuilt_and_that_data_can_be_salvaged() {
    let cluster = Cluster::start(3);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    let [one, two, three] = [1, 2, 3].map(|node| cluster.data_dir(node).display().to_string());
    run(&format!(
        "quorate topic create orders; quorate pub orders early; quorate cluster verify; quorate dev kill all
cp -a {one} one; cp -a {two} two; quorate dev restart all; quorate cluster health --wait
quorate topic create forgotten; quorate pub forgotten x; quorate pub orders lost
until quorate cluster verify; do [ $? = 3 ]; done; quorate dev kill all; rm -r {one} {two}; mv one {one}; mv two {two}"
    ));
    let settings = ["cluster.accept_older_data=true", "cluster.waived_nodes=3"];
    let _majority = [1, 2].map(|node| cluster.start_server(node, &settings));
    run("quorate pub orders later; quorate topic create fresh; quorate pub fresh y");

    let [verify, list, salvage, delete] =
        blocks(&page("docs/operating/diverged-replicas.md"), "sh").try_into().unwrap();
    let waived = cluster.start_server(3, &[]);
    eventually("the copies are kept", || {
        let copies = cluster.line("node diverged").text();
        ["orders", "metadata"].iter().all(|name| copies.contains(name)).then_some(())
    });
    eventually("the replicas are rebuilt", || (cluster.line("cluster verify").code == Some(0)).then_some(()));
    assert!(run(&list).contains("orders") && cluster.metric("quorate_diverged_copies") >= 2);
    assert_eq!(run("quorate read orders --exit -o raw; quorate read fresh --exit -o raw"), "early\nlater\ny\n");

    drop(waived);
    run(&salvage.replace("/var/lib/quorate", &three));
    assert_eq!(run("quorate read orders-diverged --exit -o raw"), "early\nlost\n");
    run(&format!("quorate dev restart 3\n{delete}quorate cluster health --wait\n{verify}"));
    assert_eq!(cluster.metric("quorate_diverged_copies"), 0);
    ["orders", "fresh"].into_iter().for_each(|topic| assert_replicas_agree(&cluster, topic));
}
