//! Backups and mirrors have their own copies of blobs.

use std::fs;

use super::exact::mirror;
use crate::blobs::{files, random_file, store};
use crate::disasters::wait_for_sync;
use crate::support::{Cluster, CommandOutput, eventually, shell, typed};

/// The size of a blob that the store keeps in three parts.
const BYTES: usize = (8 << 20) + 5;

/// Downloads the blob of a topic's first message.
fn download(cluster: &Cluster, topic: &str) -> CommandOutput {
    let message = cluster.line(&format!("read {topic} --from earliest --count 1 -o json")).ok().object();
    cluster.line(&format!("blob get {} --timeout 5s", message["message_id"].as_str().unwrap()))
}

#[test]
fn a_backup_holds_blobs_until_their_messages_are_pruned_and_verifies_them() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    let home = source.user().home();
    let scan = random_file(&source, "scan", BYTES);
    let run = |commands: &str| typed(&source, home, commands);
    let copied = || run("quorate backup create b -o json").ok().object()["copied_bytes"].as_u64().unwrap();
    run("quorate topic create scans; quorate topic create other; quorate pub scans --blob scan").ok();
    assert!(copied() > BYTES as u64);
    assert_eq!(copied(), 0);

    let part = files(&home.join("b/data/blobs")).remove(0);
    let name = part.file_name().unwrap().to_str().unwrap();
    let content = fs::read(&part).unwrap();
    fs::write(&part, "damaged").unwrap();
    run("quorate backup verify b").fails(1, &[name]);
    typed(&target, home, "quorate restore b").fails(3, &["lacks the blob of offset 0", "scans stays closed"]);
    fs::remove_file(&part).unwrap();
    assert_eq!(copied(), BYTES as u64, "the next run copies the blob again");
    assert!(fs::read(&part).unwrap() == content);
    assert_eq!(typed(&target, home, "quorate restore b --strict -o json").ok().object()["blobs"], 1);
    assert!(download(&target, "scans").ok().out == fs::read(scan).unwrap());

    run("quorate backup prune b --keep 0s; quorate backup verify b").ok();
    run("quorate topic delete scans; quorate backup create b; quorate backup prune b --keep 0s").ok();
    assert_eq!(files(&home.join("b/data/blobs")), [""; 0].map(std::path::PathBuf::from));
}

#[test]
fn a_promoted_mirror_keeps_a_blob_for_as_long_as_a_message_refers_to_it() {
    let source = Cluster::start(1);
    let copy = Cluster::start(1);
    copy.reconfigure(1, &[("blobs", "grace_ms", Some("2s"))]);
    let home = source.user().home();
    let scan = random_file(&source, "scan", BYTES);
    shell(&source, home, "quorate topic create scans; quorate topic create other; quorate pub scans --blob scan");
    let running = copy.background(&mirror(&source), "log");
    ["scans", "other"].into_iter().for_each(|topic| wait_for_sync(&copy, topic));
    drop(running);
    fs::remove_dir_all(store(&source)).unwrap();
    shell(
        &copy,
        home,
        "quorate mirror promote '*'; echo x > x; quorate pub other --blob x; quorate topic delete other",
    );
    eventually("a clean-up", || (copy.metric("quorate_blobs_deleted_total") > 0).then_some(()));
    assert!(download(&copy, "scans").ok().out == fs::read(scan).unwrap());
    copy.line("topic delete scans").ok();
    eventually("the copy is deleted", || (copy.metric("quorate_blobs_deleted_total") == 2).then_some(()));
}

#[test]
fn a_mirror_that_is_stuck_on_one_blob_keeps_earlier_blobs_through_a_clean_up() {
    let source = Cluster::start(1);
    let copy = Cluster::start(1);
    copy.reconfigure(1, &[("blobs", "grace_ms", Some("2s"))]);
    let home = source.user().home();
    let publish = "for it in one two; do echo $it > $it; quorate pub scans --blob $it; done";
    shell(&source, home, &format!("quorate topic create scans --partitions 1; {publish}"));
    shell(&copy, home, "quorate topic create other; quorate pub other --blob one");
    let second = source.line("read scans --from 1 --count 1 -o json").ok().object();

    // A file takes the place of the second blob's directory, `files/TOPIC/TOKEN`, so its import fails.
    let id = Vec::from_iter(second["attributes"]["quorate.blob.id"].as_str().unwrap().split('-'));
    let part = files(&store(&copy)).into_iter().find(|it| it.to_string_lossy().contains("/files/")).unwrap();
    let obstacle = part.ancestors().nth(3).unwrap().join(id[1]).join(id[2]);
    fs::create_dir_all(obstacle.parent().unwrap()).unwrap();
    fs::write(&obstacle, "").unwrap();
    let _running = copy.background(&mirror(&source), "log");
    let copied = || copy.line("read scans --exit -o json").text().matches("quorate.blob.id").count();
    eventually("the first message is copied", || (copied() > 0).then_some(()));
    copy.line("topic delete other").ok();
    eventually("a clean-up", || (copy.metric("quorate_blobs_deleted_total") > 0).then_some(()));
    assert_eq!(copied(), 1, "the mirror hasn't waited");
    assert_eq!(download(&copy, "scans").ok().text(), "one\n");

    fs::remove_file(obstacle).unwrap();
    wait_for_sync(&copy, "scans");
    assert_eq!(copy.line(&format!("blob get {}", second["message_id"].as_str().unwrap())).ok().text(), "two\n");
}

