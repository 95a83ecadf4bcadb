//! Transactions across topics are atomic wherever the leaders are, and publish a message's results exactly once.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use crate::access::{close, grant, key, with_key};
use crate::nodes::stream::{Stream, ids, subscribers};
use crate::nodes::{self, Cluster, create, message, publish, read_from, refusal, subscriptions, texts};
use futures::TryStreamExt as _;
use quorate_model::{AckId, Offset, TopicId};
use quorate_proto::v1;
use quorate_proto::v1::transaction_result::Outcome;
use quorate_proto::v1::transaction_service_client::TransactionServiceClient;
use tonic::{Code, Request, Status};

pub(crate) fn to(topic: &str, data: &str) -> v1::TransactionMessage {
    v1::TransactionMessage { topic: topic.to_owned(), message: Some(message(data)), ..Default::default() }
}

pub(crate) async fn commit(
    address: &str,
    request: v1::CommitTransactionRequest,
) -> Result<v1::CommitTransactionResponse, Status> {
    let mut request = Request::new(request);
    request.set_timeout(Duration::from_secs(10));
    let mut client = TransactionServiceClient::new(nodes::channel(address).await);
    client.commit_transaction(request).await.map(tonic::Response::into_inner)
}

pub(crate) fn named(id: &str, messages: Vec<v1::TransactionMessage>) -> v1::CommitTransactionRequest {
    v1::CommitTransactionRequest { transaction_id: id.to_owned(), messages, ..Default::default() }
}

