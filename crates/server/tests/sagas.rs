//! `SagaService`: validation, repeated calls, claims, deadlines, failover, lists and permissions.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::SagaStatus::{Compensated, Compensating, Completed};
use quorate_proto::v1::report_saga_step_request::Outcome;
use quorate_proto::v1::saga_service_client::SagaServiceClient;
use quorate_proto::v1::stream_service_client::StreamServiceClient;
use serde_json::json;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::access::{close, grant, key, with_key};
use crate::nodes::{self, Cluster, eventually, refusal};

/// A client of one node's saga service, for the bus `shop`.
struct Shop {
    channel: Channel,
    key: String,
}

fn step(action: &str, compensation: &str, attempts: u32, timeout_ms: u64) -> v1::SagaStep {
    let timeout = Duration::from_millis(timeout_ms).try_into().ok();
    v1::SagaStep { action: action.to_owned(), compensation: compensation.to_owned(), attempts, timeout }
}

fn saga(id: &str, steps: &[v1::SagaStep]) -> v1::StartSagaRequest {
    let bus = "shop".to_owned();
    let id = id.to_owned();
    let name = "order".to_owned();
    v1::StartSagaRequest { bus, id, name, steps: steps.to_vec(), ..Default::default() }
}

fn result(text: &str) -> Outcome {
    Outcome::Result(text.to_owned())
}

fn reason<T: std::fmt::Debug>(answer: Result<T, Status>) -> String {
    refusal(&answer.unwrap_err()).1
}

impl Shop {
    async fn at(address: &str, key: &str) -> Self {
        Self { channel: nodes::channel(address).await, key: key.to_owned() }
    }

    fn client(&self) -> SagaServiceClient<Channel> {
        SagaServiceClient::new(self.channel.clone())
    }

    async fn try_start(&self, request: v1::StartSagaRequest) -> Result<bool, Status> {
        self.client().start_saga(with_key(&self.key, request)).await.map(|it| it.into_inner().created)
    }

    /// Repeats the call until all nodes have registered, and the topic has a leader.
    async fn start(&self, request: v1::StartSagaRequest) {
        eventually("the saga is started", async || self.try_start(request.clone()).await.ok()).await;
    }

    async fn poll(&self, step: &str) -> Result<Option<String>, Status> {
        let wait = Duration::from_millis(200).try_into().ok();
        let request = v1::PollSagaStepsRequest {
            bus: "shop".to_owned(),
            step: step.to_owned(),
            max_tokens: 1,
            wait,
            ..Default::default()
        };
        self.client().poll_saga_steps(with_key(&self.key, request)).await.map(|it| it.into_inner().tokens.pop())
    }

    async fn take(&self, token: &str) -> Result<Option<v1::SagaAttempt>, Status> {
        let request = v1::TakeSagaStepRequest { bus: "shop".to_owned(), token: token.to_owned() };
        self.client().take_saga_step(with_key(&self.key, request)).await.map(|it| it.into_inner().attempt)
    }

    /// Polls and takes until there is an attempt.
    async fn attempt(&self, step: &str) -> (String, v1::SagaAttempt) {
        eventually(step, async || {
            let token = self.poll(step).await.ok()??;
            self.take(&token).await.ok()?.map(|attempt| (token, attempt))
        })
        .await
    }

    async fn report(&self, token: &str, outcome: Outcome) -> Result<bool, Status> {
        let request = v1::ReportSagaStepRequest {
            bus: "shop".to_owned(),
            token: token.to_owned(),
            outcome: Some(outcome),
            permanent: false,
        };
        self.client().report_saga_step(with_key(&self.key, request)).await.map(|it| it.into_inner().accepted)
    }

    async fn run(&self, step: &str, outcome: Outcome) {
        assert!(self.report(&self.attempt(step).await.0, outcome).await.unwrap());
    }

    async fn get(&self, id: &str) -> Result<v1::Saga, Status> {
        let request = v1::GetSagaRequest { bus: "shop".to_owned(), id: id.to_owned(), wait: None };
        self.client().get_saga(with_key(&self.key, request)).await.map(|it| it.into_inner().saga.unwrap())
    }

    async fn skip(&self, seen: &v1::Saga, reason: &str) -> Result<v1::Saga, Status> {
        let bus = "shop".to_owned();
        let id = seen.id.clone();
        let reason = reason.to_owned();
        let request =
            v1::SkipSagaStepRequest { bus, id, reason, step: seen.next.clone(), position: Some(seen.position) };
        self.client().skip_saga_step(with_key(&self.key, request)).await.map(|it| it.into_inner().saga.unwrap())
    }

