//! Schedules on the command line, in `apply` and over HTTP: in a closed cluster, through a failover, and in copies.

#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use crate::disasters::wait_for_sync;
use crate::http::curl;
use crate::support::{Cluster, at_least, data, eventually};
use crate::teams::Teams;

/// A backup of 0.5.0: the topic `reports`, and the schedules `often` (`*/90 * 1 1 *`) and `daily` (`0 9 */1 * MON`).
pub(crate) const AMBIGUOUS_SCHEDULES: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup-of-ambiguous-schedules");

/// The planned times of the messages that a schedule has published to a topic, in Unix seconds.
fn planned(cluster: &Cluster, topic: &str) -> Vec<i64> {
    let messages = cluster.line(&format!("read {topic} --from earliest --exit -o json")).ok().objects();
    let time = |it: &Value| it["attributes"]["quorate.planned_time"].as_str().unwrap().parse::<jiff::Timestamp>();
    messages.iter().map(|it| time(it).unwrap().as_second()).collect()
}

/// Waits for two further occurrences of a schedule that runs every second, and checks that each is there once.
#[track_caller]
fn assert_continues(cluster: &Cluster) {
    let before = planned(cluster, "ticks").len();
    let times = at_least("occurrences", before + 2, || planned(cluster, "ticks"));
    assert!(times.windows(2).all(|pair| pair[1] == pair[0] + 1), "{times:?}");
}

fn ticking(nodes: usize) -> Cluster {
    let cluster = Cluster::start(nodes);
    cluster.line("topic create ticks --partitions 1").ok();
    cluster.line("schedule create tick --topic ticks --every 1s --missed all --data tock -H from=test").ok();
    assert_continues(&cluster);
    cluster
}

#[test]
fn a_schedule_publishes_each_occurrence_once_while_its_leaders_are_killed() {
    let cluster = ticking(3);
    for _ in 0..2 {
        let leader = cluster.leader("ticks", 0);
        cluster.line(&format!("dev kill {leader}")).ok();
        assert_continues(&cluster);
        cluster.line(&format!("dev restart {leader}")).ok();
        cluster.wait_healthy();
    }
    assert_eq!(cluster.line("schedule pause tick -o json").ok().object()["next_times"], json!([]));
    let id = cluster.line("schedule run tick").ok().text();
    let manual = cluster.line(&format!("message get {} -o json", id.trim())).ok().object();
    assert_eq!(json!([manual["attributes"]["quorate.manual"], manual["attributes"]["from"]]), json!(["true", "test"]));
    assert_eq!(cluster.line("schedule resume tick -o json").ok().object()["next_times"].as_array().unwrap().len(), 5);
    assert!(cluster.line("topic delete ticks --yes").ok().text().contains("schedule tick deleted"));
    cluster.line("schedule get tick").fails(1, &["there is no schedule tick"]);
}

#[test]
fn wrong_input_for_a_schedule_names_its_field_and_creates_nothing() {
    let cluster = Cluster::start(1);
    cluster.line("topic create jobs --max-message-bytes 1KiB").ok();
    cluster.line("topic create prices --compact").ok();
    let create = |options: &[&str]| cluster.run(&[&["schedule", "create", "s", "--topic", "jobs"], options].concat());
    for (options, expected) in [
        (&["--cron", "61 * * * *"][..], "minute"),
        (&["--cron", "0 0 0 * * *"], "five fields"),
        (&["--cron", "0 0 30 2 *"], "leap year"),
        (&["--cron", "@daily", "--time-zone", "Mars/Olympus"], "time_zone"),
        (&["--every", "1500ms"], "interval"),
        (&["--every", "2y"], "interval"),
        (&["--every", "1h", "--missed", "all", "--missed-limit", "101"], "missed_limit"),
        (&["--every", "1h", "--data", &"x".repeat(2_000)], "MESSAGE_TOO_LARGE"),
        (&["--every", "1h", "-H", "quorate.planned_time=now"], "quorate.planned_time"),
    ] {
        create(options).fails(1, &[expected]);
    }
    create(&[]).fails(2, &["needs `cron`"]);
    cluster.line("schedule create s --topic missing --every 1h").fails(1, &["TOPIC_NOT_FOUND"]);
    cluster.line("schedule create s --topic prices --every 1h").fails(1, &["key"]);
    let next = create(&["--cron", "30 2 * * *", "--dry-run", "-o", "json"]).ok().object();
    assert!(next["next_times"][4].as_str().unwrap().contains("T02:30:00"), "{next}");
    assert_eq!(cluster.line("schedule ls -o json").ok().text(), "");

    create(&["--every", "1h", "--data", "\u{1b}[2J"]).ok();
    create(&["--every", "2h"]).fails(1, &["exists with another definition"]);
    assert!(!cluster.line("schedule get s").ok().text().contains('\u{1b}'));
}

