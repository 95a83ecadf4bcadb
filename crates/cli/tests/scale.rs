//! The SDK with many topics, partitions and concurrent requests, against a real node.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::time::Duration;

use crate::support::Cluster;
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt};
use quorate_client::{Client, Executed, Message, Reason, Request, Start, TopicSpec};

/// Longest wait for something that must happen.
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn the_sdk_loads_topics_on_demand_keeps_key_order_and_answers_concurrent_requests_separately() {
    let cluster = Cluster::start(1);
    let connect = || Client::builder().servers(cluster.servers()).build().unwrap();
    let admin = connect();
    a_client_learns_each_topic_when_it_first_uses_it(&admin, &connect()).await;
    held_back_messages_stay_in_order(&admin).await;
    concurrent_requests_get_their_own_outcomes(&admin).await;
}

async fn create(admin: &Client, topic: &str, partitions: u32) {
    admin.topics().create(TopicSpec { partitions: Some(partitions), ..TopicSpec::named(topic) }).await.unwrap();
}

async fn a_client_learns_each_topic_when_it_first_uses_it(admin: &Client, client: &Client) {
    for topic in ["first", "second", "unused"] {
        create(admin, topic, 1).await;
    }
    let first = client.publisher("first").build().await.unwrap();
    let second = client.publisher("second").build().await.unwrap();
    assert!(client.publisher("later").build().await.unwrap_err().is(Reason::TopicNotFound));
    create(admin, "later", 1).await;
    for publisher in [&first, &second, &client.publisher("later").build().await.unwrap()] {
        assert_eq!(publisher.publish(Message::new("x")).await.unwrap().offset, 0);
    }
    let view = client.cluster().watch().next().await.unwrap();
    assert!(view.topics.keys().eq(["first", "later", "second", "unused"]), "the first view has all topics: {view:?}");

    admin.topics().delete("unused").await.unwrap();
    create(admin, "unused", 2).await;
    let cluster = client.cluster();
    let recreated = cluster.wait_for(TIMEOUT, |view| view.topic("unused").is_some_and(|it| it.partitions.len() == 2));
    assert_ne!(recreated.await.unwrap().topics["unused"].id, view.topics["unused"].id);
}

/// The topic has more partitions than the publisher may have batches in flight, so the publisher holds messages back.
async fn held_back_messages_stay_in_order(admin: &Client) {
    const MESSAGES: u32 = 3000;
    create(admin, "wide", 300).await;
    let publisher = admin.publisher("wide").build().await.unwrap();
    let mut receipts = Vec::new();
    for number in 0..MESSAGES {
        let message = Message::new(number.to_be_bytes().to_vec()).ordering_key(format!("key-{}", number % 1000));
        receipts.push(publisher.send(message).await.unwrap());
    }
    assert!(join_all(receipts).await.iter().all(Result::is_ok));
    let reader = admin.reader("wide").from(Start::Earliest).stop_at_end().build().await.unwrap();
    let mut by_key = BTreeMap::<u32, Vec<u32>>::new();
    for message in reader.try_collect::<Vec<_>>().await.unwrap() {
        let number = u32::from_be_bytes(message.data[..].try_into().unwrap());
        by_key.entry(number % 1000).or_default().push(number);
    }
    assert_eq!(by_key, (0..1000).map(|key| (key, vec![key, key + 1000, key + 2000])).collect());
}

async fn concurrent_requests_get_their_own_outcomes(client: &Client) {
    let replier = client.replier("echo").concurrency(500);
    let answer = |request: Request| async move {
        match &request.data[..] {
            b"never" => std::future::pending().await,
            b"fail" => Err("refused"),
            _ => Ok(request.data),
        }
    };
    let asking = async {
        replier.ready().await;
        let ask = async |text: String| client.request("echo", text).timeout(TIMEOUT).await.map(|reply| reply.data);
        let texts: Vec<_> =
            (0..250).map(|number| if number == 7 { "fail".to_owned() } else { number.to_string() }).collect();
        for (text, outcome) in texts.iter().zip(join_all(texts.iter().cloned().map(ask)).await) {
            match outcome {
                Ok(reply) => assert_eq!(reply, text),
                Err(error) => assert!(text == "fail" && error.is(Reason::RequestFailed), "{text}: {error}"),
            }
        }
        let unanswered = async |_| client.request("echo", "never").timeout(Duration::from_millis(500)).await;
        for outcome in join_all((0..4).map(unanswered)).await {
            let error = outcome.unwrap_err();
            assert_eq!((error.reason(), error.executed()), ("DEADLINE_EXCEEDED", Executed::Maybe), "{error}");
        }
    };
    tokio::select! {
        ended = replier.run(answer) => panic!("the replier ended: {ended:?}"),
        () = asking => {}
    }
}