    /// The ids and the warnings of all pages.
    async fn list(&self, mut request: v1::ListSagasRequest) -> (Vec<String>, Vec<String>) {
        let mut ids = Vec::new();
        let mut warnings = Vec::new();
        request.bus = "shop".to_owned();
        loop {
            let page = self.client().list_sagas(request.clone()).await.map(Response::into_inner).unwrap();
            ids.extend(page.sagas.into_iter().map(|saga| saga.id));
            warnings.extend(page.warnings);
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return (ids, warnings);
            }
        }
    }

    /// Appends a saga's state directly to its stream, as the workers of earlier releases do.
    async fn append(&self, id: &str, state: &serde_json::Value, next: &str) {
        let attributes = BTreeMap::from([("next".to_owned(), next.to_owned())]);
        let request = v1::AppendToStreamRequest {
            topic: "shop.sagas".to_owned(),
            key: id.to_owned(),
            expected_version: "any".to_owned(),
            events: vec![v1::Message { attributes, ..nodes::message(&state.to_string()) }],
            ..Default::default()
        };
        StreamServiceClient::new(self.channel.clone()).append_to_stream(request).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saga_is_validated_and_each_call_is_safe_to_repeat() {
    let cluster = Cluster::start(1).await;
    let shop = Shop::at(&cluster.place(1).client, "").await;
    let steps = [step("reserve", "release", 0, 30_000), step("charge", "", 2, 30_000)];
    let good = v1::StartSagaRequest { input: "[18446744073709551615]".to_owned(), ..saga("a/b: ü", &steps) };
    for (wrong, text) in [
        (saga("", &steps), "id: "),
        (saga("x", &[]), "steps: "),
        (saga("x", &[step("a", "b\" || true", 1, 1)]), "steps[0].compensation: "),
        (saga("x", &[step("a", "", 1, 0)]), "steps[0].timeout: "),
        (v1::StartSagaRequest { bus: "no bus".to_owned(), ..good.clone() }, "bus: "),
        (v1::StartSagaRequest { input: "{'a': NaN}".to_owned(), ..good.clone() }, "input: "),
        (v1::StartSagaRequest { input: json!("x".repeat(800 << 10)).to_string(), ..good.clone() }, "limit is 786432"),
    ] {
        let refused = shop.try_start(wrong).await.unwrap_err();
        assert!(refused.message().contains(text), "{text}: {refused}");
    }
    assert_eq!(reason(shop.get("x").await), "TOPIC_NOT_FOUND", "a refused saga creates nothing");
    let traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".to_owned();
    shop.start(v1::StartSagaRequest { traceparent: traceparent.clone(), ..good.clone() }).await;
    assert!(!shop.try_start(good.clone()).await.unwrap());
    assert_eq!(reason(shop.get("x").await), "SAGA_NOT_FOUND");
    assert_eq!([reason(shop.poll("charge").await), reason(shop.take("nonsense").await)], ["INVALID_ARGUMENT"; 2]);

    let (token, attempt) = shop.attempt("do:reserve").await;
    assert_eq!((attempt.key.as_str(), &attempt.input), ("a/b: ü/0/do:reserve", &good.input));
    assert_eq!(shop.take(&token).await.unwrap(), Some(attempt), "the first response may have been lost");
    assert_eq!(reason(shop.report(&token, result("shelf")).await), "INVALID_ARGUMENT");
    let large = json!("x".repeat(600 << 10)).to_string();
    for _ in 0..2 {
        assert!(shop.report(&token, result(&large)).await.unwrap());
    }
    assert_eq!(shop.take(&token).await.unwrap(), None);

    shop.run("do:charge", Outcome::Untouched(true)).await;
    shop.run("do:charge", result(&large)).await;
    assert!(shop.get(&good.id).await.unwrap().last_error.contains("the limit is 786432"));
    let (token, attempt) = shop.attempt("do:charge").await;
    assert_eq!((attempt.attempt, attempt.results["reserve"] == large, attempt.traceparent), (2, true, traceparent));
    for _ in 0..2 {
        assert!(shop.report(&token, result("")).await.unwrap());
    }
    let ended = shop.get(&good.id).await.unwrap();
    assert_eq!((ended.status(), ended.turn, ended.steps[0].attempts), (Completed, 4, 3));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stuck_sagas_are_listed_counted_and_skipped_and_a_deadline_ends_a_saga_without_a_worker() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let shop = Shop::at(&address, "").await;
    let steps = [step("reserve", "undo", 1, 30_000), step("charge", "undo", 1, 30_000)];
    shop.start(v1::StartSagaRequest { deadline: Duration::from_millis(1).try_into().ok(), ..saga("late", &steps) })
        .await;
    eventually("the deadline ends it", async || (shop.get("late").await.ok()?.status() == Compensated).then_some(()))
        .await;
    shop.start(saga("stuck", &steps)).await;
    assert_eq!(reason(shop.skip(&shop.get("stuck").await.unwrap(), "why").await), "SAGA_CONFLICT");
    shop.run("do:reserve", result("1")).await;
    for step in ["do:charge", "undo:undo"] {
        shop.run(step, Outcome::Error("bank down".to_owned())).await;
    }

    states_of_other_sdks_are_read_and_listed(&shop).await;

    let has_metrics = async |lines: &[&str]| {
        let metrics = nodes::get(&address, "/v1/nodes/1:metrics").await.replace('\\', "");
        lines.iter().all(|line| metrics.contains(line)).then_some(())
    };
    let lines = [
        r#"quorate_sagas_stuck{bus="shop",partition="0"} 1"#,
        r#"quorate_sagas_started_total{bus="shop"} 3"#,
        r#"quorate_sagas_ended_total{bus="shop",status="compensated"} 1"#,
        r#"quorate_sagas_failed_attempts_total{bus="shop",step="do:charge"} 1"#,
    ];
    eventually("the metrics show them", async || has_metrics(&lines).await).await;

    let stuck = shop.get("stuck").await.unwrap();
    assert_eq!(reason(shop.skip(&stuck, " ").await), "INVALID_ARGUMENT");
    for _ in 0..2 {
        let skipped = shop.skip(&stuck, "by hand").await.unwrap();
        assert_eq!((skipped.status(), skipped.position), (Compensating, 0), "only one compensation is skipped");
    }
    assert_eq!(reason(shop.skip(&stuck, "another operator").await), "SAGA_CONFLICT");
    let none = [r#"quorate_sagas_stuck{bus="shop",partition="0"} 0"#];
    eventually("none is stuck", async || has_metrics(&none).await).await;
    cluster.stop().await;
}

/// Appends a valid and an invalid state beside the sagas `late` and `stuck`, and checks the lists of sagas.
async fn states_of_other_sdks_are_read_and_listed(shop: &Shop) {
    // The Go SDK writes empty maps as null, and the Python SDK's times have a fraction.
    let foreign = |id: &str, turn| {
        let steps = [json!({"action": "other", "attempts": 1, "timeout_ms": 1000})];
        json!({"id": id, "name": "n", "steps": steps, "status": "running", "turn": turn, "results": null,
               "began_ms": 1.5, "tenant": "a"})
    };
    shop.append("go", &foreign("go", json!(0)), "do:other").await;
    shop.append("bad", &foreign("bad", json!("first")), "do:other").await;
    assert_eq!(shop.get("go").await.unwrap().other_fields["tenant"], "\"a\"");
    assert!(shop.get("bad").await.unwrap_err().message().contains("turn: invalid type"));
    for page_size in [1, 0] {
        let all = v1::ListSagasRequest { page_size, ..Default::default() };
        let (ids, warnings) = shop.list(all.clone()).await;
        assert_eq!(ids, ["late", "stuck", "go"]);
        assert!(matches!(warnings.as_slice(), [only] if only.contains("turn: ")), "{warnings:?}");
        assert_eq!(shop.list(v1::ListSagasRequest { unfinished: true, ..all.clone() }).await.0, ["stuck", "go"]);
        assert_eq!(shop.list(v1::ListSagasRequest { stuck: true, ..all }).await.0, ["stuck"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claimed_saga_step_is_blocked_for_other_workers_and_operators_until_the_claim_expires() {
    let cluster = Cluster::start(1).await;
    let shop = Shop::at(&cluster.place(1).client, "").await;
    shop.start(saga("o", &[step("charge", "refund", 1, 1)])).await;
    let (token, _) = shop.attempt("do:charge").await;
    let retry = v1::RetrySagaRequest { bus: "shop".into(), id: "o".into(), reason: "now".into(), ..Default::default() };
    let mut retry = tonic::Request::new(retry);
    retry.set_timeout(Duration::from_secs(2));
    assert_eq!(reason(shop.client().retry_saga(retry).await), "SAGA_BUSY");

    eventually("the claim expires", async || {
        if let Some(token) = shop.poll("do:charge").await.unwrap() {
            assert_eq!(shop.take(&token).await.unwrap(), None);
        }
        (shop.get("o").await.unwrap().status() == Compensating).then_some(())
    })
    .await;
    assert!(!shop.report(&token, result("1")).await.unwrap(), "the report is too late");
    assert!(shop.get("o").await.unwrap().failure.unwrap().error.contains("no outcome"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saga_steps_success_is_accepted_after_an_outage_that_outlasts_its_claim() {
    let mut cluster = Cluster::start(3).await;
    let shop = Shop::at(&cluster.place(1).client, "").await;
    shop.start(saga("o", &[step("charge", "refund", 1, 1)])).await;
    let (token, _) = shop.attempt("do:charge").await;
    let request = v1::GetTopicRequest { name: "shop.sagas".to_owned() };
    let topic = nodes::topics(&cluster.place(1).client).await.get_topic(request).await.unwrap().into_inner().topic;
    let leader = topic.unwrap().partition_status[0].leader_node_id;
    let second = leader % 3 + 1;
    let third = (leader + 1) % 3 + 1;
    cluster.stop_node(leader).await;
    cluster.stop_node(second).await;
    // This sleep is the outage. It must outlast the claim, which takes 5 s.
    tokio::time::sleep(Duration::from_secs(6)).await;
    cluster.start_node(second).await;

    let shop = Shop::at(&cluster.place(third).client, "").await;
    let again = eventually("the step is delivered again", async || shop.poll("do:charge").await.ok()?).await;
    assert_eq!(eventually("it is taken", async || shop.take(&again).await.ok()).await, None);
    assert!(eventually("it is reported", async || shop.report(&token, result("1")).await.ok()).await);
    assert_eq!(shop.get("o").await.unwrap().status(), Completed);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_can_change_sagas_only_at_its_own_step() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let admin = Shop::at(&address, &close(&address).await).await;
    let worker = Shop::at(&address, &key(&address, &admin.key, "worker").await).await;
    grant(&address, &admin.key, "key:worker", "publisher", "shop.sagas").await.unwrap();
    grant(&address, &admin.key, "key:worker", "subscriber", "shop.do.charge").await.unwrap();
    let steps = [step("reserve", "", 1, 30_000), step("charge", "", 1, 30_000)];
    assert_eq!(reason(worker.try_start(saga("o", &steps)).await), "PERMISSION_DENIED", "it can't create the topic");
    admin.start(saga("o", &steps)).await;

    let (token, _) = admin.attempt("do:reserve").await;
    let refusals = [reason(worker.report(&token, result("1")).await), reason(worker.get("o").await)];
    assert_eq!(refusals, ["PERMISSION_DENIED"; 2]);
    let renamed = token.replace("do:reserve", "do:charge");
    assert_eq!(worker.take(&renamed).await.unwrap(), None);
    assert!(!worker.report(&renamed, result("1")).await.unwrap());
    assert!(admin.report(&token, result("1")).await.unwrap());
    worker.run("do:charge", result("2")).await;
    assert_eq!(admin.get("o").await.unwrap().status(), Completed);
    assert!(worker.try_start(saga("p", &steps)).await.unwrap());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn getting_a_saga_fails_if_too_many_foreign_events_follow_its_last_state() {
    let cluster = Cluster::start(1).await;
    let shop = Shop::at(&cluster.place(1).client, "").await;
    shop.start(saga("long", &[step("reserve", "", 1, 30_000)])).await;
    let strays = v1::AppendToStreamRequest {
        topic: "shop.sagas".to_owned(),
        key: "long".to_owned(),
        expected_version: "any".to_owned(),
        events: vec![nodes::message("x"); 1_000],
        ..Default::default()
    };
    let mut streams = StreamServiceClient::new(shop.channel.clone());
    streams.append_to_stream(strays.clone()).await.unwrap();
    assert_eq!(shop.get("long").await.unwrap().next, "do:reserve");
    for _ in 0..15 {
        streams.append_to_stream(strays.clone()).await.unwrap();
    }
    assert_eq!(reason(shop.get("long").await), "SAGA_CONFLICT");
    let first_page = v1::ListSagasRequest { bus: "shop".to_owned(), page_size: 1, ..Default::default() };
    assert_eq!(shop.client().list_sagas(first_page).await.unwrap().into_inner().sagas[0].id, "long");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_subscription_of_a_new_saga_step_skips_old_events_but_misses_no_waiting_saga() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let shop = Shop::at(&address, "").await;
    shop.start(saga("waits", &[step("pack", "", 1, 30_000)])).await;
    let name = "shop.do.pack".to_owned();
    let deletion = v1::DeleteSubscriptionRequest { name, ..Default::default() };
    nodes::subscriptions(&address).await.delete_subscription(deletion).await.unwrap();
    nodes::publish(&address, "shop.sagas", None, &["history"; 1_000]).await;
    let maps = cluster.nodes[&1].groups().get(quorate_model::GroupId::METADATA).unwrap().cluster_map().unwrap();
    let topic = maps.borrow().topic("shop.sagas").unwrap().id;
    eventually("the steps are recorded", async || (maps.borrow().saga_steps_end(topic).get() > 0).then_some(())).await;

    shop.start(saga("new", &[step("wrap", "", 1, 30_000)])).await;
    for step in ["do:wrap", "do:pack"] {
        shop.run(step, result("1")).await;
    }
    let start = |name| maps.borrow().subscription(name).unwrap().start_of(0).get();
    assert_eq!([start("shop.do.wrap"), start("shop.do.pack")], [1_001, 0]);
    assert_eq!(shop.get("waits").await.unwrap().status(), Completed);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_action_of_a_saga_with_a_deadline_gets_one_attempt_beyond_its_limit() {
    let cluster = Cluster::start(1).await;
    let shop = Shop::at(&cluster.place(1).client, "").await;
    let deadline = Duration::from_secs(3_600).try_into().ok();
    shop.start(v1::StartSagaRequest { deadline, ..saga("a", &[step("charge", "", 2, 30_000)]) }).await;

    for number in 1..=3 {
        let (token, attempt) = shop.attempt("do:charge").await;
        assert_eq!(attempt.attempt, number);
        assert!(shop.report(&token, Outcome::Error("down".to_owned())).await.unwrap());
    }
    assert_eq!(shop.get("a").await.unwrap().status(), Compensated);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_extra_attempt_of_a_saga_action_starts_at_once_if_the_attempt_before_it_began_after_it_was_due() {
    let mut cluster = Cluster::start(1).await;
    let shop = Shop::at(&cluster.place(1).client, "").await;
    let deadline = Duration::from_secs(3_600).try_into().ok();
    shop.start(v1::StartSagaRequest { deadline, ..saga("a", &[step("charge", "", 2, 30_000)]) }).await;
    shop.run("do:charge", Outcome::Error("down".to_owned())).await;

    // Move the clock ahead, so that the second attempt is claimed after the time at which the extra attempt was due.
    cluster.stop_node(1).await;
    cluster.start_node_ahead(1, Duration::from_secs(5)).await;
    shop.run("do:charge", Outcome::Error("down".to_owned())).await;

    let last = v1::ReadStreamRequest { topic: "shop.sagas".into(), key: "a".into(), last: true, ..Default::default() };
    let mut page = StreamServiceClient::new(shop.channel.clone()).read_stream(last).await.unwrap().into_inner();
    assert_eq!(page.events.remove(0).message.unwrap().deliver_at, None);
    assert_eq!(shop.attempt("do:charge").await.1.attempt, 3);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deadline_beyond_the_retention_refuses_a_new_saga_but_not_a_repeated_start() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let shop = Shop::at(&address, "").await;
    let deadline = Duration::from_hours(2).try_into().ok();
    let start = |id: &str| v1::StartSagaRequest { deadline, ..saga(id, &[step("charge", "", 2, 30_000)]) };
    shop.start(start("running")).await;

    let retention = v1::Retention { age: Duration::from_hours(1).try_into().ok(), ..Default::default() };
    let topic = v1::Topic { name: "shop.sagas".to_owned(), retention: Some(retention), ..Default::default() };
    let update = v1::UpdateTopicRequest { topic: Some(topic), ..Default::default() };
    nodes::topics(&address).await.update_topic(update).await.unwrap();

    assert!(!shop.try_start(start("running")).await.unwrap());
    let (_, reason, facts) = refusal(&shop.try_start(start("new")).await.unwrap_err());
    assert_eq!(reason, "INVALID_ARGUMENT");
    assert_eq!(["field", "value", "limit"].map(|name| facts[name].as_str()), ["deadline", "2h", "1h"]);

    shop.run("do:charge", result("1")).await;
    assert_eq!(shop.get("running").await.unwrap().status(), Completed);
    cluster.stop().await;
}
