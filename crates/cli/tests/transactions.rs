//! `quorate transaction`, and a program that publishes results once while workers and leaders are killed.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use crate::support::{Cluster, eventually, reaches, shell};
use futures::stream::{FuturesUnordered, StreamExt as _};
use quorate_client::{Client, Executed, Message, Reason, SubscriptionSpec, TopicSpec};

fn numbers(cluster: &Cluster, topic: &str) -> Vec<u64> {
    let read = cluster.run(&["read", topic, "--exit", "-o", "raw"]).ok().text();
    let mut numbers: Vec<u64> = read.lines().map(|line| line.parse().unwrap()).collect();
    numbers.sort_unstable();
    numbers
}

#[test]
fn transaction_commit_publishes_its_input_to_all_topics_or_to_none() {
    let cluster = Cluster::start(3);
    for topic in ["a", "b"] {
        cluster.run(&["topic", "create", topic, "--partitions", "3"]).ok();
    }
    let commit = |flags: &[&str], input: &str| {
        let arguments = [&["transaction", "commit"], flags].concat();
        cluster.user().run_with_input(&arguments, input.as_bytes())
    };
    let wrong = "{\"topic\":\"a\",\"data\":\"1\"}\n{\"topic\":\"nowhere\",\"data\":\"1\"}\n";
    commit(&[], wrong).fails(1, &["TOPIC_NOT_FOUND"]);
    commit(&[], "{\"data\":\"1\"}").fails(1, &["line 1", "\"topic\""]);
    assert_eq!(numbers(&cluster, "a"), [0; 0], "nothing of it was published");
    let result = commit(&["-o", "json"], &wrong.replace("nowhere", "b")).ok().object();
    assert_eq!(
        (&result["transactions"], &result["pending"], result["message_ids"].as_array().unwrap().len()),
        (&1.into(), &0.into(), 2)
    );

    // Commit while a leader is killed.
    let lines = (2..=3_000).fold(String::new(), |mut lines, number| {
        writeln!(lines, "{number}").unwrap();
        lines
    });
    std::thread::scope(|scope| {
        let committing = scope.spawn(|| commit(&["--to", "a", "--to", "b"], &lines).ok());
        std::thread::sleep(Duration::from_millis(300));
        cluster.run(&["dev", "kill", "leader"]).ok();
        assert!(committing.join().unwrap().text().contains("committed 2999 transactions with 5998 messages"));
    });
    let expected: Vec<u64> = (1..=3_000).collect();
    for topic in ["a", "b"] {
        assert!(numbers(&cluster, topic) == expected, "each number once in {topic}");
    }
}

#[test]
fn a_topic_without_a_leader_delays_its_own_messages_only() {
    let cluster = Cluster::start(3);
    for topic in ["home", "other"] {
        cluster.run(&["topic", "create", topic, "--partitions", "1"]).ok();
    }
    cluster.run(&["topic", "create", "lost", "--partitions", "1", "--replication-factor", "1"]).ok();
    let lost = cluster.run(&["topic", "get", "lost", "-o", "json"]).ok().object();
    let node = lost["partition_status"][0]["leader_node_id"].to_string();
    cluster.run(&["dev", "kill", &node]).ok();
    let commit = |to: &str, count: usize| {
        let lines = "x\n".repeat(count);
        let arguments = ["transaction", "commit", "--to", "home", "--to", to, "--timeout", "3s", "--in-flight", "100"];
        cluster.user().run_with_input(&[&arguments[..], &["-o", "json"]].concat(), lines.as_bytes()).ok().object()
    };
    assert_eq!(commit("lost", 400)["pending"], 400);
    let begun = Instant::now();
    assert_eq!(commit("other", 100)["pending"], 0, "they don't wait for the others");
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
    // Pending messages are listed, and the topic with the transaction's primary partition can't be deleted.
    eventually("only the messages for the lost topic wait", || {
        let listed = cluster.run(&["transaction", "ls", "--topic", "home", "-o", "json"]).ok().objects();
        let [only] = &listed[..] else { return None };
        (only["messages"] == 400 && only["waits_for"] == "a leader of lost/0").then_some(())
    });
    cluster.run(&["transaction", "ls"]).fails(10, &["no leader answered for 1 partition"]);
    cluster.run(&["topic", "delete", "home"]).fails(1, &["TOPIC_IN_USE", "lost/0"]);
    assert_eq!(cluster.metric("quorate_outgoing_messages"), 400);
    eventually("their age shows", || (cluster.metric("quorate_outgoing_oldest_seconds") > 0).then_some(()));
    cluster.run(&["dev", "restart", &node]).ok();
    reaches("messages that follow", 400, || numbers_of(&cluster, "lost"));
    assert_eq!(numbers_of(&cluster, "lost"), 400);
}

