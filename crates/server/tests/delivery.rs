//! Delivery, acks, nacks and redelivery, at any node and across leader failures.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::collections::BTreeSet;
use std::time::Duration;

use crate::nodes::stream::{Stream, ids, subscribers, texts};
use crate::nodes::{self, Cluster, TEST_TIMEOUT, create, position, publish, publish_with_retries, refusal};
use quorate_proto::v1;
use quorate_proto::v1::position::{Earliest, Position};
use quorate_proto::v1::subscribe_request::Request;
use tonic::Code;

/// Creates a subscription from the start of the topic, with immediate retries.
pub(crate) async fn subscribe(address: &str, name: &str, topic: &str) {
    subscribe_with(address, name, topic, None).await;
}

/// Like `subscribe`, with an optional dead-letter policy.
async fn subscribe_with(address: &str, name: &str, topic: &str, dead_letters: Option<(&str, u32)>) {
    let retry_policy = v1::RetryPolicy { backoff: Some(v1::retry_policy::Backoff::Immediate(Default::default())) };
    let subscription = v1::Subscription {
        name: name.to_owned(),
        topic: topic.to_owned(),
        retry_policy: Some(retry_policy),
        // The deadline is short, so that pulled messages that are never settled are redelivered soon.
        ack_deadline: Some(prost_types::Duration { seconds: 1, nanos: 0 }),
        dead_letter_policy: dead_letters.map(|(topic, attempts)| v1::DeadLetterPolicy {
            topic: topic.to_owned(),
            max_delivery_attempts: Some(attempts),
        }),
        ..Default::default()
    };
    let request = v1::CreateSubscriptionRequest {
        subscription: Some(subscription),
        start: position(Position::Earliest(Earliest {})),
        request_id: String::new(),
    };
    nodes::subscriptions(address).await.create_subscription(request).await.unwrap();
}

async fn pull(address: &str, subscription: &str, max_messages: u32) -> Vec<v1::Delivery> {
    let request = v1::PullRequest { subscription: subscription.to_owned(), max_messages, ..Default::default() };
    subscribers(address).await.pull(request).await.unwrap().into_inner().deliveries
}

