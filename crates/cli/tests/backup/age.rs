//! The cluster knows the age of its last backup.

use crate::support::{Cluster, eventually, shell};

#[test]
fn an_overdue_backup_shows_in_the_metrics_and_in_diagnose_even_after_a_restart() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    let metrics = || ["age", "alert_after"].map(|it| cluster.metric(&format!("quorate_backup_{it}_seconds ")));
    let is_in_time = || assert_eq!(run("quorate diagnose backup --watch 0s"), "no cause found\n");
    assert_eq!(metrics(), [0, 0]);
    is_in_time();
    run("quorate topic create orders; quorate backup create b");
    assert!(matches!(metrics(), [1..600, 90_000]), "{:?}", metrics());
    is_in_time();

    run("quorate backup create b --alert-after 1s; quorate backup create b
quorate dev restart all; quorate cluster health --wait");
    eventually("the backup is late", || matches!(metrics(), [2..=u64::MAX, 1]).then_some(()));
    let found = cluster.line("diagnose backup --watch 0s").fails(10, &["1 cause"]).text();
    assert!(found.contains("no backup has been complete for") && found.contains("the limit is 1s"), "{found}");
    run("quorate backup create b --alert-after 0s");
    is_in_time();

    let other = Cluster::start(1);
    shell(&other, cluster.user().home(), "quorate restore b");
    assert_eq!(other.metric("quorate_backup_age_seconds "), 0, "a restored cluster has no backup yet");
}
