//! Replica assignments for new partitions.

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::CreatePartitionsRequest;
use quorate_kafka_wire::messages::create_partitions_request::{CreatePartitionsAssignment, CreatePartitionsTopic};
use quorate_kafka_wire::messages::create_topics_request::{CreatableReplicaAssignment, CreatableTopic};

use super::{create, topic};
use crate::access::{close, grant, key};
use crate::kafka::{Kafka, connect_with_key, metadata};
use crate::nodes::{Cluster, eventually};

fn assigned(name: &str, partitions: &[&[i32]]) -> CreatableTopic {
    let partition = |(partition_index, nodes): (i32, &&[i32])| CreatableReplicaAssignment {
        partition_index,
        broker_ids: nodes.to_vec(),
    };
    CreatableTopic { assignments: (0..).zip(partitions).map(partition).collect(), ..topic(name, -1, &[]) }
}

/// The leader and the replicas of each partition.
async fn placement(client: &mut Kafka, name: &str) -> Vec<(i32, Vec<i32>)> {
    let partitions = metadata(client, &[name]).await.topics.remove(0).partitions;
    partitions.into_iter().map(|it| (it.leader_id, it.replica_nodes)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_admins_replica_assignment_is_obeyed_and_a_topic_owners_sets_only_the_partition_and_replica_counts() {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    let admin_key = close(&address).await;
    let app_key = key(&address, &admin_key, "app").await;
    grant(&address, &admin_key, "key:app", "owner", "app.*").await.unwrap();
    let mut admin = connect_with_key(&address, &admin_key).await;
    let mut app = connect_with_key(&address, &app_key).await;

    assert_eq!(create(&mut admin, assigned("three", &[&[3, 1, 2], &[3, 2, 1]])).await.error_code, ErrorCode::NONE);
    let assignments = Some(vec![CreatePartitionsAssignment { broker_ids: vec![2, 3] }]);
    let topics = vec![CreatePartitionsTopic { name: "three".to_owned(), count: 3, assignments }];
    let grown = admin.call(3, &CreatePartitionsRequest { topics, ..Default::default() }).await.unwrap();
    assert_eq!(grown.results[0].error_code, ErrorCode::NONE);
    let expected = [(3, vec![3, 1, 2]), (3, vec![3, 2, 1]), (2, vec![2, 3, 1])];
    eventually("the first nodes lead", async || (placement(&mut admin, "three").await == expected).then_some(())).await;

    let on_one_node: [&[i32]; 9] = [&[2]; 9];
    for (client, name, is_obeyed) in [(&mut admin, "one", true), (&mut app, "app.one", false)] {
        assert_eq!(create(client, assigned(name, &on_one_node)).await.error_code, ErrorCode::NONE);
        let placed = placement(client, name).await;
        assert!(placed.len() == 9 && placed.iter().all(|(_, replicas)| replicas.len() == 1), "{placed:?}");
        assert_eq!(placed.iter().all(|(_, replicas)| *replicas == [2]), is_obeyed, "{placed:?}");
    }
    for wrong in [&[&[1, 1][..]][..], &[&[1], &[1, 2]], &[&[]], &[&[-1]]] {
        assert_eq!(
            create(&mut admin, assigned("wrong", wrong)).await.error_code,
            ErrorCode::INVALID_REPLICA_ASSIGNMENT
        );
    }
    cluster.stop().await;
}
