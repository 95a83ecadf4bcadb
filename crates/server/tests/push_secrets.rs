//! Which exports have push secrets.

#![allow(clippy::unwrap_used)]

use quorate_model::controls::DeliveryControls;
use quorate_model::meta::details::Details;
use quorate_proto::v1;
use quorate_proto::v1::archive_service_client::ArchiveServiceClient;

use crate::access::{close, grant, key, with_key};
use crate::nodes::{self, Cluster, channel, create};

const URL: &str = "http://127.0.0.1:9/hook";
const SETTINGS: &[&str] = &["push.allowed_urls=http://127.0.0.1:9/"];

fn secret_url() -> String {
    format!("{URL}?token=secret")
}

/// The delivery controls of the only subscription, as an export shows them.
async fn exported(address: &str, key: &str) -> DeliveryControls {
    let request = v1::ExportMetadataRequest::default();
    let response = ArchiveServiceClient::new(channel(address).await).export_metadata(with_key(key, request)).await;
    let controls = Details::import(&response.unwrap().into_inner().delivery_controls).unwrap().to_controls();
    DeliveryControls::clone(&controls.into_values().next().unwrap())
}

/// Starts a secured cluster with a push subscription. Returns the cluster, an administrator's key, and a key with the
/// roles that the manual gives to a backup.
async fn source() -> (Cluster, String, String) {
    let cluster = Cluster::start_one_with(SETTINGS).await;
    let address = cluster.place(1).client;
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

#[tokio::test(flavor = "multi_thread")]
async fn an_export_has_a_push_secret_only_for_a_caller_who_may_update_its_subscription() {
    let (cluster, admin, copier) = source().await;
    let address = cluster.place(1).client;

    let whole = exported(&address, &admin).await;
    assert_eq!((whole.paused, whole.push.unwrap().url), (false, secret_url()));
    let hidden = exported(&address, &copier).await;
    assert_eq!((hidden.paused, hidden.push.unwrap().url), (true, URL.to_owned()));
    cluster.stop().await;
}
