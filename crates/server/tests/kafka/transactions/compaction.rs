//! Compaction and erasure of a log with Kafka transactions, and the export of such a log.

use quorate_model::partition::block::Block;
use quorate_proto::v1;
use quorate_proto::v1::archive_service_client::ArchiveServiceClient;

use super::{Writer, await_read, one_node, read};
use crate::nodes::{self, channel, eventually};

/// Exports the topic, whose log must be rewritten up to its last record. Returns the first offset of each batch.
async fn exported(address: &str) -> Vec<u64> {
    let mut archive = ArchiveServiceClient::new(channel(address).await);
    let map = archive.export_metadata(v1::ExportMetadataRequest::default()).await.unwrap().into_inner().cluster_map;
    let group_id = quorate_model::ClusterMap::decode(&map).unwrap().topic("orders").unwrap().partitions[0].group.get();
    let request = v1::ExportPartitionRequest { group_id, from_offset: Some(0), ..Default::default() };
    let page = archive.export_partition(request).await.unwrap().into_inner();

    let blocks = page.batches.iter().filter(|exported| exported.gap_offsets == 0);
    let batches = blocks.flat_map(|exported| Block::decode(&exported.block).unwrap().batches().unwrap());
    batches.map(|batch| batch.base_offset.get()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_aborted_record_replaces_no_value_and_is_in_no_export() {
    let (cluster, address, mut client) = one_node(&["orders"]).await;
    let mut writer = Writer::start(&mut client, "app", 60_000, true).await;
    for (value, commits) in [("a=1", true), ("b=1", true), ("a=2", false), ("b=2", true)] {
        writer.write(&mut client, "orders", value).await.unwrap();
        writer.end(&mut client, commits).await.unwrap();
    }
    await_read(&address, "orders", &["0:a=1", "1:b=1", "3:b=2"]).await;
    let mut topics = nodes::topics(&address).await;
    let name = || "orders".to_owned();
    let rewritten = async |count: u64| {
        eventually("the rewrite ends", async || {
            let found = nodes::topics(&address).await.get_topic(v1::GetTopicRequest { name: name() }).await.ok()?;
            let status = found.into_inner().topic?.partition_status.pop()?.cleanup.unwrap_or_default();
            assert_ne!(status.activity, "failed", "the compaction is wrong");
            (!status.requested && status.rewrites >= count).then_some(())
        })
        .await;
    };

    // The erasure removes only the aborted record, at offset 2.
    nodes::clusters(&address).await.erase_cluster(v1::EraseClusterRequest::default()).await.unwrap();
    let group = cluster.nodes[&1].groups().get(quorate_model::GroupId::new(1)).unwrap();
    eventually("the log is rewritten", async || (group.generation() > 0).then_some(())).await;
    assert_eq!(exported(&address).await, [0, 1, 3]);

    writer.write(&mut client, "orders", "a=3").await.unwrap();
    writer.end(&mut client, false).await.unwrap();
    let topic = v1::Topic { name: name(), compaction: Some(v1::Compaction::default()), ..Default::default() };
    topics.update_topic(v1::UpdateTopicRequest { topic: Some(topic), ..Default::default() }).await.unwrap();
    topics.compact_topic(v1::CompactTopicRequest { name: name() }).await.unwrap();
    rewritten(2).await;
    assert_eq!(read(&address, "orders").await, ["0:a=1", "3:b=2"], "the compaction is wrong");
    assert_eq!(exported(&address).await, [0, 3]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compaction_waits_for_an_open_transaction() {
    let (cluster, address, mut client) = one_node(&["orders"]).await;
    let mut writer = Writer::start(&mut client, "app", 60_000, true).await;
    writer.write(&mut client, "orders", "a=1").await.unwrap();
    writer.end(&mut client, true).await.unwrap();
    await_read(&address, "orders", &["0:a=1"]).await;
    writer.write(&mut client, "orders", "a=2").await.unwrap();
    let mut topics = nodes::topics(&address).await;
    let name = || "orders".to_owned();
    // With a maximum lag, the compaction doesn't wait for subscriptions. That wait would also cover the open
    // transaction, and so hide the wait that is tested here.
    let compaction =
        v1::Compaction { max_lag: std::time::Duration::from_millis(1).try_into().ok(), ..Default::default() };
    let topic = v1::Topic { name: name(), compaction: Some(compaction), ..Default::default() };
    topics.update_topic(v1::UpdateTopicRequest { topic: Some(topic), ..Default::default() }).await.unwrap();
    topics.compact_topic(v1::CompactTopicRequest { name: name() }).await.unwrap();
    let status = async || {
        let found = nodes::topics(&address).await.get_topic(v1::GetTopicRequest { name: name() }).await.ok()?;
        found.into_inner().topic?.partition_status.pop()?.cleanup
    };
    let waits = async || status().await.filter(|it| it.blocked_by == "transaction" || it.rewrites > 0);
    eventually("the compaction waits or ends", waits).await;
    writer.end(&mut client, false).await.unwrap();
    eventually("the compaction ends", async || status().await.filter(|it| it.rewrites > 0)).await;
    assert_eq!(read(&address, "orders").await, ["0:a=1"], "an open transaction has replaced a value");
    cluster.stop().await;
}