#[test]
fn apply_and_http_manage_the_same_schedules() {
    let cluster = Cluster::start(1);
    let apply = |settings: &str| {
        let file = format!("[[topic]]\nname = 'jobs'\n[[schedule]]\nname = 'nightly'\ntopic = 'jobs'\n{settings}");
        cluster.user().run_with_input(&["apply", "-f", "-"], file.as_bytes())
    };
    let http = |path: &str, options: &[&str]| curl(&cluster.node(1).client, &format!("schedules{path}"), options);
    apply("cron = '0 25 * * *'").fails(1, &["nightly", "cron"]);
    assert_eq!(cluster.line("topic ls -o json").ok().text(), "");
    apply("cron = '@daily'\ntime_zone = 'Asia/Tokyo'\ndata = 'sales'").ok();
    assert!(http("/nightly", &[])["schedule"]["next_times"][0].as_str().unwrap().contains("T15:00:00"));
    assert_eq!(http("/nightly:pause", &["-d", "{}"])["schedule"]["paused"], true);
    apply("every = '6h'").ok();
    let changed = cluster.line("schedule get nightly -o json").ok().object();
    assert_eq!(
        json!([changed["state"], changed["every_seconds"], changed["data"]]),
        json!(["paused", 21_600, "sales"])
    );
    apply("key = 'other'").fails(1, &["key"]);
    let longer = b"[[schedule]]\nname = 'nightly'\ntopic = 'jobs'\nevery = '30d'";
    let step = cluster.user().run_with_input(&["apply", "-f", "-", "-o", "json"], longer).ok().object();
    assert_eq!(step["changes"], json!([{ "setting": "timing", "from": "every 6h", "to": "every 30d" }]));

    http("", &["-d", r#"{"schedule":{"name":"web","topic":"jobs","interval":"60s"}}"#]);
    assert_eq!(http("?page_size=1&topic=jobs", &[])["schedules"][0]["name"], "nightly");
    assert_eq!(http("/nightly", &["-X", "DELETE"]), json!({}));
    assert_eq!(cluster.line("schedule ls -o json").ok().object()["name"], "web");
}

#[test]
fn apply_prints_the_schedules_that_it_changed_together_with_a_failed_one() {
    // A schedule's data is checked against the schema only when the schedule is stored.
    let file = br#"
        schema = [{ name = "number", type = "json", definition = '{"type": "number"}' }]
        topic = [{ name = "jobs", schema = "number" }]
        schedule = [
            { name = "a", topic = "jobs", every = "1h", data = "text" },
            { name = "b", topic = "jobs", every = "1h", data = "1" },
        ]
    "#;
    let cluster = Cluster::start(1);

    let applied = cluster.user().run_with_input(&["apply", "-f", "-"], file);
    assert!(applied.text().ends_with("created schedule b\n"), "{}", applied.text());
    applied.fails(1, &["schedule a"]);
    cluster.user().run_with_input(&["apply", "-f", "-", "--parallel"], file).fails(1, &["schedule a"]);
    assert_eq!(cluster.line("schedule ls -o json").ok().object()["name"], "b");
}

#[test]
fn a_schedule_publishes_as_its_owner_and_stops_when_that_owners_grant_is_revoked() {
    let teams = Teams::start(1);
    teams.by("b.lead", "topic create b.inbox --partitions 1").ok();
    let create = "--topic b.inbox --every 1s --missed all --data hello";
    let grant = "key:a.lead publisher --on b.inbox";
    teams.by("a.lead", &format!("schedule create a.tick {create}")).fails(1, &["topics.publish"]);
    teams.by("b.lead", &format!("access grant {grant}")).ok();
    teams.by("a.lead", &format!("schedule create b.tick {create}")).fails(1, &["PERMISSION_DENIED"]);
    teams.by("admin", "access quota set a.* --subscriptions 1").ok();
    teams.by("a.lead", &format!("schedule create a.tick {create}")).ok();
    teams.by("a.lead", &format!("schedule create a.second {create}")).fails(1, &["quota"]);
    teams.wait_for("b.inbox", "hello");
    let read = || teams.by("b.lead", "read b.inbox --from earliest --exit -o json").ok().objects();
    assert!(read()[0].to_string().contains("key:a.lead"));

    teams.by("b.lead", &format!("access revoke {grant}")).ok();
    let finding = || Some(teams.by("admin", "diagnose").text()).filter(|it| it.contains("schedule a.tick"));
    assert!(eventually("the schedule is a finding", finding).contains("topics.publish"));
    let stopped = teams.by("a.lead", "schedule get a.tick -o json").ok().object();
    assert_eq!(json!([stopped["state"], stopped["published_total"]]), json!(["failing", read().len()]));
    assert_eq!(stopped["next_times"], json!([]));
    teams.by("a.lead", "schedule run a.tick").fails(1, &["topics.publish"]);
    teams.by("b.lead", "schedule update a.tick --data mine").fails(1, &["PERMISSION_DENIED"]);

    let count = read().len();
    assert_eq!(teams.by("admin", "schedule update a.tick -o json").ok().object()["owner"], "key:admin");
    at_least("occurrences", count + 1, read);
    teams.by("b.lead", "schedule delete a.tick").ok();
}

#[test]
fn ownerless_schedules_and_subscriptions_are_reported_and_a_take_over_changes_only_the_owner() {
    let cluster = Cluster::start(1);
    for line in [
        "topic create bills --partitions 1",
        "subscription create billing --topic bills",
        "schedule create billing --topic bills --every 14d --start 2900-03-01T09:00:00Z --paused --key k --data due \
         -H from=test --priority 3 --missed all --missed-limit 7",
    ] {
        cluster.line(line).ok();
    }
    let get = || cluster.line("schedule get billing -o json").ok().object();
    let mut expected = eventually("it has a status", || Some(get()).filter(|it| it["published_total"].is_u64()));
    let teams = Teams::close(cluster);
    let remedies = ["`quorate schedule update billing`", "`quorate subscription adopt billing`"];
    let named_by = |command: &str| {
        let notes = teams.by("admin", command).ok().err;
        remedies.map(|remedy| notes.contains(remedy))
    };
    assert_eq!(named_by("access mode closed"), [true, true]);
    assert_eq!(named_by("diagnose backlog --watch 1s"), [true, true]);

    expected["owner"] = json!("key:admin");
    assert_eq!(teams.by("admin", "schedule update billing -o json").ok().object(), expected);
    assert_eq!(named_by("access mode closed"), [false, true]);
}

#[test]
fn a_restored_and_a_promoted_schedule_continue_without_a_gap_or_a_repetition() {
    let source = ticking(1);
    let mirror = Cluster::start(1);
    let restored = Cluster::start(1);
    let backup = source.user().home().join("backup").display().to_string();
    source.line(&format!("backup create {backup}")).ok();
    mirror.line(&format!("context set source {}", source.servers().join(","))).ok();
    let running = mirror.background("mirror run --from source --sync-every 1s", "mirror.log");
    wait_for_sync(&mirror, "ticks");
    assert_continues(&mirror);
    drop(running);

    let standby = mirror.line("schedule get tick -o json").ok().object();
    assert_continues(&source);
    let copied = planned(&mirror, "ticks");
    assert_continues(&source);
    assert_eq!((standby["state"].as_str(), planned(&mirror, "ticks")), (Some("standby"), copied));
    mirror.line("mirror promote *").ok();
    assert_continues(&mirror);
    restored.line(&format!("restore {backup}")).ok();
    restored.line("schedule resume tick --catch-up").ok();
    assert_continues(&restored);
}

#[test]
fn a_schedules_interval_counts_from_its_start_time_until_that_is_removed() {
    let cluster = Cluster::start(1);
    cluster.line("topic create bills").ok();
    let first_two = |line: &str| {
        let schedule = cluster.line(&format!("schedule {line} -o json")).ok().object();
        [0_usize, 1].map(|nth| schedule["next_times"][nth].as_str().unwrap()[..16].to_owned())
    };
    let create = "create billing --topic bills --every 14d --start 2900-03-01T09:00:00Z";
    assert_eq!(first_two(create), ["2900-03-01T09:00", "2900-03-15T09:00"]);
    assert_eq!(first_two("update billing --every 7d"), ["2900-03-01T09:00", "2900-03-08T09:00"]);
    assert!(first_two("update billing --start 2020-01-06T07:30:00Z")[0].ends_with("T07:30"));
    assert!(first_two("update billing --start=")[0].ends_with("T00:00"));

    cluster.line("schedule update billing --start 3000-01-01T00:00:00Z").fails(1, &["start_time", "2999"]);
    cluster.line("schedule update billing --cron @daily").ok();
    cluster.line("schedule update billing --start 2900-03-01T09:00:00Z").fails(2, &["needs `every`"]);
}

#[test]
fn an_ambiguous_timing_is_refused_unless_the_schedule_has_it_already() {
    let cluster = Cluster::start(1);
    cluster.run(&["restore", AMBIGUOUS_SCHEDULES]).ok();
    cluster.line("schedule create monthly --topic reports --every 1month --dry-run").fails(1, &["`0 0 1 * *`"]);
    let update = |name: &str, cron: &str| cluster.run(&["schedule", "update", name, "--cron", cron]);
    update("often", "0 9 */1 * MON").fails(1, &["ambiguous", "`0 9 * * MON`"]);
    update("daily", "*/90 * * * *").fails(1, &["ambiguous", "`90m`"]);
    assert!(update("daily", "0 9 */1 * MON").ok().err.contains("warning: schedule daily"));
    for change in ["update daily --data sales", "update daily", "resume daily", "pause daily", "resume daily"] {
        cluster.line(&format!("schedule {change}")).ok();
    }

    let apply = |name: &str| {
        let file = format!(
            "[[schedule]]\nname = '{name}'\ntopic = 'reports'\ncron = '0 9 */1 * MON'\ntime_zone = ''\n\
             [[schedule]]\nname = 'b'\ntopic = 'reports'\nevery = '14d'\nstart = '2020-01-06T07:30:00.5Z'"
        );
        cluster.user().run_with_input(&["apply", "-f", "-"], file.as_bytes())
    };
    apply("new").fails(1, &["`0 9 * * MON`"]);
    apply("daily").ok();
    assert_eq!(apply("daily").ok().text().trim(), "nothing to change");

    let mirror = Cluster::start(1);
    let running = mirror.background(&format!("mirror run --sync-every 1s --from {}", cluster.servers()[0]), "log");
    wait_for_sync(&mirror, "reports");
    drop(running);
    mirror.line("mirror promote reports").ok();
    for copy in [&cluster, &mirror] {
        let times = copy.line("schedule get daily -o json").ok().object()["next_times"].take();
        let second = |nth: usize| times[nth].as_str().unwrap().parse::<jiff::Timestamp>().unwrap().as_second();
        assert_eq!(second(1) - second(0), 86_400);
    }
}

#[test]
fn a_scheduled_task_without_data_is_published_with_the_data_null() {
    let cluster = Cluster::start(1);
    cluster.line("topic create shop.tasks").ok();
    let message = json!({ "attributes": { "task": "report" } });
    let schedule = json!({ "name": "report", "topic": "shop.tasks", "interval": "1s", "message": message });
    curl(&cluster.node(1).client, "schedules", &["-d", &json!({ "schedule": schedule }).to_string()]);
    cluster.line("schedule run report").ok();

    let read = || cluster.line("read shop.tasks --from earliest --exit -o json").ok().objects();
    assert!(at_least("tasks", 2, read).iter().all(|task| data(task) == b"null"));
}

#[test]
fn a_pause_keeps_the_runs_that_a_full_queue_refused_and_restore_and_mirror_keep_the_status() {
    let source = Cluster::start(1);
    let mirror = Cluster::start(1);
    let restored = Cluster::start(1);
    source.line("topic create ticks --partitions 1 --queue --retention-messages 1").ok();
    source.line("subscription create workers --topic ticks").ok();
    source.line("schedule create tick --topic ticks --every 1s --start 2020-01-06T07:30:00Z --missed all").ok();
    let get = |cluster: &Cluster| cluster.line("schedule get tick -o json").ok().object();
    eventually("the queue refuses an occurrence", || (get(&source)["state"] == "failing").then_some(()));

    source.line("schedule pause tick").ok();
    let stored = planned(&source, "ticks");
    source.line("topic update ticks --retention-messages forever").ok();
    source.line("schedule resume tick").ok();
    let all = at_least("occurrences", stored.len() + 1, || planned(&source, "ticks"));
    assert_eq!(all[stored.len()], stored[stored.len() - 1] + 1, "the refused occurrence is dropped");
    source.line("schedule pause tick").ok();

    let backup = source.user().home().join("backup").display().to_string();
    source.line(&format!("backup create {backup}")).ok();
    restored.line(&format!("restore {backup}")).ok();
    mirror.line(&format!("context set source {}", source.servers().join(","))).ok();
    let _running = mirror.background("mirror run --from source --sync-every 1s", "mirror.log");
    wait_for_sync(&mirror, "ticks");
    for copy in [&restored, &mirror] {
        let copied = eventually("the copy has a status", || Some(get(copy)).filter(|it| it["dropped_total"].is_u64()));
        assert!(copied["published_total"].as_u64() >= Some(all.len() as u64) && copied["dropped_total"] == 0);
        assert_eq!(copied["start_time"], "2020-01-06T07:30:00.000Z");
    }
}
