//! The console's pages for Kafka's consumer groups.

use super::HOSTILE;
use super::browser::Browser;
use crate::support::Cluster;

#[test]
fn a_consumer_group_is_shown_moved_and_deleted() {
    let cluster = Cluster::start(1);
    cluster.line("topic create books --partitions 1").ok();
    cluster.line("pub books a b c").ok();
    let name = format!("a/b: {HOSTILE}");
    cluster.run(&["group", "seek", &name, "--topic", "books", "--to", "1"]).ok();
    let browser = Browser::open(&cluster.node(1).client, "");
    browser.wait_for_tile("Backlog", "2");
    browser.wait_for(&format!("{name}empty group2"));
    browser.visit("flow");
    browser.wait_for("group · lag 2");
    browser.visit("topics/books/groups");
    browser.wait_for_column(4, &["2"]);
    browser.visit("topics/books/settings");
    browser.press("Delete");
    browser.wait_for(&format!("Consumer group {name}: 2"));
    browser.press("Cancel");
    browser.wait_for_no_dialog();

    browser.visit("groups");
    browser.wait_for_column(1, &[&name]);
    browser.press(&name);
    browser.wait_for_tile("Lag", "2");
    browser.submit("Seek", &[("to", "earliest"), ("confirm", &name)], "Seek");
    browser.wait_for_tile("Lag", "3");
    browser.submit("Delete", &[("confirm", &name)], "Delete");
    browser.wait_for("No Kafka client has joined a group");
    browser.assert_intact();
}
