//! A data directory belongs to one node of one cluster, and to one process at a time.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use crate::cluster_life::{drain, remove};
use crate::nodes::{self, Cluster};
use quorate_proto::v1;
use quorate_server::StartError;
use quorate_server::identity::IdentityError;
use quorate_storage::OpenError;

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_of_another_cluster_or_node_is_refused_and_stays_usable() {
    let mut cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    nodes::create(&address, "books", 1).await;
    nodes::publish(&address, "books", None, &["kept"]).await;
    cluster.stop_node(1).await;

    let directory = cluster.config(1, &[]).node.data_dir;
    let directory = format!("node.data_dir={}", directory.display());
    let elsewhere = ["listen.client=127.0.0.1:0", "listen.peer=127.0.0.1:0"];

    let refused = cluster.try_start(1, &[elsewhere[0], elsewhere[1], "cluster.name=other"]).await.err().unwrap();
    assert!(matches!(refused, StartError::Identity(IdentityError::OtherCluster { .. })), "{refused}");
    assert!(refused.to_string().contains("belongs to cluster \"test\", but cluster.name is \"other\""), "{refused}");

    let refused = cluster.try_start(1, &[elsewhere[0], elsewhere[1], &directory, "node.id=7"]).await.err().unwrap();
    assert!(matches!(refused, StartError::Identity(IdentityError::OtherNode { .. })), "{refused}");
    assert!(refused.to_string().contains("belongs to node 1, but node.id is 7"), "{refused}");

    // The directory's own node finds its data unchanged.
    cluster.start_node(1).await;
    nodes::ready(&address).await;
    assert_eq!(nodes::texts(&nodes::read_from(&address, "books", None).await.unwrap()), ["kept"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_process_on_the_same_directory_is_refused() {
    let cluster = Cluster::start(1).await;
    let elsewhere = ["listen.client=127.0.0.1:0", "listen.peer=127.0.0.1:0"];
    let refused = cluster.try_start(1, &elsewhere).await.err().unwrap();
    assert!(matches!(refused, StartError::Storage(OpenError::InUse { .. })), "{refused}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_disk_was_emptied_is_refused_by_the_cluster() {
    let mut cluster = Cluster::start(3).await;
    cluster.stop_node(3).await;
    cluster.lose_disk(3);

    // The empty disk gets a new identity, and the cluster remembers the old one.
    let node = cluster.try_start(3, &[]).await.unwrap();
    let failure = tokio::time::timeout(nodes::TEST_TIMEOUT, node.failed()).await.expect("the node gives up");
    assert_eq!(failure.reason.as_str(), "STORE_MISMATCH", "{failure}");
    node.shutdown().await;
    cluster.stop().await;
}

/// Two of three initial voters were replaced. Their machines restart with empty directories and the original
/// configuration, and so form a majority of the initial voters.
#[tokio::test(flavor = "multi_thread")]
async fn replaced_initial_voters_do_not_bootstrap_a_second_cluster() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    nodes::create(&first, "books", 1).await;
    for lost in [2, 3] {
        cluster.stop_node(lost).await;
        cluster.lose_disk(lost);
        let successor = cluster.join().await.id;
        drain(&first, lost, successor).await;
        let is_replaced = |map: &v1::ClusterMap| {
            let votes = |id| map.nodes.iter().any(|node| node.node_id == id && node.metadata_voter);
            let holds = map.topics[0].partitions[0].replica_node_ids.contains(&lost);
            votes(successor) && !votes(lost) && !holds
        };
        nodes::watch_until(&first, is_replaced).await;
        remove(&first, lost).await.unwrap();
    }

    cluster.start_node(2).await;
    cluster.start_node(3).await;
    for id in [2, 3] {
        let refused = tokio::time::timeout(nodes::TEST_TIMEOUT, cluster.nodes[&id].failed()).await;
        let failure = refused.expect("the node was accepted by a second cluster");
        assert_eq!(failure.reason.as_str(), "NODE_REMOVED", "{failure}");
    }
    nodes::create(&first, "papers", 1).await;
    for attempt in 0..4 {
        let topic = v1::Topic { name: format!("new-{attempt}"), partitions: Some(1), ..Default::default() };
        let request = v1::CreateTopicRequest { topic: Some(topic), request_id: String::new() };
        let created = nodes::topics(&cluster.place(2).client).await.create_topic(request).await;
        assert!(created.is_err(), "a second cluster takes topics: {created:?}");
    }
    cluster.stop().await;
}

/// The only initial voter has no other voter to ask, so it bootstraps a second cluster. It notices the conflict when
/// the members of the first cluster contact it.
#[tokio::test(flavor = "multi_thread")]
async fn a_sole_initial_voter_with_an_emptied_disk_abandons_its_second_cluster() {
    let mut cluster = Cluster::start(1).await;
    let second = cluster.join().await.client;
    cluster.join().await;
    nodes::watch_until(&second, |map| map.nodes.len() == 3 && !map.cluster_id.is_empty()).await;
    cluster.stop_node(1).await;
    cluster.lose_disk(1);

    let node = cluster.try_start(1, &[]).await.unwrap();
    let failure = tokio::time::timeout(nodes::TEST_TIMEOUT, node.failed()).await.expect("the node gives up");
    assert_eq!(failure.reason.as_str(), "CLUSTER_MISMATCH", "{failure}");
    assert!(failure.detail.contains("quorate node replace"), "{failure}");
    node.shutdown().await;
    cluster.stop().await;
}

/// Both clusters number their Raft groups alike, so the other cluster's node has a group that matches every forwarded
/// request.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_another_cluster_at_the_address_of_a_stopped_member_serves_no_forwarded_request() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    // Node 3 needs a partition. The placement tolerates some imbalance, so with only six partitions a node could get
    // none.
    let topic =
        v1::Topic { name: "books".to_owned(), partitions: Some(12), replication_factor: Some(1), ..Default::default() };
    let request = v1::CreateTopicRequest { topic: Some(topic), request_id: String::new() };
    nodes::topics(&first).await.create_topic(request).await.unwrap();
    let map = nodes::watch_until(&first, |map| !map.topics.is_empty() && !map.cluster_id.is_empty()).await;
    let partition = map.topics[0].partitions.iter().find(|placed| placed.replica_node_ids == [3]).unwrap().partition;
    cluster.stop_node(3).await;

    let mut other = Cluster::prepare(1);
    other.places[0].peer = cluster.place(3).peer;
    let voters = format!("cluster.voters=1={}", other.place(1).peer);
    let stranger = other.try_start(1, &["cluster.name=other", &voters]).await.unwrap();
    let address = other.place(1).client;
    nodes::ready(&address).await;
    nodes::watch_until(&address, |map| !map.cluster_id.is_empty()).await;
    nodes::create(&address, "papers", 12).await;
    nodes::watch_until(&address, |map| !map.topics.is_empty()).await;

    let partitions = vec![v1::PartitionPosition { partition, start: None }];
    let request = v1::ReadRequest { topic: "books".to_owned(), partitions, stop_at_end: true, ..Default::default() };
    let refused = nodes::read(&first, request).await.expect_err("the other cluster's empty partition was read");
    assert_eq!(nodes::refusal(&refused).1, "NO_LEADER", "{refused}");
    stranger.shutdown().await;
    cluster.stop().await;
}

/// If an initial voter ignored its unreadable cluster map, it would bootstrap the cluster again, although the metadata
/// group may have moved to other nodes.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_map_that_cannot_be_read_keeps_the_node_from_starting() {
    let mut cluster = Cluster::start(1).await;
    cluster.stop_node(1).await;
    let storage = cluster.storage(1).await;
    storage.save_cluster_map(vec![0xff; 9].into()).await.unwrap();
    storage.close().await;
    let refused = cluster.try_start(1, &[]).await.err().unwrap();
    assert!(matches!(refused, StartError::Identity(IdentityError::ClusterMap(_))), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_may_replace_a_lost_disk_names_an_unusable_ca_file_or_key_file() {
    // The files are read before any node is asked, so the certificate needs only the PEM format.
    const PEM: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    const KEY: &str = "qk_0123456789abcdef0123456789abcdef";
    for (ca, key, setting, why) in [
        ("no certificate", Some(KEY), "cluster.ca_file", "expected the output of `quorate access ca`"),
        (PEM, None, "cluster.admin_key_file", "doesn't exist"),
        (PEM, Some("no key"), "cluster.admin_key_file", "doesn't contain an API key"),
    ] {
        let files = tempfile::tempdir().unwrap();
        let ca_file = files.path().join("ca.pem");
        let key_file = files.path().join("admin.key");
        std::fs::write(&ca_file, ca).unwrap();
        if let Some(key) = key {
            std::fs::write(&key_file, key).unwrap();
        }
        let ca_setting = format!("cluster.ca_file={}", ca_file.display());
        let key_setting = format!("cluster.admin_key_file={}", key_file.display());
        let settings = ["cluster.replace_lost_disk=true", ca_setting.as_str(), key_setting.as_str()];
        let cluster = Cluster::prepare(3);
        let refused = cluster.try_start(3, &settings).await.err().unwrap();
        let text = refused.to_string();
        assert!(text.contains(&format!("{setting}: {}", files.path().display())) && text.contains(why), "{text}");
    }
}
