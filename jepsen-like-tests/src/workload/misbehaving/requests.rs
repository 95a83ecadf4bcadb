//! The requests of the misbehaving client.

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Full};
use quorate_model::{
    AckId, Codec, Offset, PartitionId, ProducerId, ProducerStamp, Record, RecordBatchBuilder, SubscriptionId, TopicId,
};
use quorate_proto::v1::message_service_client::MessageServiceClient;
use quorate_proto::v1::publisher_service_client::PublisherServiceClient;
use quorate_proto::v1::reader_service_client::ReaderServiceClient;
use quorate_proto::v1::subscribe_request::{Open, Request};
use quorate_proto::v1::subscriber_service_client::SubscriberServiceClient;
use quorate_proto::v1::subscription_service_client::SubscriptionServiceClient;
use quorate_proto::v1::transaction_service_client::TransactionServiceClient;
use quorate_proto::v1::{self, Message};
use tonic::Status;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use super::values::{
    extreme_ack_id, extreme_duration, extreme_position, extreme_u32, extreme_u64, frame, malformed_body,
    oversized_message, pick, random_bytes, valid_message,
};
use super::{Misbehaving, NAME, PARTITIONS};

/// The RPCs that receive empty and malformed bodies.
const PATHS: [&str; 8] = [
    "PublisherService/Publish",
    "PublisherService/PublishStream",
    "ReaderService/Read",
    "SubscriberService/Subscribe",
    "SubscriberService/Pull",
    "SubscriberService/Acknowledge",
    "SubscriptionService/SeekSubscription",
    "TransactionService/CommitTransaction",
];

/// A kind of request.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    /// A valid publish and pull, which yield an ack id to forge others from.
    Pull,
    ExtremeAck,
    ExtremeNack,
    ExtremeTransaction,
    ForeignAck,
    ForeignNack,
    ForeignTransaction,
    ExtremePosition,
    Oversized,
    Empty,
    Malformed,
    ReservedProducer,
    AbandonedStream,
}

impl Kind {
    pub(super) const ALL: [Self; 13] = [
        Self::Pull,
        Self::ExtremeTransaction,
        Self::ExtremeNack,
        Self::ExtremeAck,
        Self::ForeignAck,
        Self::ForeignNack,
        Self::ForeignTransaction,
        Self::AbandonedStream,
        Self::ExtremePosition,
        Self::Oversized,
        Self::Empty,
        Self::Malformed,
        Self::ReservedProducer,
    ];

    /// The kind's name in the history and in the report.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Pull => "pull",
            Self::ExtremeAck => "extreme ack",
            Self::ExtremeNack => "extreme nack",
            Self::ExtremeTransaction => "extreme transaction",
            Self::ForeignAck => "foreign ack",
            Self::ForeignNack => "foreign nack",
            Self::ForeignTransaction => "foreign transaction",
            Self::ExtremePosition => "extreme position",
            Self::Oversized => "oversized request",
            Self::Empty => "empty request",
            Self::Malformed => "malformed request",
            Self::ReservedProducer => "reserved producer id",
            Self::AbandonedStream => "abandoned stream",
        }
    }
}

impl Misbehaving {
    /// Sends a request. Returns false if it needs an ack id and no message was delivered yet.
    pub(super) async fn send(&mut self, kind: Kind) -> Result<bool, Status> {
        match (kind, self.delivered) {
            (Kind::Pull, _) => self.publish_and_pull().await?,
            (Kind::ExtremePosition, _) => self.use_extreme_position().await?,
            (Kind::Oversized, _) => self.publish(vec![oversized_message()]).await?,
            (Kind::Empty, _) => self.send_body(pick(&[Bytes::new(), frame(0, 0, &[])])).await?,
            (Kind::Malformed, _) => self.send_body(malformed_body()).await?,
            (Kind::ReservedProducer, _) => self.publish_as_broker().await?,
            (Kind::AbandonedStream, _) => self.abandon_streams().await?,
            (_, None) => return Ok(false),
            (Kind::ExtremeAck, Some(id)) => _ = self.acknowledge(extreme_ack_id(id)).await?,
            (Kind::ExtremeNack, Some(id)) => _ = self.nack(extreme_ack_id(id), Some(extreme_duration())).await?,
            (Kind::ExtremeTransaction, Some(id)) => self.commit(extreme_ack_id(id)).await?,
            (Kind::ForeignAck, Some(id)) => self.expect_not_done(&self.acknowledge(self.foreign(id)).await?),
            (Kind::ForeignNack, Some(id)) => self.expect_not_done(&self.nack(self.foreign(id), None).await?),
            (Kind::ForeignTransaction, Some(id)) => {
                self.commit(self.foreign(id)).await?;
                self.report_accepted("a transaction with an ack id of another topic");
            }
        }
        Ok(true)
    }

