//! Users' text never reaches a terminal as control characters, programs get it unchanged, and errors hide secrets.
#![allow(clippy::unwrap_used)]

use serde_json::json;

use crate::http::post;
use crate::support::{Cluster, Running, User, eventually, shell};

/// An escape sequence, a C1 control, a bidirectional override, and a forged line.
const HOSTILE: &str = "x\u{1b}]0;title\u{7}\u{9b}\u{202e}\nforged";

/// Runs a command with a pseudo-terminal as its standard output and error, and returns what it wrote.
fn on_terminal(cluster: &Cluster, line: &str) -> String {
    let script = format!("script --quiet --command 'quorate {line}' /dev/null");
    shell(cluster, cluster.user().home(), &script).replace("\r\n", "\n")
}

#[track_caller]
fn assert_escaped(line: &str, shown: &str) {
    assert!(shown.contains("0;title"), "`{line}` doesn't show the text: {shown:?}");
    assert!(!shown.contains(['\u{1b}', '\u{7}', '\u{9b}', '\u{202e}']), "`{line}`: {shown:?}");
}

#[test]
fn users_text_is_escaped_for_terminals_and_unchanged_for_programs() {
    let cluster = Cluster::start(1);
    let address = &cluster.node(1).client;
    for name in ["orders", "dead", "copy"] {
        post(address, "topics", &json!({ "name": name, "labels": { "note": HOSTILE } }));
    }
    let filter = format!("'''{HOSTILE}''' != ''");
    let create = ["subscription", "create", "work", "--topic", "orders", "--filter", &filter];
    cluster.run(&[&create[..], &["--dead-letter-topic", "dead", "--max-attempts", "1"]].concat()).ok();
    cluster.line("subscription create all --topic orders").ok();
    cluster.run(&["route", "create", "route", "--from", "orders", "--to", "copy", "--when", &filter]).ok();
    let published = cluster.run(&["pub", "orders", HOSTILE, "-k", HOSTILE, "-o", "json"]).ok().object();
    let id = published["message_ids"][0].as_str().unwrap();
    cluster.run(&["sub", "work", "--count", "1", "--nack", HOSTILE]).ok();
    eventually("there is a dead letter", || cluster.line("read dead --exit -o json").ok().objects().pop());

    for line in [
        "topic get orders",
        "subscription ls",
        "subscription get work",
        "subscription test-filter --subscription work",
        "route ls",
        "route get route",
        "route test route",
        "dlq peek dead",
        "message ls orders",
        &format!("message get {id}"),
        &format!("trace {id}"),
        "read orders --exit",
        "sub all --count 1 --no-ack",
    ] {
        for line in [line, &format!("{line} -o json")] {
            let shown = on_terminal(&cluster, line);
            assert_escaped(line, &shown);
            assert!(!shown.contains("\nforged"), "`{line}`: {shown:?}");
        }
    }
    assert_escaped("read -o raw", &on_terminal(&cluster, "read orders --exit -o raw"));
    assert_eq!(cluster.line("read orders --exit -o raw").ok().text(), format!("{HOSTILE}\n"));
    assert_eq!(cluster.line("read orders --exit -o json").ok().object()["data"], HOSTILE);
    assert_eq!(cluster.line("topic get orders -o json").ok().object()["labels"]["note"], HOSTILE);

    replies_are_escaped(&cluster);
}

/// Checks the replies and errors that `quorate request` prints.
fn replies_are_escaped(cluster: &Cluster) {
    let _repliers = [("echo", "cat"), ("fail", "cat >&2; exit 1")]
        .map(|(name, script)| Running(cluster.user().command(&["reply", name, "--exec", script]).spawn().unwrap()));
    let reply =
        eventually("a reply", || Some(cluster.run(&["request", "echo", HOSTILE])).filter(|it| it.code == Some(0)));
    assert_eq!(reply.text(), format!("{HOSTILE}\n"));
    std::fs::write(cluster.user().home().join("data"), HOSTILE).unwrap();
    assert_escaped("request", &on_terminal(cluster, "request echo < data"));
    let error = eventually("an error", || {
        Some(cluster.run(&["request", "fail", HOSTILE]).err).filter(|error| error.contains("forged"))
    });
    assert_escaped("request", &error);
    assert!(!error.contains("\nforged"), "{error:?}");
}

#[test]
fn errors_do_not_echo_a_pasted_key() {
    let secret = "0123456789abcdef".repeat(4);
    let key = format!("qk_{secret}");
    let cluster = Cluster::start(1);
    for line in ["KEY", "topic get KEY", "topic ls --timeout KEY", "topic ls --key-file KEY", "context use KEY"] {
        let failed = cluster.line(&line.replace("KEY", &key));
        assert_ne!(failed.code, Some(0), "{line}");
        assert!(!failed.err.is_empty() && !failed.err.contains(&secret[..16]), "{line}: {}", failed.err);
    }
    let help = User::new().command(&["--help"]).env("QUORATE_KEY_FILE", &key).output().unwrap();
    assert!(String::from_utf8(help.stdout).unwrap().contains("QUORATE_KEY_FILE=qk_[hidden]"));
}

