//! The current commands, run against stand-ins for the nodes of earlier releases. The suite `old-nodes` uses real ones.

use crate::apply::{SHOP, apply, names};
use crate::support::{Cluster, OlderNode};

/// Resources that 0.3.0 knows, and 0.2.0 doesn't.
const SINCE_0_3_0: &str = r#"
[[schema]]
name = "shop.job"
type = "json"
definition = '{"type": "object"}'

[[topic]]
name = "shop.jobs"
queue = true
schema = "shop.job"

[[topic]]
name = "shop.prices"
compact = true

[[subscription]]
name = "shop.workers"
topic = "shop.jobs"
max_deliveries_per_second = 10
"#;

const SCHEDULE: &str = r#"
[[schedule]]
name = "shop.nightly"
topic = "shop.orders"
cron = "@daily"
"#;

fn apply_creates_updates_and_prunes(commit: &str, file: &str) {
    let cluster = Cluster::start(1);
    let node = OlderNode::in_front_of(&cluster, commit);
    let at_node = ["--server", &node.address];

    apply(&cluster, &format!("{file}{SCHEDULE}"), &at_node).fails(1, &["schedule shop.nightly", "NOT_YET_SUPPORTED"]);
    assert_eq!(names(&cluster, "topic"), [""; 0]);

    let created = apply(&cluster, file, &at_node).ok().text();
    assert_eq!(created.matches("created ").count(), file.matches("[[").count(), "{created}");
    assert_eq!(apply(&cluster, file, &at_node).ok().text().trim(), "nothing to change");

    let changed = file.replace("partitions = 2", "partitions = 3").replace("size > ", "size >= ");
    let updated = apply(&cluster, &changed, &at_node).ok().text();
    assert_eq!(updated.matches("updated ").count(), 3, "{updated}");

    apply(&cluster, "[[topic]]\nname = 'shop.dead'", &[at_node, ["--prune", "shop.*"]].concat()).ok();
    assert_eq!(names(&cluster, "topic"), ["shop.dead"]);
}

#[test]
fn apply_works_at_a_node_of_0_3_0() {
    apply_creates_updates_and_prunes("a5b0f98", &format!("{SHOP}{SINCE_0_3_0}"));
}

#[test]
fn apply_works_at_a_node_of_0_2_0() {
    apply_creates_updates_and_prunes("e827e83", SHOP);
}

#[test]
fn kv_ls_by_revision_fails_at_a_node_of_0_4_0_if_the_list_has_several_pages() {
    let cluster = Cluster::start(1);
    let node = OlderNode::in_front_of(&cluster, "1877a60");
    let list = format!("kv ls s --by-revision --keys-only --server {}", node.address);
    let put = |lines: &str| cluster.user().run_with_input(&["pub", "s", "--key-separator", ":"], lines.as_bytes()).ok();
    cluster.line("kv create s").ok();

    put("b:1\na:2\n");
    assert_eq!(cluster.line(&list).ok().text().trim(), "b\na", "a single page is sorted");

    put(&String::from_iter((0..1_000).map(|number| format!("k{number}:v\n"))));
    assert_eq!(cluster.line(&list).fails(1, &["NOT_YET_SUPPORTED"]).text(), "");
}

#[test]
fn message_ls_newest_first_fails_at_a_node_of_0_4_0_instead_of_listing_the_oldest() {
    let cluster = Cluster::start(1);
    cluster.line("topic create jobs --partitions 1").ok();
    cluster.line("subscription create workers --topic jobs").ok();
    cluster.line("pub jobs first second third").ok();
    let lists = ["jobs", "--subscription workers", "--subscription workers --state waiting"];
    let lists = lists.map(|selection| format!("message ls {selection} --newest-first --count 2 -o json"));
    for list in &lists {
        let offsets = Vec::from_iter(cluster.line(list).ok().objects().iter().map(|it| it["offset"].as_u64()));
        assert_eq!(offsets, [Some(2), Some(1)], "{list}");
    }

    let node = OlderNode::in_front_of(&cluster, "1877a60");
    for list in &lists {
        cluster.line(&format!("{list} --server {}", node.address)).fails(1, &["can't list messages newest first"]);
    }
}

#[test]
fn subscribing_from_unhandled_jobs_at_an_older_node_says_how_to_reach_feature_level_5() {
    let cluster = Cluster::start(1);
    let node = OlderNode::in_front_of(&cluster, "a5b0f98");
    cluster.line("topic create jobs --queue").ok();
    let create = format!("subscription create workers --topic jobs --from unhandled --server {}", node.address);
    cluster.line(&create).fails(1, &["feature level 5", "finish-upgrade"]);
}

#[test]
fn a_schedule_with_a_start_time_is_not_sent_to_an_older_node_that_would_ignore_it() {
    let cluster = Cluster::start(1);
    let node = OlderNode::in_front_of(&cluster, "1877a60");
    cluster.line("topic create bills").ok();
    let create = format!("schedule create billing --topic bills --every 14d --server {}", node.address);
    cluster.line(&format!("{create} --start 2027-03-01T09:00:00Z")).fails(1, &["NOT_YET_SUPPORTED", "start_time"]);
    cluster.line("schedule get billing").fails(1, &["there is no schedule"]);
    cluster.line(&create).ok();
}
