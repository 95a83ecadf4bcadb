//! Summaries, history and findings: sums over all nodes, limited to what the caller may see.

#![allow(clippy::unwrap_used)]

use quorate_proto::v1;
use quorate_proto::v1::diagnostics_service_client::DiagnosticsServiceClient;
use quorate_proto::v1::get_history_request::Scope;
use tonic::Status;
use tonic::transport::Channel;

use crate::access::{close, grant, key, with_key};
use crate::nodes::stream::Stream;
use crate::nodes::{self, Cluster, create, eventually, publish, refusal};

/// A client of one node's diagnostics service, with its API key.
struct Caller {
    client: DiagnosticsServiceClient<Channel>,
    key: String,
}

impl Caller {
    async fn new(address: &str, key: &str) -> Self {
        Self { client: DiagnosticsServiceClient::new(nodes::channel(address).await), key: key.to_owned() }
    }

    async fn topics(&self) -> Vec<v1::TopicSummary> {
        let mut all = Vec::new();
        let mut request = v1::ListTopicSummariesRequest { page_size: 1, ..Default::default() };
        loop {
            let page = self.client.clone().list_topic_summaries(with_key(&self.key, request.clone())).await;
            let page = page.unwrap().into_inner();
            all.extend(page.topics);
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return all;
            }
        }
    }

    async fn subscriptions(&self) -> Vec<v1::SubscriptionSummary> {
        let request = with_key(&self.key, v1::ListSubscriptionSummariesRequest::default());
        self.client.clone().list_subscription_summaries(request).await.unwrap().into_inner().subscriptions
    }

    async fn history(&self, scope: Option<Scope>) -> Result<v1::GetHistoryResponse, Status> {
        let request = with_key(&self.key, v1::GetHistoryRequest { scope, period: None });
        Ok(self.client.clone().get_history(request).await?.into_inner())
    }

    async fn backlog(&self, scope: Option<Scope>) -> Option<u64> {
        Some(self.history(scope).await.unwrap().points.last()?.backlog_messages)
    }

    async fn findings(&self, subscription: &str) -> Result<Vec<v1::Finding>, Status> {
        let request =
            v1::DiagnoseRequest { subscription: subscription.to_owned(), stuck_after: Some(Default::default()) };
        Ok(self.client.clone().diagnose(with_key(&self.key, request)).await?.into_inner().findings)
    }
}

/// Waits until a kind of finding or notice is reported, or is not.
pub(crate) async fn wait_for_finding(address: &str, kind: &str, is_wanted: bool) {
    let caller = Caller::new(address, "").await;
    let is_found = async || {
        let request = v1::DiagnoseRequest { stuck_after: Some(Default::default()), ..Default::default() };
        let found = caller.client.clone().diagnose(request).await.unwrap().into_inner();
        found.findings.iter().chain(&found.notices).any(|it| it.kind == kind)
    };
    eventually(&format!("{kind}: {is_wanted}"), async || (is_found().await == is_wanted).then_some(())).await;
}

