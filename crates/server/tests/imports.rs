//! `ImportMetadata` refuses the commands that would damage the cluster's metadata.

#![allow(clippy::unwrap_used)]

use quorate_model::meta::catalog::ResourceChange;
use quorate_model::meta::import::{ImportChange, ImportCommand, Origin};
use quorate_model::{ClusterId, GroupId, MetaCommand, NewTopic, Retention, TopicId};
use quorate_proto::v1;
use quorate_proto::v1::archive_service_client::ArchiveServiceClient;

use crate::nodes::{self, Cluster, channel, create, refusal};

/// Starts a node, and waits until its cluster has the id that an import needs.
async fn start_target() -> Cluster {
    let cluster = Cluster::start(1).await;
    nodes::watch_until(&cluster.place(1).client, |map| !map.cluster_id.is_empty()).await;
    cluster
}

/// Sends a command. The error is the reason of its refusal.
async fn import(address: &str, command: ImportCommand) -> Result<(), String> {
    let request = v1::ImportMetadataRequest { command: MetaCommand::Import(Box::new(command)).encode() };
    let response = ArchiveServiceClient::new(channel(address).await).import_metadata(request).await;
    response.map(drop).map_err(|status| refusal(&status).1)
}

fn begin(name: &str, id: TopicId, keeps_id: bool) -> ImportCommand {
    let topic = NewTopic {
        time_ms: 0,
        request_id: String::new(),
        name: name.parse().unwrap(),
        partitions: 1,
        replication_factor: Some(1),
        retention: Retention::UNLIMITED,
        max_message_bytes: 1,
        labels: [].into(),
    };
    let origin = Origin { cluster: ClusterId::new(7), group: GroupId::new(1), until_ms: None };
    ImportCommand::Begin { topic, id, keeps_id, origin }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_topic_keeps_only_an_id_that_leaves_room_for_later_topics() {
    let cluster = start_target().await;
    let address = cluster.place(1).client;

    for id in [(1 << 50) + 1, (1 << 51) - 1].map(TopicId::new) {
        assert_eq!(import(&address, begin("orders", id, true)).await.unwrap_err(), "IMPORT_REFUSED");
    }
    import(&address, begin("renamed", TopicId::new((1 << 51) - 1), false)).await.unwrap();
    import(&address, begin("orders", TopicId::new(1 << 50).keyed(), true)).await.unwrap();

    // A topic whose id had reached the flag bits couldn't get more partitions.
    create(&address, "later", 1).await;
    nodes::grow(&address, "later", 2).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_cannot_retire_a_topic_without_a_change_of_the_catalog() {
    let cluster = start_target().await;
    let address = cluster.place(1).client;
    let id = TopicId::new(9);
    import(&address, begin("orders", id, true)).await.unwrap();

    let retirement = ImportChange::Resource(ResourceChange::RetireTopic("orders".parse().unwrap()));
    assert_eq!(import(&address, ImportCommand::Change(id, retirement)).await.unwrap_err(), "INVALID_ARGUMENT");
    cluster.stop().await;
}