#[test]
fn a_half_message_is_published_or_discarded_and_never_both() {
    let cluster = Cluster::start(3);
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    ["a", "b", "checks"].iter().for_each(|topic| _ = run(&format!("topic create {topic} --partitions 1")).ok());
    let hold = |rest: &str| run(&format!("transaction hold --to a --to b -m {rest}")).ok().text().trim().to_owned();
    let kept = hold("1 --id one");
    let dropped = hold("2");
    assert_eq!(hold("1 --id one"), kept);
    run("transaction hold --to a -m 0 --check-topic a").fails(1, &["hold.check_topic", "before the decision"]);
    run("transaction hold --to a -m 0 --expire-after 25h").fails(1, &["hold.expire_after", "86400s"]);
    run("transaction publish nonsense").fails(1, &["handle", "transaction ls"]);
    run("transaction publish a~0~7").fails(1, &["TRANSACTION_NOT_FOUND"]);
    assert_eq!(run("transaction ls -o json").ok().objects()[0]["handle"], kept);
    assert_eq!(run(&format!("transaction discard {dropped}")).ok().text(), "discarded\n");
    let forgotten = hold("3 --id three --check-topic checks --check-after 1s");
    assert_eq!((numbers(&cluster, "a"), numbers(&cluster, "b")), (vec![], vec![]));

    run(&format!("dev kill {}", cluster.leader("a", 0))).ok();
    run(&format!("transaction publish {dropped}")).fails(1, &["TRANSACTION_DECIDED", "discarded"]);
    run(&format!("transaction publish {kept}")).ok();
    assert_eq!(run(&format!("transaction publish {kept}")).ok().text(), "already published\n");
    run(&format!("transaction discard {kept}")).fails(1, &["TRANSACTION_DECIDED", "published"]);

    let expiring = hold("4 --expire-after 1s");
    let check =
        eventually("the broker asks twice", || run("read checks --exit -o json").ok().objects().into_iter().nth(1));
    assert_eq!(
        check["attributes"],
        serde_json::json!({"quorate.transaction": forgotten, "quorate.transaction_id": "three"})
    );
    assert!(cluster.metric("quorate_half_messages_oldest_seconds") > 0);
    run(&format!("transaction publish {forgotten}")).ok();
    eventually("one expires", || {
        (cluster.metric("quorate_transactions_total{outcome=\"expired\"}") == 1).then_some(())
    });
    run(&format!("transaction publish {expiring}")).fails(1, &["TRANSACTION_DECIDED", "expired"]);
    eventually("nothing is pending", || run("transaction ls -o json").ok().objects().is_empty().then_some(()));
    assert_eq!((numbers(&cluster, "a"), numbers(&cluster, "b")), (vec![1, 3], vec![1, 3]));
}

