//! Which exports have push secrets, and how a mirror's target keeps them.

#![allow(clippy::unwrap_used)]

use quorate_model::controls::DeliveryControls;
use quorate_model::meta::catalog::ResourceChange;
use quorate_model::meta::details::Details;
use quorate_model::meta::import::{ImportChange, ImportCommand, Origin};
use quorate_model::{ClusterId, GroupId, MetaCommand, NewSubscription, NewTopic, Retention, RetryPolicy, TopicId};
use quorate_proto::v1;
use quorate_proto::v1::archive_service_client::ArchiveServiceClient;
use quorate_proto::v1::diagnostics_service_client::DiagnosticsServiceClient;

use crate::access::{access, close, grant, key, with_key};
use crate::nodes::{self, Cluster, channel, create};

const URL: &str = "http://127.0.0.1:9/hook";
const SETTINGS: &[&str] = &["push.allowed_urls=http://127.0.0.1:9/"];

fn secret_url() -> String {
    format!("{URL}?token=secret")
}

/// The delivery controls of the only subscription, as an export shows them. With `is_older`, the request is that of a
/// command of 0.2.0.
async fn exported(address: &str, key: &str, is_older: bool) -> DeliveryControls {
    let request = v1::ExportMetadataRequest { reads_passwords: !is_older, ..Default::default() };
    let response = ArchiveServiceClient::new(channel(address).await).export_metadata(with_key(key, request)).await;
    let controls = Details::import(&response.unwrap().into_inner().delivery_controls).unwrap().to_controls();
    DeliveryControls::clone(&controls.into_values().next().unwrap())
}

async fn notices(address: &str, admin: &str) -> Vec<String> {
    let request = with_key(admin, v1::DiagnoseRequest::default());
    let response = DiagnosticsServiceClient::new(channel(address).await).diagnose(request).await.unwrap().into_inner();
    response.notices.into_iter().filter(|it| it.kind == "push_secrets_exported").map(|it| it.cause).collect()
}

/// Starts a closed cluster of this feature level, with a push subscription. Returns the cluster, an administrator's
/// key, and a key with the roles that the manual of 0.2.0 gives to a backup.
async fn source_of_level(level: u32) -> (Cluster, String, String) {
    let mut cluster = Cluster::prepare(1);
    cluster.start_node_of_level_with(1, level, SETTINGS).await;
    let address = cluster.place(1).client;
    nodes::ready(&address).await;
    nodes::watch_until(&address, |map| !map.cluster_id.is_empty()).await;
    create(&address, "orders", 1).await;
    let push = Some(v1::PushConfig { url: secret_url(), ..Default::default() });
    let hook = v1::Subscription { name: "hook".to_owned(), topic: "orders".to_owned(), push, ..Default::default() };
    let request = v1::CreateSubscriptionRequest { subscription: Some(hook), ..Default::default() };
    nodes::subscriptions(&address).await.create_subscription(request).await.unwrap();
    let admin = close(&address).await;
    let copier = key(&address, &admin, "copier").await;
    for role in ["reader", "operator"] {
        grant(&address, &admin, "key:copier", role, "*").await.unwrap();
    }
    (cluster, admin, copier)
}

async fn upgrade(cluster: &mut Cluster) {
    cluster.stop_node(1).await;
    cluster.start_node_of_level_with(1, quorate_model::FEATURE_LEVEL, SETTINGS).await;
    nodes::ready(&cluster.place(1).client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_upgraded_from_level_3_exports_push_secrets_until_an_administrator_restricts_them() {
    let (mut cluster, admin, copier) = source_of_level(3).await;
    let address = cluster.place(1).client;
    let whole = exported(&address, &admin, true).await;
    assert_eq!(exported(&address, &copier, true).await, whole);
    let restrict = async |key: &str| {
        let request = with_key(key, v1::RestrictPushSecretsRequest {});
        access(&address).await.restrict_push_secrets(request).await.map(drop).map_err(|it| nodes::refusal(&it).1)
    };
    assert_eq!(restrict(&admin).await, Err("NOT_YET_SUPPORTED".to_owned()));

    upgrade(&mut cluster).await;
    assert_eq!(exported(&address, &copier, true).await, whole);
    assert!(matches!(&notices(&address, &admin).await[..], [only] if only.starts_with("key:copier")));
    assert_eq!(restrict(&copier).await, Err("PERMISSION_DENIED".to_owned()));

    restrict(&admin).await.unwrap();
    let hidden = exported(&address, &copier, true).await;
    assert!(hidden.paused && hidden.push.unwrap().url == URL);
    assert_eq!((exported(&address, &admin, true).await, notices(&address, &admin).await), (whole, Vec::new()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_had_level_4_keeps_hiding_push_secrets() {
    let (mut cluster, admin, copier) = source_of_level(4).await;
    let address = cluster.place(1).client;
    upgrade(&mut cluster).await;
    assert_eq!(exported(&address, &copier, true).await.push.unwrap().url, URL);
    assert_eq!(notices(&address, &admin).await, [""; 0]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_mirror_command_of_0_2_0_does_not_remove_a_push_secret_from_the_copy_when_the_source_hides_it() {
    let (source, admin, _) = source_of_level(quorate_model::FEATURE_LEVEL).await;
    let whole = exported(&source.place(1).client, &admin, true).await;
    source.stop().await;
    let mut hidden = whole.clone();
    assert!(hidden.hide_push_secrets());

    let standby = Cluster::start_one_with(SETTINGS).await;
    let address = standby.place(1).client;
    nodes::watch_until(&address, |map| !map.cluster_id.is_empty()).await;
    let import = async |command| {
        let request = v1::ImportMetadataRequest { command: MetaCommand::Import(Box::new(command)).encode() };
        ArchiveServiceClient::new(channel(&address).await).import_metadata(request).await.unwrap();
    };
    let id = TopicId::new(1);
    let topic = NewTopic {
        time_ms: 0,
        request_id: String::new(),
        name: "orders".parse().unwrap(),
        partitions: 1,
        replication_factor: Some(1),
        retention: Retention::UNLIMITED,
        max_message_bytes: 1,
        labels: [].into(),
    };
    let origin = Origin { cluster: ClusterId::new(7), group: GroupId::new(1), until_ms: None };
    import(ImportCommand::Begin { topic, id, keeps_id: true, origin }).await;
    let hook = NewSubscription {
        time_ms: 0,
        request_id: String::new(),
        name: "hook".parse().unwrap(),
        topic: id,
        start: Vec::new(),
        ack_deadline_ms: 1_000,
        retry: RetryPolicy::Immediate,
        dead_letter: None,
        ordered: false,
        filter: String::new(),
        labels: [].into(),
    };
    import(ImportCommand::Change(id, ImportChange::Resource(ResourceChange::CreateSubscription(hook)))).await;
    let set = |controls| import(ImportCommand::Change(id, ImportChange::Controls("hook".parse().unwrap(), controls)));

    set(whole.clone()).await;
    set(hidden.clone()).await;
    assert_eq!(exported(&address, "", false).await.push.unwrap().url, secret_url());
    assert_eq!(exported(&address, "", true).await, hidden, "the mirror finds no difference");

    // Once the mirror's key may see the secret at the source, the mirror sends the whole controls again.
    set(whole.clone()).await;
    assert_eq!(exported(&address, "", true).await, whole);
    standby.stop().await;
}