    /// Points an ack id at another client's topic, and often at one of its subscriptions.
    fn foreign(&self, mut id: AckId) -> String {
        let (partitions, topic) = fastrand::choice(&self.foreign_topics).copied().unwrap_or((1, u64::MAX));
        id.partition = PartitionId::new(TopicId::new(topic), fastrand::u32(..partitions.max(1)));
        if let Some(subscription) = fastrand::choice(&self.foreign_subscriptions).filter(|_| fastrand::bool()) {
            id.subscription = SubscriptionId::new(*subscription);
        }
        id.position.place.offset = Offset::new(pick(&[fastrand::u64(..200), extreme_u64()]));
        id.to_string()
    }

    fn expect_not_done(&self, settlements: &[v1::Settlement]) {
        if settlements.iter().any(|settlement| settlement.outcome() == v1::Outcome::Done) {
            self.report_accepted("an ack id of another topic");
        }
    }

    fn subscriber(&self) -> SubscriberServiceClient<Channel> {
        SubscriberServiceClient::new(self.channel.clone())
    }

    async fn publish(&self, messages: Vec<Message>) -> Result<(), Status> {
        let request = self.request(v1::PublishRequest { topic: NAME.to_owned(), partition: None, messages });
        PublisherServiceClient::new(self.channel.clone()).publish(request).await.map(drop)
    }

    async fn publish_and_pull(&mut self) -> Result<(), Status> {
        self.publish(vec![valid_message(); 4]).await?;
        let pull = v1::PullRequest { subscription: NAME.to_owned(), max_messages: 1, ..Default::default() };
        let deliveries = self.subscriber().pull(self.request(pull)).await?.into_inner().deliveries;
        self.delivered = deliveries.first().and_then(|first| AckId::parse(&first.ack_id).ok()).or(self.delivered);
        Ok(())
    }

    async fn acknowledge(&self, id: String) -> Result<Vec<v1::Settlement>, Status> {
        let request = self.request(v1::AcknowledgeRequest { subscription: NAME.to_owned(), ack_ids: vec![id] });
        Ok(self.subscriber().acknowledge(request).await?.into_inner().settlements)
    }

    async fn nack(&self, id: String, pause: Option<prost_types::Duration>) -> Result<Vec<v1::Settlement>, Status> {
        // An invalid pause would always hide the ack id from the node.
        let pause = pause.filter(|_| fastrand::bool());
        let nack = v1::Nack { ack_ids: vec![id], pause, untouched: fastrand::bool(), ..Default::default() };
        let request = self.request(v1::NackRequest { subscription: NAME.to_owned(), nack: Some(nack) });
        Ok(self.subscriber().nack(request).await?.into_inner().settlements)
    }

    async fn commit(&self, id: String) -> Result<(), Status> {
        let request = self.request(v1::CommitTransactionRequest {
            messages: vec![v1::TransactionMessage {
                topic: NAME.to_owned(),
                partition: None,
                message: Some(valid_message()),
            }],
            subscription: NAME.to_owned(),
            ack_ids: vec![id],
            ..Default::default()
        });
        TransactionServiceClient::new(self.channel.clone()).commit_transaction(request).await.map(drop)
    }

