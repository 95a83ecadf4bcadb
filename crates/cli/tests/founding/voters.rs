//! Initial voters of a secured cluster that are late, restart, have another key, or lose their disk.

use std::fs;

use super::tapped::Tapped;
use crate::support::eventually;

#[test]
fn a_voter_with_another_key_is_named_and_can_be_corrected() {
    let mut cluster = Tapped::with_key();
    let key = cluster.file_setting("admin_key_file", "admin.key");
    fs::write(cluster.path("other.key"), format!("qk_{}", "x".repeat(32))).unwrap();
    cluster.start(1, &[&key]);
    cluster.start(2, &[&key]);
    cluster.start(3, &[&cluster.file_setting("admin_key_file", "other.key")]);
    for node in [1, 3] {
        cluster.servers[&node].logs("it has another key in cluster.admin_key_file");
    }

    // Nobody else gets in meanwhile.
    cluster.spawn(4, &[]).fails(&["CERTIFICATE_REQUIRED"]);

    cluster.kill(3);
    cluster.start(3, &[&key]);
    cluster.await_nodes(&[1, 2, 3]);
    assert_eq!(cluster.run("access mode").ok().text(), "closed\n");
}

#[test]
fn a_bootstrap_survives_a_crash_of_all_voters_at_each_step() {
    for step in ["node started", "node registered", "new certificate"] {
        let mut cluster = Tapped::with_key();
        let key = cluster.file_setting("admin_key_file", "admin.key");
        (1..=3).for_each(|node| cluster.start(node, &[&key]));
        cluster.servers[&3].logs(step);
        (1..=3).for_each(|node| cluster.kill(node));

        (1..=3).for_each(|node| cluster.start(node, &[&key]));
        cluster.await_nodes(&[1, 2, 3]);
        cluster.retry("--ca-file 1/ca.pem topic create orders --replication-factor 3");
        assert_eq!(cluster.run("access mode").ok().text(), "closed\n", "{step}");
    }
}

#[test]
fn a_voter_that_lost_its_disk_needs_more_than_the_key() {
    let mut cluster = Tapped::with_key();
    let key = cluster.file_setting("admin_key_file", "admin.key");
    (1..=3).for_each(|node| cluster.start(node, &[&key]));
    cluster.await_nodes(&[1, 2, 3]);
    eventually("all nodes have certificates", || {
        (!cluster.retry("access mode closed").err.contains("until these nodes")).then_some(())
    });

    // The authority that is derived from the key isn't trusted any more.
    cluster.kill(3);
    fs::remove_dir_all(cluster.path("3")).unwrap();
    let replace = "cluster.replace_lost_disk=true";
    cluster.spawn(3, &[&key, replace]).fails(&["CERTIFICATE_REQUIRED", "cluster.ca_file"]);

    cluster.start(3, &[&key, replace, &cluster.file_setting("ca_file", "1/ca.pem")]);
    cluster.await_nodes(&[1, 2, 4]);

    // After the bootstrap, a node starts without the key's file.
    cluster.kill(2);
    cluster.start(2, &[&cluster.file_setting("admin_key_file", "gone.key")]);
    cluster.await_nodes(&[1, 2, 4]);
}
