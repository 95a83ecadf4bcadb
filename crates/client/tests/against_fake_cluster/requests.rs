//! Concurrent requests to a node that refuses every `BatchSendRequests`.
#![allow(clippy::unwrap_used)]

use crate::fake_cluster::FakeCluster;
use futures::future::join_all;

#[tokio::test(start_paused = true)]
async fn a_node_that_refuses_a_batch_gets_each_request_in_its_own_call() {
    let cluster = FakeCluster::start(1, 1);
    let client = cluster.client(&[1]);
    client.request("echo", "connects").await.unwrap();
    let texts = ["a", "b", "c", "d"];
    let replies = join_all(texts.map(async |text| client.request("echo", text).await.unwrap().data)).await;
    assert_eq!(replies, texts);
}
