//! `quorate request` and `quorate reply`, and the same from a program.

#![allow(clippy::unwrap_used)]

use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::time::Duration;

use crate::support::{Cluster, Running, eventually, finish};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use quorate_client::{Client, Reason, Reply, Request};

#[test]
fn reply_runs_a_command_for_each_request_until_it_is_interrupted() {
    let cluster = Cluster::start(1);
    cluster.run(&["request", "up", "hello"]).fails(1, &["no program answers", "quorate reply"]);
    // The script answers in upper case. It fails for the text "no", and sleeps for "slow".
    let script = "read -r text; test \"$text\" != no || { echo 'I will not' >&2; exit 3; }; \
        test \"$text\" != slow || { touch \"$HOME/begun$ATTRIBUTE_RUN\"; sleep 2; }; echo \"$text$ATTRIBUTE_END_MARK\" | tr a-z A-Z";
    let mut replying = cluster.user().command(&["reply", "up", "--exec", script]);
    let replying = replying.process_group(0).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_raw(i32::try_from(replying.id()).unwrap());
    let answer = eventually("somebody answers", || {
        let result = cluster.run(&["request", "up", "hello", "-H", "end-mark=!"]);
        result.code.eq(&Some(0)).then(|| result.text())
    });
    assert_eq!(answer.trim(), "HELLO!");
    let piped = cluster.user().run_with_input(&["request", "up", "-o", "json"], b"tea\n").ok().object();
    assert_eq!(piped["data"], "TEA\n");
    cluster.run(&["request", "up", "no"]).fails(1, &["I will not"]);
    cluster.run(&["request", "up", "slow", "--timeout", "300ms"]).fails(1, &["in time"]);

    // Requests in flight are still answered after Ctrl-C, which a terminal sends to the whole process group.
    std::thread::scope(|scope| {
        let slow = scope.spawn(|| cluster.run(&["request", "up", "slow", "-H", "run=2"]).ok().text());
        eventually("it has begun", || cluster.user().home().join("begun2").exists().then_some(()));
        killpg(pid, Signal::SIGINT).unwrap();
        assert_eq!(slow.join().unwrap().trim(), "SLOW");
    });
    finish(replying, &["reply"]).ok();
    cluster.run(&["request", "up", "hello"]).fails(1, &["no program answers"]);
}

#[test]
fn a_reply_command_and_its_children_are_limited_in_output_and_time() {
    let cluster = Cluster::start(1);
    let _replying = Running(cluster.user().command(&["reply", "sh", "--exec", "sh"]).spawn().unwrap());
    let reply = eventually("somebody answers", || {
        let result = cluster.run(&["request", "sh", r"printf '\377\000'", "-o", "raw"]);
        (result.code == Some(0)).then_some(result.out)
    });
    assert_eq!(reply, [0xff, 0]);
    let endless = r#"flock "$HOME/held" sh -c 'yes; sleep 600'"#;
    cluster.run(&["request", "sh", endless]).fails(1, &["too long", "1048576"]);
    cluster.run(&["request", "sh", r#"flock "$HOME/held" sleep 600"#, "--timeout", "1s"]).fails(1, &[]);
    cluster.run(&["request", "sh", r#"flock "$HOME/held" true"#]).ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replier_reconnects_when_its_node_dies() {
    let cluster = Cluster::start(3);
    let client = Client::builder().servers(cluster.servers()).build().unwrap();
    let replier = client.replier("double").concurrency(2);
    let running = replier.clone();
    let running = tokio::spawn(async move {
        let double = |request: Request| async move {
            let number: u64 = std::str::from_utf8(&request.data)?.parse()?;
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(
                Reply::new((2 * number).to_string()).attribute("by", "me"),
            )
        };
        running.run(double).await
    });
    let ask = async |number: &'static str| client.request("double", number).timeout(Duration::from_secs(5)).await;
    let begun = std::time::Instant::now();
    while ask("1").await.is_err_and(|error| error.is(Reason::NoReplier)) {
        assert!(begun.elapsed() < Duration::from_secs(60), "the replier never registered");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let reply = ask("21").await.unwrap();
    assert_eq!((&reply.data[..], reply.attributes["by"].as_str()), (&b"42"[..], "me"));
    let failed = ask("x").await.unwrap_err();
    assert!(failed.is(Reason::RequestFailed) && failed.message().contains("invalid digit"), "{failed}");

    // The replier reconnects, whichever node it was connected to.
    for node in [1, 2] {
        cluster.run(&["dev", "kill", &node.to_string()]).ok();
        let begun = std::time::Instant::now();
        while let Err(error) = ask("4").await {
            assert!(begun.elapsed() < Duration::from_secs(30), "{error}");
        }
        cluster.run(&["dev", "restart", &node.to_string()]).ok();
        cluster.wait_healthy();
    }
    replier.close();
    running.await.unwrap().unwrap();
    assert!(ask("1").await.unwrap_err().is(Reason::NoReplier));
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_are_gathered_from_the_repliers_of_all_nodes() {
    let cluster = Cluster::start(3);
    cluster.run(&["request", "quote", "tea", "--all"]).fails(1, &["no program answers"]);

    for (name, node) in [("a", 1), ("b", 1), ("c", 2), ("d", 3)] {
        let replier = Client::connect(&cluster.node(node).client).unwrap().replier("quote");
        let quote = move |request: Request| async move {
            match (&request.data[..], name) {
                (b"rare", "a") => Err("sold out"),
                (b"rare", "d") => std::future::pending().await,
                (b"large", _) => Ok(name.repeat(1_000_000)),
                (b"too large", _) => Ok(name.repeat(2_000_000)),
                _ => Ok(name.to_owned()),
            }
        };
        let running = replier.clone();
        tokio::spawn(async move { running.run(quote).await });
        replier.ready().await;
    }

    let all = cluster.run(&["request", "quote", "tea", "--all"]).ok().text();
    let mut all: Vec<&str> = all.lines().collect();
    all.sort();
    assert_eq!(all, ["a", "b", "c", "d"]);

    let client = cluster.client();
    for (data, wanted, seconds, expected) in [
        ("too large", None, 30, (0, 4, 0)),
        ("tea", Some(2), 30, (2, 0, 2)),
        ("rare", None, 3, (2, 1, 1)),
        ("large", None, 30, (3, 1, 0)),
    ] {
        let got = client.request("quote", data).timeout(Duration::from_secs(seconds)).gather(wanted).await.unwrap();
        assert_eq!((got.replies.len(), got.errors.len(), got.unanswered), expected, "{data}: {:?}", got.errors);
    }

    cluster.run(&["request", "quote", "tea", "--replies", "5"]).fails(1, &["4 of 5 replies"]);
    let measured =
        cluster.run(&["bench", "request", "--duration", "300ms", "--warm-up", "0s", "-o", "json"]).ok().object();
    assert!(measured["replies"].as_u64().unwrap() > 0 && measured["latency_ms"]["p50"].is_number(), "{measured}");
}
