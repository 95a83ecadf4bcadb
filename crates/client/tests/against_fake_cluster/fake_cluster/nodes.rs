//! A fake node's gRPC server, with its cluster, publisher and reader services.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::collections::{BTreeMap, HashMap};
use std::pin::Pin;

use futures::{Stream, StreamExt as _};
use quorate_client::Reason;
use quorate_model::{MessageId, Offset, Record, RecordBatch, TopicId};
use quorate_proto::v1 as pb;
use quorate_proto::v1::bus_service_server::BusServiceServer;
use quorate_proto::v1::cluster_service_server::{ClusterService, ClusterServiceServer};
use quorate_proto::v1::publisher_service_server::{PublisherService, PublisherServiceServer};
use quorate_proto::v1::reader_service_server::{ReaderService, ReaderServiceServer};
use quorate_proto::v1::request_service_server::RequestServiceServer;
use quorate_proto::v1::subscriber_service_server::SubscriberServiceServer;
use quorate_proto::v1::subscription_service_server::SubscriptionServiceServer;
use quorate_proto::v1::topic_service_server::TopicServiceServer;
use quorate_proto::v1::transaction_service_server::TransactionServiceServer;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream, WatchStream};
use tonic::metadata::MetadataMap;
use tonic::service::InterceptorLayer;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt as _};

use super::{FakeCluster, Fault, TOPIC, TOPIC_ID, address, publish_error};

#[derive(Clone)]
pub(super) struct Node {
    pub(super) id: u64,
    pub(super) cluster: FakeCluster,
}

pub(super) type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

pub(super) fn serve(id: u64, cluster: FakeCluster, incoming: mpsc::UnboundedReceiver<DuplexStream>) {
    let node = Node { id, cluster };
    let gate = node.clone();
    let admit = move |request: Request<()>| {
        gate.check_cluster_id(request.metadata())?;
        gate.check_key(request.metadata()).map(|()| request)
    };
    let incoming = UnboundedReceiverStream::new(incoming).map(Ok::<_, std::io::Error>);
    let server = tonic::transport::Server::builder()
        .layer(InterceptorLayer::new(admit))
        .add_service(BusServiceServer::new(node.clone()))
        .add_service(ClusterServiceServer::new(node.clone()))
        .add_service(PublisherServiceServer::new(node.clone()))
        .add_service(ReaderServiceServer::new(node.clone()))
        .add_service(RequestServiceServer::new(node.clone()))
        .add_service(SubscriberServiceServer::new(node.clone()))
        .add_service(SubscriptionServiceServer::new(node.clone()))
        .add_service(TransactionServiceServer::new(node.clone()))
        .add_service(TopicServiceServer::new(node))
        .serve_with_incoming(incoming);
    tokio::spawn(server);
}

fn is_direct<T>(request: &Request<T>) -> bool {
    request.metadata().get("quorate-routing").is_some_and(|value| value == "direct")
}

pub(super) fn status(reason: Reason, metadata: BTreeMap<String, String>) -> Status {
    let metadata: HashMap<String, String> = metadata.into_iter().collect();
    let details = ErrorDetails::with_error_info(reason.as_str(), "quorate", metadata);
    Status::with_error_details(Code::from_i32(reason.code()), reason.summary(), details)
}

fn refused_key() -> Status {
    status(Reason::Unauthenticated, BTreeMap::new())
}

impl Node {
    fn check_key(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let shown = metadata.get("authorization").and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let state = self.cluster.state();
        if state.key.as_deref().is_none_or(|key| shown == Some(key)) { Ok(()) } else { Err(refused_key()) }
    }

    /// Wraps responses in a stream that fails when its API key is revoked.
    pub(super) fn stream<T: Send + 'static>(
        &self,
        answers: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> Response<Answers<T>> {
        let revoked = self.cluster.state().revoked.clone();
        let until = revoked.clone().cancelled_owned();
        let refusal = futures::stream::once(async move { revoked.is_cancelled().then(|| Err(refused_key())) });
        Response::new(Box::pin(answers.take_until(until).chain(refusal.filter_map(std::future::ready))))
    }

