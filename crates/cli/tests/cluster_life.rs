//! Membership changes and rolling restarts under traffic. No acknowledged message is lost, and none is redelivered
//! after a confirmed acknowledgement. The longest publish delay is printed.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use crate::support::{Cluster, User, eventually, shell};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use quorate_client::{Client, Message, Settled, Start, SubscriptionSpec, TopicSpec};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const PARTITIONS: u32 = 6;

/// Time between two messages.
const PACE: Duration = Duration::from_millis(2);

/// A publisher and a subscriber that run in the background.
struct Traffic {
    runtime: Runtime,
    client: Client,
    published_all: CancellationToken,
    taken_all: CancellationToken,
    publishing: JoinHandle<Sent>,
    taking: JoinHandle<Consumed>,
}

/// The numbers of the acknowledged messages, and the longest wait for an acknowledgement. That wait shows how long a
/// partition was unavailable.
struct Sent {
    numbers: BTreeSet<u64>,
    longest_wait: Duration,
}

/// The messages whose acknowledgement the broker confirmed to the subscriber, and any of them that were delivered again
/// afterwards.
#[derive(Default)]
struct Consumed {
    confirmed: BTreeSet<u64>,
    again: Vec<u64>,
}

impl Traffic {
    fn begin(cluster: &Cluster) -> Traffic {
        let runtime = Runtime::new().unwrap();
        let client = runtime.block_on(async { Client::builder().servers(cluster.servers()).build().unwrap() });
        runtime.block_on(async {
            let topic = TopicSpec { partitions: Some(PARTITIONS), ..TopicSpec::named("orders") };
            client.topics().create(topic).await.unwrap();
            let start = Some(Start::Earliest);
            let subscription = SubscriptionSpec { start, ..SubscriptionSpec::named("billing", "orders") };
            client.subscriptions().create(subscription).await.unwrap();
        });
        let published_all = CancellationToken::new();
        let taken_all = CancellationToken::new();
        let publishing = runtime.spawn(publish(client.clone(), published_all.clone()));
        let taking = runtime.spawn(take(client.clone(), taken_all.clone()));
        Traffic { runtime, client, published_all, taken_all, publishing, taking }
    }

    /// Stops the traffic, and checks for lost, duplicated and redelivered messages.
    fn verify(self, what: &str) {
        let Traffic { runtime, client, published_all, taken_all, publishing, taking } = self;
        published_all.cancel();
        let sent = runtime.block_on(publishing).unwrap();
        eventually("the subscriber takes what is left", || {
            let numbers = runtime.block_on(client.subscriptions().get("billing")).ok()?.numbers();
            (numbers.backlog_messages + numbers.in_flight_messages == 0).then_some(())
        });
        taken_all.cancel();
        let taken = runtime.block_on(taking).unwrap();
        let read: Vec<u64> = runtime.block_on(async {
            let reader = client.reader("orders").from(Start::Earliest).stop_at_end().build().await.unwrap();
            reader.map(|message| number_of(&message.unwrap().data)).collect().await
        });
        let distinct: BTreeSet<u64> = read.iter().copied().collect();
        eprintln!(
            "{what}: {} messages acknowledged, {} taken, longest wait of a message to be published {:?}",
            sent.numbers.len(),
            taken.confirmed.len(),
            sent.longest_wait
        );
        let lost: Vec<&u64> = sent.numbers.difference(&distinct).collect();
        assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
        assert_eq!(distinct.len(), read.len(), "each message is there once");
        assert_eq!(taken.again, [] as [u64; 0], "nothing comes again after its acknowledgement was confirmed");
        assert!(taken.confirmed.len() > 500 && sent.numbers.len() > 500, "there was something to judge");
    }
}

