//! A subscriber stream that uses the gRPC API directly.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1;
use quorate_proto::v1::subscribe_request::{Open, Request};
use quorate_proto::v1::subscribe_response::Response;
use quorate_proto::v1::subscriber_service_client::SubscriberServiceClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::TEST_TIMEOUT;

pub async fn subscribers(address: &str) -> SubscriberServiceClient<Channel> {
    SubscriberServiceClient::new(super::channel(address).await)
}

/// A subscriber's stream.
pub struct Stream {
    requests: mpsc::Sender<v1::SubscribeRequest>,
    responses: Streaming<v1::SubscribeResponse>,
    /// Ack outcomes, by ack id.
    pub settled: BTreeMap<String, v1::Outcome>,
}

impl Stream {
    /// Opens a stream without prefetching: every delivery counts as an attempt, and each ordering key has one message
    /// in flight.
    pub async fn open(address: &str, subscription: &str, messages: u32) -> Self {
        Self::open_as(address, subscription, messages, Open::default()).await
    }

    /// Opens a prefetching stream, as the SDK does.
    pub async fn open_prefetching(address: &str, subscription: &str, messages: u32) -> Self {
        Self::open_as(address, subscription, messages, Open { has_store: true, ..Open::default() }).await
    }

    /// Opens a prefetching stream that uses ranges for deliveries and settlements.
    pub async fn open_with_ranges(address: &str, subscription: &str, messages: u32) -> Self {
        Self::open_as(address, subscription, messages, Open { has_store: true, ranges: true, ..Open::default() }).await
    }

    pub async fn open_as(address: &str, subscription: &str, messages: u32, options: Open) -> Self {
        let (requests, receiver) = mpsc::channel(100);
        let credit = Some(v1::Credit { taken: 0, messages, bytes: 1 << 30, ends: false });
        let open = Open { subscription: subscription.to_owned(), credit, ..options };
        requests.send(v1::SubscribeRequest { request: Some(Request::Open(open)) }).await.unwrap();
        let responses = subscribers(address).await.subscribe(ReceiverStream::new(receiver)).await.unwrap();
        Self { requests, responses: responses.into_inner(), settled: BTreeMap::new() }
    }

    pub async fn send(&self, request: Request) {
        self.requests.send(v1::SubscribeRequest { request: Some(request) }).await.unwrap();
    }

    /// The next response, or the error that ends the stream.
    pub async fn next(&mut self) -> Result<Response, Status> {
        let next = tokio::time::timeout(TEST_TIMEOUT, self.responses.message()).await.expect("something comes");
        Ok(next?.expect("the stream goes on").response.unwrap())
    }

    /// Returns the next deliveries, and records ack outcomes that arrive meanwhile.
    pub async fn deliveries(&mut self) -> Vec<v1::Delivery> {
        loop {
            match self.next().await.unwrap() {
                Response::Deliveries(deliveries) => return deliveries.deliveries,
                Response::Settlements(settlements) => {
                    for settlement in settlements.settlements {
                        self.settled.insert(settlement.ack_id.clone(), settlement.outcome());
                    }
                }
                other => panic!("a forwarded stream keeps its partitions, and gets no ranges unasked: {other:?}"),
            }
        }
    }

    /// Ends the requests, and waits until the node ends the responses.
    pub async fn close(self) {
        let Self { requests, mut responses, .. } = self;
        drop(requests);
        let ended = async { while responses.message().await.unwrap().is_some() {} };
        tokio::time::timeout(TEST_TIMEOUT, ended).await.expect("the node ends the stream");
    }

    pub async fn at_least(&mut self, count: usize) -> Vec<v1::Delivery> {
        let mut all = Vec::new();
        while all.len() < count {
            all.extend(self.deliveries().await);
        }
        all
    }
}

pub fn ids(deliveries: &[v1::Delivery]) -> Vec<String> {
    deliveries.iter().map(|delivery| delivery.ack_id.clone()).collect()
}

pub fn texts(deliveries: &[v1::Delivery]) -> BTreeSet<String> {
    let messages: Vec<_> = deliveries.iter().map(|delivery| delivery.message.clone().unwrap()).collect();
    super::texts(&messages).into_iter().collect()
}
