//! Each kind of quota refuses only the requests of the caller or topic that it is set for.

#![allow(clippy::unwrap_used)]

use quorate_proto::v1;
use quorate_proto::v1::message_service_client::MessageServiceClient;
use quorate_proto::v1::request_service_client::RequestServiceClient;
use tonic::Status;

use crate::access::{access, close, grant, key, with_key};
use crate::nodes::{self, Cluster, create, eventually, publish, read_from, refusal};
use crate::transactions::{commit, named, to};

pub(crate) async fn set(address: &str, by: &str, scope: &str, limit: impl FnOnce(&mut v1::Quota)) {
    let mut quota = v1::Quota { scope: scope.to_owned(), ..Default::default() };
    limit(&mut quota);
    let request = v1::SetQuotaRequest { quota: Some(quota) };
    access(address).await.set_quota(with_key(by, request)).await.unwrap();
}

/// Repeats a request until a quota refuses it; returns which limit that was.
async fn exhaust<T>(mut request: impl AsyncFnMut() -> Result<T, Status>) -> String {
    let refused = async || request().await.err().map(|status| refusal(&status)).filter(|it| it.1 == "RATE_LIMITED");
    eventually("a quota refuses the request", refused).await.2["limit_name"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_quota_throttles_only_the_caller_that_it_is_set_for() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    publish(&address, "orders", None, &[&"x".repeat(10_000)]).await;
    let admin = close(&address).await;
    let limited = async |name: &str, limit: fn(&mut v1::Quota)| {
        let secret = key(&address, &admin, name).await;
        grant(&address, &admin, &format!("key:{name}"), "owner", "orders").await.unwrap();
        set(&address, &admin, &format!("key:{name}"), limit).await;
        secret
    };
    // Each request has a connection of its own, which stays open.
    let mut connections = Vec::new();
    let mut list = async |key: &str| {
        let channel = nodes::channel(&address).await;
        connections.push(channel.clone());
        let request = v1::ListMessagesRequest { topic: "orders".to_owned(), ..Default::default() };
        MessageServiceClient::new(channel).list_messages(with_key(key, request)).await
    };
    let callers = [
        ("requests", limited("a", |quota| quota.requests_per_second = Some(2)).await),
        ("out", limited("b", |quota| quota.out_bytes_per_second = Some(100)).await),
        ("connections", limited("c", |quota| quota.connections = Some(2)).await),
    ];
    for (limit, caller) in callers {
        list(&caller).await.unwrap();
        assert_eq!(exhaust(async || list(&caller).await).await, limit);
        list(&admin).await.unwrap();
    }

    let asker = limited("d", |quota| quota.in_bytes_per_second = Some(100)).await;
    let mut client = RequestServiceClient::new(nodes::channel(&address).await);
    let request =
        v1::SendRequestRequest { name: "orders".to_owned(), data: vec![0; 10_000].into(), ..Default::default() };
    assert_eq!(exhaust(async || client.send_request(with_key(&asker, request.clone())).await).await, "in");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exhausted_quota_does_not_block_changing_quotas_or_revoking_keys() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let admin = close(&address).await;
    let mut topics = nodes::topics(&address).await;
    let mut get = async || topics.get_topic(with_key(&admin, v1::GetTopicRequest { name: "a".to_owned() })).await;
    set(&address, &admin, "*", |quota| quota.requests_per_second = Some(1)).await;
    exhaust(&mut get).await;
    key(&address, &admin, "stolen").await;

    set(&address, &admin, "key:admin", |quota| quota.requests_per_second = Some(1)).await;
    exhaust(async || access(&address).await.who_am_i(with_key(&admin, v1::WhoAmIRequest {})).await).await;
    let revoke = v1::RevokeKeyRequest { name: "stolen".to_owned(), ..Default::default() };
    access(&address).await.revoke_key(with_key(&admin, revoke)).await.unwrap();
    set(&address, &admin, "key:admin", |quota| quota.requests_per_second = Some(100)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_and_routes_are_charged_to_the_topics_that_get_the_messages() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    for topic in ["small", "free", "full", "copy"] {
        create(&address, topic, 1).await;
    }
    set(&address, "", "small", |quota| quota.in_bytes_per_second = Some(1_000)).await;
    let large = "x".repeat(100_000);
    for _ in 0..3 {
        commit(&address, named("", vec![to("small", "x"), to("free", &large)])).await.unwrap();
    }
    assert_eq!(exhaust(async || commit(&address, named("", vec![to("small", &large)])).await).await, "in");

    set(&address, "", "full", |quota| quota.storage_bytes = Some(1)).await;
    assert_eq!(exhaust(async || commit(&address, named("", vec![to("full", "x")])).await).await, "storage");
    let count = async |topic| read_from(&address, topic, None).await.unwrap().len();
    let before = count("full").await;
    for (topic, to) in [("full", &["full"][..]), ("copy", &["full", "copy"])] {
        let to = to.iter().map(|to| v1::RouteDestination { topic: (*to).to_owned(), weight: 1 }).collect();
        let route = Some(v1::Route { to, ..Default::default() });
        let subscription = Some(v1::Subscription {
            name: format!("to-{topic}"),
            topic: "free".to_owned(),
            route,
            ..Default::default()
        });
        let request = v1::CreateSubscriptionRequest { subscription, ..Default::default() };
        nodes::subscriptions(&address).await.create_subscription(request).await.unwrap();
    }
    for sent in 1..=3 {
        publish(&address, "free", None, &["routed"]).await;
        eventually("the route with a spare topic fails over", async || (count("copy").await == sent).then_some(()))
            .await;
    }
    assert_eq!(count("full").await, before);
    set(&address, "", "full", |quota| quota.storage_bytes = Some(1 << 30)).await;
    eventually("the other one catches up", async || (count("full").await == before + 3).then_some(())).await;
    cluster.stop().await;
}
