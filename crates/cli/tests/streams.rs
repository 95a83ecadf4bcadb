//! Event streams on real nodes: versions, the index, snapshots and projections.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::support::{Cluster, reaches, shell};
use futures::future::join_all;
use quorate_client::{Aggregate, Expected, Message, Reason, ReceivedMessage, TopicSpec, Version, partition_for_key};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Sum(u64);

impl Aggregate for Sum {
    const SCHEMA: &'static str = "sum/1";
    type Event = u64;

    fn apply(&mut self, event: u64) {
        self.0 += event;
    }
}

fn numbers(numbers: impl IntoIterator<Item = u64>) -> Vec<Message> {
    numbers.into_iter().map(|number| Message::new(number.to_string())).collect()
}

#[test]
fn stream_commands_append_and_read_events_and_refuse_wrong_versions_and_topics() {
    let cluster = Cluster::start(3);
    let commands = r#"quorate topic create accounts --keyed --partitions 3
version=$(quorate stream append accounts a-17 opened --expect none)
quorate stream append accounts a-17 "deposited 5" "deposited 7" --expect "$version"
quorate stream append accounts a-17 closed --expect "$version" || echo "another writer came first"
quorate stream read accounts a-17
curl -sf NODE/v1/topics/accounts/streams/a-18 -d '{"expected_version": "none", "events": [{"data": "opened"}]}'"#;
    let commands = commands.replace("NODE", &cluster.node(1).client);
    let result = shell(&cluster, cluster.user().home(), &commands);
    assert!(result.contains("came first") && result.contains("deposited 7") && !result.contains("closed"), "{result}");
    for node in &cluster.nodes {
        let read = format!("curl -sf {}/v1/topics/accounts/streams/a-18?last=true", node.client);
        assert!(shell(&cluster, cluster.user().home(), &read).contains("opened"), "at node {}", node.id);
    }
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    let topic = run("topic get accounts -o json").ok().object();
    assert!(topic["keyed"] == true && topic["retention"]["age"].is_null(), "{topic}");
    let version = run("stream version accounts a-17").ok().text().trim().to_owned();
    run("stream append accounts a-17 x --expect none").fails(1, &[&format!("at version {version}, not none")]);
    run("stream append accounts a-17 x --expect 3").fails(2, &["is no version"]);
    // The version of one stream is refused for other keys, whether they are in the same partition or not.
    for key in 0..6 {
        run(&format!("stream read accounts {key} --after {version}")).fails(1, &["never had version"]);
    }
    run("topic update accounts --partitions 4").fails(1, &["a keyed topic keeps the 3"]);
    let other = (partition_for_key(b"a-17", 3) + 1) % 3;
    run(&format!("pub accounts x --key a-17 --partition {other}")).fails(1, &["the ordering key decides"]);
    run("topic create plain").ok();
    run("topic create plain --keyed --if-missing").fails(1, &["isn't keyed"]);
    run("stream read plain a").fails(1, &["isn't keyed", "--keyed"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plain_publish_to_an_event_stream_makes_an_append_at_the_old_version_fail() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    client.topics().create_keyed(TopicSpec::named("sums")).await.unwrap();
    let sums = client.streams("sums");
    // The first round begins with an empty stream, and the second with a stream that has events.
    for _ in 0..2 {
        let (_, read) = sums.last("a").await.unwrap();
        cluster.run(&["pub", "sums", "1", "--key", "a"]).ok();
        let current = sums.append("a", read, numbers([2])).await.unwrap_err().current_version().unwrap();
        assert_eq!(sums.last("a").await.unwrap().1, current);
        sums.append("a", current, numbers([2])).await.unwrap();
    }
    assert_eq!(sums.load::<Sum>("a").await.unwrap().0, Sum(6));
}

#[tokio::test(flavor = "multi_thread")]
async fn event_streams_accept_one_of_concurrent_appends_and_survive_a_full_restart() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    client.topics().create_keyed(TopicSpec::named("sums")).await.unwrap();
    let sums = client.streams("sums");
    let race = join_all((0..20).map(|_| sums.append("a", Version::NONE, numbers([0])))).await;
    let mut version = *race.iter().flatten().next().unwrap();
    let reported: Vec<_> = race.iter().filter_map(|lost| lost.as_ref().err()?.current_version()).collect();
    assert_eq!(reported, [version; 19]);

    // Exceed both page limits: the number of events, and their size.
    for part in 0..3 {
        version = sums.append("a", version, numbers(part * 900 + 1..=part * 900 + 900)).await.unwrap();
        sums.append("large", Expected::Any, vec![Message::new(vec![7; 600_000]); 2]).await.unwrap();
    }
    (1..=3).for_each(|node| drop(cluster.run(&["dev", "kill", &node.to_string()]).ok()));
    cluster.run(&["dev", "restart", "all"]).ok();
    let (events, read) = sums.read("a", Version::NONE).await.unwrap();
    assert!(read == version && events.iter().map(|event| event.json::<u64>().unwrap()).eq(0..=2_700));
    assert_eq!(sums.read("large", Version::NONE).await.unwrap().0.len(), 6);

    client.messages().delete(&[version.to_string()]).await.unwrap();
    assert_eq!(sums.last("a").await.unwrap(), (None, version));
    assert_eq!(sums.load("a").await.unwrap(), (Sum((0..2_700).sum()), version));
    // The snapshot has a wrong sum on purpose, so that the result shows whether it is used.
    sums.snapshot("a", version, &Sum(1_000)).await.unwrap();
    version = sums.append("a", version, numbers([5])).await.unwrap();
    assert_eq!(sums.load("a").await.unwrap(), (Sum(1_005), version));

    client.topics().delete("sums").await.unwrap();
    client.topics().create_keyed(TopicSpec::named("sums")).await.unwrap();
    cluster.servers().iter().for_each(|node| drop(cluster.run(&["--server", node, "topic", "get", "sums"]).ok()));
    assert_eq!(sums.load("a").await.unwrap(), (Sum(0), Version::NONE));
    assert!(sums.append("a", version, numbers([1])).await.unwrap_err().is(Reason::VersionNotFound));
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_removes_a_streams_oldest_events_and_loading_its_state_then_fails() {
    let cluster = Cluster::start(1);
    cluster.run(&["topic", "create", "sums", "--keyed", "--retention-messages", "10"]).ok();
    let client = cluster.client();
    let sums = cluster.client().streams("sums");
    let gone = sums.append("old", Version::NONE, numbers([1])).await.unwrap();
    let mut version = Version::NONE;
    let mut starts = std::collections::BTreeSet::new();
    let log_start = async || client.topics().get("sums").await.unwrap().partition_status[0].log_start_offset;
    // Run until retention has advanced the log start several times.
    for offset in 1..10_000 {
        version = sums.append("a", version, numbers([offset])).await.unwrap();
        let before = log_start().await;
        let events = sums.read("a", Version::NONE).await.unwrap().0;
        let after = log_start().await;
        assert!(before != after || events.iter().map(|event| event.offset).eq(before.max(1)..=offset));
        if starts.insert(after) && starts.len() > 3 {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    assert!(sums.read("old", gone).await.unwrap_err().is(Reason::OffsetOutOfRange));
    assert!(sums.load::<Sum>("a").await.unwrap_err().is(Reason::OffsetOutOfRange), "the sum would be wrong");
    assert_eq!(sums.read("old", Version::NONE).await.unwrap(), (Vec::new(), Version::NONE));
    sums.append("old", Version::NONE, numbers([2])).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_event_blocks_only_its_own_stream_until_the_projection_resumes() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    client.topics().create_keyed(TopicSpec::named("sums")).await.unwrap();
    for (key, events) in [("a", 1..4), ("b", 11..14)] {
        client.streams("sums").append(key, Version::NONE, numbers(events)).await.unwrap();
    }

    let seen = Arc::new(Mutex::new(Vec::new()));
    let is_broken = Arc::new(AtomicBool::new(true));
    let run = async |name: &str, expected: &[u64]| {
        let projection = client.projection(name, "sums");
        let (stop, stopped) = oneshot::channel::<()>();
        let noted = Arc::clone(&seen);
        let is_broken = Arc::clone(&is_broken);
        let handle = move |event: ReceivedMessage| {
            let number = event.json::<u64>().ok().filter(|number| *number != 2 || !is_broken.load(Ordering::Relaxed));
            noted.lock().extend(number);
            std::future::ready(number.map(drop).ok_or("can't handle it"))
        };
        let running = tokio::spawn(async move { projection.run_until(stopped, handle).await });
        reaches("handled events", expected.len(), || seen.lock().len());
        drop(stop);
        running.await.unwrap().unwrap();
        let mut seen = std::mem::take(&mut *seen.lock());
        seen.sort_by_key(|number| number / 10);
        assert_eq!(seen, expected, "{name}");
    };

    run("first", &[1, 11, 12, 13]).await;
    is_broken.store(false, Ordering::Relaxed);
    run("second", &[1, 2, 3, 11, 12, 13]).await;
    run("first", &[2, 3]).await;
    client.projection("first", "sums").replay().await.unwrap();
    run("first", &[1, 2, 3, 11, 12, 13]).await;

    cluster.run(&["subscription", "create", "plain", "--topic", "sums", "--unordered"]).ok();
    assert!(client.projection("plain", "sums").replay().await.unwrap_err().message().contains("isn't ordered"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_does_not_survive_serialization_is_refused_or_ignored() {
    #[derive(Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Cached {
        #[serde(skip_deserializing)]
        sum: u64,
    }
    impl Aggregate for Cached {
        const SCHEMA: &'static str = "cached/1";
        type Event = u64;

        fn apply(&mut self, number: u64) {
            self.sum += number;
        }
    }
    let cluster = Cluster::start(1);
    let client = cluster.client();
    client.topics().create_keyed(TopicSpec::named("sums")).await.unwrap();
    let sums = client.streams("sums");
    let state = Cached { sum: 3 };
    let version = sums.append("a", Version::NONE, numbers([1, 2])).await.unwrap();
    sums.snapshot("a", version, &state).await.unwrap();
    assert_eq!(sums.snapshot_checked("a", version, &state).await.unwrap_err().reason(), "INVALID_JSON");
    assert_eq!(sums.load("a").await.unwrap(), (state, version));
}
