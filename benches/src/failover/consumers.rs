//! Two consumers that record their deliveries: the SDK's subscriber, which follows the leaders, and a plain gRPC
//! stream, which one node forwards to all of them.

use std::sync::Arc;

use futures::StreamExt;
use futures::channel::mpsc;
use quorate_client::Subscriber;
use quorate_proto::v1::subscribe_request::{Open, Request};
use quorate_proto::v1::subscribe_response::Response;
use quorate_proto::v1::subscriber_service_client::SubscriberServiceClient;
use quorate_proto::v1::{Ack, Credit, SubscribeRequest};

use super::publishers::due_time;
use super::timelines::Timelines;
use crate::failure::Failure;

/// The forwarded stream's first credit. It is so large that a frozen node can't hold all of it.
const FORWARDED_CREDIT: u32 = 1_000_000;

/// The most ack ids in one request.
const ACK_IDS_MAX: usize = 1_000;

pub(super) async fn subscribe(mut subscriber: Subscriber, timelines: Arc<Timelines>) -> Result<(), Failure> {
    while let Some(delivery) = subscriber.next().await {
        let delivery = delivery?;
        timelines.record(delivery.message.partition, due_time(&delivery.message.data));
        delivery.ack_later();
    }
    Ok(())
}

/// Consumes all partitions through the node at `address`.
pub(super) async fn forward(address: String, subscription: &str, timelines: Arc<Timelines>) -> Result<(), Failure> {
    let failed = |error: &dyn std::error::Error| Failure::new(format!("the stream at {address} has failed: {error}"));
    let (requests, outgoing) = mpsc::unbounded();
    // A closed stream shows in its responses.
    let send = |request| _ = requests.unbounded_send(SubscribeRequest { request: Some(request) });
    let credit = Credit { messages: FORWARDED_CREDIT, bytes: 1 << 50, ..Credit::default() };
    send(Request::Open(Open { subscription: subscription.to_owned(), credit: Some(credit), ..Open::default() }));

    let endpoint = tonic::transport::Endpoint::new(format!("http://{address}")).map_err(|error| failed(&error))?;
    let mut client = SubscriberServiceClient::new(endpoint.connect().await.map_err(|error| failed(&error))?);
    let mut responses = client.subscribe(outgoing).await.map_err(|status| failed(&status))?.into_inner();
    while let Some(response) = responses.message().await.map_err(|status| failed(&status))? {
        let Some(Response::Deliveries(deliveries)) = response.response else { continue };
        let mut ack_ids = Vec::new();
        for delivery in deliveries.deliveries {
            let received = delivery.message.unwrap_or_default();
            timelines.record(received.partition, due_time(&received.message.unwrap_or_default().data));
            ack_ids.push(delivery.ack_id);
        }
        for ack_ids in ack_ids.chunks(ACK_IDS_MAX) {
            send(Request::Ack(Ack { ack_ids: ack_ids.to_vec() }));
            send(Request::Credit(Credit {
                messages: u32::try_from(ack_ids.len()).unwrap_or(u32::MAX),
                ..Credit::default()
            }));
        }
    }
    Ok(())
}
