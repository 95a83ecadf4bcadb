//! Three nodes: any of them serves any request.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::time::{Duration, Instant};

use crate::nodes::stream::{self, Stream};
use crate::nodes::{
    self, Cluster, create, direct, message, publish, publish_with_retries, read_from, refusal, texts, watch_until,
};
use quorate_proto::v1;
use tonic::Code;

/// Leaders of a topic's partitions as a node sees them, once it sees one for each.
async fn leaders(address: &str, topic: &str) -> Vec<u64> {
    let of = |map: &v1::ClusterMap| {
        let found = map.topics.iter().find(|it| it.name == topic)?;
        Some(found.partitions.iter().map(|it| it.leader_node_id).collect::<Vec<u64>>())
    };
    let map = watch_until(address, |map| of(map).is_some_and(|leaders| !leaders.contains(&0))).await;
    of(&map).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_forwards_requests_unless_they_ask_for_direct_routing() {
    let cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    let created = create(&first, "books", 1).await;
    assert_eq!(created.replication_factor, Some(3));
    let leader = leaders(&first, "books").await[0];
    let follower = cluster.places.iter().find(|place| place.id != leader).unwrap().client.clone();

    // A follower forwards publishes and reads to the leader.
    let sent = publish(&follower, "books", None, &["a", "b"]).await;
    assert_eq!(sent[1].offset, 1);
    for place in &cluster.places {
        assert_eq!(texts(&read_from(&place.client, "books", None).await.unwrap()), ["a", "b"], "node {}", place.id);
    }

    // With direct routing, the follower names the leader instead, and appends nothing.
    assert_eq!(leaders(&follower, "books").await, [leader]);
    let request = v1::PublishRequest { topic: "books".to_owned(), partition: None, messages: vec![message("c")] };
    let results = nodes::publisher(&follower).await.publish(direct(request)).await.unwrap().into_inner().results;
    let error = nodes::published(results.into_iter().next().unwrap()).unwrap_err();
    assert_eq!((error.code, error.reason.as_str()), (Code::Unavailable as i32, "NOT_LEADER"));
    assert_eq!(error.metadata["leader_node_id"], leader.to_string());
    assert_eq!(error.metadata["address"], cluster.place(leader).client);
    assert_eq!(error.metadata["executed"], "no");
    assert!(error.metadata["term"].parse::<u64>().unwrap() >= 1);
    let request = v1::ReadRequest { topic: "books".to_owned(), ..Default::default() };
    let refused = nodes::reader(&follower).await.read(direct(request)).await.unwrap_err();
    assert_eq!(refusal(&refused).1, "NOT_LEADER");
    assert_eq!(read_from(&follower, "books", None).await.unwrap().len(), 2);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_are_spread_and_a_transfer_shows_in_every_map() {
    let cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    create(&first, "books", 6).await;
    let before = leaders(&first, "books").await;
    let led = |node: u64| before.iter().filter(|leader| **leader == node).count();
    assert!((1..=3).all(|node| led(node) >= 1), "{before:?}");

    let target = (1..=3).find(|node| *node != before[0]).unwrap();
    let through = cluster.places.iter().find(|place| place.id != before[0]).unwrap().client.clone();
    let transfer =
        |target_node_id| v1::TransferLeaderRequest { topic: "books".to_owned(), partition: 0, target_node_id };
    let mut clusters = nodes::clusters(&through).await;
    let partitions = vec![v1::PartitionPosition { partition: 0, start: None }];
    let request = v1::ReadRequest { topic: "books".to_owned(), partitions, ..Default::default() };
    let old_leader = cluster.place(before[0]).client;
    let mut waiting = nodes::reader(&old_leader).await.read(direct(request)).await.unwrap().into_inner();
    let moved = clusters.transfer_leader(transfer(target)).await.unwrap().into_inner();
    assert_eq!(moved.leader_node_id, target);
    // A reader waiting at the old leader is redirected.
    let ended = refusal(&waiting.message().await.unwrap_err()).1;
    assert!(["NOT_LEADER", "NO_LEADER"].contains(&ended.as_str()), "{ended}");
    for place in &cluster.places {
        let is_moved = |map: &v1::ClusterMap| map.topics[0].partitions[0].leader_node_id == target;
        watch_until(&place.client, is_moved).await;
    }
    let refused = clusters.transfer_leader(transfer(9)).await.unwrap_err();
    assert_eq!(refusal(&refused).1, "NODE_NOT_FOUND");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acknowledged_topic_change_is_immediately_visible_on_every_node() {
    let cluster = Cluster::start(3).await;
    let [first, second, third] = [1, 2, 3].map(|id| cluster.place(id).client);
    create(&first, "books", 1).await;
    let mut listing = nodes::topics(&second).await;
    let mut getting = nodes::topics(&third).await;
    for partitions in 2..20 {
        nodes::grow(&first, "books", partitions).await;
        let listed = listing.list_topics(v1::ListTopicsRequest::default()).await.unwrap().into_inner().topics;
        assert_eq!(listed[0].partitions, Some(partitions), "in the list of another node");
        let request = v1::GetTopicRequest { name: "books".to_owned() };
        let got = getting.get_topic(request).await.unwrap().into_inner().topic.unwrap();
        assert_eq!(got.partitions, Some(partitions), "by name, at yet another");
        publish_with_retries(&second, "books", partitions - 1, "a").await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_messages_survive_rolling_and_full_restarts() {
    let mut cluster = Cluster::start(3).await;
    create(&cluster.place(1).client, "books", 3).await;
    publish_with_retries(&cluster.place(1).client, "books", 0, "x").await;
    let mut expected = 1;
    // The full restart comes first: in a rolling restart, the other replicas would hide a loss.
    restart_all_and_read(&mut cluster, expected).await;
    for down in 1..=3 {
        cluster.stop_node(down).await;
        let up = cluster.places.iter().find(|place| place.id != down).unwrap().client.clone();
        for partition in 0..3 {
            publish_with_retries(&up, "books", partition, "x").await;
            expected += 1;
        }
        assert_eq!(read_from(&up, "books", None).await.unwrap().len(), expected);
        cluster.start_node(down).await;
        nodes::ready(&cluster.place(down).client).await;
    }
    restart_all_and_read(&mut cluster, expected).await;
    cluster.stop().await;
}

/// Stops all nodes together, and expects the same placement and number of messages in "books" afterwards.
async fn restart_all_and_read(cluster: &mut Cluster, expected: usize) {
    let placed = |map: &v1::ClusterMap| {
        let partitions = &map.topics[0].partitions;
        partitions.iter().map(|it| it.replica_node_ids.clone()).collect::<Vec<_>>()
    };
    let before = placed(&watch_until(&cluster.place(1).client, |map| !map.topics.is_empty()).await);
    for id in 1..=3 {
        cluster.stop_node(id).await;
    }
    for id in 1..=3 {
        cluster.start_node(id).await;
    }
    for place in cluster.places.clone() {
        nodes::ready(&place.client).await;
        assert_eq!(read_from(&place.client, "books", None).await.unwrap().len(), expected);
    }
    let after = placed(&watch_until(&cluster.place(2).client, |map| !map.topics.is_empty()).await);
    assert_eq!(before, after);
}

/// A node that shuts down refuses forwarded calls while it still leads. The other nodes must not pass that refusal on
/// to their own clients.
#[tokio::test]
async fn a_forwarded_subscriber_outlasts_the_shutdown_of_the_leader() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    create(&first, "books", 1).await;
    crate::delivery::subscribe(&first, "billing", "books").await;
    publish_with_retries(&first, "books", 0, "before").await;
    let leader = leaders(&first, "books").await[0];
    let follower = cluster.place(leader % 3 + 1).client;
    let mut forwarded = Stream::open(&follower, "billing", 1_000).await;
    forwarded.at_least(1).await;

    // An unfinished request keeps the leader draining for all of `limits.drain_ms`. The test runs on a single thread,
    // so the answer to the later pull on the same connection proves that the leader has admitted that request.
    let mut client = stream::subscribers(&cluster.place(leader).client).await;
    let mut silent = client.clone();
    let mut unfinished = Box::pin(silent.subscribe(futures::stream::pending()));
    assert!(futures::poll!(&mut unfinished).is_pending());
    client.pull(v1::PullRequest::default()).await.unwrap_err();
    let began = Instant::now();
    cluster.stop_node(leader).await;
    assert!(began.elapsed() >= Duration::from_secs(5), "the leader drained for only {:?}", began.elapsed());

    publish_with_retries(&follower, "books", 0, "after").await;
    while !stream::texts(&forwarded.deliveries().await).contains("after") {}
    drop((forwarded, unfinished));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_node_acknowledges_a_publish_after_the_topic_was_deleted() {
    let cluster = Cluster::start(3).await;
    let mut publishers = Vec::new();
    for place in &cluster.places {
        publishers.push(nodes::publisher(&place.client).await);
    }
    for round in 0..30 {
        let address = cluster.place(round % 3 + 1).client;
        let name = format!("books-{round}");
        create(&address, &name, 1).await;
        let request = v1::PublishRequest { topic: name.clone(), partition: None, messages: vec![message("a")] };
        let mut topics = nodes::topics(&address).await;
        topics.delete_topic(v1::DeleteTopicRequest { name, ..Default::default() }).await.unwrap();
        for result in futures::future::join_all(publishers.iter_mut().map(|it| it.publish(request.clone()))).await {
            assert_eq!(refusal(&result.unwrap_err()).1, "TOPIC_NOT_FOUND", "round {round}");
        }
    }
    cluster.stop().await;
}