    /// Reads from, lists from, or seeks to an extreme position.
    async fn use_extreme_position(&self) -> Result<(), Status> {
        let channel = self.channel.clone();
        let name = NAME.to_owned();
        let start = Some(extreme_position());
        match fastrand::u8(..3) {
            0 => {
                let read = v1::ReadRequest { topic: name, start, stop_at_end: true, ..Default::default() };
                let mut responses = ReaderServiceClient::new(channel).read(self.request(read)).await?.into_inner();
                responses.message().await.map(drop)
            }
            1 => {
                let page_size = extreme_u32();
                let list = v1::ListMessagesRequest { topic: name, start, page_size, ..Default::default() };
                MessageServiceClient::new(channel).list_messages(self.request(list)).await.map(drop)
            }
            _ => {
                let seek = v1::SeekSubscriptionRequest { name, position: start, ..Default::default() };
                SubscriptionServiceClient::new(channel).seek_subscription(self.request(seek)).await.map(drop)
            }
        }
    }

    /// Sends raw bytes as the body of an RPC.
    async fn send_body(&self, body: Bytes) -> Result<(), Status> {
        let mut request = http::Request::post(format!("/quorate.v1.{}", pick(&PATHS)))
            .body(tonic::body::Body::new(Full::new(body)))
            .map_err(|error| Status::unknown(error.to_string()))?;
        *request.headers_mut() = self.request(()).into_parts().0.into_headers();
        request.headers_mut().insert("content-type", http::HeaderValue::from_static("application/grpc"));
        let response = self.channel.clone().oneshot(request).await;
        response.map_err(|error| Status::unknown(error.to_string()))?.into_body().collect().await.map(drop)
    }

    /// Publishes a batch under a producer id that the broker uses itself, and then a corrupt batch.
    async fn publish_as_broker(&self) -> Result<(), Status> {
        // The ranges of the audit log, of outbox batches and of dead letters.
        let id = ProducerId::new(pick(&[1, fastrand::u64(..) | 1 << 62, fastrand::u64(..) | 1 << 63, u64::MAX]));
        let producer = ProducerStamp { id, epoch: 0, base_sequence: pick(&[0, extreme_u64()]) };
        let partition = fastrand::u32(..PARTITIONS);
        let own = PartitionId::new(TopicId::new(self.topic_id), partition);
        let mut builder = RecordBatchBuilder::new(own, Codec::None, Some(producer));
        let built =
            builder.push(Record::new(0, "", [], Bytes::from_static(b"reserved"))).and_then(|()| builder.build());
        let batches = built.ok().map(|batch| batch.bytes().clone()).into_iter().chain([random_bytes().into()]);
        let request =
            |(sequence, batch)| v1::PublishStreamRequest { sequence, topic_id: self.topic_id, partition, batch };
        let requests: Vec<_> = (1..).zip(batches).map(request).collect();
        let mut publisher = PublisherServiceClient::new(self.channel.clone());
        let mut responses = publisher.publish_stream(self.request(stream::iter(requests))).await?.into_inner();
        while responses.message().await?.is_some() {}
        Ok(())
    }

    /// Opens a read stream, a publish stream and a subscribe stream, and leaves them open without reading them.
    async fn abandon_streams(&mut self) -> Result<(), Status> {
        let read = self.request(v1::ReadRequest { topic: NAME.to_owned(), ..Default::default() });
        let reading = ReaderServiceClient::new(self.channel.clone()).read(read).await?;
        self.abandoned.push(Box::new(reading));

        let silent = self.request(stream::pending::<v1::PublishStreamRequest>());
        let publishing = PublisherServiceClient::new(self.channel.clone()).publish_stream(silent).await?;
        self.abandoned.push(Box::new(publishing));

        let credit = v1::Credit { messages: extreme_u32(), bytes: extreme_u64(), taken: extreme_u64(), ends: false };
        let has_store = fastrand::bool();
        let ranges = fastrand::bool();
        let open = Open {
            subscription: NAME.to_owned(),
            partitions: Vec::new(),
            credit: Some(credit),
            has_store,
            ranges,
            ..Open::default()
        };
        let range = |id| v1::AckRange { ack_id: extreme_ack_id(id), following: extreme_u32() };
        let acks = v1::AckRanges { ranges: self.delivered.map(range).into_iter().collect() };
        let requests = [Request::Open(open), Request::Credit(credit), Request::AckRanges(acks)];
        let requests = stream::iter(requests.map(|request| v1::SubscribeRequest { request: Some(request) }));
        let subscribing = self.subscriber().subscribe(self.request(requests.chain(stream::pending()))).await?;
        self.abandoned.push(Box::new(subscribing));
        Ok(())
    }
}
