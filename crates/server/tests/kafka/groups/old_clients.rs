//! Commits as the clients of Kafka 2 send them.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn offsets_are_committed_in_version_1_and_without_a_group_id() {
    let (cluster, mut client) = single_node().await;
    let member = join_alone(&mut client, "old").await;
    let commit = member.commit(&[("orders", 1, 5)]);
    assert_eq!(client.call(1, &commit).await.unwrap().first_error(), ErrorCode::NONE);
    assert_eq!(committed(&mut client, "old").await, ["orders/1=5"]);

    let without_group = OffsetCommitRequest { topics: commit.topics, ..Default::default() };
    assert_eq!(at_coordinator(&cluster, "", 4, &without_group).await.1.first_error(), ErrorCode::NONE);
    assert_eq!(committed(&mut client, "").await, ["orders/1=5"]);
    cluster.stop().await;
}
