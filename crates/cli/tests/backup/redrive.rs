//! A backup that is taken during a redrive.

use std::collections::BTreeSet;
use std::pin::pin;

use futures::poll;
use quorate_archive::{Store, backup};

use crate::support::{Cluster, eventually, shell, typed};

const BILLS: usize = 600;

#[test]
fn every_message_is_delivered_or_can_be_redriven_after_the_restore() {
    let cluster = Cluster::start(1);
    let other = Cluster::start(1);
    let home = cluster.user().home();

    // The backup reads the 64 partitions of `clicks` between `billing` and `dead`. That leaves time for messages to be
    // redriven from one to the other.
    shell(
        &cluster,
        home,
        &format!(
            "quorate topic create billing; quorate topic create clicks --partitions 64
quorate topic create dead; quorate subscription create biller --topic billing --dead-letter-topic dead
seq {BILLS} | quorate pub billing; quorate sub biller --count {BILLS} --nack down --dead-letter
quorate read dead --from earliest --count {BILLS}; quorate subscription redrive biller --count 1"
        ),
    );

    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut redrive = cluster.client().subscriptions().redrive("biller");
        let client = cluster.client();
        let store = Store::create(&home.join("backup").display().to_string()).unwrap();
        let mut backup = pin!(backup::create(&client, &store, backup::Options::default()));
        let mut steps = 0;
        // The backup and the redrive take turns, so that a message is redriven between any two rounds of the backup's
        // requests.
        while poll!(&mut backup).map(Result::unwrap).is_pending() {
            if redrive.step(1).await.unwrap().is_finished {
                backup.await.unwrap();
                break;
            }
            steps += 1;
        }
        assert!(steps > 10, "only {steps} messages were redriven during the backup");
    });

    shell(&other, home, "quorate restore backup --topic billing --strict; quorate subscription redrive biller");
    let mut delivered = BTreeSet::new();
    eventually("all bills are delivered", || {
        delivered.extend(other.line("sub biller --exit -o raw").ok().text().lines().map(str::to_owned));
        (delivered.len() == BILLS).then_some(())
    });
}

#[test]
fn a_dead_letter_can_be_redriven_again_after_a_restore_if_the_backup_has_its_source_partition_from_before() {
    let cluster = Cluster::start(3);
    let other = Cluster::start(1);
    let home = cluster.user().home();
    shell(
        &cluster,
        home,
        "quorate topic create billing --partitions 1 --replication-factor 1; quorate topic create dead
quorate subscription create biller --topic billing --dead-letter-topic dead; quorate pub billing bill
quorate sub biller --count 1 --nack down --dead-letter; quorate read dead --from earliest --count 1
quorate backup create backup; quorate subscription redrive biller",
    );
    cluster.line(&format!("dev kill {}", cluster.leader("billing", 0))).ok();
    cluster.leader("dead", 0);
    eventually("only that partition is incomplete", || {
        let created = typed(&cluster, home, "quorate backup create backup --timeout 4s -o json");
        let incomplete = created.fails(3, &["billing/0 is only as of"]).object()["incomplete_partitions"].as_u64();
        incomplete.filter(|count| *count == 1)
    });
    typed(&other, home, "quorate restore backup").fails(3, &["billing/0"]);
    assert_eq!(
        shell(&other, home, "quorate subscription redrive biller >&2; quorate sub biller --exit -o raw"),
        "bill\n"
    );
}