async fn subscribe(address: &str, name: &str, topic: &str) {
    let subscription = Some(v1::Subscription { name: name.to_owned(), topic: topic.to_owned(), ..Default::default() });
    let request = v1::CreateSubscriptionRequest { subscription, ..Default::default() };
    nodes::subscriptions(address).await.create_subscription(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn summaries_history_and_findings_cover_all_nodes_and_only_what_the_caller_may_see() {
    let mut cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    let anyone = Caller::new(&address, "").await;
    for (topic, subscription) in [("shop.orders", "shop.workers"), ("bank.transfers", "bank.workers")] {
        create(&address, topic, 3).await;
        subscribe(&address, subscription, topic).await;
    }
    let is_sampled = async || anyone.history(None).await.unwrap().points.iter().any(|it| !it.partial).then_some(());
    eventually("all nodes have a sample", is_sampled).await;
    for partition in 0..3 {
        publish(&address, "shop.orders", Some(partition), &["a", "b"]).await;
    }
    publish(&address, "bank.transfers", Some(0), &["c"]).await;

    let admin = Caller::new(&address, &close(&address).await).await;
    let shop = Caller::new(&address, &key(&address, &admin.key, "shop").await).await;
    grant(&address, &admin.key, "key:shop", "owner", "shop.*").await.unwrap();
    eventually("the history has the backlog", async || (admin.backlog(None).await == Some(7)).then_some(())).await;
    let has_latency =
        |history: v1::GetHistoryResponse| history.points.iter().any(|it| it.publish_p99_seconds.is_some());
    eventually("the history has latency", async || has_latency(admin.history(None).await.unwrap()).then_some(())).await;
    let points = admin.history(None).await.unwrap().points;
    assert!(points.iter().any(|it| it.published_per_second > 0.0), "{points:?}");

    let sizes = eventually("all leaders answer", async || {
        let topics = admin.topics().await.into_iter().filter(|it| !it.name.starts_with('_'));
        let sizes = Vec::from_iter(topics.map(|it| (it.name, it.messages, it.unavailable_partitions)));
        sizes.iter().all(|it| it.2 == 0).then_some(sizes)
    });
    assert_eq!(sizes.await, [("bank.transfers".to_owned(), 1, 0), ("shop.orders".to_owned(), 6, 0)]);

    a_team_sees_only_its_own_resources(&shop).await;

    // The last node answers without a quorum.
    cluster.stop_node(2).await;
    cluster.stop_node(3).await;
    eventually("the critical findings come first", async || {
        let kinds = Vec::from_iter(admin.findings("").await.unwrap().into_iter().map(|it| it.kind).take(3));
        (kinds == ["no_leader", "node_down", "node_down"]).then_some(())
    })
    .await;
    assert_eq!(admin.history(None).await.unwrap().missing_node_ids, [2, 3]);
    let causes = Vec::from_iter(shop.findings("").await.unwrap().into_iter().map(|it| it.cause));
    assert_eq!(causes[0], "no leader for shop.orders/0, shop.orders/1, shop.orders/2 (3 in all)");
    assert!(causes.iter().all(|it| !it.contains("bank") && !it.contains("node")), "{causes:?}");
    let is_unavailable = async || (shop.subscriptions().await[0].unavailable_partitions == 3).then_some(());
    eventually("no partition is available", is_unavailable).await;
    cluster.stop().await;
}

/// Checks what the owner of `shop.*` sees of the summaries, the history and the findings.
async fn a_team_sees_only_its_own_resources(shop: &Caller) {
    let has_latency =
        |history: v1::GetHistoryResponse| history.points.iter().any(|it| it.publish_p99_seconds.is_some());

    assert_eq!(Vec::from_iter(shop.topics().await.into_iter().map(|it| it.name)), ["shop.orders"]);
    let backlogs = shop.subscriptions().await.into_iter().map(|it| (it.name, it.backlog_messages));
    assert_eq!(Vec::from_iter(backlogs), [("shop.workers".to_owned(), 6)]);
    for scope in [None, Some(Scope::Topic("shop.orders".into())), Some(Scope::Subscription("shop.workers".into()))] {
        assert_eq!(shop.backlog(scope.clone()).await, Some(6), "{scope:?}");
    }
    assert!(!has_latency(shop.history(None).await.unwrap()));
    let findings = shop.findings("").await.unwrap();
    let subject = v1::finding::Subject::Subscription("shop.workers".into());
    assert_eq!(
        Vec::from_iter(findings.iter().map(|it| (&*it.kind, it.subject.as_ref()))),
        [("no_subscriber", Some(&subject))]
    );
    assert_eq!(shop.findings("shop.workers").await.unwrap().len(), 1);
    let refused = [
        (shop.findings("bank.workers").await.unwrap_err(), "PERMISSION_DENIED"),
        (shop.history(Some(Scope::Topic("bank.transfers".into()))).await.unwrap_err(), "PERMISSION_DENIED"),
        (shop.history(Some(Scope::Subscription("bank.workers".into()))).await.unwrap_err(), "PERMISSION_DENIED"),
        (shop.history(Some(Scope::Topic("shop.none".into()))).await.unwrap_err(), "TOPIC_NOT_FOUND"),
        (shop.findings("shop.none").await.unwrap_err(), "SUBSCRIPTION_NOT_FOUND"),
    ];
    for (status, reason) in refused {
        assert_eq!(refusal(&status).1, reason, "{status}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscriber_that_reads_nothing_causes_the_finding_memory_limit_until_it_reads() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "films", 1).await;
    subscribe(&address, "frozen", "films").await;
    for _ in 0..40 {
        publish(&address, "films", None, &[&"x".repeat(1_000_000)]).await;
    }
    let mut stream = Stream::open(&address, "frozen", 40).await;
    wait_for_finding(&address, "memory_limit", true).await;
    assert_eq!(stream.at_least(40).await.len(), 40);
    wait_for_finding(&address, "memory_limit", false).await;
    drop(stream);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_is_in_the_findings_and_the_forecast_until_it_is_enlarged() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    for (free_mib, is_full) in [(1_000, true), (50_000, false)] {
        cluster.fill_disks(&[1], Some(free_mib));
        wait_for_finding(&address, "disk_full", is_full).await;
        eventually("the forecast follows", async || {
            let status = nodes::clusters(&address).await.get_status(v1::GetStatusRequest::default()).await.ok()?;
            (status.get_ref().nodes[0].disk_full_in.is_some_and(|it| it.warning) == is_full).then_some(())
        })
        .await;
    }
    cluster.stop().await;
}
