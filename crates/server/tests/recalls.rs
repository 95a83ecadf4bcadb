//! Cancelling a message recalls its prefetched delivery from a subscriber's stream, both at the leader and through a
//! node that forwards the stream.

#![allow(clippy::unwrap_used)]

use quorate_proto::v1;
use quorate_proto::v1::MessageState;
use quorate_proto::v1::message_service_client::MessageServiceClient;
use quorate_proto::v1::position::{Earliest, Position};
use quorate_proto::v1::subscribe_request::{Open, Request};
use quorate_proto::v1::subscribe_response::Response;

use crate::nodes::stream::{Stream, ids};
use crate::nodes::{self, Cluster, create, position, publish_with_retries};

/// Creates a subscription whose leases outlast the test, and opens a stream that answers recalls.
async fn subscribe(address: &str, name: &str) -> Stream {
    let subscription = v1::Subscription {
        name: name.to_owned(),
        topic: "jobs".to_owned(),
        ack_deadline: Some(prost_types::Duration { seconds: 600, nanos: 0 }),
        ..Default::default()
    };
    let request = v1::CreateSubscriptionRequest {
        subscription: Some(subscription),
        start: position(Position::Earliest(Earliest {})),
        ..Default::default()
    };
    nodes::subscriptions(address).await.create_subscription(request).await.unwrap();

    Stream::open_as(address, name, 10, Open { has_store: true, recalls: true, ..Open::default() }).await
}

fn message_id(delivery: &v1::Delivery) -> String {
    delivery.message.as_ref().unwrap().message_id.clone()
}

async fn state(address: &str, name: &str, delivery: &v1::Delivery) -> MessageState {
    let request =
        v1::GetMessageStatusRequest { message_id: message_id(delivery), subscription: name.to_owned(), wait: None };
    let mut messages = MessageServiceClient::new(nodes::channel(address).await);
    messages.get_message_status(request).await.unwrap().into_inner().status.unwrap().state()
}

async fn cancel(address: &str, name: &str, delivery: &v1::Delivery, even_if_running: bool) -> MessageState {
    let request =
        v1::CancelMessageRequest { message_id: message_id(delivery), subscription: name.to_owned(), even_if_running };
    let mut messages = MessageServiceClient::new(nodes::channel(address).await);
    messages.cancel_message(request).await.unwrap().into_inner().status.unwrap().state()
}

async fn next_recall(stream: &mut Stream) -> Vec<String> {
    let Response::Recall(recall) = stream.next().await.unwrap() else { panic!("expected a recall") };
    recall.ack_ids
}

async fn next_settlement(stream: &mut Stream) -> (v1::Action, v1::Outcome) {
    let Response::Settlements(batch) = stream.next().await.unwrap() else { panic!("expected a settlement") };
    (batch.settlements[0].action(), batch.settlements[0].outcome())
}

fn release(ack_ids: Vec<String>) -> Request {
    Request::Nack(v1::Nack { ack_ids, untouched: true, ..Default::default() })
}

/// Two of the three nodes forward the stream to the leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_cancel_recalls_a_prefetched_delivery_at_any_node() {
    let cluster = Cluster::start(3).await;
    create(&cluster.place(1).client, "jobs", 1).await;
    for data in ["started", "prefetched"] {
        publish_with_retries(&cluster.place(1).client, "jobs", 0, data).await;
    }

    for id in 1..=3 {
        let address = cluster.place(id).client;
        let name = format!("at-{id}");
        let mut stream = subscribe(&address, &name).await;
        let jobs = stream.at_least(2).await;
        assert_eq!(state(&address, &name, &jobs[1]).await, MessageState::Waiting);

        // The client has started the first job without reporting that, so it ignores the recall.
        assert_eq!(cancel(&address, &name, &jobs[0], false).await, MessageState::Running);
        assert_eq!(next_recall(&mut stream).await, ids(&jobs[..1]));

        let (cancelled, ()) = tokio::join!(cancel(&address, &name, &jobs[1], false), async {
            let recalled = next_recall(&mut stream).await;
            stream.send(release(recalled)).await;
        });
        assert_eq!(cancelled, MessageState::Cancelled);
        assert_eq!(next_settlement(&mut stream).await, (v1::Action::Nack, v1::Outcome::Done));

        assert_eq!(cancel(&address, &name, &jobs[0], true).await, MessageState::Cancelled);
        assert_eq!(next_settlement(&mut stream).await, (v1::Action::Extend, v1::Outcome::LeaseLost));
    }
    cluster.stop().await;
}

/// The next leader couldn't recall a lease that it has taken over, because that lease belongs to none of its streams.
/// So the deliveries are recalled when the leader changes.
#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_leader_recalls_the_prefetched_deliveries() {
    let mut cluster = Cluster::start(3).await;
    create(&cluster.place(1).client, "jobs", 1).await;
    publish_with_retries(&cluster.place(1).client, "jobs", 0, "prefetched").await;
    let request = v1::GetTopicRequest { name: "jobs".to_owned() };
    let found = nodes::topics(&cluster.place(1).client).await.get_topic(request).await.unwrap().into_inner();
    let leader = found.topic.unwrap().partition_status[0].leader_node_id;
    let mut stream = subscribe(&cluster.place(leader % 3 + 1).client, "work").await;
    let prefetched = ids(&stream.at_least(1).await);

    cluster.stop_node(leader).await;
    assert_eq!(next_recall(&mut stream).await, prefetched);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_message_is_not_redelivered_to_a_subscriber_that_has_asked_for_no_more_deliveries() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "jobs", 1).await;
    publish_with_retries(&address, "jobs", 0, "returned").await;
    let mut stopping = subscribe(&address, "work").await;
    let returned = ids(&stopping.at_least(1).await);

    stopping.send(Request::Credit(v1::Credit { ends: true, ..Default::default() })).await;
    stopping.send(release(returned)).await;
    assert_eq!(next_settlement(&mut stopping).await, (v1::Action::Nack, v1::Outcome::Done));

    // The first stream is still open. If it had got the message again, it would hold it until the ack deadline.
    let mut other = Stream::open(&address, "work", 1).await;
    assert_eq!(other.at_least(1).await[0].delivery_attempt, 1);
    cluster.stop().await;
}