#[test]
fn a_restore_takes_blobs_that_its_backup_lacks_from_the_blob_store_or_reports_them() {
    let [source, sharing, other] = [(); 3].map(|()| Cluster::start(1));
    let home = source.user().home();
    sharing.reconfigure(1, &[("blobs", "store", store(&source).to_str())]);
    let salvage = format!("quorate dev kill 1; quorate backup salvage s --from {}", source.data_dir(1).display());
    shell(&source, home, &format!("echo scan > f; quorate topic create scans; quorate pub scans --blob f; {salvage}"));

    typed(&other, home, "quorate restore s --strict").fails(1, &["nothing was restored", "lacks the blob of offset 0"]);
    typed(&other, home, "quorate restore s").fails(3, &["lacks the blob of offset 0"]);
    let originals = files(&store(&source));
    shell(&sharing, home, "quorate restore s --strict");
    originals.iter().filter(|it| it.to_string_lossy().contains("/files/")).for_each(|it| fs::remove_file(it).unwrap());
    assert_eq!(download(&sharing, "scans").ok().text(), "scan\n");

    // A blob that the cluster doesn't have is only a warning for a backup, because any publisher can invent the
    // attributes that refer to a blob.
    let backup = typed(&other, home, "quorate backup create lost -o json").ok();
    assert!(backup.object()["missing_blobs"][0]["was_lost"] == true && backup.err.contains("warning: scans/0 lacks"));

    shell(&sharing, home, "quorate backup create b");
    other.line("topic delete scans").ok();
    other.reconfigure(1, &[("blobs", "store", None)]);
    for backup in ["b", "s"] {
        typed(&other, home, &format!("quorate restore {backup} --strict")).fails(1, &["has no blobs.store"]);
    }
    typed(&other, home, "quorate restore b").fails(3, &["incomplete: the payloads of"]);
}

#[test]
fn a_backup_copies_a_blob_that_reappears_and_reports_a_missing_blob_only_if_its_message_exists() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands).ok();
    let store = store(&cluster);
    let hide = format!("mv {}/*/files .", store.display());
    let show = format!("mv files {}/*/", store.display());
    let missing =
        |command: &str| run(&format!("quorate {command} -o json")).object()["missing_blobs"].as_array().unwrap().len();
    run(&format!("echo scan > f; quorate topic create scans --partitions 1; quorate pub scans --blob f; {hide}"));
    assert_eq!(missing("backup create b"), 1);
    run(&show);
    assert_eq!(missing("backup create b"), 0);

    let before_purge = jiff::Timestamp::now();
    run(&format!("quorate message purge scans --before latest; {hide}"));
    assert_eq!(missing("backup create c"), 0);
    assert_eq!(missing("restore c --topic scans --as purged"), 0);
    assert_eq!(missing(&format!("restore c --topic scans --as undone --until {before_purge:.3}")), 1);
}

#[test]
fn an_erasure_fails_until_the_blob_of_a_deleted_message_is_removed() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands);
    run("echo scan > f; quorate topic create scans; quorate pub scans --blob f; quorate cluster erase --wait").ok();
    let message = cluster.line("read scans --exit -o json").ok().object();
    run(&format!("quorate message delete {}", message["message_id"])).ok();
    run("quorate cluster erase --wait").fails(3, &["keeps 1 blob"]);
    assert_eq!(cluster.metric("quorate_erasure_unused_blobs"), 1);
    cluster.reconfigure(1, &[("blobs", "grace_ms", Some("2s"))]);
    eventually("the blob is removed", || (cluster.metric("quorate_blobs_deleted_total") == 1).then_some(()));
    run("quorate cluster erase --wait").ok();
}