    /// Checks that this node can serve the partition, as its leader or by forwarding.
    fn admit(&self, partition: u32, direct: bool) -> Result<(), (Reason, BTreeMap<String, String>)> {
        let state = self.cluster.state();
        let (leader, term) = {
            let partition = &state.partitions[partition as usize];
            (partition.leader, partition.term)
        };
        if leader == self.id {
            return Ok(());
        }
        if direct && leader != 0 {
            let facts = [
                ("leader_node_id", leader.to_string()),
                ("address", address(leader)),
                ("term", term.to_string()),
                ("partition", partition.to_string()),
            ];
            let facts = facts.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
            return Err((Reason::NotLeader, facts));
        }
        if !state.up.contains(&leader) {
            return Err((Reason::NoLeader, BTreeMap::new()));
        }
        Ok(())
    }

    /// Appends a batch, and applies the next injected fault. Returns `None` if no response is to be sent.
    fn append(&self, request: &pb::PublishStreamRequest, direct: bool) -> Option<pb::PublishStreamResponse> {
        use pb::publish_stream_response::Outcome;
        let answer = |outcome| Some(pb::PublishStreamResponse { sequence: request.sequence, outcome: Some(outcome) });
        if !self.cluster.state().topics.values().any(|id| *id == request.topic_id) {
            return answer(Outcome::Error(publish_error(Reason::TopicNotFound, BTreeMap::new())));
        }
        if let Err((reason, facts)) = self.admit(request.partition, direct) {
            return answer(Outcome::Error(publish_error(reason, facts)));
        }
        let mut state = self.cluster.state();
        if direct {
            state.served.direct += 1;
        } else {
            state.served.forwarded += 1;
        }
        let fault = state.faults.pop_front();
        if let Some(Fault::Refuse(reason)) = fault {
            return answer(Outcome::Error(publish_error(reason, BTreeMap::new())));
        }
        let outcome = state.partitions[request.partition as usize].append(&request.batch);
        match fault {
            Some(Fault::LoseAnswer) => {
                let broken = state.connections.insert(self.id, tokio_util::sync::CancellationToken::new());
                broken.unwrap().cancel();
                None
            }
            Some(Fault::Silence) => None,
            _ => answer(outcome),
        }
    }

    fn record_read(&self, request: &pb::ReadRequest, local: bool) {
        let mut state = self.cluster.state();
        state.served.reads += 1;
        state.reads.push(request.clone());
        if local {
            state.local_reads.push(self.id);
        }
    }

    /// Finds the batch that holds `offset`. Returns its base offset, its bytes and the offset that follows it.
    fn batch_at(&self, partition: u32, offset: u64) -> Option<(u64, bytes::Bytes, u64)> {
        let state = self.cluster.state();
        let partition = &state.partitions[partition as usize];
        if offset >= partition.end {
            return None;
        }

        let after = partition.log.partition_point(|(base, _)| *base <= offset);
        let (base_offset, batch) = partition.log[after.checked_sub(1)?].clone();
        let following = partition.log.get(after).map_or(partition.end, |(base, _)| *base);
        Some((base_offset, batch, following))
    }