/// The test uses more deduplication ids than a checkpoint keeps, so most of them must be looked up in storage.
#[test]
fn deduplication_ids_survive_a_failover_and_a_restart() {
    let cluster = Cluster::start(3);
    let run =
        |line: &str, input: &str| cluster.user().run_with_input(&line.split(' ').collect::<Vec<_>>(), input.as_bytes());
    run("topic create a --partitions 1", "").ok();
    let commit = || run("transaction commit --id first", r#"{"topic":"a","data":"0"}"#).ok();
    let publish = |count: u64| {
        let lines: Vec<_> = (1..=count).map(|n| format!(r#"{{"data":"{n}","deduplication_id":"{n}"}}"#)).collect();
        run("pub a --format json -o json", &lines.join("\n")).ok().object()
    };
    commit();
    let first = publish(6_000);
    run(&format!("dev kill {}", cluster.leader("a", 0)), "").ok();
    assert_eq!(publish(6_001)["message_ids"], first["message_ids"]);
    run("dev restart all", "").ok();
    assert_eq!(publish(6_001)["duplicates_recognised"], 6_001);
    assert!(cluster.metric("quorate_deduplicated_total") >= 6_001);
    commit();
    assert!(numbers(&cluster, "a") == Vec::from_iter(0..=6_001), "each number once");

    // The SDK and every node choose the same partition for a deduplication id, so the repetitions are recognised.
    run("topic create b --partitions 5", "").ok();
    run("pub b 7 --id seven", "").ok();
    for node in &cluster.nodes {
        let send = format!("curl -s '{}/v1/topics/b:send?deduplication_id=seven' -d 7", node.client);
        eventually("the node answers", || {
            shell(&cluster, cluster.user().home(), &send).contains("\"duplicate\":true").then_some(())
        });
    }
    assert_eq!(numbers(&cluster, "b"), [7]);
    run("pub b 1 2 --id x", "").fails(2, &["--id is for one message"]);
    run(&format!("pub b 1 --id {}", "x".repeat(129)), "").fails(1, &["deduplication_id", "129", "128"]);

    // Messages of a key keep their order, with or without an id.
    let line = |n: u64| {
        serde_json::json!({"data": n.to_string(), "deduplication_id": (n % 7 < 3).then(|| n.to_string())}).to_string()
    };
    run("topic create c --partitions 2", "").ok();
    run("pub c --format json --key k", &(0..200).map(line).collect::<Vec<_>>().join("\n")).ok();
    let read = run("read c --exit -o raw", "").ok().text();
    assert_eq!(read.lines().map(|n| n.parse().unwrap()).collect::<Vec<u64>>(), Vec::from_iter(0..200));
}

fn numbers_of(cluster: &Cluster, topic: &str) -> usize {
    cluster.run(&["read", topic, "--exit", "-o", "raw"]).ok().text().lines().count()
}

#[tokio::test(flavor = "multi_thread")]
async fn transactional_workers_write_exactly_one_output_per_input_despite_failures() {
    const COUNT: u64 = 500;
    let cluster = Cluster::start(3);
    let client = Client::builder().servers(cluster.servers()).build().unwrap();
    for topic in ["numbers", "doubles"] {
        let spec = TopicSpec { partitions: Some(2), ..TopicSpec::named(topic) };
        client.topics().create_if_missing(spec).await.unwrap();
    }
    let spec =
        SubscriptionSpec { ack_deadline: Some(Duration::from_secs(1)), ..SubscriptionSpec::named("double", "numbers") };
    client.subscriptions().create_if_missing(spec).await.unwrap();
    let publisher = client.publisher("numbers").build().await.unwrap();
    let messages = (1..=COUNT).map(|number| Message::new(number.to_string()));
    assert!(publisher.publish_all(messages).await.iter().all(Result::is_ok));

    // Workers are aborted while they work, and one is so slow that its messages are redelivered to others.
    let work = |number: usize| {
        let client = client.clone();
        async move {
            let mut jobs = client.subscriber("double").outstanding_messages(30).build().await.unwrap();
            while let Some(Ok(job)) = jobs.next().await {
                let number_of_job: u64 = std::str::from_utf8(&job.message.data).unwrap().parse().unwrap();
                if number == 0 && fastrand::u8(..10) == 0 {
                    tokio::time::sleep(Duration::from_millis(1_500)).await;
                }
                let mut transaction = client.transaction();
                transaction.publish("doubles", Message::new((2 * number_of_job).to_string()));
                transaction.ack(job);
                if let Err(error) = transaction.commit().await {
                    assert!(error.is(Reason::DeliveryLost) || error.retryable(), "{error}");
                }
            }
        }
    };
    let begun = Instant::now();
    let mut workers: Vec<_> = (0..3).map(|number| tokio::spawn(work(number))).collect();
    let is_done = || numbers(&cluster, "doubles").len() as u64 >= COUNT;
    let mut round = 0;
    while !is_done() {
        assert!(begun.elapsed() < Duration::from_secs(120), "{} of {COUNT}", numbers(&cluster, "doubles").len());
        round += 1;
        if round == 2 {
            cluster.run(&["dev", "kill", "leader"]).ok();
        }
        let stopped = round % workers.len();
        workers[stopped].abort();
        workers[stopped] = tokio::spawn(work(stopped));
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    workers.iter().for_each(tokio::task::JoinHandle::abort);
    let doubles = numbers(&cluster, "doubles");
    assert_eq!(doubles.iter().collect::<BTreeSet<_>>().len(), doubles.len(), "none twice");
    assert_eq!(doubles, (1..=COUNT).map(|number| 2 * number).collect::<Vec<_>>());
}

#[tokio::test]
async fn concurrent_commits_share_an_rpc_but_have_independent_outcomes() {
    let cluster = Cluster::start(3);
    cluster.line("topic create home --partitions 1").ok();
    cluster.line("topic create lost --partitions 1 --replication-factor 1").ok();
    cluster.line(&format!("dev kill {}", cluster.leader("lost", 0))).ok();
    cluster.line("pub home first").ok();
    let client = cluster.client();
    let commit = async |second: &str| {
        let mut transaction = client.transaction();
        ["home", second].into_iter().for_each(|topic| transaction.publish(topic, Message::new("x")));
        transaction.commit().await
    };
    commit("home").await.unwrap();

    let mut commits: FuturesUnordered<_> =
        ["home", "lost", "nowhere"].into_iter().chain(["home"; 149]).map(commit).collect();
    let mut ids = BTreeSet::new();
    let mut refused = Vec::new();
    for _ in 0..151 {
        match commits.next().await.unwrap() {
            Ok(committed) => ids.extend(committed.message_ids.into_iter().map(Option::unwrap)),
            Err(error) => refused.push((error.reason().to_owned(), error.executed())),
        }
    }
    assert_eq!((ids.len(), refused), (300, vec![("TOPIC_NOT_FOUND".to_owned(), Executed::No)]));
    assert_eq!(commits.next().await.unwrap().unwrap().pending, 1, "the one for the lost topic ends last");
    let calls = |rpc, code| cluster.metric(&format!("quorate_rpcs_total{{code=\"{code}\",rpc=\"{rpc}\"}}"));
    eventually("both calls have ended", || (calls("BatchCommitTransactions", "OK") >= 2).then_some(()));
    assert_eq!(calls("CommitTransaction", "NOT_FOUND"), 1);
}

#[test]
fn transaction_commit_and_hold_accept_messages_from_the_same_kinds_of_input() {
    let cluster = Cluster::start(1);
    let script = r#"
quorate topic create a > /dev/null
echo line > lines; echo '{"topic":"a","data":"object"}' > objects
for input in '--to a -m option' '--to a -f lines' '-f objects'; do
    quorate transaction commit $input > /dev/null
    quorate transaction publish "$(quorate transaction hold $input)" > /dev/null
done"#;
    shell(&cluster, cluster.user().home(), script);
    let read = cluster.line("read a --from earliest --exit -o json").ok().objects();
    let read: Vec<_> = read.iter().map(|message| message["data"].as_str().unwrap()).collect();
    assert_eq!(read, ["option", "option", "line", "line", "object", "object"]);
    cluster.line("transaction commit --to a hello").fails(2, &["unexpected argument 'hello'"]);
}

#[test]
fn a_refused_line_stops_transaction_commit_and_the_error_says_where_to_continue() {
    let cluster = Cluster::start(1);
    cluster.line("topic create a").ok();
    cluster.line("topic create small --max-message-bytes 100").ok();
    let commit = |flags: &[&str], input: &str| {
        let arguments = [&["transaction", "commit", "--to", "a", "--to", "small"], flags].concat();
        cluster.user().run_with_input(&arguments, input.as_bytes())
    };
    // With one id for all lines, each line after the first would be dropped as a duplicate.
    commit(&["--id", "order-7"], "8\n9\n").fails(2, &["--id names one transaction"]);

    let input = format!("1\n2\n{}\n4\n", "3".repeat(200));
    let advice = "continue after line 3, and commit again what was not committed: line 3\n";
    commit(&["--in-flight", "1"], &input).fails(1, &["line 3: MESSAGE_TOO_LARGE", advice]);
    commit(&[], "3\n4\n").ok();
    for topic in ["a", "small"] {
        assert_eq!(numbers(&cluster, topic), [1, 2, 3, 4], "each line once in {topic}");
    }
}
