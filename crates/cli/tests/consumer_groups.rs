//! `quorate group`, and the offsets of consumer groups in backups and mirrors.

#![allow(clippy::unwrap_used)]

use std::fs;

use serde_json::Value;

use crate::support::{Cluster, Kafka, eventually};
use crate::teams::Teams;

/// A group's offsets as `TOPIC/PARTITION@OFFSET`; none if it doesn't exist.
fn offsets(cluster: &Cluster, group: &str) -> Vec<String> {
    let groups = cluster.run(&["group", "get", group, "-o", "json"]).objects();
    let show = |it: &Value| format!("{}/{}@{}", it["topic"].as_str().unwrap(), it["partition"], it["committed_offset"]);
    groups.iter().flat_map(|group| group["partitions"].as_array().unwrap()).map(show).collect()
}

#[test]
fn group_seek_sets_offsets_and_wrong_input_changes_nothing() {
    let cluster = Cluster::start(1);
    assert!(cluster.line("group ls -o json").ok().objects().is_empty());
    cluster.line("group get billing").fails(1, &["GROUP_NOT_FOUND"]);
    cluster.line("topic create orders --partitions 2").ok();
    cluster.line("pub orders tea cake milk --partition 0").ok();
    cluster.line("group seek billing --topic orders --partition 0 --to 2").ok();
    assert_eq!(offsets(&cluster, "billing"), ["orders/0@2"]);
    assert_eq!(cluster.metric(r#"quorate_consumer_group_lag{group="billing",topic="orders"}"#), 1);

    let seek = |input: &str| cluster.user().run_with_input(&["group", "seek", "--file", "-"], input.as_bytes());
    seek("billing,orders,0,0\nreports,orders,0,9002\n").fails(1, &["group reports", "OFFSET_OUT_OF_RANGE", "--by-lag"]);
    seek("billing,orders,0,0\nbilling,orders,0,1\n").fails(1, &["an earlier row has another value"]);
    seek("billing,orders,7,0\n").fails(1, &["PARTITION_NOT_FOUND"]);
    seek("orders,0,0\n").fails(1, &["names no group"]);
    seek("").fails(1, &["no offsets"]);
    cluster.line("group seek biling --to latest").fails(1, &["GROUP_NOT_FOUND", "--topic"]);
    assert_eq!(offsets(&cluster, "billing"), ["orders/0@2"]);

    let name = "night job/\u{1b}[2J";
    cluster.run(&["group", "seek", name, "--topic", "orders", "--to", "latest"]).ok();
    assert_eq!(offsets(&cluster, name), ["orders/0@3", "orders/1@0"]);
    assert!(!cluster.line("group ls").ok().text().contains('\u{1b}'));

    // Teams see and change only their own groups.
    let teams = Teams::close(cluster);
    teams.by("a.lead", "topic create a.orders --partitions 1").ok();
    teams.by("a.lead", "group seek a.billing --topic a.orders --to latest").ok();
    teams.by("a.lead", "group seek a.billing --topic orders --to latest").fails(1, &["topics.read"]);
    for (line, permission) in [("get", "get"), ("rm", "delete"), ("seek --topic b.x --to latest", "seek")] {
        teams.by("b.lead", &format!("group {line} a.billing")).fails(1, &[&format!("subscriptions.{permission}")]);
    }
    assert_eq!(teams.by("a.lead", "group ls -o json").ok().object()["name"], "a.billing");
    teams.by("admin", "group seek a.billing --topic orders --to earliest").ok();
    for line in ["group ls -o json", "group get a.billing -o json"] {
        let group = teams.by("a.lead", line).ok().object();
        assert_eq!(format!("{} {}", group["topics"], group["lag"]), r#"["a.orders"] 0"#);
    }
    let listed = teams.by("admin", "group ls -o json").ok().objects().remove(0);
    assert_eq!(format!("{} {}", listed["topics"], listed["lag"]), r#"["a.orders","orders"] 3"#);
    teams.by("a.lead", "group rm a.billing").ok();
    eventually("both changes are audited", || {
        let events = teams.by("admin", "read _audit --from earliest --exit -o raw").ok().text();
        (events.contains("group.seek") && events.contains("group.delete")).then_some(())
    });
}

#[test]
fn groups_resume_at_their_offsets_after_a_restore_and_a_promotion() {
    let source = Cluster::start(1);
    for topic in ["orders", "mails"] {
        source.line(&format!("topic create {topic} --partitions 1")).ok();
        source.line(&format!("pub {topic} a b c")).ok();
    }
    source.line("group seek billing --topic orders --topic mails --to 1").ok();
    source.line("group seek reports --topic mails --to 3").ok();
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().display().to_string();
    source.line(&format!("backup create {backup}")).ok();
    source.line("group seek billing --to 2").ok();
    source.line(&format!("backup create {backup}")).ok();
    source.line(&format!("backup prune {backup} --keep 0s")).ok();
    source.line(&format!("backup verify {backup}")).ok();

    let copy = Cluster::start(1);
    copy.line(&format!("restore {backup} --topic orders --as renamed")).ok();
    assert!(offsets(&copy, "billing").is_empty());
    // A damaged file of offsets keeps the topic closed until it is repaired.
    let index = quorate_model::coordinator::partition_of("billing");
    let mut files = fs::read_dir(directory.path().join("data/groups")).unwrap().map(|it| it.unwrap().path());
    let file = files.find(|it| it.file_stem().unwrap().to_str() == Some(&index.to_string())).unwrap();
    let content = fs::read(&file).unwrap();
    fs::write(&file, "damaged").unwrap();
    source.line(&format!("backup verify {backup}")).fails(1, &["data/groups"]);
    copy.line(&format!("restore {backup} --topic orders")).fails(1, &["consumer groups", "--skip-damaged"]);
    fs::write(&file, content).unwrap();
    assert_eq!(copy.line(&format!("restore {backup} --topic orders -o json")).ok().object()["consumer_groups"], 1);
    assert_eq!(offsets(&copy, "billing"), ["orders/0@2"]);

    copy.line(&format!("context set source {}", source.node(1).client)).ok();
    let mirror = copy.background("mirror run --sync-every 1s --from source --topic mails", "mirror.log");
    let reaches = |group: &str, expected: &[&str]| {
        eventually(&format!("{group} is at {expected:?}"), || (offsets(&copy, group) == expected).then_some(()));
    };
    reaches("reports", &["mails/0@3"]);
    copy.line("group seek local --topic mails --to 1").ok();
    source.line("group rm reports").ok();
    source.line("group seek billing --to 0").ok();
    reaches("reports", &[]);
    reaches("billing", &["mails/0@0", "orders/0@2"]);
    drop(mirror);
    copy.line("mirror promote mails").ok();
    assert_eq!(offsets(&copy, "billing"), ["mails/0@0", "orders/0@2"]);
    assert_eq!(offsets(&copy, "local"), ["mails/0@1"]);
}

#[test]
fn share_groups_are_shown_and_no_consumer_group_takes_their_name() {
    let source = Cluster::start(1);
    source.line("topic create emails --partitions 1").ok();
    Kafka::new(&source, None).join_share_group("mailer", "emails").unwrap();
    source.line("group seek billing --topic emails --to earliest").ok();

    let listed =
        eventually("all coordinators answer", || Some(source.line("group ls")).filter(|it| it.code == Some(0)));
    let text = listed.text();
    let words = Vec::from_iter(text.split_once("\n\n").unwrap().1.split_whitespace()).join(" ");
    assert_eq!(words, "SHARE GROUP STATE MEMBERS SUBSCRIPTIONS mailer Stable 1 mailer.emails");
    assert_eq!(source.line("group ls -o json").ok().object()["name"], "billing");
    let all = source.line("group ls --share-groups -o json").ok().objects();
    assert_eq!(Vec::from_iter(all.iter().map(|it| it["protocol"].as_str().unwrap())), ["classic", "share"]);

    assert!(source.line("group get mailer").ok().text().contains("share group"));
    source.line("group get mailer -o json").fails(1, &["GROUP_NOT_FOUND", "mailer.emails", "--share-groups"]);
    let shown = source.line("group get mailer --share-groups -o json").ok().object();
    assert_eq!(shown["members"][0]["member_id"], "member");
    assert_eq!(source.line("subscription get mailer.emails -o json").ok().object()["share_group"], "mailer");
    source.line("group delete mailer").fails(1, &["is a share group", "kafka-share-groups.sh --delete"]);
    let table = b"GROUP TOPIC PARTITION START-OFFSET LAG\nother emails 0 6 4\n";
    source.user().run_with_input(&["group", "seek", "--file", "-", "--by-lag"], table).fails(1, &["share groups"]);

    // The copy gets the share group from a restore, before it has any coordinators. It must protect the name all the
    // same.
    let copy = Cluster::start(1);
    let directory = tempfile::tempdir().unwrap();
    source.line("group delete billing").ok();
    source.line(&format!("backup create {}", directory.path().display())).ok();
    copy.line(&format!("restore {}", directory.path().display())).ok();
    for cluster in [&source, &copy] {
        for line in ["group seek mailer --to earliest", "group seek mailer --topic emails --to earliest"] {
            cluster.line(line).fails(1, &["is a share group", "quorate subscription seek mailer.emails"]);
        }
        assert_eq!(cluster.line("group ls --share-groups -o json").ok().object()["subscriptions"][0], "mailer.emails");
    }
}