async fn publish(client: Client, stop: CancellationToken) -> Sent {
    let publisher = client.publisher("orders").build().await.unwrap();
    let mut sent = Sent { numbers: BTreeSet::new(), longest_wait: Duration::ZERO };
    let mut in_flight = FuturesUnordered::new();
    let mut pace = tokio::time::interval(PACE);
    let mut next = 0_u64;
    loop {
        tokio::select! {
            Some((number, begun, published)) = in_flight.next() => {
                // With the default deadline, the SDK must hide every failure from the application.
                let published: Result<_, quorate_client::PublishError> = published;
                published.unwrap_or_else(|error| panic!("message {number}: {error}"));
                sent.numbers.insert(number);
                let begun: Instant = begun;
                sent.longest_wait = sent.longest_wait.max(begun.elapsed());
            }
            _ = pace.tick(), if !stop.is_cancelled() && in_flight.len() < 1_000 => {
                let number = next;
                let message = Message::new(next.to_string()).ordering_key(format!("{}", next % 97));
                let begun = Instant::now();
                in_flight.push(publisher.publish(message).map(move |published| (number, begun, published)));
                next += 1;
            }
            else => return sent,
        }
        if stop.is_cancelled() && in_flight.is_empty() {
            return sent;
        }
    }
}

async fn take(client: Client, stop: CancellationToken) -> Consumed {
    let mut subscriber = client.subscriber("billing").build().await.unwrap();
    let mut taken = Consumed::default();
    let mut acknowledging = FuturesUnordered::new();
    loop {
        tokio::select! {
            delivery = subscriber.next() => {
                let delivery = delivery.expect("a subscriber goes on").unwrap();
                let number = number_of(&delivery.message.data);
                if taken.confirmed.contains(&number) {
                    taken.again.push(number);
                }
                acknowledging.push(async move { (number, delivery.ack().await) });
            }
            Some((number, settled)) = acknowledging.next() => {
                if matches!(settled, Ok(Settled::Done | Settled::Already)) {
                    taken.confirmed.insert(number);
                }
            }
            () = stop.cancelled() => return taken,
        }
    }
}

fn number_of(data: &[u8]) -> u64 {
    std::str::from_utf8(data).unwrap().parse().unwrap()
}

/// Counts the replicas on a node.
fn replica_count(cluster: &Cluster, node: u64) -> u64 {
    let nodes = cluster.run(&["node", "ls", "-o", "json"]).ok().objects();
    let row = nodes.into_iter().find(|row| row["node_id"] == node);
    row.map_or(0, |row| row["replicas"].as_u64().unwrap())
}

/// Waits for a metadata leader, and returns its id.
fn metadata_leader(cluster: &Cluster) -> String {
    let look = || cluster.run(&["cluster", "status", "-o", "json"]).ok().object()["metadata_leader_node_id"].as_u64();
    eventually("somebody leads the metadata", look).to_string()
}

/// Runs a command while the metadata leader is killed and restarted. Returns the command's output.
fn while_metadata_leader_dies(cluster: &Cluster, order: &[&str]) -> String {
    std::thread::scope(|scope| {
        let ordered = scope.spawn(|| cluster.run(order).ok().text());
        let leader = metadata_leader(cluster);
        cluster.run(&["dev", "kill", &leader]).ok();
        cluster.run(&["dev", "restart", &leader]).ok();
        ordered.join().unwrap()
    })
}

#[test]
fn a_cluster_grows_to_five_nodes_and_shrinks_again_while_its_metadata_leader_dies() {
    let cluster = Cluster::start(3);
    let traffic = Traffic::begin(&cluster);
    for node in [4, 5] {
        cluster.run(&["dev", "join"]).ok();
        eventually("the new node gets its share", || (replica_count(&cluster, node) >= 3).then_some(()));
    }
    // Kill the metadata leader during a drain.
    cluster.run(&["node", "drain", "4", "--no-wait"]).ok();
    let leader = metadata_leader(&cluster);
    cluster.run(&["dev", "kill", &leader]).ok();
    cluster.run(&["dev", "restart", &leader]).ok();
    for node in ["4", "5"] {
        cluster.run(&["node", "drain", node]).ok();
        cluster.run(&["node", "remove", node]).ok();
    }
    cluster.run(&["node", "remove", "1"]).fails(1, &["NODE_IN_USE", "drain"]);
    cluster.run(&["node", "drain", "1"]).fails(1, &["TOO_FEW_NODES", "orders"]);
    cluster.wait_healthy();
    assert_no_error_is_logged(&cluster);
    traffic.verify("3 → 5 → 3 nodes");
}