async fn all(address: &str, topic: &str) -> Vec<String> {
    let mut all = texts(&read_from(address, topic, None).await.unwrap());
    all.sort();
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_is_atomic_and_idempotent() {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    create(&address, "invoices", 3).await;
    create(&address, "audit", 2).await;

    let both = |id: &str| named(id, vec![to("invoices", id), to("audit", id), to("invoices", id)]);
    let committed = commit(&address, both("1")).await.unwrap();
    assert_eq!(committed.pending, 0);
    assert!(committed.published.iter().all(|published| !published.message_id.is_empty()), "{committed:?}");
    assert_eq!(all(&address, "invoices").await, ["1", "1"]);
    // Repeating the request at another node publishes nothing more.
    let again = commit(&cluster.place(2).client, both("1")).await.unwrap();
    assert_eq!((again.pending, again.published.len()), (0, 3));

    // If one message is invalid, none is published.
    let wrong = [to("nowhere", "x"), to("audit", &"x".repeat((1 << 20) + 1))];
    for (wrong, expected) in wrong.into_iter().zip(["TOPIC_NOT_FOUND", "MESSAGE_TOO_LARGE"]) {
        let refused = commit(&address, named("2", vec![to("invoices", "2"), wrong])).await.unwrap_err();
        let (_, reason, facts) = refusal(&refused);
        assert_eq!((reason.as_str(), facts["position"].as_str(), facts["executed"].as_str()), (expected, "1", "no"));
    }
    let refused = commit(&address, named("3", Vec::new())).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert_eq!(
        (all(&address, "invoices").await, all(&address, "audit").await),
        (vec!["1".to_owned(); 2], vec!["1".to_owned()])
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_ack_in_a_transaction_does_not_overtake_an_unfinished_message_of_its_key() {
    let mut cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    let subscription = v1::Subscription {
        name: "billing".to_owned(),
        topic: "orders".to_owned(),
        ordered: true,
        ..Default::default()
    };
    let request = v1::CreateSubscriptionRequest { subscription: Some(subscription), ..Default::default() };
    subscriptions(&address).await.create_subscription(request).await.unwrap();
    let keyed = |key: &str| v1::Message { ordering_key: key.to_owned(), ..message("x") };
    let messages = ["a", "a", "a", "a", "b", ""].map(keyed).into();
    let request = v1::PublishRequest { topic: "orders".to_owned(), partition: Some(0), messages };
    nodes::publisher(&address).await.publish(request).await.unwrap();

    let mut worker = Stream::open_prefetching(&address, "billing", 10).await;
    let deliveries = worker.at_least(6).await;
    assert_eq!((deliveries[0].run_alone, deliveries[0].attempts_left), (false, None));
    let acknowledge = async |indices: &[usize]| {
        let ack_ids = indices.iter().map(|index| deliveries[*index].ack_id.clone()).collect();
        let request =
            v1::CommitTransactionRequest { subscription: "billing".to_owned(), ack_ids, ..Default::default() };
        commit(&address, request).await.map(drop).map_err(|status| refusal(&status).1)
    };
    assert_eq!(acknowledge(&[3]).await, Ok(()), "the holder of a lease chooses its order itself");

    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    nodes::ready(&address).await;
    assert_eq!(acknowledge(&[2]).await, Err("DELIVERY_LOST".to_owned()));
    assert_eq!(acknowledge(&[0, 2]).await, Err("DELIVERY_LOST".to_owned()));
    for in_order in [&[5][..], &[4], &[0, 1], &[2]] {
        assert_eq!(acknowledge(in_order).await, Ok(()), "{in_order:?}");
    }
    cluster.stop().await;
}

pub(crate) async fn subscribe(address: &str, topic: &str, name: &str) {
    let subscription = v1::Subscription { name: name.to_owned(), topic: topic.to_owned(), ..Default::default() };
    let request = v1::CreateSubscriptionRequest { subscription: Some(subscription), ..Default::default() };
    subscriptions(address).await.create_subscription(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_that_ack_the_same_message_publish_their_output_only_once() {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    create(&address, "invoices", 2).await;
    subscribe(&address, "orders", "billing").await;
    subscribe(&address, "orders", "shipping").await;
    publish(&address, "orders", None, &["tea", "cup"]).await;

    let mut worker = Stream::open(&address, "billing", 10).await;
    let deliveries = worker.at_least(2).await;
    let request = |id: &str, ack_ids: Vec<String>| v1::CommitTransactionRequest {
        subscription: "billing".to_owned(),
        ack_ids,
        ..named(id, vec![to("invoices", "tea and cup")])
    };
    commit(&address, request("1", ids(&deliveries))).await.unwrap();
    // A second worker that also received one of the messages is refused.
    let refused = commit(&address, request("2", vec![ids(&deliveries)[1].clone()])).await.unwrap_err();
    let (code, reason, facts) = refusal(&refused);
    assert_eq!((code, reason.as_str(), facts["executed"].as_str()), (Code::FailedPrecondition, "DELIVERY_LOST", "no"));
    let refused = commit(&address, request("3", vec!["nonsense".to_owned()])).await.unwrap_err();
    assert!(refused.message().contains("an ack id of subscription billing"), "{}", refused.message());
    assert_eq!(all(&address, "invoices").await, ["tea and cup"]);

    // A transaction of another subscription may use the same transaction id.
    let mut shipping = Stream::open(&address, "shipping", 10).await;
    let other = v1::CommitTransactionRequest {
        subscription: "shipping".to_owned(),
        ..request("1", ids(&shipping.at_least(2).await))
    };
    assert!(!commit(&address, other).await.unwrap().duplicate);

    // The messages are settled, so they aren't redelivered when the worker disconnects.
    drop(worker);
    let pull = v1::PullRequest {
        subscription: "billing".to_owned(),
        max_messages: 10,
        wait: Some(prost_types::Duration { seconds: 1, nanos: 0 }),
        ..Default::default()
    };
    let pulled = subscribers(&address).await.pull(pull).await.unwrap().into_inner();
    assert_eq!(pulled.deliveries, []);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_ack_ids_are_refused_and_the_partition_keeps_working() {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    create(&address, "invoices", 1).await;
    subscribe(&address, "orders", "billing").await;
    publish(&address, "orders", None, &["tea"]).await;
    let mut worker = Stream::open(&address, "billing", 10).await;
    let genuine = AckId::parse(&ids(&worker.at_least(1).await)[0]).unwrap();
    let request = |id: AckId| v1::CommitTransactionRequest {
        subscription: "billing".to_owned(),
        ack_ids: vec![id.to_string()],
        ..named("", vec![to("invoices", "tea")])
    };

    let forgeries: [fn(&mut AckId); 4] = [
        |id| id.position.place.offset = Offset::new(u64::MAX),
        |id| id.position.place.offset = Offset::new(1),
        |id| id.position.place.due_ms = 1,
        |id| id.partition.topic = TopicId::new(id.partition.topic.get() + 1),
    ];
    for forge in forgeries {
        let mut forged = genuine;
        forge(&mut forged);
        // Two of the three nodes forward the request.
        for node in 1..=3 {
            let refused = commit(&cluster.place(node).client, request(forged)).await.unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{forged:?}: {refused}");
            assert!(refused.message().contains("ack_ids"), "{refused}");
        }
        let ack = v1::AcknowledgeRequest { subscription: "billing".to_owned(), ack_ids: vec![forged.to_string()] };
        let answer = subscribers(&address).await.acknowledge(ack).await.unwrap().into_inner();
        assert_eq!(answer.settlements[0].outcome(), v1::Outcome::Invalid, "{forged:?}");
    }
    commit(&address, request(genuine)).await.unwrap();
    assert_eq!(all(&address, "invoices").await, ["tea"]);
    drop(worker);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn committed_messages_arrive_when_their_topic_has_a_leader_again() {
    let mut cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    create(&address, "here", 1).await;
    // The topic has one replica, so stopping its node leaves it without a leader while the other two continue.
    let topic = v1::Topic { name: "there".to_owned(), replication_factor: Some(1), ..Default::default() };
    let request = v1::CreateTopicRequest { topic: Some(topic), ..Default::default() };
    nodes::topics(&address).await.create_topic(request).await.unwrap();
    let map = nodes::watch_until(&address, |map| {
        map.topics.iter().all(|topic| topic.partitions.iter().all(|partition| partition.leader_node_id > 0))
    })
    .await;
    let there = map.topics.iter().find(|topic| topic.name == "there").unwrap().partitions[0].leader_node_id;
    let other = cluster.place(1 + there % 3).client;
    cluster.stop_node(there).await;

    let mut request = Request::new(named("1", vec![to("here", "a"), to("there", "a")]));
    request.set_timeout(Duration::from_secs(5));
    let mut client = TransactionServiceClient::new(nodes::channel(&other).await);
    let committed = client.commit_transaction(request).await.unwrap().into_inner();
    assert_eq!((committed.pending, committed.published[1].message_id.as_str()), (1, ""));
    assert_eq!(all(&other, "here").await, ["a"]);
    cluster.start_node(there).await;
    let there = async {
        while read_from(&other, "there", None).await.map(|read| texts(&read)).unwrap_or_default() != ["a"] {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(nodes::TEST_TIMEOUT, there).await.expect("it follows");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_beyond_a_limit_is_refused_and_has_no_effect() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 2).await;
    create(&address, "invoices", 1).await;
    subscribe(&address, "orders", "billing").await;
    for partition in 0..2 {
        publish(&address, "orders", Some(partition), &["tea"]).await;
    }
    let mut worker = Stream::open(&address, "billing", 10).await;
    let ack_ids = ids(&worker.at_least(2).await);
    let one = |id: &str| named(id, vec![to("invoices", "x")]);
    let acknowledging =
        |ack_ids| v1::CommitTransactionRequest { subscription: "billing".to_owned(), ack_ids, ..one("1") };
    for (request, words) in [
        (named("1", vec![to("invoices", "x"); 1_001]), ["messages", "1000"]),
        (named("1", vec![to("invoices", &"x".repeat(4_200)); 1_000]), ["messages", "4194304"]),
        (one(&"x".repeat(129)), ["transaction_id", "128"]),
        (acknowledging(vec![ack_ids[0].clone(); 1_001]), ["ack_ids", "1000"]),
        (acknowledging(ack_ids), ["ack_ids", "one partition"]),
    ] {
        let refused = commit(&address, request).await.unwrap_err();
        assert!(words.iter().all(|word| refused.message().contains(word)), "{words:?}: {}", refused.message());
        assert_eq!(refusal(&refused).2["executed"], "no");
    }
    assert_eq!(all(&address, "invoices").await, [""; 0]);
    drop(worker);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_transaction_of_a_batch_is_checked_and_answered_on_its_own() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    for topic in ["invoices", "salaries"] {
        create(&address, topic, 1).await;
    }
    let admin = close(&address).await;
    let clerk = key(&address, &admin, "clerk").await;
    grant(&address, &admin, "key:clerk", "publisher", "invoices").await.unwrap();
    let client = TransactionServiceClient::new(nodes::channel(&address).await);
    let batch = async |transactions| {
        let request = with_key(&clerk, v1::BatchCommitTransactionsRequest { transactions });
        let responses: Vec<_> =
            client.clone().batch_commit_transactions(request).await?.into_inner().try_collect().await?;
        let mut results: Vec<_> = responses.into_iter().flat_map(|response| response.results).collect();
        results.sort_by_key(|result| result.index);
        let told = results.into_iter().map(|result| match result.outcome.unwrap() {
            Outcome::Committed(committed) if committed.duplicate => "duplicate".to_owned(),
            Outcome::Committed(committed) => format!("offset {}", committed.published[0].offset),
            Outcome::Error(error) => error.reason,
        });
        Ok::<Vec<String>, Status>(told.collect())
    };
    let invoice = |id| named(id, vec![to("invoices", id)]);
    let forbidden = named("2", vec![to("invoices", "2"), to("salaries", "2")]);
    let told = batch(vec![invoice("1"), forbidden, named("3", Vec::new()), invoice("1"), invoice("4")]).await.unwrap();
    assert_eq!(told, ["offset 0", "PERMISSION_DENIED", "INVALID_ARGUMENT", "duplicate", "offset 1"]);

    assert_eq!(batch(vec![invoice("1"); 100]).await.unwrap(), ["duplicate"; 100]);
    for count in [0, 101] {
        let (_, reason, facts) = refusal(&batch(vec![invoice("5"); count]).await.unwrap_err());
        assert_eq!((reason.as_str(), facts["limit"].as_str()), ("INVALID_ARGUMENT", "100"));
    }
    assert_eq!(batch(vec![invoice("5")]).await.unwrap(), ["offset 2"]);
    cluster.stop().await;
}
