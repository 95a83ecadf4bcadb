//! Outcomes of commits whose batch is refused or breaks off, or whose caller stops waiting.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use crate::fake_cluster::{FakeCluster, TOPIC};
use futures::future::join_all;
use quorate_client::{Client, Executed, Hold, Message, Transaction};

fn transaction(client: &Client, id: &str) -> Transaction {
    let mut transaction = client.transaction().with_id(id);
    transaction.publish(TOPIC, Message::new("x"));
    transaction
}

/// Commits one transaction for each id, concurrently. The first gets a call of its own, and the others share a
/// `BatchCommitTransactions` call. Returns `Ok(true)` for a commit that the shared call has answered, and `Ok(false)`
/// for one that succeeded in a call of its own. An error says whether the commit may have been executed.
async fn commit_all(ids: &[&str]) -> Vec<Result<bool, Executed>> {
    let cluster = FakeCluster::start(1, 1);
    let client = cluster.client(&[1]);
    transaction(&client, "connects").commit().await.unwrap();
    let commit = async |id: &&str| transaction(&client, id).commit().await;
    let outcomes = join_all(ids.iter().map(commit)).await.into_iter();
    outcomes.map(|outcome| outcome.map(|committed| committed.duplicate).map_err(|error| error.executed())).collect()
}

#[tokio::test(start_paused = true)]
async fn a_node_that_refuses_a_batch_gets_each_commit_in_its_own_call() {
    assert_eq!(commit_all(&["a", "no-batches", "refused-alone"]).await, [Ok(false), Ok(false), Err(Executed::No)]);
}

#[tokio::test(start_paused = true)]
async fn transactions_missing_from_a_batch_response_are_retried_as_maybe_executed() {
    let expected = [Ok(false), Ok(true), Ok(false), Err(Executed::Maybe)];
    assert_eq!(commit_all(&["a", "b", "c", "refused-alone"]).await, expected);
}

#[tokio::test(start_paused = true)]
async fn a_commit_rejected_after_a_cancelled_attempt_is_reported_as_maybe_executed() {
    let cluster = FakeCluster::start(1, 1);
    let mut transaction = transaction(&cluster.client(&[1]), "held-silently");
    assert!(tokio::time::timeout(Duration::from_secs(1), transaction.hold(Hold::default())).await.is_err());
    assert_eq!(transaction.commit().await.unwrap_err().executed(), Executed::Maybe);
}
