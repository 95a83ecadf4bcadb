//! The administration of topics and their settings.

mod access;
mod assignments;
pub(super) mod settings;

use quorate_kafka_wire::messages::create_partitions_request::CreatePartitionsTopic;
use quorate_kafka_wire::messages::create_topics_request::{
    CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig,
};
use quorate_kafka_wire::messages::create_topics_response::CreatableTopicResult;
use quorate_kafka_wire::messages::delete_topics_request::DeleteTopicState;
use quorate_kafka_wire::messages::elect_leaders_request::TopicPartitions;
use quorate_kafka_wire::messages::{
    AlterPartitionReassignmentsRequest, CreateAclsRequest, CreatePartitionsRequest, CreateTopicsRequest,
    DeleteAclsRequest, DeleteTopicsRequest, DescribeAclsRequest, DescribeLogDirsRequest, ElectLeadersRequest,
    ListPartitionReassignmentsRequest,
};
use quorate_kafka_wire::{ErrorCode, Uuid};
use quorate_proto::v1;

use super::{Kafka, connect, metadata};
use crate::access::{close, grant, key};
use crate::nodes::{Cluster, clusters, eventually, publish};

fn topic(name: &str, num_partitions: i32, configs: &[(&str, &str)]) -> CreatableTopic {
    let config = |(name, value): &(&str, &str)| CreatableTopicConfig {
        name: (*name).to_owned(),
        value: Some((*value).to_owned()),
    };
    let configs = configs.iter().map(config).collect();
    CreatableTopic { name: name.to_owned(), num_partitions, replication_factor: -1, assignments: Vec::new(), configs }
}

async fn create_all(client: &mut Kafka, topics: Vec<CreatableTopic>, validate_only: bool) -> Vec<CreatableTopicResult> {
    client.call(7, &CreateTopicsRequest { topics, validate_only, ..Default::default() }).await.unwrap().topics
}

async fn create(client: &mut Kafka, topic: CreatableTopic) -> CreatableTopicResult {
    create_all(client, vec![topic], false).await.remove(0)
}

async fn grow(client: &mut Kafka, name: &str, count: i32, validate_only: bool) -> ErrorCode {
    let topics = vec![CreatePartitionsTopic { name: name.to_owned(), count, assignments: None }];
    let request = CreatePartitionsRequest { topics, validate_only, ..Default::default() };
    client.call(3, &request).await.unwrap().results[0].error_code
}

async fn delete(client: &mut Kafka, name: Option<&str>, topic_id: Uuid) -> ErrorCode {
    let topics = vec![DeleteTopicState { name: name.map(str::to_owned), topic_id }];
    client.call(6, &DeleteTopicsRequest { topics, ..Default::default() }).await.unwrap().responses[0].error_code
}

/// Connects to a node, once it answers Kafka's clients and knows all nodes.
async fn connect_to(cluster: &Cluster, node: u64) -> Kafka {
    let mut client = connect(&cluster.place(node).client).await;
    let is_complete = async || (metadata(&mut client, &[]).await.brokers.len() == cluster.nodes.len()).then_some(());
    eventually("all nodes have registered", is_complete).await;
    client
}

