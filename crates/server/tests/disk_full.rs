//! Nearly full disks: publishing is refused while a majority of replicas lacks space. Operations that free space still
//! work.

#![allow(clippy::unwrap_used)]

use crate::nodes::stream::{Stream, ids, subscribers};
use crate::nodes::{self, Cluster, TEST_TIMEOUT, create, message, publish, published};
use crate::{access, kafka, redrive};
use quorate_kafka_wire::messages::ProduceRequest;
use quorate_kafka_wire::messages::produce_request::{PartitionProduceData, TopicProduceData};
use quorate_model::batch::kafka::{KafkaBatch, KafkaRecord};
use quorate_model::{GroupId, NodeId};
use quorate_proto::v1;
use quorate_proto::v1::message_service_client::MessageServiceClient;

/// Free space in MiB. At `SHORT`, leaders limit backlogs, and at `LOW` they refuse all new messages. At `FULL`,
/// followers also refuse to replicate them. At `SPENT`, even dead letters and rewrites get no space.
const SHORT: Option<u64> = Some(4_000);
const LOW: Option<u64> = Some(2_300);
const FULL: Option<u64> = Some(1_800);
const SPENT: Option<u64> = Some(1_000);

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
async fn a_compaction_reports_that_a_full_disk_blocks_it_and_continues_within_the_reserve() {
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

    cluster.fill_disks(&[1, 2, 3], SPENT);
    topics.clone().compact_topic(v1::CompactTopicRequest { name: "books".to_owned() }).await.unwrap();
    let blocked = status_until("the disk blocks it", |it| it.blocked_by == "disk").await;
    assert!(blocked.why.contains("node") && blocked.requested, "{blocked:?}");
    assert_eq!(read().await, ["old", "new"]);
    cluster.fill_disks(&[1, 2, 3], FULL);
    status_until("it is done", |it| it.rewrites == 1).await;
    assert_eq!(read().await, ["new"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_uses_the_reserves_of_leader_and_followers() {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    for topic in ["orders", "dead", "books"] {
        create(&address, topic, 1).await;
    }
    redrive::subscribe(&address, "billing", v1::Subscription::default()).await.unwrap();
    publish(&address, "orders", None, &["malformed"]).await;
    let mut stream = Stream::open(&address, "billing", 1).await;
    let ack_ids = ids(&stream.at_least(1).await);

    cluster.fill_disks(&[1, 2, 3], FULL);
    for node in 1..=3 {
        let is_low = || cluster.nodes[&node].groups().has_low_disk(NodeId::new(node));
        nodes::eventually("the node has checked its disk", async || is_low().then_some(())).await;
    }
    let nack = Some(v1::Nack { ack_ids, dead_letter: true, ..Default::default() });
    subscribers(&address).await.nack(v1::NackRequest { subscription: "billing".to_owned(), nack }).await.unwrap();
    redrive::dead_letters(&address, 1).await;
    publish_until(&address, Err("DISK_FULL")).await;
    stream.close().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_refusal_of_a_backlog_names_its_subscription_only_to_callers_who_may_see_it() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    // The backlog of each partition is then limited to 2 MiB.
    create(&address, "orders", 64).await;
    create(&address, "dead", 1).await;
    redrive::subscribe(&address, "billing", v1::Subscription::default()).await.unwrap();
    let admin = access::close(&address).await;
    let clerk = access::key(&address, &admin, "clerk").await;
    access::grant(&address, &admin, "key:clerk", "publisher", "orders").await.unwrap();

    let publish = async |key: &str, message: v1::Message| {
        let request = v1::PublishRequest { topic: "orders".to_owned(), partition: Some(0), messages: vec![message] };
        let response = nodes::publisher(&address).await.publish(access::with_key(key, request)).await.unwrap();
        published(response.into_inner().results.remove(0))
    };
    for _ in 0..3 {
        let data = std::iter::repeat_with(|| fastrand::u8(..)).take(900_000).collect();
        publish(&clerk, v1::Message { data, ..Default::default() }).await.unwrap();
    }
    cluster.fill_disks(&[1], SHORT);

    let hidden = nodes::eventually("it is refused", async || publish(&clerk, message("a")).await.err()).await;
    assert_eq!((hidden.reason.as_str(), hidden.metadata["limit"].as_str()), ("DISK_FULL", "2097152"));
    assert!(!format!("{hidden:?}").contains("billing"), "{hidden:?}");
    for message in [message("a"), v1::Message { deduplication_id: Some("once".to_owned()), ..message("a") }] {
        assert_eq!(publish(&admin, message).await.unwrap_err().metadata["subscription"], "billing");
    }

    let records = Some(KafkaBatch::of([KafkaRecord::of("a")]).encode().into());
    let partition_data = vec![PartitionProduceData { index: 0, records }];
    let topic_data = vec![TopicProduceData { name: "orders".to_owned(), partition_data }];
    let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 30_000, topic_data };
    for (key, is_named) in [(&clerk, false), (&admin, true)] {
        let mut response = kafka::connect_with_key(&address, key).await.call(11, &request).await.unwrap();
        let refusal = response.responses.remove(0).partition_responses.remove(0).error_message.unwrap();
        assert_eq!((refusal.contains("backlog"), refusal.contains("billing")), (true, is_named), "{refusal}");
    }
    cluster.stop().await;
}
