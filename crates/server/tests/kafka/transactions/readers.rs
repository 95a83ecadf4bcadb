//! Native readers get only committed records.

use quorate_model::RecordBatch;
use quorate_model::partition::kafka_transactions::placeholder::is_placeholder;
use quorate_proto::v1;
use quorate_proto::v1::archive_service_client::ArchiveServiceClient;
use quorate_proto::v1::position::{Earliest, Position};

use super::{Writer, await_read, one_node, read};
use crate::kafka::{connect, led_topic};
use crate::nodes::stream::{Stream, texts};
use crate::nodes::{self, channel, eventually, position, publish};

async fn subscribe(address: &str, name: &str, filter: &str) {
    let name = name.to_owned();
    let topic = "orders".to_owned();
    let filter = filter.to_owned();
    let subscription = Some(v1::Subscription { name, topic, filter, ..Default::default() });
    let start = position(Position::Earliest(Earliest {}));
    let request = v1::CreateSubscriptionRequest { subscription, start, request_id: String::new() };
    nodes::subscriptions(address).await.create_subscription(request).await.unwrap();
}

async fn status(address: &str, name: &str) -> v1::SubscriptionPartitionStatus {
    let request = v1::GetSubscriptionRequest { name: name.to_owned(), without_status: false };
    let response = nodes::subscriptions(address).await.get_subscription(request).await.unwrap().into_inner();
    response.subscription.unwrap().partition_status.remove(0)
}

async fn topic(address: &str) -> v1::Topic {
    let request = v1::GetTopicRequest { name: "orders".to_owned() };
    nodes::topics(address).await.get_topic(request).await.unwrap().into_inner().topic.unwrap()
}

/// Exports the topic. Returns the end of the committed records, the end of the log if a transaction is open, and for
/// each batch whether it is a placeholder.
async fn exported(address: &str) -> (u64, Option<u64>, Vec<bool>) {
    let mut archive = ArchiveServiceClient::new(channel(address).await);
    let map = archive.export_metadata(v1::ExportMetadataRequest::default()).await.unwrap().into_inner().cluster_map;
    let map = quorate_model::ClusterMap::decode(&map).unwrap();
    let group_id = map.topic("orders").unwrap().partitions[0].group.get();
    let request = v1::ExportPartitionRequest { group_id, from_offset: Some(0), ..Default::default() };
    let page = archive.export_partition(request).await.unwrap().into_inner();
    let batches = page.batches.into_iter().map(|it| is_placeholder(&RecordBatch::trusted(it.batch).unwrap()));
    (page.end_offset, page.uncommitted_end_offset, batches.collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriptions_reads_and_exports_wait_for_open_transactions_and_skip_aborted_ones() {
    let (mut cluster, address, mut client) = one_node(&["orders"]).await;
    subscribe(&address, "all", "").await;
    subscribe(&address, "filtered", "priority == 0").await;
    let mut aborted = Writer::start(&mut client, "aborted", 60_000, true).await;
    let mut committed = Writer::start(&mut client, "committed", 60_000, true).await;
    publish(&address, "orders", None, &["before"]).await;
    aborted.write(&mut client, "orders", "never").await.unwrap();
    committed.write(&mut client, "orders", "kept").await.unwrap();
    aborted.write(&mut client, "orders", "never again").await.unwrap();
    let messages = vec![v1::Message { priority: 5, ..nodes::message("urgent") }];
    let request = v1::PublishRequest { topic: "orders".to_owned(), partition: None, messages };
    nodes::publisher(&address).await.publish(request).await.unwrap();
    committed.end(&mut client, true).await.unwrap();

    assert_eq!(read(&address, "orders").await, ["0:before"]);
    assert_eq!(exported(&address).await, (1, Some(5), vec![false]));
    assert_eq!(status(&address, "all").await.backlog_messages, 1);
    // The urgent message waits behind the open transaction too. It must not hold up the message before that
    // transaction.
    let mut stream = Stream::open(&address, "all", 10).await;
    assert_eq!(texts(&stream.at_least(1).await), ["before".to_owned()].into());

    aborted.end(&mut client, false).await.unwrap();
    assert_eq!(texts(&stream.at_least(2).await), ["kept".to_owned(), "urgent".to_owned()].into());
    stream.close().await;
    assert_eq!(status(&address, "filtered").await.backlog_messages, 2);
    assert_eq!(exported(&address).await, (5, None, vec![false, true, false, true, false]));

    // A node stores a checkpoint when it stops, and doesn't replay the log before it. So after the restart, it must
    // know the aborted offsets from its stored rows.
    committed.write(&mut client, "orders", "open").await.unwrap();
    drop(client);
    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    led_topic(&cluster, "orders").await;
    await_read(&address, "orders", &["0:before", "2:kept", "4:urgent"]).await;
    assert_eq!(status(&address, "filtered").await.backlog_messages, 2);

    // When retention removes aborted records, they don't count as lost messages.
    let mut client = connect(&address).await;
    eventually("the coordinator is back", async || committed.end(&mut client, false).await.ok()).await;
    limit_messages(&address, 1).await;
    eventually("retention removes the transactions", async || {
        publish(&address, "orders", None, &["later"]).await;
        (topic(&address).await.partition_status[0].log_start_offset > 5).then_some(())
    })
    .await;
    let all = status(&address, "all").await;
    assert_eq!(all.lost_total + all.backlog_messages, all.end_offset - 3, "{all:?}");
    cluster.stop().await;
}

async fn limit_messages(address: &str, messages: u64) {
    let retention = Some(v1::Retention { messages: Some(messages), ..Default::default() });
    let topic = Some(v1::Topic { name: "orders".to_owned(), retention, ..Default::default() });
    let update_mask = Some(prost_types::FieldMask { paths: vec!["retention".to_owned()] });
    let request = v1::UpdateTopicRequest { topic, update_mask, ..Default::default() };
    nodes::topics(address).await.update_topic(request).await.unwrap();
}
