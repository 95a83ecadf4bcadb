//! If a partition has no leader, or a file of a backup is damaged, all other messages are still backed up and restored.

use std::fs;

use crate::disasters::{consume, messages, wait_for_sync};
use crate::support::{Cluster, shell, typed};

#[test]
fn a_backup_keeps_the_older_copy_of_a_leaderless_partition_and_copies_all_other_partitions() {
    let first = Cluster::start(3);
    let second = Cluster::start(1);
    let directory = first.user().home();
    let run = |commands: &str| typed(&first, directory, commands);
    run("quorate topic create orders; quorate topic create scratch --replication-factor 1
quorate pub scratch old; quorate backup create b; seq 3 | quorate pub scratch
quorate subscription create late --topic scratch --from latest")
    .ok();
    first.line(&format!("dev kill {}", first.leader("scratch", 0))).ok();
    run("quorate pub orders important").ok();
    run("quorate backup create b --timeout 4s").fails(3, &["scratch/0 is only as of"]);
    run("quorate backup create new --timeout 4s").fails(3, &["scratch/0 is missing"]);
    run("quorate backup prune b --keep 0s; quorate backup verify b; quorate backup verify new").ok();
    assert_eq!(run("quorate backup ls b -o json").ok().object()["incomplete_partitions"], 1);
    assert!(run("quorate diagnose backup --watch 0s --timeout 4s").fails(10, &[]).text().contains("last backup lacks"));

    typed(&second, directory, "quorate restore b --topic scratch --strict").fails(1, &["lacks messages of scratch/0"]);
    for (backup, kept) in [("b", "old\n"), ("new", "")] {
        typed(&second, directory, &format!("quorate restore {backup}")).fails(3, &["scratch/0", "orders (1 of 3)"]);
        assert_eq!(messages(&second, "orders"), messages(&first, "orders"));
        assert_eq!(second.line("read scratch --exit -o raw").ok().text(), kept);
        // The subscription `late` started at an offset beyond the end of the backed-up log. It must still get new
        // messages.
        second.line("pub scratch next").ok();
        assert!(consume(&second, "late", 1).iter().eq(["next"]));
        shell(&second, directory, "quorate topic delete orders; quorate topic delete scratch");
    }
    let from = first.servers().join(",");
    let _mirror = second.background(&format!("mirror run --sync-every 1s --timeout 4s --from {from}"), "log");
    wait_for_sync(&second, "orders");
    assert!(fs::read_to_string(second.user().home().join("log")).unwrap().contains("scratch isn't synced"));
}

#[test]
fn a_restore_can_skip_a_damaged_file_and_loses_only_the_messages_in_it() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands);
    // Partition 0 gets three files, because a backup run doesn't rewrite a file of 256 KiB or more.
    run(r#"quorate topic create orders --partitions 2; quorate topic create sound; quorate pub sound x
quorate subscription create billing --topic orders; quorate pub orders other --partition 1
for run in 1 2 3; do
  seq -f "$run%0100000g" 3 | quorate pub orders --partition 0 --compression none; quorate backup create b
done
quorate topic delete orders; quorate topic delete sound
for file in b/data/*/00000000000000000003.*; do echo x >> "$file"; done"#)
    .ok();
    run("quorate restore b").fails(3, &["orders/0 lacks offsets 3 to 5", "orders stays closed", "--skip-damaged"]);
    run("quorate pub sound y").ok();
    run("quorate pub orders y").fails(1, &["TOPIC_IMPORTING"]);
    run("quorate restore b --skip-damaged").fails(3, &["orders/0 lacks offsets 3 to 5"]);
    let read = run("quorate read orders -p 0 --exit -o json").ok().objects();
    assert!(read.iter().map(|it| it["offset"].as_u64().unwrap()).eq([0, 1, 2, 6, 7, 8]));
    assert_eq!(consume(&cluster, "billing", 7).len(), 7);

    run("quorate backup create c; quorate backup create c; echo x >> $(ls c/runs/* | tail -1)").ok();
    assert!(run("quorate backup create c").ok().err.contains("is damaged"), "a damaged run stops no later one");
}

#[test]
fn a_resumed_restore_adds_the_messages_of_a_newer_run() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands);
    run(r#"quorate topic create orders --partitions 2; quorate pub orders old --partition 1
seq -f "%0100000g" 3 | quorate pub orders --partition 0 --compression none; quorate backup create b; cp -r b older
quorate pub orders new --partition 1; quorate backup create b; quorate topic delete orders
echo x >> $(ls -S older/data/*/* | head -1)"#)
    .ok();
    run("quorate restore older").fails(1, &["orders/0 lacks offsets", "orders stays closed"]);
    run("rm -r older; mv b older; quorate restore older").ok();
    assert_eq!(run("quorate read orders -p 1 --exit -o raw").ok().text(), "old\nnew\n");
}

#[test]
fn a_damaged_file_of_subscription_positions_blocks_a_restore_and_skip_damaged_redelivers_all_messages() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands);
    run(r#"quorate topic create orders --partitions 1; quorate subscription create billing --topic orders
quorate pub orders a b; quorate sub billing --count 1; quorate backup create b; quorate topic delete orders
for file in b/data/*/positions.*; do echo x >> "$file"; done"#)
    .ok();
    let lost = "orders/0 lacks its positions, deletions and pending transactions";
    run("quorate restore b").fails(1, &[lost, "orders stays closed", "--skip-damaged"]);
    run("quorate pub orders c").fails(1, &["TOPIC_IMPORTING"]);
    run("quorate restore b --skip-damaged").fails(3, &[lost, "the topics are open"]);
    assert!(consume(&cluster, "billing", 2).iter().eq(["a", "b"]), "the acknowledged message is delivered again");
}

#[test]
fn an_unfinished_restore_to_a_point_in_time_resumes_only_with_that_time() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands);
    run("quorate topic create orders --partitions 1; quorate pub orders a b; quorate backup create b").ok();
    let until = format!("--until {:.3}", jiff::Timestamp::now());
    run(r#"quorate pub orders wrong; quorate backup create b; quorate topic delete orders; cp -r b damaged
for file in damaged/data/*/0*; do echo x >> "$file"; done"#)
    .ok();
    run(&format!("quorate restore damaged {until}")).fails(1, &["orders stays closed"]);
    let advice = format!("resume with {until}");
    run("quorate restore b").fails(1, &["topic orders is partly restored, to another time", &advice]);
    run(&format!("quorate restore b {until}")).ok();
    assert_eq!(run("quorate read orders --exit -o raw").ok().text(), "a\nb\n");
}

#[test]
fn if_the_newest_backup_run_is_damaged_an_earlier_run_is_restored_only_with_the_option_until() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands);
    run("quorate topic create orders --partitions 1; quorate pub orders old").ok();
    let time_ms = run("quorate backup create b -o json").ok().object()["time_ms"].as_i64().unwrap();
    let time = jiff::Timestamp::from_millisecond(time_ms).unwrap();
    run("quorate pub orders new; quorate backup create b; quorate topic delete orders").ok();
    run("echo x >> $(ls b/runs/* | tail -1)").ok();

    // A restore never falls back to an older run by itself.
    run("quorate restore b").fails(1, &["SHA-256", "`quorate backup verify` lists all damage"]);
    run("quorate restore b --until 2020-01-01T00:00:00Z").fails(1, &["the backup has no topics at that time"]);
    run(&format!("quorate restore b --until {time:.3}")).ok();
    assert_eq!(run("quorate read orders --exit -o raw").ok().text(), "old\n");
}
