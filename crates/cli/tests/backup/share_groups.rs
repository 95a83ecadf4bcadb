//! Kafka's share groups in backups and mirrors.

use super::exact::mirror;
use crate::disasters::wait_for_sync;
use crate::support::{Cluster, Kafka, shell};

#[test]
fn a_share_group_keeps_its_subscription_and_position_in_a_mirror_and_a_restore() {
    let source = Cluster::start(1);
    let copy = Cluster::start(1);
    let run = |commands: &str| shell(&source, source.user().home(), commands);
    run("quorate topic create jobs --partitions 1");
    Kafka::new(&source, None).join_share_group("workers", "jobs").unwrap();
    run("seq 5 | quorate pub jobs; quorate subscription seek workers.jobs --to 2; quorate backup create b");
    let _running = copy.background(&mirror(&source), "log");
    wait_for_sync(&copy, "jobs");
    assert_eq!(Kafka::new(&copy, None).share_positions("workers").unwrap(), [(2, 3)]);

    run("quorate topic delete jobs; quorate topic delete workers.jobs.dlq");
    assert_eq!(Kafka::new(&source, None).share_positions("workers").unwrap(), []);
    run("quorate restore b");
    assert_eq!(Kafka::new(&source, None).share_positions("workers").unwrap(), [(2, 3)]);
}

#[test]
fn a_share_group_that_has_not_started_keeps_its_settings_in_a_restore() {
    let source = Cluster::start(1);
    let copy = Cluster::start(1);
    let home = source.user().home();
    shell(&source, home, "quorate topic create jobs --partitions 1; seq 5 | quorate pub jobs");
    Kafka::new(&source, None).start_share_group_at_earliest("late").unwrap();
    shell(&source, home, "quorate backup create b");
    shell(&copy, home, "quorate restore b");
    Kafka::new(&copy, None).join_share_group("late", "jobs").unwrap();
    assert_eq!(Kafka::new(&copy, None).share_positions("late").unwrap(), [(0, 5)]);
}
