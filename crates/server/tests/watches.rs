//! `WatchMessages` reports the final state of each watched message, and refuses wrong input.

#![allow(clippy::unwrap_used)]

use quorate_proto::v1;
use quorate_proto::v1::MessageState;
use quorate_proto::v1::message_service_client::MessageServiceClient;
use quorate_proto::v1::message_watch_result::Outcome;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::nodes::stream::Stream;
use crate::nodes::{self, Cluster, TEST_TIMEOUT, create, message, published};

struct Watches {
    requests: mpsc::Sender<v1::WatchMessagesRequest>,
    responses: Streaming<v1::WatchMessagesResponse>,
}

impl Watches {
    async fn open(address: &str) -> Self {
        let (requests, receiver) = mpsc::channel(10);
        let mut messages = MessageServiceClient::new(nodes::channel(address).await);
        let responses = messages.watch_messages(ReceiverStream::new(receiver)).await.unwrap().into_inner();
        Self { requests, responses }
    }

    async fn add(&self, watches: &[(u64, &str)]) {
        let watch = |(watch_id, message_id): &(u64, &str)| v1::MessageWatch {
            watch_id: *watch_id,
            message_id: (*message_id).to_owned(),
            subscription: "work".to_owned(),
        };
        let request = v1::WatchMessagesRequest { add: watches.iter().map(watch).collect(), remove: Vec::new() };
        self.requests.send(request).await.unwrap();
    }

    /// The next result: its watch, and the message's state or the reason of the error.
    async fn next(&mut self) -> Result<(u64, Result<MessageState, String>), Status> {
        loop {
            let response = tokio::time::timeout(TEST_TIMEOUT, self.responses.message()).await.unwrap()?;
            let Some(result) = response.unwrap().results.pop() else { continue };
            return Ok(match result.outcome.unwrap() {
                Outcome::Status(status) => (result.watch_id, Ok(status.state())),
                Outcome::Error(error) => (result.watch_id, Err(error.reason)),
            });
        }
    }
}

/// Creates the topic `jobs` with the subscription `work`, and returns the ids of two published jobs.
async fn two_jobs(address: &str) -> Vec<String> {
    create(address, "jobs", 1).await;
    let subscription = v1::Subscription { name: "work".to_owned(), topic: "jobs".to_owned(), ..Default::default() };
    let request = v1::CreateSubscriptionRequest { subscription: Some(subscription), ..Default::default() };
    nodes::subscriptions(address).await.create_subscription(request).await.unwrap();

    let messages = vec![message("first"), message("second")];
    let request = v1::PublishRequest { topic: "jobs".to_owned(), partition: Some(0), messages };
    let results = nodes::publisher(address).await.publish(request).await.unwrap().into_inner().results;
    results.into_iter().map(|result| published(result).unwrap().message_id).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watched_job_that_a_new_filter_excludes_is_reported_as_unknown_instead_of_done() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let jobs = two_jobs(&address).await;
    let mut watches = Watches::open(&address).await;
    watches.add(&[(1, &jobs[0]), (2, &jobs[1])]).await;

    // Cancel the second job. Once its watch reports that, the node has read both messages with the old filter.
    let request = v1::CancelMessageRequest {
        message_id: jobs[1].clone(),
        subscription: "work".to_owned(),
        even_if_running: false,
    };
    MessageServiceClient::new(nodes::channel(&address).await).cancel_message(request).await.unwrap();
    assert_eq!(watches.next().await.unwrap(), (2, Ok(MessageState::Cancelled)));

    let subscription =
        v1::Subscription { name: "work".to_owned(), filter: "priority > 0".to_owned(), ..Default::default() };
    let update_mask = Some(prost_types::FieldMask { paths: vec!["filter".to_owned()] });
    let request = v1::UpdateSubscriptionRequest { subscription: Some(subscription), update_mask, ..Default::default() };
    nodes::subscriptions(&address).await.update_subscription(request).await.unwrap();
    let stream = Stream::open(&address, "work", 10).await;
    assert_eq!(watches.next().await.unwrap(), (1, Ok(MessageState::Unknown)));

    drop((stream, watches));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_message_id_fails_its_watch_and_a_repeated_watch_id_ends_the_stream() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let jobs = two_jobs(&address).await;
    let mut watches = Watches::open(&address).await;

    watches.add(&[(1, "no id"), (2, &jobs[0])]).await;
    assert!(matches!(watches.next().await.unwrap(), (1, Err(_))));

    watches.add(&[(2, &jobs[1])]).await;
    let refusal = watches.next().await.unwrap_err();
    assert_eq!(refusal.code(), Code::InvalidArgument);
    assert!(refusal.message().contains("watch_id"), "{refusal:?}");
    cluster.stop().await;
}
