//! No call acts on another cluster that has taken over an address.
#![allow(clippy::unwrap_used)]

use futures::StreamExt as _;
use quorate_client::{Executed, Message, Reason, SubscriptionSpec, TopicSpec};

use crate::fake_cluster::{CLUSTER_ID, FakeCluster, TOPIC};

#[tokio::test(start_paused = true)]
async fn only_the_first_watch_of_the_map_lacks_the_cluster_id() {
    let cluster = FakeCluster::start(1, 1);
    let client = cluster.client(&[1]);
    client.subscriptions().create(SubscriptionSpec::named("work", TOPIC)).await.unwrap();
    client.publisher(TOPIC).build().await.unwrap().publish(Message::new("a")).await.unwrap();
    client.reader(TOPIC).build().await.unwrap().next().await.unwrap().unwrap();
    client.subscriber("work").build().await.unwrap().next().await.unwrap().unwrap().ack_later();
    client.request("echo", "a").await.unwrap();
    let calls = cluster.take_calls();
    assert!(calls[1..].iter().all(|(_, id)| *id == Some(CLUSTER_ID)), "{calls:?}");
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_may_not_read_the_map_learns_the_id_from_the_refusal() {
    let cluster = FakeCluster::start(1, 1);
    cluster.deny_map();
    cluster.client(&[1]).topics().create(TopicSpec::named("new")).await.unwrap();
    assert_eq!(cluster.take_calls().last(), Some(&(1, Some(CLUSTER_ID))));
}

#[tokio::test(start_paused = true)]
async fn calls_and_streams_avoid_a_node_that_belongs_to_another_cluster() {
    for kind in ["call", "request", "publish"] {
        let cluster = FakeCluster::start(3, 1);
        let client = cluster.client(&[1]);
        let publisher = client.publisher(TOPIC).build().await.unwrap();
        cluster.set_foreign(&[1]);
        cluster.take_calls();
        match kind {
            "call" => _ = client.topics().delete(TOPIC).await.unwrap(),
            "request" => _ = client.request("echo", "a").await.unwrap(),
            _ => _ = publisher.publish(Message::new("a")).await.unwrap(),
        }
        assert!(cluster.take_calls().iter().all(|(node, _)| *node != 1), "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_call_reports_cluster_mismatch_while_only_another_cluster_answers() {
    let cluster = FakeCluster::start(2, 1);
    let client = cluster.client(&[1]);
    client.subscriptions().create(SubscriptionSpec::named("work", TOPIC)).await.unwrap();
    let publisher = client.publisher(TOPIC).build().await.unwrap();
    let mut reader = client.reader(TOPIC).build().await.unwrap();
    let mut subscriber = client.subscriber("work").patience(std::time::Duration::from_secs(60)).build().await.unwrap();
    cluster.set_foreign(&[1]);
    cluster.disconnect(1);
    cluster.kill(2);
    let errors = [
        client.topics().delete(TOPIC).await.unwrap_err(),
        client.request("echo", "a").await.unwrap_err(),
        publisher.publish(Message::new("a")).await.unwrap_err().error().clone(),
        reader.next().await.unwrap().unwrap_err(),
        subscriber.next().await.unwrap().unwrap_err(),
    ];
    assert!(errors.iter().all(|error| error.is(Reason::ClusterMismatch)), "{errors:?}");
    assert_eq!(errors[2].executed(), Executed::No);

    cluster.set_foreign(&[]);
    publisher.publish(Message::new("b")).await.unwrap();
    assert_eq!(cluster.contents(0), ["b"]);
}
