//! API keys that are revoked while their clients run, against an in-memory cluster that requires a key.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::time::Duration;

use crate::fake_cluster::{FakeCluster, TOPIC};
use futures::StreamExt as _;
use quorate_client::{
    Client, Delivery, Message, Publisher, Reader, Replier, Request, Settled, Subscriber, SubscriptionSpec,
};
use tempfile::NamedTempFile;
use tokio::time::{Instant, sleep, timeout};

/// Longest wait for something that must happen.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// How often the client rereads its key file.
const READ_EVERY: Duration = Duration::from_secs(5);

/// A running client with the API key `first`, and one of each kind of stream.
struct Program {
    cluster: FakeCluster,
    key: NamedTempFile,
    client: Client,
    publisher: Publisher,
    reader: Reader,
    subscriber: Subscriber,
    replier: Replier,
}

impl Program {
    async fn start() -> Self {
        let cluster = FakeCluster::start(2, 1);
        cluster.accept_only("first");
        let (key, client) = client_with_key(&cluster, "first");
        let spec = SubscriptionSpec {
            ack_deadline: Some(Duration::from_secs(30)),
            ..SubscriptionSpec::named("billing", TOPIC)
        };
        client.subscriptions().create(spec).await.unwrap();
        let publisher = client.publisher(TOPIC).build().await.unwrap();
        let reader = client.reader(TOPIC).build().await.unwrap();
        let subscriber = client.subscriber("billing").build().await.unwrap();
        let replier = client.replier("time");
        Self { cluster, key, client, publisher, reader, subscriber, replier }
    }

    /// Publishes a message, and waits until it was read and delivered.
    async fn pass(&mut self, data: &'static str) -> Delivery {
        self.publisher.publish(Message::new(data)).await.unwrap();
        assert_eq!(self.reader.next().await.unwrap().unwrap().data, data);
        loop {
            // Earlier messages that weren't acknowledged are delivered again on every stream.
            let delivery = self.subscriber.next().await.unwrap().unwrap();
            if delivery.message.data == data {
                return delivery;
            }
        }
    }

    async fn replied(&self, requests: usize) {
        let replied = async {
            while self.cluster.replies() < requests {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(WAIT_TIMEOUT, replied).await.expect("the replier is connected");
    }
}

fn client_with_key(cluster: &FakeCluster, key: &str) -> (NamedTempFile, Client) {
    let file = NamedTempFile::new().unwrap();
    fs::write(file.path(), key).unwrap();
    let client = cluster.client_builder(&[1, 2]).api_key_file(file.path()).build().unwrap();
    (file, client)
}

async fn reply_with_time(_: Request) -> Result<&'static str, String> {
    Ok("noon")
}

#[tokio::test(start_paused = true)]
async fn rotating_the_api_key_file_interrupts_no_request() {
    let mut program = Program::start().await;
    let answering = tokio::spawn({
        let replier = program.replier.clone();
        async move { replier.run(reply_with_time).await }
    });
    let held = program.pass("a").await;
    program.replied(1).await;

    fs::write(program.key.path(), "second").unwrap();
    program.cluster.accept_only("second");
    let revoked = Instant::now();
    drop(program.pass("b").await);
    program.replied(2).await;
    assert_eq!(held.ack().await.unwrap(), Settled::Done);
    program.client.topics().get(TOPIC).await.unwrap();
    assert!(revoked.elapsed() < Duration::from_secs(1), "{:?}", revoked.elapsed());
    assert!(!answering.is_finished());
}

#[tokio::test(start_paused = true)]
async fn streams_survive_if_the_api_key_file_is_updated_a_few_seconds_late() {
    let mut program = Program::start().await;
    let answering = tokio::spawn({
        let replier = program.replier.clone();
        async move { replier.run(reply_with_time).await }
    });
    drop(program.pass("a").await);
    program.replied(1).await;

    program.cluster.accept_only("second");
    let file = program.key.path().to_owned();
    let late = async {
        sleep(Duration::from_secs(3)).await;
        fs::write(file, "second").unwrap();
    };
    let topics = program.client.topics();
    let (found, _, ()) = tokio::join!(topics.get(TOPIC), program.pass("b"), late);
    found.unwrap();
    program.replied(2).await;
    assert!(!answering.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_revoked_api_key_ends_streams_after_one_reload_of_the_key_file() {
    let mut program = Program::start().await;
    drop(program.pass("a").await);
    program.cluster.accept_only("second");
    let revoked = Instant::now();
    let running = program.replier.run(reply_with_time);
    let read = program.reader.next();
    let delivered = async {
        loop {
            if let Err(error) = program.subscriber.next().await.unwrap() {
                return error;
            }
        }
    };
    let (replied, read, delivered) = tokio::join!(running, read, delivered);
    let took = revoked.elapsed();
    for error in [replied.unwrap_err(), read.unwrap().unwrap_err(), delivered] {
        assert_eq!(error.reason(), "UNAUTHENTICATED");
    }
    assert!((READ_EVERY..READ_EVERY * 2).contains(&took), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn an_unknown_api_key_is_reported_at_once() {
    let cluster = FakeCluster::start(2, 1);
    cluster.accept_only("first");
    let (_file, client) = client_with_key(&cluster, "unknown");
    let began = Instant::now();
    let errors = [
        client.topics().get(TOPIC).await.map(drop).unwrap_err(),
        client.publisher(TOPIC).build().await.map(drop).unwrap_err(),
        client.subscriber("billing").build().await.map(drop).unwrap_err(),
        client.replier("time").run(reply_with_time).await.unwrap_err(),
    ];
    for error in errors {
        assert_eq!(error.reason(), "UNAUTHENTICATED");
    }
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_revoked_api_key_is_reported_at_once_for_a_topic_that_is_not_watched_yet() {
    let cluster = FakeCluster::start(2, 1);
    cluster.accept_only("first");
    let client = cluster.client_builder(&[1, 2]).api_key("first").build().unwrap();
    let build = async |topic: &str| client.publisher(topic).build().await.map(drop).unwrap_err();
    assert_eq!(build("missing").await.reason(), "TOPIC_NOT_FOUND");
    cluster.accept_only("second");
    let revoked = Instant::now();
    assert_eq!(build(TOPIC).await.reason(), "UNAUTHENTICATED");
    assert!(revoked.elapsed() < Duration::from_secs(1), "{:?}", revoked.elapsed());
}
