//! A cluster without a quorum names the missing nodes in its log and in errors. This is a separate test program,
//! because all nodes in a process share one log.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

#[allow(dead_code, reason = "this program needs a part")]
mod nodes;

use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nodes::{Cluster, TEST_TIMEOUT, create, ready, refusal, topics};
use parking_lot::Mutex;
use quorate_proto::v1;

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Log {
    async fn shows(&self, what: &str) {
        let shown = async {
            while !String::from_utf8_lossy(&self.0.lock()).contains(what) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let found = tokio::time::timeout(TEST_TIMEOUT, shown).await;
        let log = String::from_utf8_lossy(&self.0.lock()).into_owned();
        assert!(found.is_ok(), "{what:?} isn't in the log:\n{log}");
    }
}

/// Tries to create a topic without a quorum. Returns the error's message and metadata, and how long the call took.
async fn refused_create(address: &str) -> (String, std::collections::BTreeMap<String, String>, Duration) {
    let topic = v1::Topic { name: "early".to_owned(), partitions: Some(1), ..Default::default() };
    let request = v1::CreateTopicRequest { topic: Some(topic), request_id: String::new() };
    let begun = Instant::now();
    let status = topics(address).await.create_topic(request).await.unwrap_err();
    let (_, reason, facts) = refusal(&status);
    assert_eq!(reason, "NO_LEADER", "{status:?}");
    (status.message().to_owned(), facts, begun.elapsed())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_without_a_majority_names_the_nodes_that_it_lacks() {
    let log = Log::default();
    let writer = log.clone();
    tracing_subscriber::fmt()
        .with_env_filter("info,openraft=off")
        .with_ansi(false)
        .with_writer(move || writer.clone())
        .init();

    let mut cluster = Cluster::prepare(3);
    cluster.start_node(1).await;
    let first = cluster.place(1);
    let second = cluster.place(2);
    let third = cluster.place(3);
    let lacks = format!(
        "3 of its 3 nodes must be up and reach each other, and there is no connection to nodes 2 ({}), 3 ({})",
        second.peer, third.peer
    );
    log.shows(&format!("waiting for the cluster to be founded: {lacks}")).await;
    let (message, facts, took) = refused_create(&first.client).await;
    assert_eq!(message, format!("the metadata group has no leader: {lacks}"));
    assert_eq!((facts["unreachable_node_ids"].as_str(), facts["needed_nodes"].as_str()), ("2,3", "3"));
    // The error must arrive before the clients' timeout of 5 s per attempt.
    assert!(took < Duration::from_secs(2), "{took:?}");

    // Two of three nodes can't bootstrap the cluster, because the third might belong to a cluster that exists already.
    cluster.start_node(2).await;
    log.shows(&format!("and there is no connection to node 3 ({})", third.peer)).await;
    cluster.start_node(3).await;
    ready(&first.client).await;
    log.shows("the metadata group has a leader").await;
    ready(&cluster.place(3).client).await;
    create(&first.client, "books", 1).await;

    cluster.stop_node(2).await;
    cluster.stop_node(3).await;
    log.shows("the metadata group has no leader, so topics, subscriptions and nodes can't be changed: 2 of its 3")
        .await;
    let (message, ..) = refused_create(&first.client).await;
    assert_eq!(message, format!("the metadata group has no leader: {}", lacks.replacen('3', "2", 1)));
    cluster.stop().await;
}
