//! Routes, subscriptions and schedules run with the permissions of their owner, the caller who set them up. The broker
//! stops one whose owner has lost a permission that it needs. A restore or a mirror must not restart such a one, nor
//! stop one that was running.

use super::exact::mirror;
use crate::disasters::messages;
use crate::support::{Cluster, eventually};
use crate::teams::Teams;

/// Starts a cluster in which team b has a route from a topic of team a, but has lost the right to read that topic. Team
/// a's own route still runs.
fn revoked() -> Teams {
    let teams = Teams::start(1);
    for (key, line) in [
        ("a.lead", "topic create a.salaries"),
        ("a.lead", "topic create a.archive"),
        ("a.lead", "route create a.route --from a.salaries --to a.archive"),
        ("a.lead", "access grant key:b.lead reader --on a.salaries"),
        ("b.lead", "topic create b.copy"),
        ("b.lead", "route create b.route --from a.salaries --to b.copy"),
        ("a.lead", "access revoke key:b.lead reader --on a.salaries"),
        ("a.lead", "pub a.salaries secret"),
    ] {
        teams.by(key, line).ok();
    }
    teams
}

/// Checks that team a's route forwards a new message, and that team b's route has forwarded none.
fn assert_only_a_runs(run: impl Fn(&str) -> String) {
    run("pub a.salaries new");
    eventually("team a's route runs", || run("read a.archive --exit -o raw").find("new"));
    assert_eq!(run("read b.copy --exit -o raw"), "");
}

#[test]
fn a_route_whose_owner_lost_read_access_is_restored_as_stopped_or_without_access_control_as_paused() {
    let teams = revoked();
    let closed = Cluster::start(1);
    let open = Cluster::start(1);
    let backup = teams.0.user().home().join("b").display().to_string();
    let key = teams.file("admin");
    teams.by("admin", &format!("backup create {backup} --with-access")).ok();

    let admin = |line: &str| closed.line(&format!("--key-file {key} {line}")).ok();
    let restored = admin(&format!("restore {backup} --with-access --strict"));
    assert!(
        restored.err.contains("b.route is stopped: its owner key:b.lead lacks topics.read on a.salaries"),
        "{}",
        restored.err
    );
    assert_only_a_runs(|line| admin(line).text());
    admin("access grant key:b.lead reader --on a.salaries");
    eventually("the grant resumes the route", || admin("read b.copy --exit -o raw").text().find("secret"));
    admin("access revoke key:a.lead owner --on a.*");
    assert!(admin("subscription get a.route").text().contains("key:a.lead lacks"), "the running route has its owner");

    let restored = open.line(&format!("restore {backup} --accept-exposure")).ok();
    assert!(
        restored.err.contains("b.route is paused") && restored.err.contains("the owners of a.route"),
        "{}",
        restored.err
    );
    assert_only_a_runs(|line| open.line(line).ok().text());
    open.line("subscription resume b.route").ok();
    eventually("the route is resumed", || (messages(&open, "b.copy").len() == 2).then_some(()));
}

#[test]
fn a_promoted_mirror_with_other_api_keys_stops_only_the_route_whose_owner_lost_read_access() {
    let teams = revoked();
    let copy = Cluster::start(1);
    let key = copy.user().home().join("root.key").display().to_string();
    copy.line(&format!("access key create root --role admin --on * --file {key}")).ok();
    let root = |line: &str| copy.line(&format!("--key-file {key} {line}")).ok();
    root("access mode closed");
    copy.line(&format!("context set source {} --key-file {}", teams.0.node(1).client, teams.file("admin"))).ok();
    let run = mirror(&teams.0).replace(&teams.0.node(1).client, "source");
    let _running = copy.background(&format!("--key-file {key} {run}"), "log");
    eventually("a sync", || {
        let rows = root("mirror status -o json").objects();
        (rows.len() == 3 && rows.iter().all(|row| row["synced_ms"].is_u64())).then_some(())
    });
    assert!(root("mirror promote *").err.contains("subscription b.route is paused or stopped"));
    assert_only_a_runs(|line| root(line).text());
}

#[test]
fn a_restored_pull_subscription_delivers_although_its_owner_has_fewer_rights_in_the_target() {
    let source = Teams::start(1);
    let target = Teams::start(1);
    for line in [
        "topic create a.orders",
        "topic create a.archive",
        "subscription create a.workers --topic a.orders",
        "route create a.route --from a.orders --to a.archive",
        "pub a.orders job",
    ] {
        source.by("a.lead", line).ok();
    }
    let backup = source.0.user().home().join("b").display().to_string();
    source.by("admin", &format!("backup create {backup}")).ok();
    target.by("admin", "access revoke key:a.lead").ok();
    target.by("admin", "access grant key:a.lead subscriber --on a.*").ok();

    let restored = target.by("admin", &format!("restore {backup}")).ok();
    assert!(restored.err.contains("a.route is stopped") && !restored.err.contains("a.workers is"), "{}", restored.err);
    assert_eq!(target.by("a.lead", "sub a.workers --count 1 -o raw").ok().text(), "job\n");
}

#[test]
fn a_restore_into_a_closed_cluster_reports_the_schedules_that_lose_their_owner_or_are_stopped() {
    let source = Teams::start(1);
    let target = Teams::start(1);
    for (key, team) in [("a.lead", "a"), ("b.lead", "b")] {
        source.by(key, &format!("topic create {team}.reports --partitions 1")).ok();
        source.by(key, &format!("schedule create {team}.yearly --topic {team}.reports --cron @yearly")).ok();
    }
    let backup = source.0.user().home().join("b").display().to_string();
    source.by("admin", &format!("backup create {backup}")).ok();
    // The target has no key `a.lead`. It has a key `b.lead`, but without any permission.
    for line in ["access revoke key:a.lead", "access key revoke a.lead", "access revoke key:b.lead"] {
        target.by("admin", line).ok();
    }

    let notes = target.by("admin", &format!("restore {backup} --strict")).ok().err;
    for text in ["the owners of schedule a.yearly:", "resume a.yearly b.yearly"] {
        assert!(notes.contains(text), "{notes}");
    }
    eventually("the schedule has a status", || {
        target.by("admin", "schedule get b.yearly -o json").ok().object()["published_total"].as_u64()
    });
    let warnings = target.by("admin", "schedule resume a.yearly b.yearly --catch-up").ok().err;
    assert!(warnings.contains("b.yearly can't publish") && !warnings.contains("a.yearly"), "{warnings}");
}
