//! `quorate apply` and `quorate dev --resources`.

#![allow(clippy::unwrap_used)]

use std::fs;

use serde_json::json;

use crate::support::{Cluster, CommandOutput, User, shell};

/// A file of resources for `apply` that uses each setting of topics, subscriptions and routes.
pub(crate) const SHOP: &str = r#"
[[topic]]
name = "shop.orders"
partitions = 2
replication_factor = 1
retention = "90d"
retention_bytes = "1GiB"
retention_messages = 1000000
max_message_bytes = "64KiB"
deduplication_window = "1h"
labels = { team = "blå" }

[[topic]]
name = "shop.accounts"
keyed = true
partitioner = "murmur2"

[[topic]]
name = "shop.dead"

[[subscription]]
name = "shop.billing"
topic = "shop.orders"
from = "earliest"
ordered = true
ack_deadline = "90s"
retry = "exponential:1s..5m"
dead_letter_topic = "shop.dead"
max_attempts = 7
filter = "size > 0"
labels = { team = "billing" }

[[route]]
name = "shop.copy"
from = "shop.orders"
start = "earliest"
to = ["shop.accounts=3"]
by = "key"
when = "size > 1"
set = { copied = '"yes"' }
remove = ["b", "a"]
key = '"all"'
data = '"hidden"'
dead_letters = "shop.dead"
"#;

pub(crate) fn apply(cluster: &Cluster, file: &str, options: &[&str]) -> CommandOutput {
    cluster.user().run_with_input(&[&["apply", "-f", "-"], options].concat(), file.as_bytes())
}

pub(crate) fn names(cluster: &Cluster, kind: &str) -> Vec<String> {
    let listed = cluster.line(&format!("{kind} ls -o json")).ok().objects();
    listed.iter().map(|it| it["name"].as_str().unwrap().to_owned()).filter(|name| !name.starts_with('_')).collect()
}

#[test]
fn apply_creates_and_updates_resources_and_a_repeated_apply_changes_nothing() {
    let cluster = Cluster::start(1);
    assert_eq!(apply(&cluster, SHOP, &["--dry-run", "-o", "json"]).ok().objects().len(), 5);
    assert!(names(&cluster, "topic").is_empty());
    fs::write(cluster.user().home().join("shop.toml"), SHOP).unwrap();
    let at_once = "quorate apply -f shop.toml & first=$!; quorate apply -f shop.toml; wait $first";
    assert_eq!(shell(&cluster, cluster.user().home(), at_once).matches("created ").count(), 5);
    assert_eq!(apply(&cluster, SHOP, &[]).ok().text().trim(), "nothing to change");
    let topic = cluster.line("topic get shop.orders").ok().text();
    assert!(topic.contains("90d, 1073741824 bytes, 1000000 messages"), "{topic}");

    let changed = SHOP
        .replace("partitions = 2", "partitions = 3")
        .replace("1h", "2d")
        .replace("retention = \"90d\"", "")
        .replace("\"size > 0\"", "''")
        .replace("max_attempts = 7", "max_attempts = 8")
        .replace("dead_letters = \"shop.dead\"", "dead_letters = ''");
    let change = |setting, from, to| json!({ "setting": setting, "from": from, "to": to });
    let steps = apply(&cluster, &changed, &["-o", "json"]).ok().objects();
    assert_eq!(
        steps.iter().map(|step| step["changes"].clone()).collect::<Vec<_>>(),
        [
            json!([change("partitions", "2", "3"), change("deduplication_window", "1h", "2d")]),
            json!([change("max_attempts", "7", "8"), change("filter", "size > 0", "")]),
            json!([change("dead_letters", "shop.dead", "")]),
        ]
    );
    assert!(apply(&cluster, &changed, &["-o", "json"]).ok().objects().is_empty());
    assert!(cluster.line("topic get shop.orders").ok().text().contains("90d"));
}

#[test]
fn apply_reports_all_impossible_changes_before_it_makes_any() {
    let cluster = Cluster::start(1);
    apply(&cluster, SHOP, &[]).ok();
    let wrong = SHOP
        .replace("partitions = 2", "partitions = 1")
        .replace("keyed = true", "keyed = false")
        .replace("ordered = true", "ordered = false")
        .replace("shop.accounts=3", "shop.typo");
    let expected = ["partitions is 1, but it has 2", "keyed can't change", "ordered can't change", "topic shop.typo"];
    apply(&cluster, &format!("[[topic]]\nname = 'new'\n{wrong}"), &[]).fails(1, &expected);
    apply(&cluster, "[[subscription]]\nname = 'shop.copy'\ntopic = 'shop.orders'", &[]).fails(1, &["a route has"]);
    assert_eq!(names(&cluster, "topic").len(), 3);
    apply(&cluster, &SHOP.replace("size > 0", "size >"), &[]).fails(1, &["subscription shop.billing"]);
}