#[test]
fn a_dead_node_is_replaced_and_every_node_is_restarted_in_turn() {
    let cluster = Cluster::start(3);
    let traffic = Traffic::begin(&cluster);
    cluster.run(&["dev", "kill", "3"]).ok();
    cluster.run(&["dev", "join"]).ok();
    while_metadata_leader_dies(&cluster, &["node", "replace", "3", "4"]);
    assert_eq!(replica_count(&cluster, 4), u64::from(PARTITIONS) + 1, "every partition, and the metadata");
    // The publisher and subscriber must discover the new partitions.
    cluster.run(&["topic", "update", "orders", "--partitions", "9", "--yes"]).ok();
    cluster.wait_healthy();

    // `roll` must notice that its command didn't restart the node, even though the node is healthy.
    let leaves_it_running = ["cluster", "roll", "--run", "true", "--patience", "2s"];
    cluster.run(&leaves_it_running).fails(10, &["node 1 wasn't restarted", "the same process"]);

    let restart = format!("{} dev restart {{node}}", env!("CARGO_BIN_EXE_quorate"));
    let rolled = while_metadata_leader_dies(&cluster, &["cluster", "roll", "--run", &restart, "--patience", "1m"]);
    assert_eq!(rolled.matches(" restarted\n").count(), 6, "three nodes, told by both commands: {rolled}");
    // `roll` must wait for the restart if its command returns while the old process still runs.
    let restart_later = format!("(sleep 1; {restart}) > /dev/null 2>&1 &");
    let rolled = cluster.run(&["cluster", "roll", "--run", &restart_later, "--patience", "1m"]).ok().text();
    assert_eq!(rolled.matches(" restarted\n").count(), 3, "each node, once: {rolled}");
    cluster.wait_healthy();
    cluster.run(&["cluster", "rebalance", "--dry-run"]).ok();
    assert_no_error_is_logged(&cluster);
    traffic.verify("a node replaced, then all restarted");
}

#[test]
fn a_rolling_restart_ignores_a_restart_that_preceded_the_nodes_restart_command() {
    let cluster = Cluster::start(3);
    let quorate = env!("CARGO_BIN_EXE_quorate");
    // The command for node 1 restarts node 2 as well. The command for node 2 does nothing.
    let command = format!("test {{node}} != 1 || ({quorate} dev restart 2 && {quorate} dev restart 1)");
    cluster.run(&["cluster", "roll", "--run", &command, "--patience", "15s"]).fails(10, &["node 2 wasn't restarted"]);
}

#[test]
fn a_rolling_restart_continues_when_a_node_rejoins_under_a_new_id() {
    let cluster = Cluster::start(3);
    let config = std::fs::read_to_string(&cluster.node(2).config).unwrap();
    std::fs::write(&cluster.node(2).config, config.replace("[cluster]\n", "[cluster]\nreplace_lost_disk = true\n"))
        .unwrap();
    cluster.wait_healthy();
    let quorate = env!("CARGO_BIN_EXE_quorate");
    let data = cluster.data_dir(2).display().to_string();
    // `dev restart` waits for the old id, so the test starts node 2 itself.
    let command = format!(
        "echo host {{host}}; if test {{node}} = 2; then {quorate} dev kill 2 && rm -r {data}; \
         else {quorate} dev restart {{node}}; fi"
    );
    let arguments = ["cluster", "roll", "--run", &command, "--patience", "1m"];
    let roll = cluster.user().command(&arguments).spawn().unwrap();
    eventually("node 2 has lost its disk", || (!std::path::Path::new(&data).exists()).then_some(()));
    let _replacement = cluster.start_server(2, &[]);
    let rolled = crate::support::finish(roll, &arguments).ok().text();
    assert_eq!(rolled.matches("host 127.0.0.1\n").count(), 3, "{rolled}");
}

