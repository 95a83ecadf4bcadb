//! A topic's deduplication window on the command line, over HTTP, and in backups and mirrors.

#![allow(clippy::unwrap_used)]

use crate::support::{Cluster, eventually, shell};

fn window(cluster: &Cluster, topic: &str) -> String {
    let topic = cluster.line(&format!("topic get {topic} -o json")).ok().object();
    topic["deduplication_window"].as_str().unwrap().to_owned()
}

#[test]
fn a_deduplication_window_is_set_shown_restored_and_mirrored() {
    let first = Cluster::start(1);
    let second = Cluster::start(1);
    let directory = first.user().home();
    first.line("topic create payments --deduplication-window 8d").fails(1, &["deduplication_window", "8 d", "7 d"]);
    first.line("topic create payments --keyed --deduplication-window 2h").ok();
    assert!(first.line("topic get payments").ok().text().contains("deduplicate  within 2h"));

    shell(&first, directory, "quorate backup create b; quorate restore b --topic payments --as copy");
    assert_eq!(window(&first, "copy"), "2h");

    let _mirror = second.background(&format!("mirror run --sync-every 1s --from {}", first.servers().join(",")), "log");
    let is_mirrored = |expected: &str| {
        let exists = second.line("topic ls").ok().text().contains("payments");
        (exists && window(&second, "payments") == expected).then_some(())
    };
    eventually("the window is mirrored", || is_mirrored("2h"));
    first.line("topic update payments --deduplication-window 10m").ok();
    eventually("the default is mirrored", || is_mirrored("10m"));

    let url = format!("{}/v1/topics/payments", first.node(1).client);
    shell(&first, directory, &format!(r#"curl -sf -X PATCH {url} -d '{{"deduplication_window": "1h"}}'"#));
    assert_eq!(window(&first, "payments"), "1h");
}