#[tokio::test]
async fn every_node_knows_a_change_of_a_topic_when_it_is_acknowledged() {
    let cluster = Cluster::start(3).await;
    let mut clients = [connect_to(&cluster, 1).await, connect_to(&cluster, 2).await, connect_to(&cluster, 3).await];
    let partitions_at_all = async |clients: &mut [Kafka; 3]| {
        let mut counts = Vec::new();
        for client in clients {
            counts.push(metadata(client, &["9lives"]).await.topics[0].partitions.len());
        }
        counts
    };
    let created = create(&mut clients[1], topic("9lives", 2, &[])).await;
    assert_eq!((created.error_code, created.num_partitions, created.replication_factor), (ErrorCode::NONE, 2, 3));
    assert_eq!(partitions_at_all(&mut clients).await, [2; 3]);
    assert_eq!(metadata(&mut clients[0], &["9lives"]).await.topics[0].topic_id, created.topic_id);
    publish(&cluster.place(3).client, "9lives", Some(1), &["one"]).await;

    assert_eq!(grow(&mut clients[2], "9lives", 5, true).await, ErrorCode::NONE);
    for count in [-1, 1, 2, 1_001] {
        assert_eq!(grow(&mut clients[2], "9lives", count, false).await, ErrorCode::INVALID_PARTITIONS, "{count}");
    }
    assert_eq!(grow(&mut clients[2], "absent", 3, false).await, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
    assert_eq!(grow(&mut clients[2], "9lives", 3, false).await, ErrorCode::NONE);
    assert_eq!(partitions_at_all(&mut clients).await, [3; 3]);

    let sizes = eventually("the replica has the record", async || {
        let mut response = clients[0].call(4, &DescribeLogDirsRequest { topics: None }).await.unwrap();
        let partitions = response.results.remove(0).topics.remove(0).partitions;
        let sizes: Vec<_> = partitions.iter().map(|it| (it.partition_index, it.partition_size > 0)).collect();
        (sizes.len() == 3 && sizes.iter().any(|(_, has_records)| *has_records)).then_some(sizes)
    });
    assert_eq!(sizes.await, [(0, false), (1, true), (2, false)]);
    let moves = clients[0].call(0, &ListPartitionReassignmentsRequest::default()).await.unwrap();
    assert_eq!((moves.error_code, moves.topics.len()), (ErrorCode::NONE, 0));
    let acls = clients[0].call(3, &DescribeAclsRequest::default()).await.unwrap();
    assert_eq!(acls.error_code, ErrorCode::SECURITY_DISABLED);
    let created_acls = clients[0].call(3, &CreateAclsRequest { creations: vec![Default::default()] }).await.unwrap();
    let deleted_acls = clients[0].call(3, &DeleteAclsRequest { filters: vec![Default::default()] }).await.unwrap();
    let moved = clients[0].call(0, &AlterPartitionReassignmentsRequest::default()).await.unwrap();
    for message in
        [&created_acls.results[0].error_message, &deleted_acls.filter_results[0].error_message, &moved.error_message]
    {
        assert!(message.as_ref().is_some_and(|it| it.contains("`quorate ")), "{message:?}");
    }

    assert_eq!(delete(&mut clients[0], Some("9lives"), created.topic_id).await, ErrorCode::INVALID_REQUEST);
    assert_eq!(delete(&mut clients[0], None, created.topic_id).await, ErrorCode::NONE);
    assert_eq!(partitions_at_all(&mut clients).await, [0; 3]);
    assert_eq!(create(&mut clients[2], topic("9lives", -1, &[])).await.num_partitions, 1);
    assert_eq!(delete(&mut clients[1], None, created.topic_id).await, ErrorCode::UNKNOWN_TOPIC_ID);
    let by_name = DeleteTopicsRequest { topic_names: vec!["9lives".to_owned()], ..Default::default() };
    for expected in [ErrorCode::NONE, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION] {
        assert_eq!(clients[1].call(1, &by_name).await.unwrap().responses[0].error_code, expected);
    }
    cluster.stop().await;
}

#[tokio::test]
async fn each_topic_of_a_create_request_has_its_own_result_and_validate_only_gives_the_same_results() {
    use ErrorCode as E;
    let cluster = Cluster::start(1).await;
    let mut client = connect_to(&cluster, 1).await;
    create(&mut client, topic("taken", 1, &[])).await;

    let replicas = |name, replication_factor| CreatableTopic { replication_factor, ..topic(name, 1, &[]) };
    let assigned = |name, partition_index, node| CreatableTopic {
        assignments: vec![CreatableReplicaAssignment { partition_index, broker_ids: vec![node] }],
        ..topic(name, -1, &[])
    };

    let longest = "_".repeat(249);
    let cases = [
        (topic(&longest, 1, &[("segment.bytes", "52428800")]), E::NONE, ""),
        (topic("twice", 1, &[]), E::INVALID_REQUEST, "more than once"),
        (topic("taken", 1, &[]), E::TOPIC_ALREADY_EXISTS, "topic taken exists"),
        (topic(&"x".repeat(250), 1, &[]), E::INVALID_TOPIC_EXCEPTION, "the limit is 249"),
        (topic("..", 1, &[]), E::INVALID_TOPIC_EXCEPTION, "not allowed"),
        (topic("_quorate.groups", 1, &[]), E::INVALID_TOPIC_EXCEPTION, "reserved"),
        (topic("a", 0, &[]), E::INVALID_PARTITIONS, "is 0; expected 1 to 1000"),
        (topic("b", i32::MAX, &[]), E::INVALID_PARTITIONS, "expected 1 to 1000"),
        (replicas("c", 0), E::INVALID_REPLICATION_FACTOR, "is 0"),
        (replicas("d", 3), E::INVALID_REPLICATION_FACTOR, "the cluster has 1 nodes"),
        (topic("e", 1, &[("retention", "1")]), E::INVALID_CONFIG, "not a topic setting"),
        (topic("f", 1, &[("retention.ms", "1d")]), E::INVALID_CONFIG, "a whole number"),
        (assigned("g", 0, 1), E::NONE, ""),
        (assigned("h", 0, 2), E::INVALID_REPLICA_ASSIGNMENT, "names node 2"),
        (assigned("i", 1, 1), E::INVALID_REPLICA_ASSIGNMENT, "numbered from 0"),
    ];

    for validate_only in [true, false] {
        let topics = cases.iter().map(|(topic, ..)| topic.clone()).chain([topic("twice", 2, &[])]).collect();
        let results = create_all(&mut client, topics, validate_only).await;
        assert_eq!(results.len(), cases.len());
        for (result, (topic, code, text)) in results.iter().zip(&cases) {
            let message = result.error_message.as_deref().unwrap_or_default();
            assert!((&result.name, result.error_code) == (&topic.name, *code) && message.contains(text), "{result:?}");
        }
        let found = metadata(&mut client, &[&longest, "g", "twice"]).await.topics;
        let existing = found.iter().filter(|topic| topic.error_code == E::NONE).count();
        assert_eq!(existing, if validate_only { 0 } else { 2 });
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_election_gives_a_partition_its_preferred_leader() {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    let mut client = connect_to(&cluster, 1).await;
    create(&mut client, topic("orders", 1, &[])).await;
    let elect = async |client: &mut Kafka, election_type, partition| {
        let topic_partitions = Some(vec![TopicPartitions { topic: "orders".to_owned(), partitions: vec![partition] }]);
        let request = ElectLeadersRequest { election_type, topic_partitions, ..Default::default() };
        client.call(2, &request).await.unwrap().replica_election_results[0].partition_result[0].error_code
    };
    // Move the leadership away first. Retry, because the preferred replica also takes it back by itself, possibly
    // before the election.
    eventually("an election moves the leadership", async || {
        let request = v1::TransferLeaderRequest { topic: "orders".to_owned(), partition: 0, target_node_id: 0 };
        clusters(&address).await.transfer_leader(request).await.ok()?;
        super::led_topic(&cluster, "orders").await;
        (elect(&mut client, 0, 0).await == ErrorCode::NONE).then_some(())
    })
    .await;
    let partition = super::led_topic(&cluster, "orders").await.partitions.remove(0);
    assert_eq!(partition.leader_id, partition.replica_nodes[0]);
    assert_eq!(elect(&mut client, 0, 0).await, ErrorCode::ELECTION_NOT_NEEDED);
    assert_eq!(elect(&mut client, 1, 0).await, ErrorCode::ELECTION_NOT_NEEDED);
    assert_eq!(elect(&mut client, 0, 1).await, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);

    let admin = close(&address).await;
    let secret = key(&address, &admin, "clerk").await;
    grant(&address, &admin, "key:clerk", "owner", "orders").await.unwrap();
    let mut clerk = super::connect_with_key(&address, &secret).await;
    assert_eq!(elect(&mut clerk, 0, 0).await, ErrorCode::CLUSTER_AUTHORIZATION_FAILED);
    cluster.stop().await;
}
