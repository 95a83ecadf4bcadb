//! Administration in a closed cluster.

use quorate_kafka_wire::messages::DescribeLogDirsRequest;
use quorate_kafka_wire::{ErrorCode, Uuid};
use quorate_proto::v1;

use super::settings::{BROKER, SET, TOPIC, alter, describe};
use super::{create, create_all, delete, grow, topic};
use crate::access::{close, grant, key, with_key};
use crate::kafka::connect_with_key;
use crate::nodes::{Cluster, eventually, read, texts};

const DENIED: ErrorCode = ErrorCode::TOPIC_AUTHORIZATION_FAILED;

#[tokio::test]
async fn an_owner_of_a_prefix_administers_only_its_topics_and_is_audited() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let admin_key = close(&address).await;
    let key = key(&address, &admin_key, "app").await;
    for (role, pattern) in [("owner", "counts-*"), ("reader", "input")] {
        grant(&address, &admin_key, "key:app", role, pattern).await.unwrap();
    }
    let mut admin = connect_with_key(&address, &admin_key).await;
    let mut app = connect_with_key(&address, &key).await;
    let other = create(&mut admin, topic("other", 1, &[])).await;
    create(&mut admin, topic("input", 1, &[])).await;

    for validate_only in [true, false] {
        let topics = vec![topic("counts-changelog", 1, &[("cleanup.policy", "compact")]), topic("counts2", 1, &[])];
        let codes = Vec::from_iter(create_all(&mut app, topics, validate_only).await.iter().map(|it| it.error_code));
        assert_eq!(codes, [ErrorCode::NONE, DENIED]);
    }
    // An existing topic can't be distinguished from a missing one.
    for name in ["other", "absent", "input"] {
        assert_eq!(create(&mut app, topic(name, 1, &[])).await.error_code, DENIED);
        assert_eq!(alter(&mut app, name, "segment.ms", SET, "1").await, DENIED);
        assert_eq!(grow(&mut app, name, 2, false).await, DENIED);
        assert_eq!(delete(&mut app, Some(name), Uuid::ZERO).await, DENIED);
        assert_eq!(describe(&mut app, TOPIC, name).await.error_code == DENIED, name != "input");
    }
    assert_eq!(delete(&mut app, None, other.topic_id).await, DENIED);
    assert_eq!(describe(&mut app, BROKER, "1").await.error_code, ErrorCode::CLUSTER_AUTHORIZATION_FAILED);
    let directories = app.call(4, &DescribeLogDirsRequest { topics: None }).await.unwrap();
    assert_eq!((directories.error_code, directories.results.len()), (ErrorCode::CLUSTER_AUTHORIZATION_FAILED, 0));

    assert_eq!(alter(&mut app, "counts-changelog", "segment.ms", SET, "1").await, ErrorCode::NONE);
    eventually("the change is in the audit log", async || {
        let request = v1::ReadRequest { topic: "_audit".to_owned(), stop_at_end: true, ..Default::default() };
        let events = texts(&read(&address, with_key(&admin_key, request)).await.ok()?);
        let mut own = events.into_iter().filter(|event| event.contains("key:app") && event.contains("topics.update"));
        own.find(|event| event.contains("Kafka settings [cleanup.policy=compact segment.ms=1]"))
    })
    .await;
    assert_eq!(alter(&mut admin, "_audit", "retention.ms", SET, "1").await, ErrorCode::INVALID_TOPIC_EXCEPTION);
    assert_eq!(delete(&mut admin, Some("_audit"), Uuid::ZERO).await, ErrorCode::INVALID_TOPIC_EXCEPTION);
    cluster.stop().await;
}