#[test]
fn a_command_at_a_terminal_asks_before_it_removes_unread_messages() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    let answer =
        |answer: &str, line: &str| run(&format!("echo {answer} | script --quiet --command '{line}' /dev/null"));

    run("quorate topic create jobs; quorate subscription create workers --topic jobs; quorate pub jobs x --count 100
quorate sub workers --count 10; quorate group seek reports --topic jobs --to 50
printf '[[topic]]\\nname = \"jobs\"' > file");
    for (line, unread) in [
        ("topic delete jobs", "90 unread messages of subscription workers"),
        ("topic delete jobs", "50 unread messages of consumer group reports"),
        ("topic update jobs --retention-messages 70", "20 unread messages of subscription workers"),
        ("message purge jobs --before 55", "5 unread messages of consumer group reports"),
        ("message purge jobs --before 2999-01-01T00:00:00Z", "90 unread"),
        ("subscription delete workers", "90 unread"),
        ("subscription seek workers --to 25", "15 unread messages of subscription workers"),
        ("apply -f file --prune workers", "90 unread"),
    ] {
        let shown = answer("n", &format!("quorate {line}; true"));
        assert!(shown.contains(&format!("  {unread}")) && shown.contains("nothing was changed"), "{line}: {shown}");
    }

    run("quorate topic create later; quorate subscription create later --topic later
quorate pub later x --delay 3d");
    assert!(answer("n", "quorate topic update later --retention 1d; true").contains("up to 1 scheduled message"));

    for (typed, line, done) in [
        ("n", "quorate topic update jobs --retention 1d; true", "-> 1d"),
        ("n", "quorate message purge jobs --before 10; true", "10 messages of topic jobs deleted"),
        ("y", "quorate message purge jobs --before 20; true", "10 messages of topic jobs deleted"),
        ("n", "quorate message purge jobs --before 30 --yes; true", "10 messages of topic jobs deleted"),
        // Here the command replaces the shell, as it does under `ssh -t`.
        ("y", "exec quorate message purge jobs --before 40", "10 messages of topic jobs deleted"),
        ("n", "quorate topic delete jobs < /dev/null", "topic jobs deleted"),
    ] {
        let shown = answer(typed, line);
        assert!(shown.contains(done) && shown.contains("Continue?") == (typed == "y"), "{line}: {shown}");
    }
}

#[test]
fn partitions_that_move_keys_in_use_are_added_only_after_a_confirmation() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    let answer =
        |answer: &str, line: &str| run(&format!("echo {answer} | script -qc 'quorate {line}; true' /dev/null"));
    run("quorate topic create orders; quorate subscription create billing --topic orders; quorate pub orders a --key k
printf '[[topic]]\\nname = \"orders\"\\npartitions = 4' > file");

    cluster.line("topic update orders --partitions 2").fails(1, &["WOULD_MOVE_KEYS", "offset 0", "--yes"]);
    assert!(answer("n", "topic update orders --partitions 2").contains("nothing was changed"));
    assert!(answer("y", "topic update orders --partitions 2").contains("partitions: 1 -> 2"));
    cluster.line("topic update orders --partitions 3 --yes").ok();
    assert!(run("quorate apply -f file 2>&1 || true").contains("WOULD_MOVE_KEYS"));
    assert!(run("quorate apply -f file --yes").contains("3 -> 4"));
}

#[test]
fn jobs_are_dropped_as_a_side_effect_only_after_a_confirmation() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    let answer =
        |answer: &str, line: &str| run(&format!("echo {answer} | script -qc 'quorate {line}; true' /dev/null"));
    let backlog = |name: &str| {
        cluster.line(&format!("subscription get {name} -o json")).ok().object()["backlog_messages"].as_u64().unwrap()
    };
    run("quorate topic create jobs --queue --partitions 1; quorate subscription create workers --topic jobs
quorate pub jobs reminder --delay 3d; quorate pub jobs done waiting; quorate sub workers --count 1
quorate subscription create second --topic jobs; printf '[[topic]]\\nname = \"jobs\"\\nqueue = true' > file");
    assert_eq!(backlog("second"), 2, "a new subscription gets the unhandled jobs");

    cluster.line("subscription seek second --to 2999-01-01T00:00:00Z").ok();
    assert_eq!(backlog("second"), 2);
    cluster.line("subscription delete second").fails(1, &["WOULD_DROP_MESSAGES", "backlog of 2", "--yes"]);
    assert!(run("quorate apply -f file --prune second 2>&1 || true").contains("WOULD_DROP_MESSAGES"));
    assert!(answer("y", "subscription delete second").contains("subscription second deleted"));

    // The jobs of a queue's only subscription stay for the next one.
    assert!(!answer("n", "subscription delete workers").contains("Continue?"));
    assert!(answer("n", "topic delete jobs").contains("2 messages that no subscription takes"));
    cluster.line("subscription create again --topic jobs").ok();
    assert_eq!(backlog("again"), 2);
    cluster.line("subscription seek again --to 2999-01-01T00:00:00Z --yes").ok();
    assert_eq!(backlog("again"), 0);
}
