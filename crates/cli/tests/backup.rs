//! `quorate backup` and `restore`: increments, damage, points in time, permissions.

#![allow(clippy::unwrap_used)]

mod age;
mod authority;
mod blobs;
mod by_host_name;
mod exact;
mod exposure;
mod gaps;
mod google;
mod ids;
mod inventory;
mod owners;
mod partial;
mod redrive;
mod removals;
mod s3;
mod share_groups;
mod whole;

use std::fs;

use crate::disasters::{consume, messages};
use crate::support::{Cluster, shell};

#[test]
fn backups_are_incremental_and_damaged_files_are_never_restored() {
    let cluster = Cluster::start(1);
    let directory = tempfile::tempdir().unwrap();
    let run = |line: &str| cluster.line(&line.replace("DIR", directory.path().to_str().unwrap()));
    let copied = || run("backup create DIR -o json").ok().object()["copied_bytes"].as_u64().unwrap();
    run("backup ls DIR").fails(1, &["holds no backup"]);
    run("backup create ftp://x").fails(1, &["s3://BUCKET"]);
    run("topic create big").ok();
    shell(&cluster, directory.path(), "seq -f %0100000g 200 | quorate pub big --compression none");
    assert!(copied() > 20_000_000);
    assert_eq!(copied(), 0);
    assert_eq!(shell(&cluster, directory.path(), "stat -c %a data"), "700\n");
    run("pub big more").ok();
    assert!((1..1_000).contains(&copied()));
    run("restore DIR").fails(1, &["big exists already"]);
    run("restore DIR --topic bog").fails(1, &["bog"]);

    let second = directory.path().join(shell(&cluster, directory.path(), "ls data/*/0* | sed -n 2p").trim());
    let name = second.file_name().unwrap().to_str().unwrap();
    let mut content = fs::read(&second).unwrap();
    content[5_000] ^= 1;
    fs::write(&second, content).unwrap();
    run("backup verify DIR").fails(1, &[name, "SHA-256"]);
    run("restore DIR --topic big --as copy").fails(1, &[name]);
    run("pub copy x").fails(1, &["TOPIC_IMPORTING"]);
    run("diagnose --watch 0s").fails(10, &[]).text().find("topic copy is closed").unwrap();
    run("mirror promote copy").fails(1, &["never copied whole"]);

    fs::remove_file(&second).unwrap();
    let partial = run("backup create DIR -o json").fails(3, &["topic copy is left out"]).object();
    let bytes = partial["copied_bytes"].as_u64().unwrap();
    assert!((1_000_000..10_000_000).contains(&bytes), "the missing file is copied, the partial topic is not");
    fs::write(directory.path().join("data/notes.txt"), "not ours").unwrap();
    assert_eq!(run("backup prune DIR --keep 1d -o json").ok().object()["runs"], 0);
    assert_eq!(run("backup prune DIR --keep 0s -o json").ok().object()["runs"], 3);
    assert!(directory.path().join("data/notes.txt").exists());
    run("backup verify DIR").ok();
    let resumed = run("restore DIR --topic big --as copy -o json").ok().object();
    assert!(resumed["messages"].as_u64().unwrap() < 100, "{resumed}");
    assert!(run("read copy --exit -o raw").ok().out == run("read big --exit -o raw").ok().out);
}

#[test]
fn a_deleted_topic_is_restored_to_a_time_between_two_backups() {
    let cluster = Cluster::start(1);
    let directory = tempfile::tempdir().unwrap();
    let run = |commands: &str| shell(&cluster, directory.path(), commands);
    run("quorate topic create orders; quorate subscription create billing --topic orders; quorate pub orders a b
quorate sub billing --count 1; quorate backup create b; quorate pub orders c; quorate sub billing --count 2");
    let time = jiff::Timestamp::now();
    let then = messages(&cluster, "orders");
    run(&format!(
        "quorate pub orders wrong; quorate message purge orders --before latest; quorate backup create b
quorate topic delete orders; quorate restore b --until {time:.3}"
    ));
    assert_eq!(messages(&cluster, "orders"), then);
    assert!(consume(&cluster, "billing", 2).iter().eq(["b", "c"]));
    // The restored topic has the id of the deleted one, but gets a different message at the offset of `wrong`. The next
    // backup must hold the new message.
    run("quorate pub orders right; quorate backup create b; quorate restore b --topic orders --as copy");
    assert_eq!(run("quorate read copy --exit -o raw"), "a\nb\nc\nright\n");
    run("echo x >> $(ls b/runs/* | sed -n 1p)");
    let listed = cluster.line(&format!("backup ls {}/b -o json", directory.path().display())).fails(1, &["SHA-256"]);
    assert_eq!(listed.objects().len(), 2, "a damaged run hides no other");
}

#[test]
fn backup_needs_the_reader_and_operator_roles_and_restore_needs_admin() {
    let cluster = Cluster::start_with(1, &["--secure"]);
    let directory = tempfile::tempdir().unwrap();
    let run = |line: &str| cluster.line(&line.replace("DIR", directory.path().to_str().unwrap()));
    run("topic create orders").ok();
    run("access key create nightly --role operator --on * --file DIR/key").ok();
    run("backup create DIR/b --key-file DIR/key").fails(1, &["topics.read"]);
    run("access grant key:nightly reader --on *").ok();
    run("backup create DIR/b --key-file DIR/key").ok();
    shell(&cluster, directory.path(), "! grep -r nightly b");
    run("restore DIR/b --topic orders --as copy --key-file DIR/key").fails(1, &["cluster.import"]);
    run("restore DIR/b --topic orders --as copy").ok();
}

/// Never regenerate this fixture, because it stands for the backups that users have. A new format gets its own
/// directory.
#[test]
fn a_backup_of_the_first_format_is_restored() {
    let cluster = Cluster::start(1);
    cluster.run(&["restore", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup-format-1")]).ok();
    assert_eq!(cluster.line("read orders --exit -o raw").ok().text(), "acknowledged\nwaiting\n");
    assert!(consume(&cluster, "billing", 1).iter().eq(["waiting"]));
    assert_eq!(cluster.line("transaction ls -o json").ok().object()["messages"], 1);
}

/// Version 0.2.0 restored the fixture's topic twice, and filled the skipped offsets after each message with placeholder
/// records. Never regenerate the fixture.
#[test]
fn placeholder_records_in_a_backup_of_0_2_0_are_restored_as_offset_gaps() {
    let cluster = Cluster::start(1);
    cluster
        .run(&["restore", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup-of-0.2.0"), "--skip-offsets", "0"])
        .ok();
    let group = cluster.line("group get reports -o json").ok().object();
    assert_eq!([&group["partitions"][0]["committed_offset"], &group["partitions"][0]["lag"]], [11, 0]);
    cluster.line("pub orders new").ok();
    assert_eq!(exact::offsets(&cluster, "orders"), [0, 10, 20]);
    assert!(consume(&cluster, "billing", 2).iter().eq(["new", "waiting"]));
}
