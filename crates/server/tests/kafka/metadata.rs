//! Metadata and DescribeCluster.

use quorate_kafka_wire::messages::metadata_request::MetadataRequestTopic;
use quorate_kafka_wire::messages::{DescribeClusterRequest, MetadataRequest, MetadataResponse};
use quorate_kafka_wire::{Api, ErrorCode, Uuid};

use super::{connect, led_topic, metadata, metadata_request};
use crate::nodes::{self, Cluster, create, eventually};

fn outcomes(response: &MetadataResponse) -> Vec<(&str, ErrorCode, usize)> {
    let topics = response.topics.iter();
    topics.map(|it| (it.name.as_deref().unwrap_or("null"), it.error_code, it.partitions.len())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_follows_topics_leaders_and_nodes() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    create(&first, "orders", 3).await;
    let before = led_topic(&cluster, "orders").await;
    let mut client = connect(&first).await;
    eventually("all nodes are listed", async || (metadata(&mut client, &[]).await.brokers.len() == 3).then_some(()))
        .await;
    for version in Api::Metadata.versions() {
        let all = MetadataRequest { topics: None, ..Default::default() };
        let response = client.call(version, &all).await.unwrap();
        assert_eq!(outcomes(&response), [("orders", ErrorCode::NONE, 3)], "version {version}");
        let addresses: Vec<_> = response.brokers.iter().map(|it| format!("{}:{}", it.host, it.port)).collect();
        assert_eq!(addresses, cluster.places.iter().map(|place| place.client.clone()).collect::<Vec<_>>());
    }
    assert!(metadata(&mut client, &[]).await.topics.is_empty());

    // A topic is found by its id, whether the request's name is empty or null. An id of another cluster is unknown.
    let by_id = |topic_id, name: Option<&str>| MetadataRequestTopic { topic_id, name: name.map(str::to_owned) };
    let topics = Some(vec![by_id(before.topic_id, Some("")), by_id(before.topic_id, None), by_id(Uuid([7; 16]), None)]);
    let response = client.call(12, &MetadataRequest { topics, ..Default::default() }).await.unwrap();
    assert_eq!(outcomes(&response), [("orders", ErrorCode::NONE, 3), ("null", ErrorCode::UNKNOWN_TOPIC_ID, 0)]);

    // A change through one node shows at once on another.
    nodes::grow(&cluster.place(2).client, "orders", 4).await;
    assert_eq!(metadata(&mut client, &["orders"]).await.topics[0].partitions.len(), 4);

    let request = DescribeClusterRequest { include_cluster_authorized_operations: true, ..Default::default() };
    let described = client.call(1, &request).await.unwrap();
    assert_eq!(described.cluster_id, nodes::watch_until(&first, |_| true).await.cluster_id);
    assert!(described.brokers.iter().any(|it| it.broker_id == described.controller_id), "{described:?}");
    assert!(
        described.cluster_authorized_operations.count_ones() == 7 && described.error_message.is_none(),
        "{described:?}"
    );
    let refused = client.call(1, &DescribeClusterRequest { endpoint_type: 2, ..request }).await.unwrap();
    assert_eq!(refused.error_code, ErrorCode::MISMATCHED_ENDPOINT_TYPE);

    // A stopped node is offline at once, but stays a broker for a while. Its partitions have leaders of a later epoch.
    cluster.stop_node(3).await;
    let is_offline = |response: &MetadataResponse| response.topics[0].partitions[0].offline_replicas == [3];
    let offline =
        eventually("the node is offline", async || Some(metadata(&mut client, &["orders"]).await).filter(is_offline));
    assert_eq!(offline.await.brokers.len(), 3);
    led_topic(&cluster, "orders").await;
    let without = async || {
        let response = metadata(&mut client, &["orders"]).await;
        let is_led = response.topics[0].partitions.iter().all(|partition| partition.leader_id > 0);
        (is_led && response.brokers.len() == 2).then_some(response)
    };
    let after = eventually("the node isn't listed", without).await;
    assert!((1..=2).contains(&after.controller_id), "{after:?}");
    for (before, after) in before.partitions.iter().zip(&after.topics[0].partitions) {
        assert_eq!((after.replica_nodes.len(), after.isr_nodes.len(), &after.offline_replicas[..]), (3, 2, &[3][..]));
        assert!(after.leader_epoch >= before.leader_epoch + i32::from(before.leader_id == 3), "{before:?} {after:?}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_topic_is_created_only_if_client_and_node_want_it() {
    let mut cluster = Cluster::start_one_with(&["kafka.default_partitions=2"]).await;
    let address = cluster.place(1).client;
    let mut client = connect(&address).await;
    let unknown = ErrorCode::UNKNOWN_TOPIC_OR_PARTITION;
    let invalid = ErrorCode::INVALID_TOPIC_EXCEPTION;
    assert_eq!(outcomes(&metadata(&mut client, &["new"]).await), [("new", unknown, 0)]);

    let creating = |names: &[&str]| MetadataRequest { allow_auto_topic_creation: true, ..metadata_request(names) };
    let names = ["new", "new", "_schemas", "no spaces", "", "_quorate.groups", "__consumer_offsets"];
    let expected = [
        ("new", ErrorCode::NONE, 2),
        ("_schemas", ErrorCode::NONE, 2),
        ("no spaces", invalid, 0),
        ("", invalid, 0),
        ("_quorate.groups", ErrorCode::TOPIC_AUTHORIZATION_FAILED, 0),
        ("__consumer_offsets", unknown, 0),
    ];
    let created = client.call(12, &creating(&names)).await.unwrap();
    assert_eq!(outcomes(&created), expected);
    assert!(created.topics[0].partitions.iter().all(|partition| partition.leader_id == 1), "{created:?}");

    cluster.stop_node(1).await;
    let node = cluster.try_start(1, &["kafka.auto_create_topics=false"]).await.unwrap();
    cluster.nodes.insert(1, node);
    nodes::ready(&address).await;
    let refused = connect(&address).await.call(12, &creating(&["other"])).await.unwrap();
    assert_eq!(outcomes(&refused), [("other", unknown, 0)]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_topic_is_listed_only_with_its_leaders() {
    let cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    let mut client = connect(&cluster.place(2).client).await;
    eventually("all nodes are listed", async || (metadata(&mut client, &[]).await.brokers.len() == 3).then_some(()))
        .await;
    let creating = async {
        for name in ["a", "b", "c", "d"] {
            create(&first, name, 2).await;
        }
    };
    let listing = async {
        let all = MetadataRequest { topics: None, ..Default::default() };
        loop {
            let asked = tokio::time::Instant::now();
            let topics = client.call(12, &all).await.unwrap().topics;
            let is_led = topics.iter().flat_map(|it| &it.partitions).all(|it| it.error_code == ErrorCode::NONE);
            assert!(is_led || asked.elapsed().as_secs() >= 2, "only an election that takes too long shows: {topics:?}");
            if topics.len() == 4 {
                break;
            }
        }
    };
    tokio::join!(creating, listing);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_is_created_again_has_higher_leader_epochs() {
    let mut cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    led_topic(&cluster, "orders").await;
    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    let before = led_topic(&cluster, "orders").await.partitions[0].leader_epoch;
    let deletion = quorate_proto::v1::DeleteTopicRequest { name: "orders".to_owned(), ..Default::default() };
    nodes::topics(&address).await.delete_topic(deletion).await.unwrap();
    create(&address, "orders", 1).await;
    let after = led_topic(&cluster, "orders").await.partitions[0].leader_epoch;
    assert!(after > before, "{after} after {before}");
    cluster.stop().await;
}