#[test]
fn apply_deletes_only_unused_resources_that_match_the_prune_pattern() {
    let cluster = Cluster::start(1);
    apply(&cluster, SHOP, &[]).ok();
    cluster.line("topic create other").ok();
    cluster.line("subscription create outsider --topic shop.accounts").ok();
    let small = "[[topic]]\nname = 'shop.orders'";
    assert_eq!(apply(&cluster, small, &[]).ok().text().trim(), "nothing to change");
    apply(&cluster, "", &["--prune", "*"]).fails(1, &["declares nothing"]);
    apply(&cluster, small, &["--prune", "shop.*"]).fails(1, &["topic shop.accounts, which outsider uses"]);
    cluster.line("subscription delete outsider").ok();
    assert!(apply(&cluster, small, &["--prune", "shop.*", "--dry-run"]).ok().text().contains("4 changes to make"));
    assert_eq!(names(&cluster, "topic").len(), 4);
    apply(&cluster, small, &["--prune", "shop.*"]).ok();
    assert_eq!(names(&cluster, "topic"), ["other", "shop.orders"]);
    assert!(names(&cluster, "subscription").is_empty());
}

#[test]
fn dev_applies_a_utf_16_resource_file_to_a_closed_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("shop.toml");
    let start = ["dev", "--detach", "--ephemeral", "--resources", file.to_str().unwrap()];
    User::new().run(&start).fails(1, &["shop.toml", "No such file"]);
    let text = format!("\u{feff}{}", SHOP.replace('\n', "\r\n"));
    fs::write(&file, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    let cluster = Cluster::start_with(3, &["--secure", "--resources", start[4]]);
    cluster.line("dev kill leader").ok();
    assert_eq!(apply(&cluster, SHOP, &["--prune", "*"]).ok().text().trim(), "nothing to change");
}

#[test]
fn one_file_can_move_dead_letters_to_another_topic_and_compact_the_former_one() {
    let cluster = Cluster::start(1);
    let file = |compact: bool, dead_letters: &str| {
        format!(
            "[[topic]]\nname = 'orders'\n[[topic]]\nname = 'new'\n[[topic]]\nname = 'old'\ncompact = {compact}\n\
             [[subscription]]\nname = 'billing'\ntopic = 'orders'\ndead_letter_topic = '{dead_letters}'\n"
        )
    };
    apply(&cluster, &file(false, "old"), &[]).ok();

    apply(&cluster, &file(true, "old"), &[]).fails(1, &["another dead-letter topic first"]);
    apply(&cluster, &file(true, "new"), &[]).ok();
    assert_eq!(apply(&cluster, &file(true, "new"), &[]).ok().text().trim(), "nothing to change");
}

#[test]
fn a_declared_bus_has_the_topics_that_joining_creates_and_keeps_its_subscriptions_when_pruned() {
    let cluster = Cluster::start(1);
    let file = "[[bus]]\nname = 'shop'\npartitions = 2\n[[topic]]\nname = 'shop.events'\nretention = '30d'";
    assert_eq!(apply(&cluster, file, &["-o", "json"]).ok().objects().len(), 5);
    let topic = |name: &str| cluster.line(&format!("topic get {name}")).ok().text();
    assert!(topic("shop.events").contains("30d") && topic("shop.results").contains("1d"));
    cluster.line("kv put shop.results id 7").ok();

    cluster.line("subscription create shop.task.charge --topic shop.tasks").ok();
    cluster.line("topic create shop.analytics.failed").ok();
    assert_eq!(apply(&cluster, file, &["--prune", "shop.*"]).ok().text().trim(), "nothing to change");

    let changed = apply(&cluster, "[[bus]]\nname = 'shop'\npartitions = 3\nresult_retention = '2h'", &["-o", "json"]);
    let changed = Vec::from_iter(changed.ok().objects().iter().map(|step| step["name"].clone()));
    assert_eq!(changed, ["shop.failed", "shop.events", "shop.tasks", "shop.results"]);
}

#[test]
fn new_subscriptions_are_ordered_by_default_and_existing_ones_stay_as_they_are() {
    let cluster = Cluster::start(1);
    cluster.line("topic create orders").ok();
    cluster.line("subscription create default --topic orders").ok();
    cluster.line("subscription create unordered --topic orders --unordered").ok();
    let table = |name: &str| format!("[[subscription]]\nname = '{name}'\ntopic = 'orders'\n");
    apply(
        &cluster,
        &[table("unordered"), table("declared"), table("opted-out"), "ordered = false".into()].concat(),
        &[],
    )
    .ok();

    for (name, ordered) in [("default", true), ("unordered", false), ("declared", true), ("opted-out", false)] {
        assert_eq!(cluster.line(&format!("subscription get {name} -o json")).ok().objects()[0]["ordered"], ordered);
    }
}