    async fn read(
        self,
        request: pb::ReadRequest,
        direct: bool,
        answers: mpsc::Sender<Result<pb::ReadResponse, Status>>,
    ) {
        use pb::read_response::{Content, EndOfPartition, Started};
        let mut changes = self.cluster.0.changes.subscribe();
        let send = async |content| answers.send(Ok(pb::ReadResponse { content: Some(content) })).await.is_ok();
        let local = request.consistency() == pb::Consistency::Local;
        self.record_read(&request, local);

        let mut next = BTreeMap::new();
        let mut end = BTreeMap::new();
        for asked in &request.partitions {
            let log_end = self.cluster.state().partitions[asked.partition as usize].end;
            next.insert(asked.partition, first_offset(asked.start, log_end));
            end.insert(asked.partition, log_end);
        }
        let started = Started { next_offsets: next.clone(), ..Default::default() };
        if request.report_start && !send(Content::Started(started)).await {
            return;
        }

        loop {
            for (partition, next) in &mut next {
                if let Err((reason, facts)) = self.admit(*partition, direct)
                    && !local
                {
                    if reason == Reason::NoLeader && !direct {
                        // A node that forwards waits for an election first.
                        tokio::time::sleep(std::time::Duration::from_secs(4)).await;
                    }
                    let _ = answers.send(Err(status(reason, facts))).await;
                    return;
                }

                while let Some((base_offset, batch, following)) = self.batch_at(*partition, *next) {
                    let content = batch_responses(*partition, *next, base_offset, batch, &request.filter);
                    *next = following;
                    for content in content {
                        if !send(content).await {
                            return;
                        }
                    }
                }
            }

            if request.stop_at_end {
                for (partition, end_offset) in end {
                    let _ = send(Content::End(EndOfPartition { partition, end_offset })).await;
                }
                return;
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = answers.closed() => return,
            }
        }
    }
}

/// Builds the responses for one batch of a read. Without a filter, the whole batch is sent. Here a filter matches the
/// messages that contain it as text, from the offset `next` on.
fn batch_responses(
    partition: u32,
    next: u64,
    base_offset: u64,
    batch: bytes::Bytes,
    filter: &str,
) -> Vec<pb::read_response::Content> {
    use pb::read_response::{Batch, Content, LookedThrough, Messages};
    if filter.is_empty() {
        return vec![Content::Batch(Batch { topic_id: TOPIC_ID, partition, base_offset, batch, ..Batch::default() })];
    }

    let records = RecordBatch::trusted(batch).unwrap().records().unwrap();
    let next_offset = base_offset + records.len() as u64;
    let found = (base_offset..).zip(records).filter(|(offset, record)| {
        *offset >= next && String::from_utf8(record.data.to_vec()).unwrap().contains(filter)
    });
    let messages: Vec<_> = found.map(|(offset, record)| received(partition, offset, record)).collect();
    if messages.is_empty() {
        return vec![Content::LookedThrough(LookedThrough { partition, next_offset })];
    }
    vec![Content::Messages(Messages { messages })]
}

pub(super) fn received(partition: u32, offset: u64, record: Record) -> pb::ReceivedMessage {
    pb::ReceivedMessage {
        publisher_id: String::new(),
        message: Some(pb::Message {
            data: record.data,
            attributes: record.attributes.into_iter().collect(),
            ..Default::default()
        }),
        message_id: MessageId { topic: TopicId::new(TOPIC_ID), partition, offset: Offset::new(offset) }.to_string(),
        topic: TOPIC.to_owned(),
        partition,
        offset,
        publish_time: None,
    }
}

fn first_offset(position: Option<pb::Position>, log_end: u64) -> u64 {
    use pb::position::Position;
    match position.and_then(|position| position.position) {
        Some(Position::Offset(offset)) => offset,
        Some(Position::Latest(_)) => log_end,
        Some(Position::Last(records)) => log_end.saturating_sub(records),
        _ => 0,
    }
}

#[tonic::async_trait]
impl ClusterService for Node {
    type WatchClusterStream = Answers<pb::WatchClusterResponse>;

    async fn get_cluster(&self, _: Request<pb::GetClusterRequest>) -> Result<Response<pb::GetClusterResponse>, Status> {
        Ok(Response::new(pb::GetClusterResponse { cluster: Some(self.cluster.map(self.id)) }))
    }

