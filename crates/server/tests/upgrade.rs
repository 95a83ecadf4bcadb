//! `cluster.hold_upgrade` keeps the cluster at its old feature level, so that nodes can go back to the older version
//! until the upgrade is finished. A node that reports an older level stands for the older version.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use quorate_encryption::MasterKey;
use quorate_model::FEATURE_LEVEL;
use quorate_model::level::OLDEST_LEVEL;
use quorate_proto::v1;
use quorate_proto::v1::archive_service_client::ArchiveServiceClient;

use crate::http::send;
use crate::nodes::{self, Cluster, clusters, refusal};

const OLDER: u32 = OLDEST_LEVEL;
const HOLD: &[&str] = &["cluster.hold_upgrade=true"];

async fn restart(cluster: &mut Cluster, id: u64, level: u32) {
    if cluster.nodes.contains_key(&id) {
        cluster.stop_node(id).await;
    }
    cluster.start_node_of_level_with(id, level, if level == OLDER { &[] } else { HOLD }).await;
    nodes::ready(&cluster.place(id).client).await;
}

/// The cluster's level, and whether it is held.
async fn level(address: &str) -> (u32, bool) {
    let status = clusters(address).await.get_status(v1::GetStatusRequest {}).await.unwrap().into_inner();
    (status.feature_level, status.upgrade_held)
}

