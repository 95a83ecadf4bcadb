//! Refused clients: the errors that they get, and the notices that the operator gets.

use quorate_kafka_wire::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use quorate_kafka_wire::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use quorate_kafka_wire::messages::alter_replica_log_dirs_request::{AlterReplicaLogDir, AlterReplicaLogDirTopic};
use quorate_kafka_wire::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use quorate_kafka_wire::messages::{
    AlterClientQuotasRequest, AlterPartitionReassignmentsRequest, AlterReplicaLogDirsRequest,
    AlterUserScramCredentialsRequest, DescribeClientQuotasRequest, DescribeUserScramCredentialsRequest, FetchRequest,
    MetadataRequest,
};
use quorate_kafka_wire::{ErrorCode, Request};

use super::connections::assert_closed;
use super::{connect, notices, one_node};
use crate::access::{close, grant, key};

const NOTICE: &str = "kafka_client_refused";

/// Sends a request for which the node closes the connection.
async fn be_dropped<R: Request>(address: &str, client_id: &str, version: i16, request: &R) {
    let mut client = connect(address).await.with_client_id(client_id);
    client.send(version, request).await.unwrap();
    assert_closed(client.stream(), client_id).await;
}

#[track_caller]
fn assert_refused(code: ErrorCode, message: Option<&str>, alternative: &str) {
    assert_eq!(code, ErrorCode::UNSUPPORTED_VERSION);
    assert!(message.is_some_and(|text| text.contains(alternative)), "{message:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_notice_about_a_refused_kafka_client_is_shown_only_to_callers_who_may_see_the_cluster() {
    let (cluster, address, _) = one_node(&["orders"]).await;
    for _ in 0..2 {
        be_dropped(&address, "ingester", 3, &FetchRequest::default()).await;
    }
    be_dropped(&address, "pinned\n`x`", 99, &FetchRequest::default()).await;
    let admin = close(&address).await;
    be_dropped(&address, "plain", 12, &MetadataRequest::default()).await;

    let expected = [
        r#""ingester" at 127.0.0.1 was refused 2 times for Fetch version 3: that version is too old"#,
        r#""pinned\n\u{60}x\u{60}" at 127.0.0.1 was refused once for Fetch version 99: the node doesn't offer"#,
        r#""plain" at 127.0.0.1 was refused once for Metadata version 12: the cluster is closed"#,
    ];
    let causes = notices(&address, &admin, NOTICE).await;
    assert_eq!(causes.len(), expected.len(), "{causes:?}");
    for (cause, expected) in causes.iter().zip(expected) {
        assert!(cause.contains(expected), "{cause}");
    }

    let clerk = key(&address, &admin, "clerk").await;
    grant(&address, &admin, "key:clerk", "owner", "orders").await.unwrap();
    assert!(notices(&address, &clerk, NOTICE).await.is_empty());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_producer_with_an_old_message_format_is_reported_in_a_notice() {
    let (cluster, address, _) = one_node(&["orders"]).await;
    let request = quorate_kafka_wire::messages::ProduceRequest { acks: 1, ..Default::default() };
    connect(&address).await.with_client_id("meter").call(2, &request).await.unwrap();

    let expected = r#""meter" at 127.0.0.1 was refused once for Produce version 2: that version is too old"#;
    let causes = notices(&address, "", NOTICE).await;
    assert!(causes.iter().any(|cause| cause.contains(expected)), "{causes:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsupported_request_gets_an_error_for_each_of_its_items() {
    let (cluster, _, mut client) = one_node(&["orders"]).await;

    let partitions = [0, 1].map(|partition_index| ReassignablePartition { partition_index, replicas: Some(vec![1]) });
    let topics = vec![ReassignableTopic { name: "orders".to_owned(), partitions: partitions.into() }];
    let moved = client.call(1, &AlterPartitionReassignmentsRequest { topics, ..Default::default() }).await.unwrap();
    assert_refused(moved.error_code, moved.error_message.as_deref(), "`quorate partition move`");
    let results = Vec::from_iter(moved.responses[0].partitions.iter().map(|it| (it.partition_index, it.error_code)));
    assert_eq!(results, [(0, ErrorCode::UNSUPPORTED_VERSION), (1, ErrorCode::UNSUPPORTED_VERSION)]);

    let topics = vec![AlterReplicaLogDirTopic { name: "orders".to_owned(), partitions: vec![3] }];
    let dirs = vec![AlterReplicaLogDir { path: "/data".to_owned(), topics }];
    let topic = client.call(2, &AlterReplicaLogDirsRequest { dirs }).await.unwrap().results.remove(0);
    assert_eq!((topic.topic_name.as_str(), topic.partitions[0].partition_index), ("orders", 3));
    assert_eq!(topic.partitions[0].error_code, ErrorCode::UNSUPPORTED_VERSION);

    let quotas = client.call(1, &DescribeClientQuotasRequest::default()).await.unwrap();
    assert_refused(quotas.error_code, quotas.error_message.as_deref(), "`quorate access quota`");

    let entity = vec![EntityData { entity_type: "user".to_owned(), entity_name: Some("billing".to_owned()) }];
    let ops = vec![OpData { key: "producer_byte_rate".to_owned(), value: 1_024.0, remove: false }];
    let request = AlterClientQuotasRequest { entries: vec![EntryData { entity, ops }], validate_only: false };
    let entry = client.call(1, &request).await.unwrap().entries.remove(0);
    assert_refused(entry.error_code, entry.error_message.as_deref(), "`quorate access quota`");
    assert_eq!(entry.entity[0].entity_name.as_deref(), Some("billing"));

    let users = client.call(0, &DescribeUserScramCredentialsRequest::default()).await.unwrap();
    assert_refused(users.error_code, users.error_message.as_deref(), "`quorate access password`");

    let deletions = vec![ScramCredentialDeletion { name: "billing".to_owned(), mechanism: 1 }];
    let upsertion = |name: &str| ScramCredentialUpsertion { name: name.to_owned(), ..Default::default() };
    let request =
        AlterUserScramCredentialsRequest { deletions, upsertions: vec![upsertion("billing"), upsertion("shop")] };
    let results = client.call(0, &request).await.unwrap().results;
    assert_eq!(Vec::from_iter(results.iter().map(|it| it.user.as_str())), ["billing", "shop"]);
    assert_refused(results[0].error_code, results[0].error_message.as_deref(), "`quorate access password`");
    cluster.stop().await;
}