async fn acknowledge(address: &str, subscription: &str, ack_ids: Vec<String>) -> Vec<v1::Outcome> {
    let request = v1::AcknowledgeRequest { subscription: subscription.to_owned(), ack_ids };
    let settlements = subscribers(address).await.acknowledge(request).await.unwrap().into_inner().settlements;
    settlements.iter().map(v1::Settlement::outcome).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_subscription_gets_every_message_and_its_subscribers_share_them() {
    let cluster = Cluster::start(3).await;
    let address = |id| cluster.place(id).client;
    create(&address(1), "orders", 6).await;
    let data: Vec<String> = (0..300).map(|number| format!("order {number}")).collect();
    publish(&address(2), "orders", None, &data.iter().map(String::as_str).collect::<Vec<_>>()).await;
    subscribe(&address(1), "billing", "orders").await;
    subscribe(&address(2), "shipping", "orders").await;

    // Connect one subscriber to each node, so that most deliveries are forwarded from another node's leader.
    let mut billing = Vec::new();
    for id in 1..=3 {
        billing.push(Stream::open(&address(id), "billing", 100).await);
    }
    let mut seen = BTreeSet::new();
    for stream in &mut billing {
        let mine = stream.at_least(100).await;
        assert!(mine.iter().all(|delivery| delivery.delivery_attempt == 1));
        seen.append(&mut texts(&mine));
        stream.send(Request::Ack(v1::Ack { ack_ids: ids(&mine) })).await;
    }
    assert_eq!(seen.len(), 300, "each got a hundred others");
    let mut shipping = Stream::open(&address(3), "shipping", 1_000).await;
    assert_eq!(texts(&shipping.at_least(300).await).len(), 300);

    // A subscriber of `billing` gets only new messages from now on, because all earlier ones are acknowledged.
    for id in 1..=3 {
        publish_with_retries(&address(id), "orders", 0, "one more").await;
        billing[0].send(Request::Credit(v1::Credit { messages: 1, bytes: 1, taken: 0, ends: false })).await;
        assert_eq!(texts(&billing[0].at_least(1).await), BTreeSet::from(["one more".to_owned()]));
    }
    assert_eq!(billing[0].settled.len(), 100);
    assert!(billing[0].settled.values().all(|outcome| *outcome == v1::Outcome::Done));
    drop((billing, shipping));
    cluster.stop().await;
}

/// Two of the three nodes forward the stream to the leader.
#[tokio::test(flavor = "multi_thread")]
async fn closing_a_stream_counts_no_attempt_for_deliveries_that_were_only_prefetched() {
    let cluster = Cluster::start(3).await;
    create(&cluster.place(1).client, "orders", 1).await;
    for data in ["first", "second"] {
        publish_with_retries(&cluster.place(1).client, "orders", 0, data).await;
    }
    for (id, taken, attempts) in (1..=3).flat_map(|id| [(id, 0, [1, 1]), (id, 1, [2, 1])]) {
        let address = cluster.place(id).client;
        let name = format!("at-{id}-took-{taken}");
        subscribe(&address, &name, "orders").await;
        let mut stream = Stream::open_prefetching(&address, &name, 2).await;
        stream.at_least(2).await;
        stream.send(Request::Credit(v1::Credit { taken, ..Default::default() })).await;
        stream.close().await;

        let mut again = Stream::open_prefetching(&address, &name, 2).await.at_least(2).await;
        again.sort_by_key(|delivery| delivery.message.as_ref().unwrap().offset);
        assert_eq!([again[0].delivery_attempt, again[1].delivery_attempt], attempts, "{name}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_remote_partition_does_not_withhold_a_streams_credit() {
    let cluster = Cluster::start(3).await;
    create(&cluster.place(1).client, "orders", 2).await;
    publish_with_retries(&cluster.place(1).client, "orders", 0, "first").await;
    // At least two of the nodes don't lead partition 0. Their streams lend all their byte credit to its leader, along
    // with their credit for one message, and need those bytes back for partition 1.
    let mut streams = Vec::new();
    for id in 1..=3 {
        let address = cluster.place(id).client;
        let name = format!("at-{id}");
        subscribe(&address, &name, "orders").await;
        let mut stream = Stream::open(&address, &name, 1).await;
        let first = stream.at_least(1).await;
        stream.send(Request::Ack(v1::Ack { ack_ids: ids(&first) })).await;
        streams.push(stream);
    }
    publish_with_retries(&cluster.place(1).client, "orders", 1, "second").await;
    for mut stream in streams {
        stream.send(Request::Credit(v1::Credit { messages: 1, bytes: 0, taken: 0, ends: false })).await;
        assert_eq!(texts(&stream.at_least(1).await), BTreeSet::from(["second".to_owned()]));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_failures_redeliver_exactly_the_unacknowledged_messages() {
    let mut cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 3).await;
    let data: Vec<String> = (0..90).map(|number| format!("order {number}")).collect();
    publish(&address, "orders", None, &data.iter().map(String::as_str).collect::<Vec<_>>()).await;
    subscribe(&address, "billing", "orders").await;

    let mut first = pull(&address, "billing", 90).await;
    while first.len() < 90 {
        first.extend(pull(&address, "billing", 90 - first.len() as u32).await);
    }
    let (done, open) = first.split_at(60);
    assert_eq!(acknowledge(&address, "billing", ids(done)).await, [v1::Outcome::Done; 60]);
    // A repeated ack is reported as already settled, also at another node.
    let other = cluster.place(2).client;
    assert_eq!(acknowledge(&other, "billing", ids(&done[..3])).await, [v1::Outcome::AlreadySettled; 3]);

    for id in [3, 2] {
        cluster.stop_node(id).await;
        cluster.start_node(id).await;
        nodes::ready(&cluster.place(id).client).await;
    }
    // If the leader changed, in-flight messages are redelivered, and a late ack reports the lost lease.
    let late = acknowledge(&address, "billing", ids(&open[..10])).await;
    let mut expected: Vec<v1::Delivery> = open[10..].to_vec();
    for (delivery, outcome) in open.iter().zip(late) {
        match outcome {
            v1::Outcome::Done => {}
            v1::Outcome::LeaseLost => expected.push(delivery.clone()),
            other => panic!("{other:?}"),
        }
    }
    let mut again = Stream::open(&address, "billing", 100).await;
    let mut rest = BTreeSet::new();
    while rest.len() < expected.len() {
        let deliveries = again.deliveries().await;
        rest.append(&mut texts(&deliveries));
        again.send(Request::Ack(v1::Ack { ack_ids: ids(&deliveries) })).await;
    }
    assert_eq!(rest, texts(&expected));
    drop(again);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ack_in_a_separate_call_does_not_overtake_the_ack_of_an_earlier_message_of_its_key() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "carts", 1).await;
    let subscription =
        v1::Subscription { name: "view".to_owned(), topic: "carts".to_owned(), ordered: true, ..Default::default() };
    let request = v1::CreateSubscriptionRequest { subscription: Some(subscription), ..Default::default() };
    nodes::subscriptions(&address).await.create_subscription(request).await.unwrap();
    let keyed = |data| v1::Message { ordering_key: "cart".to_owned(), ..nodes::message(data) };
    let messages = ["add", "remove"].map(keyed).into();
    let request = v1::PublishRequest { topic: "carts".to_owned(), partition: Some(0), messages };
    nodes::publisher(&address).await.publish(request).await.unwrap();

    // The ack of "add" is lost on its way, and then the stream ends.
    let mut worker = Stream::open_prefetching(&address, "view", 10).await;
    let first = worker.at_least(2).await;
    assert_eq!(acknowledge(&address, "view", ids(&first[1..])).await, [v1::Outcome::Unknown]);
    worker.close().await;

    let mut worker = Stream::open_prefetching(&address, "view", 10).await;
    let again = worker.at_least(2).await;
    assert_eq!(texts(&again), texts(&first));
    let swapped = ids(&again).into_iter().rev().collect();
    assert_eq!(acknowledge(&address, "view", swapped).await, [v1::Outcome::Done; 2]);
    worker.close().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nacked_messages_are_redelivered_with_attempt_count_and_reason() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    subscribe(&address, "billing", "orders").await;
    publish(&address, "orders", None, &["a", "b"]).await;

    let mut stream = Stream::open(&address, "billing", 10).await;
    let first = stream.at_least(2).await;
    let error = "no such customer".to_owned();
    stream.send(Request::Nack(v1::Nack { ack_ids: ids(&first[..1]), error, ..Default::default() })).await;
    let second = stream.at_least(1).await;
    assert_eq!((second[0].delivery_attempt, second[0].last_error.as_str()), (2, "no such customer"));
    let untouched = v1::Nack { ack_ids: ids(&second), untouched: true, ..Default::default() };
    stream.send(Request::Nack(untouched)).await;
    let third = stream.at_least(1).await;
    assert_eq!(third[0].delivery_attempt, 2, "an attempt that wasn't made doesn't count");

    // The ack id of a superseded delivery is rejected.
    let outcomes = acknowledge(&address, "billing", vec![ids(&first)[0].clone(), ids(&third)[0].clone()]).await;
    assert_eq!(outcomes, [v1::Outcome::LeaseLost, v1::Outcome::Done]);

    // Forge an ack id from a later Raft term. To the leader it means that it may have been replaced, so it can't report
    // an outcome.
    let later = quorate_model::AckId::parse(&ids(&first)[1]).unwrap();
    let later = quorate_model::AckId { term: later.term + 1, ..later }.to_string();
    assert_eq!(acknowledge(&address, "billing", vec![later]).await, [v1::Outcome::Unknown]);

    // When a subscriber disconnects, its in-flight messages go to the next one.
    drop(stream);
    let mut next = Stream::open(&address, "billing", 10).await;
    let inherited = next.at_least(1).await;
    assert_eq!((texts(&inherited), inherited[0].delivery_attempt), (BTreeSet::from(["b".to_owned()]), 2));
    drop(next);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_nacked_too_often_are_dead_lettered_once() {
    let mut cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 2).await;
    create(&address, "failed", 3).await;
    subscribe_with(&address, "billing", "orders", Some(("failed", 3))).await;
    let data: Vec<String> = (0..20).map(|number| format!("order {number}")).collect();
    publish(&address, "orders", None, &data.iter().map(String::as_str).collect::<Vec<_>>()).await;

    let mut stream = Stream::open(&address, "billing", 1_000).await;
    let mut returned = 0;
    while returned < 20 * 3 {
        let deliveries = stream.deliveries().await;
        let before = returned;
        returned += deliveries.len();
        let error = "cannot be billed".to_owned();
        stream.send(Request::Nack(v1::Nack { ack_ids: ids(&deliveries), error, ..Default::default() })).await;
        if before < 20 && returned >= 20 {
            // Restart a node after the first round of nacks. The new leaders of its partitions must keep the counts of
            // attempts.
            cluster.stop_node(2).await;
            cluster.start_node(2).await;
        }
    }
    let wait = async {
        loop {
            let letters = nodes::read_from(&address, "failed", None).await.unwrap();
            if letters.len() >= 20 {
                return letters;
            }
        }
    };
    let letters = tokio::time::timeout(TEST_TIMEOUT, wait).await.expect("all are moved");
    assert_eq!(letters.len(), 20, "each of them once");
    assert_eq!(nodes::texts(&letters).into_iter().collect::<BTreeSet<_>>(), data.into_iter().collect());
    let attributes = &letters[0].message.as_ref().unwrap().attributes;
    let told = |name: &str| attributes[&format!("quorate.{name}")].clone();
    assert_eq!((told("source_topic"), told("subscription")), ("orders".to_owned(), "billing".to_owned()));
    assert_eq!(told("last_error"), "cannot be billed");
    assert!(told("attempts").parse::<u32>().unwrap() >= 3);
    assert!(told("last_returned_ms").parse::<u64>().unwrap() >= told("first_delivered_ms").parse::<u64>().unwrap());
    drop(stream);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_has_the_time_of_day_after_a_step_of_the_clocks() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    create(&address, "failed", 1).await;
    subscribe_with(&address, "billing", "orders", Some(("failed", 1))).await;

    // The first delivery shows that the dispatch actor, and so its monotonic clock, has begun before the step.
    publish(&address, "orders", None, &["before"]).await;
    let mut stream = Stream::open(&address, "billing", 10).await;
    stream.deliveries().await;
    let stepped_ms = cluster.step_clocks(Duration::from_secs(3_600));

    publish(&address, "orders", None, &["after"]).await;
    let ack_ids = ids(&stream.deliveries().await);
    stream.send(Request::Nack(v1::Nack { ack_ids, ..Default::default() })).await;
    let letter = nodes::eventually("the dead letter", async || {
        let letters = nodes::read_from(&address, "failed", None).await.ok()?;
        letters.into_iter().filter_map(|letter| letter.message).find(|message| message.data.starts_with(b"after"))
    })
    .await;

    for name in ["quorate.first_delivered_ms", "quorate.last_returned_ms"] {
        let time_ms: u64 = letter.attributes[name].parse().unwrap();
        assert!(time_ms.abs_diff(stepped_ms) < 600_000, "{name} is {time_ms}, and the step ended at {stepped_ms}");
    }
    drop(stream);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_delivery_requests_report_the_cause() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    subscribe(&address, "billing", "orders").await;
    let mut client = subscribers(&address).await;

    let unknown = v1::PullRequest { subscription: "nobody".to_owned(), max_messages: 1, ..Default::default() };
    let (code, reason, _) = refusal(&client.pull(unknown).await.unwrap_err());
    assert_eq!((code, reason.as_str()), (Code::NotFound, "SUBSCRIPTION_NOT_FOUND"));
    for (max_messages, wait_s, field) in [(0, 0, "max_messages"), (1_001, 0, "max_messages"), (1, 31, "wait")] {
        let wait = Some(prost_types::Duration { seconds: wait_s, nanos: 0 });
        let request = v1::PullRequest { subscription: "billing".to_owned(), max_messages, wait, ..Default::default() };
        let (code, _, facts) = refusal(&client.pull(request).await.unwrap_err());
        assert_eq!((code, facts["field"].as_str()), (Code::InvalidArgument, field));
    }
    let nack = v1::Nack { ack_ids: vec!["x".to_owned()], error: "e".repeat(513), ..Default::default() };
    let request = v1::NackRequest { subscription: "billing".to_owned(), nack: Some(nack) };
    let refused = client.nack(request).await.unwrap_err();
    assert_eq!(refused.message(), "nack.error: a length of 513 isn't accepted; expected at most 512 bytes");
    let (_, _, facts) = refusal(&refused);
    assert_eq!((facts["field"].as_str(), facts["value"].as_str()), ("nack.error", "513"));
    let request = v1::AcknowledgeRequest { subscription: "billing".to_owned(), ack_ids: vec![] };
    let (_, _, facts) = refusal(&client.acknowledge(request).await.unwrap_err());
    assert_eq!(facts["field"], "ack_ids");
    assert_eq!(acknowledge(&address, "billing", vec!["garbage".to_owned()]).await, [v1::Outcome::Invalid]);
    assert!(pull(&address, "billing", 1).await.is_empty(), "there is nothing to pull");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_without_a_leader_fails_instead_of_finding_nothing() {
    let mut cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    subscribe(&address, "billing", "orders").await;
    publish(&address, "orders", None, &["one"]).await;
    for id in [2, 3] {
        cluster.stop_node(id).await;
    }
    let mut subscribers = subscribers(&address).await;
    let wait = async {
        // The node may still have one message buffered from when it was leader.
        loop {
            let request = v1::PullRequest { subscription: "billing".to_owned(), max_messages: 1, ..Default::default() };
            if let Err(status) = subscribers.pull(request).await {
                return refusal(&status);
            }
        }
    };
    let (code, reason, _) = tokio::time::timeout(TEST_TIMEOUT, wait).await.expect("it fails");
    assert_eq!((code, reason.as_str()), (Code::Unavailable, "NO_LEADER"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscriber_crash_in_a_last_attempt_that_follows_a_nack_gives_one_more_attempt_before_dead_lettering() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    for topic in ["orders", "dead"] {
        create(&address, topic, 1).await;
    }
    publish(&address, "orders", None, &["job"]).await;
    subscribe_with(&address, "billing", "orders", Some(("dead", 2))).await;
    let mut seen = Vec::new();
    for error in [Some("the database is away"), None, None] {
        let mut stream = Stream::open_prefetching(&address, "billing", 1).await;
        let delivery = stream.deliveries().await.remove(0);
        seen.push((delivery.delivery_attempt, delivery.last_error));
        stream.send(Request::Credit(v1::Credit { taken: 1, ..Default::default() })).await;
        if let Some(error) = error {
            let ack_ids = vec![delivery.ack_id];
            let pause = Some(Duration::ZERO.try_into().unwrap());
            stream
                .send(Request::Nack(v1::Nack { ack_ids, pause, error: error.to_owned(), ..Default::default() }))
                .await;
        }
        stream.close().await;
    }
    assert_eq!(seen, [(1, String::new()), (2, "the database is away".to_owned()), (3, String::new())]);
    nodes::eventually("the job is a dead letter", async || {
        let request = v1::GetTopicRequest { name: "dead".to_owned() };
        let dead = nodes::topics(&address).await.get_topic(request).await.unwrap().into_inner().topic?;
        (dead.partition_status[0].end_offset == 1).then_some(())
    })
    .await;
    cluster.stop().await;
}