/// Finishes the upgrade. Returns the new feature level, or the message of the refusal.
async fn finish(address: &str) -> Result<u32, String> {
    nodes::eventually("the metadata has a leader", async || {
        match clusters(address).await.finish_upgrade(v1::FinishUpgradeRequest {}).await {
            Ok(finished) => Some(Ok(finished.into_inner().feature_level)),
            Err(status) => (refusal(&status).1 == "NOT_YET_SUPPORTED").then(|| Err(status.message().to_owned())),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_can_return_to_the_older_version_until_a_held_upgrade_is_finished() {
    let mut cluster = Cluster::prepare(3);
    for id in 1..=3 {
        cluster.start_node_of_level(id, OLDER).await;
    }
    let address = cluster.place(1).client;
    nodes::watch_until(&address, |map| map.nodes.len() == 3 && !map.cluster_id.is_empty()).await;
    for id in 1..=3 {
        restart(&mut cluster, id, FEATURE_LEVEL).await;
    }
    assert_eq!(level(&address).await, (OLDER, true));

    cluster.stop_node(3).await;
    assert!(finish(&address).await.unwrap_err().contains("nodes 3 don't answer"));
    restart(&mut cluster, 3, OLDER).await;
    let is_older = async || finish(&address).await.unwrap_err().contains("nodes 3 run an older version").then_some(());
    nodes::eventually("node 3 is named as older", is_older).await;
    assert_eq!(level(&address).await, (OLDER, true));

    restart(&mut cluster, 3, FEATURE_LEVEL).await;
    let finished = nodes::eventually("all nodes answer", async || finish(&address).await.ok()).await;
    assert_eq!((finished, level(&address).await), (FEATURE_LEVEL, (FEATURE_LEVEL, false)));

    // The setting can stay, and finishing again changes nothing.
    restart(&mut cluster, 2, FEATURE_LEVEL).await;
    assert_eq!((finish(&address).await, level(&address).await), (Ok(FEATURE_LEVEL), (FEATURE_LEVEL, false)));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seek_that_must_keep_older_messages_waits_for_the_upgrade() {
    let mut cluster = Cluster::prepare(1);
    restart(&mut cluster, 1, OLDER).await;
    restart(&mut cluster, 1, FEATURE_LEVEL).await;
    let address = cluster.place(1).client;
    nodes::create(&address, "orders", 1).await;
    let subscription = Some(v1::Subscription { name: "billing".into(), topic: "orders".into(), ..Default::default() });
    let creation = v1::CreateSubscriptionRequest { subscription, ..Default::default() };
    nodes::subscriptions(&address).await.create_subscription(creation).await.unwrap();
    nodes::publish(&address, "orders", None, &["owed"]).await;

    let seek = async |address: &str, seconds| {
        let position = nodes::position(v1::position::Position::Time(prost_types::Timestamp { seconds, nanos: 0 }));
        let request = v1::SeekSubscriptionRequest { name: "billing".into(), position, ..Default::default() };
        nodes::subscriptions(address).await.seek_subscription(request).await
    };
    let future = 32_503_680_000;
    seek(&address, 0).await.unwrap();
    let refused = seek(&address, future).await.expect_err("the hold refuses the command of level 7");
    assert_eq!(refusal(&refused).1, "WOULD_DROP_MESSAGES");
    assert!(refused.message().contains("`quorate cluster finish-upgrade`"), "{refused:?}");

    finish(&address).await.unwrap();
    // This node has no replica, so it must ask the leader what is owed.
    let other = cluster.join().await.client;
    nodes::ready(&other).await;
    seek(&other, future).await.unwrap();
    let mut stream = nodes::stream::Stream::open(&other, "billing", 1).await;
    assert_eq!(Vec::from_iter(nodes::stream::texts(&stream.deliveries().await)), ["owed"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_has_no_upgrade_to_hold() {
    let cluster = Cluster::start_one_with(HOLD).await;
    assert_eq!(level(&cluster.place(1).client).await, (FEATURE_LEVEL, false));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hold_upgrade_on_a_single_joined_node_holds_the_upgrade_of_the_whole_cluster() {
    let mut cluster = Cluster::prepare(1);
    cluster.start_node_of_level(1, OLDER).await;
    let address = cluster.place(1).client;
    nodes::watch_until(&address, |map| !map.cluster_id.is_empty()).await;
    cluster.join().await;
    restart(&mut cluster, 2, OLDER).await;
    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    nodes::ready(&address).await;

    restart(&mut cluster, 2, FEATURE_LEVEL).await;
    let is_held = async || (level(&address).await == (OLDER, true)).then_some(());
    nodes::eventually("the upgrade is held", is_held).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_below_the_oldest_level_serves_no_client_until_it_is_raised() {
    let mut cluster = Cluster::prepare(1);
    cluster.start_node_of_level(1, OLDEST_LEVEL - 1).await;
    let address = cluster.place(1).client;
    let names_level = async || cluster.nodes[&1].not_ready().filter(|why| why.contains("feature level"));
    nodes::eventually("the node says why it isn't ready", names_level).await;

    let mut request = tonic::Request::new(v1::ListTopicsRequest::default());
    request.set_timeout(Duration::from_secs(2));
    let refused = nodes::topics(&address).await.list_topics(request).await.unwrap_err();
    assert_eq!(refusal(&refused).1, "NO_LEADER");
    assert!(refused.message().contains("has feature level 5"), "{refused:?}");

    let newcomer = cluster.add_place();
    let joining = cluster.try_start(newcomer.id, &[]).await.err().unwrap().to_string();
    assert!(joining.contains("has feature level 5, and this version needs level 6"), "{joining}");

    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    nodes::ready(&address).await;
    assert_eq!(level(&address).await, (FEATURE_LEVEL, false));
    nodes::topics(&address).await.list_topics(v1::ListTopicsRequest::default()).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_node_accepts_unencrypted_blobs_and_backups_until_a_held_upgrade_is_finished() {
    let store = tempfile::tempdir().unwrap();
    let key_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key_file, MasterKey::generate().to_line()).unwrap();
    let blobs = format!("blobs.store={}", store.path().display());
    let key = format!("storage.key_file={}", key_file.path().display());
    let mut cluster = Cluster::prepare(1);
    let address = cluster.place(1).client;
    cluster.start_node_of_level_with(1, OLDER, &[&blobs, &key]).await;
    nodes::ready(&address).await;
    nodes::create(&address, "scans", 1).await;
    cluster.stop_node(1).await;
    cluster.start_node_of_level_with(1, FEATURE_LEVEL, &[&blobs, &key, HOLD[0]]).await;
    nodes::ready(&address).await;
    nodes::publish_with_retries(&address, "scans", 0, "first").await;

    let upload = async |content: &str| send(&address, "PUT /v1/topics/scans/blobs", &[], content.as_bytes()).await;
    let backup_needs_key = async || {
        let mut archive = ArchiveServiceClient::new(nodes::channel(&address).await);
        archive.export_metadata(v1::ExportMetadataRequest::default()).await.unwrap().into_inner().requires_encryption
    };
    assert_eq!(level(&address).await, (OLDER, true));
    assert_eq!(upload("held").await.status, 200);
    assert!(!backup_needs_key().await);

    assert_eq!(finish(&address).await, Ok(FEATURE_LEVEL));
    assert!(backup_needs_key().await);
    assert!(upload("finished").await.body.contains("blobs.key_file"));
    cluster.stop().await;
}
