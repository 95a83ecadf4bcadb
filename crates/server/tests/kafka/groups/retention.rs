//! A group with members keeps the messages that it hasn't committed.

use std::time::Duration;

use quorate_kafka_wire::messages::LeaveGroupRequest;
use quorate_kafka_wire::{ErrorCode, Field};
use quorate_proto::v1;

use super::{Member, at_coordinator, join_alone};
use crate::kafka::connect;
use crate::nodes::{Cluster, create, eventually, publish, topics};

async fn log_starts(address: &str) -> Vec<u64> {
    let found = topics(address).await.get_topic(v1::GetTopicRequest { name: "orders".to_owned() }).await.unwrap();
    found.into_inner().topic.unwrap().partition_status.iter().map(|status| status.log_start_offset).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_holds_what_it_has_not_committed_until_its_last_member_leaves() {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 4).await;
    for partition in 0..4 {
        publish(&address, "orders", Some(partition), &["a", "b"]).await;
    }
    let await_log_starts = async |expected: [u64; 4]| {
        eventually("the logs are trimmed", async || (log_starts(&address).await == expected).then_some(())).await;
    };

    let (node, _) = at_coordinator(&cluster, "billing", 4, &Member::outsider("billing").heartbeat()).await;
    let mut client = connect(&cluster.place(node).client).await;
    let member = join_alone(&mut client, "billing").await;
    let committed = client.call(8, &member.commit(&[("orders", 0, 2), ("orders", 1, 0), ("orders", 2, 0)])).await;
    assert_eq!(committed.unwrap().first_error(), ErrorCode::NONE);

    cluster.step_clocks(Duration::from_hours(8 * 24));
    await_log_starts([2, 0, 0, 0]).await;
    // By the time of this trim, the other two partitions would have been trimmed long ago.
    assert_eq!(client.call(8, &member.commit(&[("orders", 1, 2)])).await.unwrap().first_error(), ErrorCode::NONE);
    await_log_starts([2, 2, 0, 0]).await;

    let leave = LeaveGroupRequest { group_id: member.group, member_id: member.id, members: Vec::new() };
    assert_eq!(client.call(2, &leave).await.unwrap().error_code, ErrorCode::NONE);
    await_log_starts([2; 4]).await;
    cluster.stop().await;
}
