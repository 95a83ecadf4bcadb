//! A `Subscribe` stream reports partitions that stay without a leader.

#![allow(clippy::unwrap_used)]

use quorate_proto::v1;
use quorate_proto::v1::subscribe_request::Open;
use quorate_proto::v1::subscribe_response::Response;

use crate::nodes::stream::{Stream, texts};
use crate::nodes::{self, Cluster, publish, refusal};
use crate::transactions::subscribe;

/// Creates a topic with one replica, and returns the node of each partition.
pub(crate) async fn create_unreplicated(address: &str, name: &str, partitions: u32) -> Vec<u64> {
    let name = name.to_owned();
    let partitions = Some(partitions);
    let topic = v1::Topic { name: name.clone(), partitions, replication_factor: Some(1), ..Default::default() };
    let mut topics = nodes::topics(address).await;
    topics.create_topic(v1::CreateTopicRequest { topic: Some(topic), ..Default::default() }).await.unwrap();
    let topic = topics.get_topic(v1::GetTopicRequest { name }).await.unwrap().into_inner().topic.unwrap();
    topic.partition_status.iter().map(|status| status.replica_node_ids[0]).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscribe_stream_fails_if_all_partitions_lack_a_leader_and_with_partition_errors_reports_a_single_one() {
    let mut cluster = Cluster::start(3).await;
    let holders = create_unreplicated(&cluster.place(1).client, "orders", 2).await;
    assert_ne!(holders[0], holders[1]);
    let address = cluster.place(holders[1]).client;
    subscribe(&address, "orders", "plain").await;
    subscribe(&address, "orders", "aware").await;
    let mut plain = Stream::open(&address, "plain", 10).await;
    let mut aware = Stream::open_as(&address, "aware", 10, Open { partition_errors: true, ..Open::default() }).await;
    cluster.stop_node(holders[0]).await;

    let mut only = Stream::open_as(&address, "plain", 10, Open { partitions: vec![0], ..Open::default() }).await;
    let (_, reason, facts) = refusal(&only.next().await.unwrap_err());
    assert_eq!((reason.as_str(), &facts["unreachable_node_ids"]), ("NO_LEADER", &holders[0].to_string()));
    let Ok(Response::Ended(ended)) = aware.next().await else { panic!("the partition must end") };
    assert_eq!((ended.partition, ended.error.unwrap().reason.as_str()), (0, "NO_LEADER"));

    // The other partition keeps delivering. The stream without `partition_errors` gets partition 0 back when its node
    // returns.
    publish(&address, "orders", Some(1), &["one"]).await;
    for stream in [&mut plain, &mut aware] {
        assert_eq!(Vec::from_iter(texts(&stream.deliveries().await)), ["one"]);
    }
    cluster.start_node(holders[0]).await;
    nodes::publish_at_least_once(&address, "orders", 0, "zero").await;
    assert_eq!(Vec::from_iter(texts(&plain.deliveries().await)), ["zero"]);
    drop((plain, aware, only));
    cluster.stop().await;
}
