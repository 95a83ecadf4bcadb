//! Schedules and push subscriptions act on the outside world. These tests check that they don't act twice: in a planned
//! switch to a mirror, and when a copy starts while its original still runs.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::disasters::wait_for_sync;
use crate::support::{Cluster, Running, at_least, eventually, shell};

/// A push endpoint that remembers the planned time of each post.
struct Webhook {
    url: String,
    times: Arc<Mutex<Vec<i64>>>,
    _runtime: Runtime,
}

impl Webhook {
    fn start() -> Self {
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());

        let times = Arc::new(Mutex::new(Vec::new()));
        let received = Arc::clone(&times);
        let app = axum::Router::new().fallback(|body: String| async move {
            let post: Value = serde_json::from_str(&body).unwrap();
            received.lock().push(planned_second(&post["message"]));
        });
        runtime.spawn(async { axum::serve(listener, app).await });
        Self { url, times, _runtime: runtime }
    }

    fn times(&self) -> Vec<i64> {
        self.times.lock().clone()
    }
}

fn planned_second(message: &Value) -> i64 {
    message["attributes"]["quorate.planned_time"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap().as_second()
}

fn planned(cluster: &Cluster, topic: &str) -> Vec<i64> {
    let messages = cluster.line(&format!("read {topic} --from earliest --exit -o json")).ok().objects();
    messages.iter().map(planned_second).collect()
}

/// A cluster whose schedule `billing` feeds the push subscription `hook` and the route `forward`, once a second.
fn source(webhook: &Webhook) -> Cluster {
    let cluster = Cluster::start(1);
    for line in [
        "topic create ticks --partitions 1",
        "topic create routed --partitions 1",
        &format!("subscription create hook --topic ticks --push {}", webhook.url),
        "route create forward --from ticks --to routed",
        "schedule create billing --topic ticks --every 1s --missed all",
    ] {
        cluster.line(line).ok();
    }
    at_least("posts", 1, || webhook.times());
    cluster
}

fn start_mirror(source: &Cluster, copy: &Cluster) -> Running {
    copy.background(&format!("mirror run --sync-every 1s --from {}", source.servers().join(",")), "mirror.log")
}

/// Waits until `read` returns all of these seconds, and checks that it returns each of them once.
#[track_caller]
fn assert_each_once(expected: &[i64], read: impl Fn() -> Vec<i64>) {
    let has_all = |times: &Vec<i64>| expected.iter().all(|second| times.contains(second));
    let mut times = eventually("all occurrences arrive", || Some(read()).filter(has_all));
    times.retain(|second| expected.contains(second));
    times.sort_unstable();
    assert_eq!(times, expected);
}

/// Follows the steps of docs/operating/mirrors.md.
#[test]
fn a_planned_switch_to_a_mirror_neither_repeats_nor_loses_an_occurrence_of_a_schedule() {
    let webhook = Webhook::start();
    let old = source(&webhook);
    let new = Cluster::start(1);
    let mirror = start_mirror(&old, &new);

    for name in ["hook", "forward"] {
        old.line(&format!("subscription pause {name}")).ok();
        let status = || old.line(&format!("subscription get {name} -o json")).ok().object();
        eventually("nothing is in flight", || (status()["in_flight_messages"] == 0).then_some(()));
    }
    wait_for_sync(&new, "ticks");
    wait_for_sync(&new, "routed");

    let notes = new.line("mirror promote ticks --skip-offsets 0").ok().err;
    assert!(notes.contains("schedule billing now runs here") && notes.contains("schedule pause billing"), "{notes}");
    assert!(notes.contains("subscription hook is paused") && notes.contains("forward is paused"), "{notes}");
    drop(mirror);

    // The operator is slow to pause the old schedule, so both clusters publish the same occurrence.
    let promoted_count = planned(&old, "ticks").len();
    at_least("occurrences at the source", promoted_count + 1, || planned(&old, "ticks"));
    old.line("schedule pause billing").ok();
    new.line("subscription resume hook").ok();
    new.line("subscription resume forward").ok();

    let at_source = planned(&old, "ticks");
    let expected = Vec::from_iter(at_source[0]..=at_source[at_source.len() - 1] + 1);
    assert_each_once(&expected, || planned(&new, "ticks"));
    assert_each_once(&expected, || planned(&new, "routed"));
    assert_each_once(&expected, || webhook.times());
}

#[test]
fn a_restore_and_a_paused_promotion_repeat_no_work_of_their_running_original() {
    let webhook = Webhook::start();
    let original = source(&webhook);
    let promoted = Cluster::start(1);
    let restored = Cluster::start(1);
    let backup = original.user().home().join("backup").display().to_string();
    original.line(&format!("backup create {backup}")).ok();
    let _mirror = start_mirror(&original, &promoted);
    wait_for_sync(&promoted, "ticks");
    wait_for_sync(&promoted, "routed");

    let restore = format!("restore {backup} --strict");
    for (copy, command) in [(&promoted, "mirror promote * --paused"), (&restored, restore.as_str())] {
        let notes = copy.line(command).ok().err;
        assert!(notes.contains("schedule resume billing") && notes.contains("subscription resume hook"), "{notes}");
        assert!(!notes.contains("now runs here") && !notes.contains("forward"), "{notes}");
        assert_eq!(copy.line("schedule get billing -o json").ok().object()["state"], "paused");
        assert_eq!(copy.line("subscription get hook -o json").ok().object()["paused"], true);
    }
    let copied = [&promoted, &restored].map(|copy| planned(copy, "ticks"));
    let count = planned(&original, "ticks").len();
    let expected = at_least("occurrences", count + 2, || planned(&original, "ticks"));
    assert_each_once(&expected, || webhook.times());
    assert_eq!([&promoted, &restored].map(|copy| planned(copy, "ticks")), copied);
}

#[test]
fn the_command_that_a_restore_prints_resumes_exactly_the_running_senders_with_their_missed_occurrences() {
    let webhook = Webhook::start();
    let original = source(&webhook);
    let restored = Cluster::start(1);
    let run = |commands: &str| shell(&original, original.user().home(), commands);
    run(&format!("quorate subscription create idle --topic ticks --paused --push {}", webhook.url));
    run("quorate schedule create off --topic routed --every 1s --paused");
    run("quorate schedule create yearly --topic routed --cron @yearly; quorate backup create backup");
    let count = planned(&original, "ticks").len();
    let missed = at_least("occurrences after the backup", count + 2, || planned(&original, "ticks"));
    run("quorate schedule pause billing; quorate subscription pause hook");

    // The user's context names the original, so the command must name the copy. It still accepts `--paused`.
    let restore = |options: &str| {
        let notes = run(&format!("quorate restore backup {options} --server {} 2>&1 || true", restored.servers()[0]));
        notes.lines().find(|line| line.starts_with("  quorate ")).map(str::to_owned)
    };
    let resume = restore("--paused").unwrap();
    // An interrupted restore may have printed nothing, so its repetition prints the command too.
    let words = |command: &str| BTreeSet::from_iter(command.split(' ').map(str::to_owned));
    assert_eq!(words(&restore("").unwrap()), words(&resume));
    run(&resume);
    assert_eq!(restore(""), None);

    assert_each_once(&missed, || planned(&restored, "ticks"));
    let state = |name| restored.line(&format!("schedule get {name} -o json")).ok().object()["state"] == "paused";
    assert_eq!(["billing", "yearly", "off"].map(state), [false, false, true]);
    let paused = |name| restored.line(&format!("subscription get {name} -o json")).ok().object()["paused"] == true;
    assert_eq!(["hook", "idle"].map(paused), [false, true]);
}