    async fn watch_cluster(
        &self,
        _: Request<pb::WatchClusterRequest>,
    ) -> Result<Response<Self::WatchClusterStream>, Status> {
        self.check_map_access()?;
        let node = self.clone();
        let maps = WatchStream::new(self.cluster.0.changes.subscribe());
        // The fake ignores the topics in the request, and always sends the whole map.
        let maps = maps.map(move |_| Some(node.cluster.map(node.id)));
        let maps = maps.map(|cluster| Ok(pb::WatchClusterResponse { cluster, ..Default::default() }));
        Ok(self.stream(maps))
    }

    async fn finish_upgrade(
        &self,
        _: Request<pb::FinishUpgradeRequest>,
    ) -> Result<Response<pb::FinishUpgradeResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn update_zones(
        &self,
        _: Request<pb::UpdateZonesRequest>,
    ) -> Result<Response<pb::UpdateZonesResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn erase_cluster(
        &self,
        _: Request<pb::EraseClusterRequest>,
    ) -> Result<Response<pb::EraseClusterResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn get_erasure(&self, _: Request<pb::GetErasureRequest>) -> Result<Response<pb::GetErasureResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        let request = request.into_inner();
        self.cluster.elect(request.partition as usize, request.target_node_id);
        Ok(Response::new(pb::TransferLeaderResponse { leader_node_id: request.target_node_id }))
    }

    async fn get_status(&self, _: Request<pb::GetStatusRequest>) -> Result<Response<pb::GetStatusResponse>, Status> {
        Err(fixed())
    }

    async fn move_replica(
        &self,
        _: Request<pb::MoveReplicaRequest>,
    ) -> Result<Response<pb::MoveReplicaResponse>, Status> {
        Err(fixed())
    }

    async fn plan_moves(&self, _: Request<pb::PlanMovesRequest>) -> Result<Response<pb::PlanMovesResponse>, Status> {
        Err(fixed())
    }

    async fn verify_cluster(
        &self,
        _: Request<pb::VerifyClusterRequest>,
    ) -> Result<Response<pb::VerifyClusterResponse>, Status> {
        Err(fixed())
    }

    async fn delete_diverged_copies(
        &self,
        _: Request<pb::DeleteDivergedCopiesRequest>,
    ) -> Result<Response<pb::DeleteDivergedCopiesResponse>, Status> {
        Err(fixed())
    }

    async fn drain_node(&self, _: Request<pb::DrainNodeRequest>) -> Result<Response<pb::DrainNodeResponse>, Status> {
        Err(fixed())
    }

    async fn remove_node(&self, _: Request<pb::RemoveNodeRequest>) -> Result<Response<pb::RemoveNodeResponse>, Status> {
        Err(fixed())
    }
}

fn fixed() -> Status {
    Status::unimplemented("the nodes and replicas of the fake cluster stay where they are")
}

#[tonic::async_trait]
impl PublisherService for Node {
    type PublishStreamStream = Answers<pb::PublishStreamResponse>;

    async fn publish(&self, _: Request<pb::PublishRequest>) -> Result<Response<pb::PublishResponse>, Status> {
        Err(Status::unimplemented("the client publishes by streams"))
    }

    async fn publish_stream(
        &self,
        request: Request<Streaming<pb::PublishStreamRequest>>,
    ) -> Result<Response<Self::PublishStreamStream>, Status> {
        let node = self.clone();
        let direct = is_direct(&request);
        let answers = request.into_inner().filter_map(move |request| {
            let answer = request.map(|request| node.append(&request, direct)).transpose();
            // Wakes the readers.
            node.cluster.0.changes.send_modify(|changes| *changes += 1);
            std::future::ready(answer)
        });
        Ok(self.stream(answers))
    }
}

#[tonic::async_trait]
impl ReaderService for Node {
    type ReadStream = Answers<pb::ReadResponse>;

    async fn read(&self, request: Request<pb::ReadRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let (answers, receiver) = mpsc::channel(1);
        let direct = is_direct(&request);
        tokio::spawn(self.clone().read(request.into_inner(), direct, answers));
        Ok(self.stream(ReceiverStream::new(receiver)))
    }
}
