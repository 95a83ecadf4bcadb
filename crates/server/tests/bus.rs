//! `JoinBus`: the resources that it creates, concurrent joins, and the role `member`.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use futures::future::join_all;
use quorate_proto::v1::bus_service_client::BusServiceClient;
use quorate_proto::v1::key_value_service_client::KeyValueServiceClient;
use quorate_proto::v1::message_service_client::MessageServiceClient;
use quorate_proto::v1::retry_policy::{Backoff, Fixed};
use quorate_proto::v1::{self, BusUse};
use tonic::Status;

use crate::access::{access, close, grant, key, with_key};
use crate::nodes::{self, Cluster, eventually, refusal};

/// One caller of one node.
struct Service {
    address: String,
    key: String,
}

fn request(kind: BusUse, name: &str) -> v1::JoinBusRequest {
    v1::JoinBusRequest { bus: "shop".to_owned(), r#use: kind.into(), name: name.to_owned(), ..Default::default() }
}

fn charge(attempts: u32) -> v1::JoinBusRequest {
    v1::JoinBusRequest { attempts, ..request(BusUse::HandleTask, "charge") }
}

fn on_placed(service: &str) -> v1::JoinBusRequest {
    v1::JoinBusRequest { service: service.to_owned(), ..request(BusUse::HandleEvent, "placed") }
}

fn fixed(seconds: u64) -> Option<v1::RetryPolicy> {
    let pause = Duration::from_secs(seconds).try_into().ok();
    Some(v1::RetryPolicy { backoff: Some(Backoff::Fixed(Fixed { pause })) })
}

fn reason<T: std::fmt::Debug>(answer: Result<T, Status>) -> String {
    refusal(&answer.unwrap_err()).1
}

impl Service {
    async fn anonymous(cluster: &Cluster, node: u64) -> Self {
        let address = cluster.place(node).client;
        nodes::ready(&address).await;
        Self { address, key: String::new() }
    }

    async fn administrator(cluster: &Cluster) -> Self {
        let address = cluster.place(1).client;
        Self { key: close(&address).await, address }
    }

    /// Creates a key with a role on each pattern.
    async fn enrol(&self, name: &str, grants: &[[&str; 2]]) -> Self {
        let secret = key(&self.address, &self.key, name).await;
        for [role, pattern] in grants {
            grant(&self.address, &self.key, &format!("key:{name}"), role, pattern).await.unwrap();
        }
        Self { address: self.address.clone(), key: secret }
    }

    async fn join(&self, request: v1::JoinBusRequest) -> Result<v1::JoinBusResponse, Status> {
        let mut client = BusServiceClient::new(nodes::channel(&self.address).await);
        Ok(client.join_bus(with_key(&self.key, request)).await?.into_inner())
    }

    async fn subscription(&self, name: &str) -> v1::Subscription {
        let request = v1::GetSubscriptionRequest { name: name.to_owned(), without_status: true };
        let found = nodes::subscriptions(&self.address).await.get_subscription(with_key(&self.key, request)).await;
        found.unwrap().into_inner().subscription.unwrap()
    }

    async fn attempts(&self, name: &str) -> Option<u32> {
        self.subscription(name).await.dead_letter_policy.unwrap().max_delivery_attempts
    }

    async fn delete_subscription(&self, name: &str) -> Result<(), Status> {
        let request = v1::DeleteSubscriptionRequest { name: name.to_owned(), force: true, ..Default::default() };
        nodes::subscriptions(&self.address).await.delete_subscription(with_key(&self.key, request)).await.map(drop)
    }

    async fn revoke(&self, caller: &str, role: &str) {
        let request = v1::RevokeRoleRequest { caller: caller.to_owned(), role: role.to_owned(), ..Default::default() };
        access(&self.address).await.revoke_role(with_key(&self.key, request)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_workers_with_different_attempts_all_join_a_new_bus() {
    let cluster = Cluster::start(3).await;
    let services = join_all([1, 2, 3].map(|node| Service::anonymous(&cluster, node))).await;

    let joins = services.iter().cycle().zip(1..=6).map(|(service, attempts)| {
        service.join(v1::JoinBusRequest { has_result: true, retry_policy: fixed(attempts.into()), ..charge(attempts) })
    });
    for joined in join_all(joins).await {
        let expected = v1::JoinBusResponse {
            topic: "shop.tasks".to_owned(),
            subscription: "shop.task.charge".to_owned(),
            ..Default::default()
        };
        assert_eq!(joined.unwrap(), expected);
    }

    let shop = &services[2];
    shop.join(v1::JoinBusRequest { retry_policy: fixed(9), ..charge(9) }).await.unwrap();
    shop.join(charge(0)).await.unwrap();
    let found = shop.subscription("shop.task.charge").await;
    assert!(found.ordered);
    assert_eq!(found.filter, r#"attributes.task == "charge""#);
    assert_eq!(found.retry_policy, fixed(9));
    assert_eq!(shop.attempts("shop.task.charge").await, Some(9));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_use_of_a_bus_gets_its_topic_and_subscription_with_the_defaults() {
    let cluster = Cluster::start(1).await;
    let shop = Service::anonymous(&cluster, 1).await;
    let defaults = v1::BusDefaults { partitions: 2, attempts: 3, retry_policy: fixed(2), result_retention: None };
    let refund = v1::JoinBusRequest { retry_policy: fixed(4), ..request(BusUse::HandleCompensation, "refund") };

    for (asked, expected) in [
        (request(BusUse::PublishEvents, ""), ["shop.events", ""]),
        (on_placed("billing"), ["shop.events", "shop.billing.on.placed"]),
        (request(BusUse::SubmitTask, "charge"), ["shop.tasks", "shop.task.charge"]),
        (request(BusUse::StartSagas, ""), ["shop.sagas", ""]),
        (request(BusUse::HandleAction, "pay"), ["shop.sagas", "shop.do.pay"]),
        (refund, ["shop.sagas", "shop.undo.refund"]),
    ] {
        let joined = shop.join(v1::JoinBusRequest { defaults: Some(defaults.clone()), ..asked }).await.unwrap();
        assert_eq!([joined.topic, joined.subscription], expected);
    }

    assert_eq!(shop.attempts("shop.billing.on.placed").await, Some(3));
    assert_eq!(shop.subscription("shop.task.charge").await.retry_policy, fixed(2));
    assert!(!shop.subscription("shop.do.pay").await.retries_steps);
    assert!(shop.subscription("shop.undo.refund").await.retries_steps);
    assert_eq!(nodes::publish(&shop.address, "shop.events", Some(1), &["second partition"]).await.len(), 1);

    for wrong in [
        charge(1_001),
        on_placed(""),
        request(BusUse::Unspecified, "charge"),
        request(BusUse::HandleTask, "a\" || true"),
        v1::JoinBusRequest { attempts: 2, ..request(BusUse::SubmitTask, "charge") },
    ] {
        assert_eq!(shop.join(wrong).await.unwrap_err().code(), tonic::Code::InvalidArgument);
    }

    nodes::create(&shop.address, "old.tasks", 1).await;
    let without_queue = v1::JoinBusRequest { bus: "old".to_owned(), ..request(BusUse::SubmitTask, "charge") };
    assert!(shop.join(without_queue).await.unwrap().join_each_time);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_that_was_submitted_without_its_subscription_waits_and_can_be_cancelled() {
    let cluster = Cluster::start(1).await;
    let shop = Service::anonymous(&cluster, 1).await;
    assert!(!shop.join(request(BusUse::SubmitTask, "charge")).await.unwrap().join_each_time);
    shop.delete_subscription("shop.task.charge").await.unwrap();

    let task = v1::Message { attributes: [("task".to_owned(), "charge".to_owned())].into(), ..nodes::message("{}") };
    let publish = v1::PublishRequest { topic: "shop.tasks".to_owned(), partition: None, messages: vec![task] };
    let mut results = nodes::publisher(&shop.address).await.publish(publish).await.unwrap().into_inner().results;
    let message_id = nodes::published(results.remove(0)).unwrap().message_id;

    let mut messages = MessageServiceClient::new(nodes::channel(&shop.address).await);
    let question = v1::GetMessageStatusRequest { message_id: message_id.clone(), ..Default::default() };
    let status = messages.get_message_status(question).await.unwrap().into_inner().status.unwrap();
    assert_eq!(status.state(), v1::MessageState::Waiting);
    let cancel = v1::CancelMessageRequest { message_id, ..Default::default() };
    assert!(messages.cancel_message(cancel).await.unwrap().into_inner().cancelled);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_value_of_a_quiet_store_expires() {
    let cluster = Cluster::start(1).await;
    let shop = Service::anonymous(&cluster, 1).await;
    let age = Duration::from_secs(1).try_into().ok();
    let defaults = Some(v1::BusDefaults { result_retention: age, ..Default::default() });
    shop.join(v1::JoinBusRequest { has_result: true, defaults, ..charge(0) }).await.unwrap();
    let mut results = KeyValueServiceClient::new(nodes::channel(&shop.address).await);
    let get = v1::GetValueRequest { store: "shop.results".to_owned(), key: "id".to_owned() };
    let put = v1::PutValueRequest {
        store: get.store.clone(),
        key: get.key.clone(),
        value: "7".into(),
        expected_revision: "none".to_owned(),
        request_id: String::new(),
    };
    results.put_value(put.clone()).await.unwrap();

    // A store that had no limit gets one too.
    let compaction = Some(v1::Compaction::default());
    let store = v1::Topic { name: "cache".to_owned(), keyed: true, compaction, ..Default::default() };
    let mut topics = nodes::topics(&shop.address).await;
    topics.create_topic(v1::CreateTopicRequest { topic: Some(store), ..Default::default() }).await.unwrap();
    results.put_value(v1::PutValueRequest { store: "cache".to_owned(), ..put.clone() }).await.unwrap();
    let retention = Some(v1::Retention { age, ..Default::default() });
    let topic = Some(v1::Topic { name: "cache".to_owned(), retention, ..Default::default() });
    topics.update_topic(v1::UpdateTopicRequest { topic, ..Default::default() }).await.unwrap();

    for store in ["shop.results", "cache"] {
        let get = v1::GetValueRequest { store: store.to_owned(), ..get.clone() };
        let error = eventually("the value expires", async || results.get_value(get.clone()).await.err()).await;
        assert_eq!(refusal(&error).1, "VALUE_NOT_FOUND");
    }
    results.put_value(put).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_creates_subscriptions_and_sets_attempts_but_no_topics() {
    let cluster = Cluster::start(1).await;
    let admin = Service::administrator(&cluster).await;
    let first = admin.enrol("first", &[["member", "shop.*"]]).await;
    let second = admin.enrol("second", &[["member", "shop.*"]]).await;

    let refused = first.join(charge(0)).await.unwrap_err();
    assert!(refused.message().contains("lacks topics.create") && refused.message().contains("[[bus]]"), "{refused}");
    admin.join(request(BusUse::SubmitTask, "other")).await.unwrap();
    first.join(charge(8)).await.unwrap();
    assert_eq!(second.join(charge(9)).await.unwrap().warning, "");
    assert_eq!(second.attempts("shop.task.charge").await, Some(9));

    assert_eq!(reason(first.delete_subscription("shop.task.charge").await), "PERMISSION_DENIED");
    let tap = v1::Subscription { name: "shop.tap".to_owned(), topic: "shop.tasks".to_owned(), ..Default::default() };
    let tap = with_key(&first.key, v1::CreateSubscriptionRequest { subscription: Some(tap), ..Default::default() });
    assert_eq!(reason(nodes::subscriptions(&first.address).await.create_subscription(tap).await), "PERMISSION_DENIED");

    admin.revoke("key:first", "member").await;
    assert_eq!(second.subscription("shop.task.charge").await.stopped, "");

    let narrow = admin.enrol("narrow", &[["publisher", "shop.*"], ["subscriber", "shop.*"]]).await;
    assert!(narrow.join(charge(2)).await.unwrap().warning.contains("lacks buses.join"));
    assert_eq!(narrow.attempts("shop.task.charge").await, Some(9));
    assert_eq!(reason(narrow.join(request(BusUse::SubmitTask, "new")).await), "PERMISSION_DENIED");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_team_gets_its_own_dead_letters_and_stops_when_it_may_no_longer_read() {
    let cluster = Cluster::start(1).await;
    let admin = Service::administrator(&cluster).await;
    admin.join(request(BusUse::PublishEvents, "")).await.unwrap();
    admin.enrol("shop", &[["member", "shop.*"]]).await;
    let analytics = admin.enrol("analytics", &[["member", "shop.analytics.*"]]).await;

    assert_eq!(reason(analytics.join(on_placed("analytics")).await), "PERMISSION_DENIED");
    grant(&admin.address, &admin.key, "key:analytics", "reader", "shop.events").await.unwrap();
    assert_eq!(reason(analytics.join(on_placed("billing")).await), "PERMISSION_DENIED");
    let name = analytics.join(on_placed("analytics")).await.unwrap().subscription;
    assert_eq!(analytics.subscription(&name).await.dead_letter_policy.unwrap().topic, "shop.analytics.failed");
    let redrive = with_key(&analytics.key, v1::RedriveDeadLettersRequest { name: name.clone(), ..Default::default() });
    nodes::subscriptions(&admin.address).await.redrive_dead_letters(redrive).await.unwrap();

    admin.revoke("key:analytics", "reader").await;
    assert!(admin.subscription(&name).await.stopped.contains("lacks topics.read"));
    cluster.stop().await;
}