#[test]
fn a_rolling_restart_reports_a_dead_node_and_prints_the_command_that_continues() {
    let cluster = Cluster::start(3);
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| std::fs::read_to_string(directory.path().join(name)).unwrap_or_default();
    // The first restart of node 2 leaves it dead.
    let script =
        "echo $1 >> restarts; if [ $1 = 2 ] && mkdir tried; then quorate dev kill 2; else quorate dev restart $1; fi";
    std::fs::write(directory.path().join("restart"), script).unwrap();

    let interrupted = "quorate cluster roll --run 'sh restart {node}' 2> errors & roll=$!
        until grep -q 'waiting: node 2 is down' errors; do kill -0 $roll; sleep 0.1; done; kill $roll; ! wait $roll";
    shell(&cluster, directory.path(), interrupted);
    cluster.line("dev restart 2").ok();
    let errors = file("errors");
    shell(&cluster, directory.path(), errors.split_once("continue with: ").expect(&errors).1);
    assert_eq!(file("restarts"), "1\n2\n2\n3\n");

    cluster.line("cluster roll --run true --nodes 1,7").fails(2, &["no node 7"]);
    assert_no_error_is_logged(&cluster);
}

fn assert_no_error_is_logged(cluster: &Cluster) {
    for node in &cluster.nodes {
        let log = std::fs::read_to_string(&node.log).unwrap();
        assert_eq!(log.lines().find(|line| line.contains(" ERROR ")), None, "node {}", node.id);
    }
}

#[test]
fn a_rolling_restart_times_out_with_an_error_that_names_the_cause() {
    let cluster = Cluster::start(3);
    let roll = ["cluster", "roll", "--run", "exec sleep 600", "--patience", "3s"];
    cluster.wait_healthy();
    cluster.run(&roll).fails(1, &["didn't end within 3s"]);
    cluster.run(&["dev", "kill", "2"]).ok();
    cluster.run(&roll).fails(10, &["node 2 isn't ready"]);
}

#[test]
fn a_removed_node_is_not_restarted_and_its_id_is_not_reused() {
    let user = User::new();
    user.run(&["dev", "--nodes", "3", "--detach"]).ok();
    user.run(&["dev", "join"]).ok();
    user.run(&["node", "drain", "4"]).ok();
    user.run(&["node", "remove", "4"]).ok();
    eventually("its process ends", || user.run(&["dev", "status"]).ok().text().contains("stopped").then_some(()));
    user.run(&["dev", "restart", "all"]).ok();
    user.run(&["dev", "restart", "4"]).fails(1, &["there is no node 4"]);
    user.run(&["dev", "stop"]).ok();
    user.run(&["dev", "--detach"]).ok();
    user.run(&["dev", "join"]).ok();
    let nodes = user.run(&["node", "ls", "-o", "json"]).ok().objects();
    let numbers: Vec<u64> = nodes.iter().map(|node| node["node_id"].as_u64().unwrap()).collect();
    assert_eq!(numbers, [1, 2, 3, 5]);
    user.run(&["dev", "stop"]).ok();
}

#[test]
fn a_topic_that_chose_no_replication_factor_grows_with_its_cluster_also_after_a_restore() {
    let source = Cluster::start(1);
    let cluster = Cluster::start(1);
    let directory = source.user().home();
    let run = |cluster: &Cluster, commands: &str| shell(cluster, directory, commands);
    run(
        &source,
        "quorate topic create restored; quorate topic create chosen --replication-factor 1
quorate pub restored kept; quorate backup create backup",
    );
    run(&cluster, "quorate restore backup; quorate topic create new");
    for _ in 0..2 {
        cluster.line("dev join").ok();
    }

    let replicas = |topic: &str| {
        let shown = cluster.line(&format!("topic get {topic} -o json")).ok().object();
        shown["partition_status"][0]["replica_node_ids"].as_array().unwrap().len()
    };
    eventually("the topics grow", || (["new", "restored", "chosen"].map(replicas) == [3, 3, 1]).then_some(()));
    assert_eq!(cluster.line("read restored --exit -o raw").ok().text(), "kept\n");
}
