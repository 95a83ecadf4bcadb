//! Nearly full disks: publishing is refused while a majority of replicas lacks space. Operations that free space still
//! work.

#![allow(clippy::unwrap_used)]

use crate::nodes::{self, Cluster, TEST_TIMEOUT, create, message, publish, published};
use quorate_model::GroupId;
use quorate_proto::v1;
use quorate_proto::v1::message_service_client::MessageServiceClient;

/// Free space in MiB. At `LOW`, leaders refuse to take new messages. At `FULL`, followers also refuse to replicate
/// them.
const LOW: Option<u64> = Some(2_300);
const FULL: Option<u64> = Some(1_000);

/// Publishes until the result is as expected. Nodes check free space several times a second.
async fn publish_until(address: &str, expected: Result<(), &str>) {
    let request = v1::PublishRequest { topic: "books".to_owned(), partition: Some(0), messages: vec![message("m")] };
    let mut publisher = nodes::publisher(address).await;
    let wait = async {
        loop {
            let response = publisher.publish(request.clone()).await.unwrap().into_inner();
            let answer = published(response.results.into_iter().next().unwrap());
            let answer = answer.as_ref().map(|_| ()).map_err(|error| error.reason.as_str());
            if answer == expected {
                return;
            }
            assert!(answer.is_ok() || answer == Err("DISK_FULL"), "{answer:?}");
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait).await.unwrap_or_else(|_| panic!("no {expected:?}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disks_refuse_publishes_but_allow_freeing_space() {
    let mut cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    create(&address, "books", 1).await;
    create(&address, "old", 1).await;
    publish(&address, "books", None, &["a"]).await;

    cluster.fill_disks(&[1, 2, 3], LOW);
    publish_until(&address, Err("DISK_FULL")).await;
    let delete = v1::DeleteTopicRequest { name: "old".to_owned(), ..Default::default() };
    nodes::topics(&address).await.delete_topic(delete).await.unwrap();
    cluster.stop_node(2).await;
    cluster.start_node(2).await;
    nodes::ready(&cluster.place(2).client).await;
    publish_until(&address, Err("DISK_FULL")).await;

    // Two of three replicas have space, which is a quorum.
    cluster.fill_disks(&[3], LOW);
    publish_until(&address, Ok(())).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_with_a_full_disk_lags_and_then_catches_up() {
    let (mut cluster, _) = crate::metrics::with_metrics(3).await;
    create(&cluster.place(1).client, "books", 1).await;
    let map = nodes::watch_until(&cluster.place(1).client, |map| {
        map.topics.iter().any(|it| it.partitions[0].leader_node_id > 0)
    })
    .await;
    let leader = map.topics[0].partitions[0].leader_node_id;
    let address = cluster.place(leader).client;
    let follower = 1 + leader % 3;
    // The node starts with a disk whose free space can't be read. It must keep checking after that failure.
    cluster.stop_node(follower).await;
    cluster.fill_disks(&[follower], None);
    cluster.start_node(follower).await;
    nodes::ready(&cluster.place(follower).client).await;
    cluster.fill_disks(&[follower], FULL);

    let lag = async || {
        let metrics = nodes::get(cluster.nodes[&leader].addresses().metrics.as_ref().unwrap(), "/metrics").await;
        metrics
            .lines()
            .find_map(|line| line.strip_prefix("quorate_raft_follower_lag_entries ")?.parse::<u64>().ok())
            .unwrap()
    };
    nodes::eventually("the follower refuses messages, and the others go on", async || {
        publish(&address, "books", None, &["a"]).await;
        (lag().await > 50).then_some(())
    })
    .await;
    cluster.fill_disks(&[], FULL);
    nodes::eventually("it catches up", async || (lag().await == 0).then_some(())).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_on_a_nearly_full_disk_is_reported_as_incomplete_and_trims_its_log() {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    create(&address, "books", 1).await;
    publish(&address, "books", None, &["a", "b"]).await;
    let request = v1::PurgeMessagesRequest { topic: "books".to_owned(), before: None, partitions: Vec::new() };
    MessageServiceClient::new(nodes::channel(&address).await).purge_messages(request).await.unwrap();
    let log_start =
        |id: u64| Some(cluster.nodes[&id].groups().get(GroupId::new(1))?.progress().borrow().log_start.get());
    let incomplete = async || {
        let status = nodes::clusters(&address).await.get_status(v1::GetStatusRequest {}).await.unwrap().into_inner();
        Vec::from_iter(status.conditions.into_iter().map(|it| (it.topic, it.lagging_node_ids)))
    };
    nodes::eventually("all is complete", async || incomplete().await.is_empty().then_some(())).await;
    assert_eq!(log_start(2), Some(0));

    cluster.fill_disks(&[2], LOW);
    let expected = [("books".to_owned(), vec![2])];
    nodes::eventually("node 2 is incomplete", async || (incomplete().await == expected).then_some(())).await;
    nodes::eventually("the log is trimmed", async || (log_start(2) == Some(2)).then_some(())).await;
    cluster.fill_disks(&[], LOW);
    nodes::eventually("all is complete again", async || incomplete().await.is_empty().then_some(())).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compaction_reports_that_a_full_disk_blocks_it_and_continues_when_there_is_space() {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    let compaction = Some(v1::Compaction::default());
    let topic = Some(v1::Topic { name: "books".to_owned(), compaction, ..Default::default() });
    let topics = nodes::topics(&address).await;
    topics.clone().create_topic(v1::CreateTopicRequest { topic, ..Default::default() }).await.unwrap();
    let messages = ["old", "new"].map(|data| v1::Message { ordering_key: "a".to_owned(), ..message(data) }).into();
    let request = v1::PublishRequest { topic: "books".to_owned(), partition: None, messages };
    nodes::publisher(&address).await.publish(request).await.unwrap();
    let status_until = async |what: &str, wanted: fn(&v1::CleanupStatus) -> bool| {
        let look = async || {
            let found = topics.clone().get_topic(v1::GetTopicRequest { name: "books".to_owned() }).await.ok()?;
            found.into_inner().topic?.partition_status.pop()?.cleanup.filter(wanted)
        };
        nodes::eventually(what, look).await
    };
    let read = async || nodes::texts(&nodes::read_from(&address, "books", None).await.unwrap());

    cluster.fill_disks(&[1, 2, 3], FULL);
    topics.clone().compact_topic(v1::CompactTopicRequest { name: "books".to_owned() }).await.unwrap();
    let blocked = status_until("the disk blocks it", |it| it.blocked_by == "disk").await;
    assert!(blocked.why.contains("node") && blocked.requested, "{blocked:?}");
    assert_eq!(read().await, ["old", "new"]);
    cluster.fill_disks(&[], FULL);
    status_until("it is done", |it| it.rewrites == 1).await;
    assert_eq!(read().await, ["new"]);
    cluster.stop().await;
}
