//! Consumer groups while their topic gets more partitions.

use quorate_kafka_wire::messages::CreatePartitionsRequest;
use quorate_kafka_wire::messages::create_partitions_request::CreatePartitionsTopic;
use quorate_kafka_wire::{ErrorCode, Field as _};

use super::{Member, committed, fetch_offsets, join_alone, single_node};
use crate::access::close;
use crate::added_partitions::{keyed, send, try_to_grow};
use crate::kafka::{Kafka, connect_with_key};
use crate::nodes::create;

async fn commit(client: &mut Kafka, member: &Member, topic: &str, offset: i64) {
    assert_eq!(client.call(8, &member.commit(&[(topic, 0, offset)])).await.unwrap().first_error(), ErrorCode::NONE);
}

async fn create_partitions(client: &mut Kafka, count: i32, validate_only: bool) {
    let topics = vec![CreatePartitionsTopic { name: "orders".to_owned(), count, assignments: None }];
    let request = CreatePartitionsRequest { topics, validate_only, ..Default::default() };
    assert_eq!(client.call(3, &request).await.unwrap().results[0].error_code, ErrorCode::NONE);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_starts_at_0_only_in_the_partitions_that_were_added_after_it_began() {
    let (cluster, mut client) = single_node().await;
    let address = cluster.place(1).client;
    create(&address, "other", 1).await;
    join_alone(&mut client, "subscribed").await;
    commit(&mut client, &Member::outsider("resting"), "orders", 5).await;
    commit(&mut client, &Member::outsider("unrelated"), "other", 1).await;

    create_partitions(&mut client, 9, true).await;
    create_partitions(&mut client, 3, false).await;
    commit(&mut client, &Member::outsider("later"), "orders", 7).await;
    assert_eq!(try_to_grow(&address, "orders", 4, false).await, Ok(()));

    assert_eq!(committed(&mut client, "subscribed").await, ["orders/2=0", "orders/3=0"]);
    assert_eq!(committed(&mut client, "resting").await, ["orders/0=5", "orders/2=0", "orders/3=0"]);
    assert_eq!(committed(&mut client, "later").await, ["orders/0=7", "orders/3=0"]);
    assert_eq!(committed(&mut client, "unrelated").await, ["other/0=1"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_has_never_committed_starts_at_0_in_a_secured_cluster_too() {
    let (cluster, mut client) = single_node().await;
    let address = cluster.place(1).client;
    join_alone(&mut client, "subscribed").await;
    let mut admin = connect_with_key(&address, &close(&address).await).await;

    create_partitions(&mut admin, 3, false).await;
    assert_eq!(committed(&mut admin, "subscribed").await, ["orders/2=0"]);
    let fetched = admin.call(7, &fetch_offsets("subscribed", &[("orders", 2)])).await.unwrap();
    assert_eq!(fetched.topics[0].partitions[0].committed_leader_epoch, -1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn uncommitted_records_with_keys_need_force_which_create_partitions_implies() {
    let (cluster, mut client) = single_node().await;
    let address = cluster.place(1).client;
    let member = join_alone(&mut client, "billing").await;
    send(&address, "orders", keyed()).await;
    assert_eq!(try_to_grow(&address, "orders", 3, false).await, Err("WOULD_MOVE_KEYS".to_owned()));
    create_partitions(&mut client, 3, false).await;

    commit(&mut client, &member, "orders", 1).await;
    assert_eq!(try_to_grow(&address, "orders", 4, false).await, Ok(()));
    cluster.stop().await;
}
