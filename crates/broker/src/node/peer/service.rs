//! `NodeService`: the RPCs between nodes. They are never forwarded again, because a request may pass through only one
//! other node.

use std::future::Future;
use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt};
use quorate_consensus::RaftGroup;
use quorate_consensus::env::CertifiedNode;
use quorate_model::partition::commit;
use quorate_model::{AckId, GroupId, Offset, PartitionId, ReplicaId, SubscriptionId, TopicId};
use quorate_proto::internal as wire;
use quorate_proto::internal::node_service_server::NodeService;
use quorate_proto::v1::{ExportPartitionResponse, GetMetricsResponse, ReadStreamResponse, TraceMessageResponse};
use tokio_stream::wrappers::WatchStream;
use tonic::{Request, Response, Status, Streaming};

use crate::features::backup::export::export;
use crate::features::kafka::engine::coordinator::consumer_groups::logs::led_ranges;
use crate::features::messages::trace::trace;
use crate::features::requests::api::pass_here;
use crate::features::streams;
use crate::features::subscriptions::api::removal::count_owed;
use crate::features::transactions::api::pending;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{PEER_CALL_TIMEOUT, WATCH_PAUSE};
use crate::platform::metrics::calls::{Call, CallKind, CallOrigin};
use crate::routing::cluster::{Cluster, METADATA_GROUP};
use crate::routing::leaders::known;
use crate::routing::led_groups::LedGroups;
use crate::routing::losses;
use crate::routing::map::{closed, own_maps};
use crate::routing::router::Routing;
use crate::routing::status::{offsets_and_cleanup, status};
use crate::session::Session;
use crate::session::broker::Broker;
use crate::session::grpc::Responses;
use crate::{delivery, service};

/// Serves other nodes.
pub(crate) struct PeerService {
    pub(super) broker: Arc<Broker>,
    pub(super) cluster: Arc<Cluster>,
}

impl PeerService {
    pub(crate) fn new(broker: Arc<Broker>) -> Self {
        Self { cluster: Arc::clone(&broker.cluster), broker }
    }

    /// Serves a unary call, and counts it.
    async fn unary<A>(
        &self,
        rpc: &'static str,
        work: impl Future<Output = Result<A, ApiError>>,
    ) -> Result<Response<A>, Status> {
        let call = Call::new(&self.cluster.metrics, CallOrigin::default(), rpc, CallKind::Unary);
        call.finish(work.await, |_| tonic::Code::Ok).map(Response::new)
    }

    /// Serves a call with a stream, and counts it.
    fn streaming<A: prost::Message + 'static>(
        &self,
        rpc: &'static str,
        opened: Result<BoxStream<'static, Result<A, ApiError>>, ApiError>,
    ) -> Result<Response<Responses<A>>, Status> {
        Call::new(&self.cluster.metrics, CallOrigin::default(), rpc, CallKind::Stream)
            .stream(opened)
            .map(crate::net::framing::to_peer)
    }

    /// A system session, for a request that the forwarding node has already authorised.
    fn session<Q>(&self, request: &Request<Q>) -> Session {
        Session::system(&self.broker, Deadline::of(request.metadata()))
    }

    /// This node's replica of the group, if it leads.
    pub(super) fn led(&self, group: u64) -> Result<RaftGroup, ApiError> {
        self.cluster.accepting()?;
        let group = GroupId::new(group);
        let what = format!("group {group}");
        let local = self.cluster.router.groups().get(group).ok_or_else(|| ApiError::no_leader(&what))?;
        let leadership = local.leadership();
        if leadership.is_self {
            return Ok(local);
        }
        Err(match known(&leadership) {
            Some(leader) => ApiError::not_leader(&what, leader, &self.cluster.map.current()),
            None => ApiError::no_leader(&what),
        })
    }

    fn node_status(&self, request: wire::GetNodeStatusRequest) -> wire::GetNodeStatusResponse {
        let stop_turn = self.broker.stop_turn.state(self.cluster.draining.is_cancelled());
        wire::GetNodeStatusResponse { stop_turn: stop_turn.into(), ..status(&self.cluster, request) }
    }

    async fn subscription_status(
        &self,
        request: wire::GetSubscriptionStatusRequest,
    ) -> Result<wire::GetSubscriptionStatusResponse, ApiError> {
        let group = self.led(request.group_id)?;
        let partition = PartitionId::new(TopicId::new(request.topic_id), request.partition);
        let subscription = SubscriptionId::new(request.subscription_id);
        let start = Offset::new(request.start_offset);
        if request.snapshot {
            let snapshot = self.broker.dispatch.snapshot(&group, &partition.to_string(), subscription, start).await?;
            return Ok(wire::GetSubscriptionStatusResponse { status: None, snapshot: snapshot.encode() });
        }
        let status = self.broker.dispatch.status(&group, partition, subscription, start).await;
        Ok(wire::GetSubscriptionStatusResponse {
            status: Some(delivery::convert::status(status)),
            snapshot: Default::default(),
        })
    }

    async fn transfer(&self, request: wire::TransferLeaderRequest) -> Result<wire::TransferLeaderResponse, ApiError> {
        let group = self.led(request.group_id)?;
        let target = Some(request.target_replica_id).filter(|id| *id != 0).map(ReplicaId::new);
        let what = format!("group {}", group.id());
        let leader = group.transfer_leader(target).await.map_err(|error| ApiError::from_transfer(&error, &what))?;
        Ok(wire::TransferLeaderResponse { leader_replica_id: leader.get() })
    }
}

service!(
    /// Serves the calls of [`NodeService`].
    impl NodeService for PeerService {
        type DispatchStream = Responses<wire::DispatchResponse>;
        type FetchStream = Responses<wire::FetchResponse>;
        type WatchLeadersStream = Responses<wire::WatchLeadersResponse>;
        type WatchMapStream = Responses<wire::WatchMapResponse>;

        async fn dispatch(
            &self,
            request: Request<Streaming<wire::DispatchRequest>>,
        ) -> Result<Response<Responses<wire::DispatchResponse>>, Status> {
            let opened = self.open_dispatch(request.into_inner()).await;
            self.streaming("Dispatch", opened)
        }

        async fn settle(
            &self,
            request: Request<wire::SettleRequest>,
        ) -> Result<Response<wire::SettleResponse>, Status> {
            let settling = self.settle_here(request.into_inner());
            self.unary("Settle", settling).await
        }

        async fn transfer_leases(
            &self,
            request: Request<wire::TransferLeasesRequest>,
        ) -> Result<Response<wire::TransferLeasesResponse>, Status> {
            let request = request.into_inner();
            let group = GroupId::new(request.group_id);
            let received = self.broker.dispatch.receive_leases(group, request.term, request.leases);
            self.unary("TransferLeases", async { received.map(|()| wire::TransferLeasesResponse {}) }).await
        }

        async fn redrive(
            &self,
            request: Request<wire::RedriveRequest>,
        ) -> Result<Response<wire::RedriveResponse>, Status> {
            let deadline = Deadline::of(request.metadata());
            self.unary("Redrive", self.redrive_here(request.into_inner(), deadline)).await
        }

        async fn fetch_statuses(
            &self,
            request: Request<wire::FetchStatusesRequest>,
        ) -> Result<Response<wire::FetchStatusesResponse>, Status> {
            self.unary("FetchStatuses", self.statuses_here(request.into_inner())).await
        }

        async fn fetch_schedules(
            &self,
            request: Request<wire::FetchSchedulesRequest>,
        ) -> Result<Response<wire::FetchSchedulesResponse>, Status> {
            let statuses = self.broker.timetable.statuses(&self.cluster, &request.into_inner().names);
            self.unary("FetchSchedules", async { Ok(wire::FetchSchedulesResponse { statuses }) }).await
        }

        async fn fetch(
            &self,
            request: Request<wire::FetchRequest>,
        ) -> Result<Response<Responses<wire::FetchResponse>>, Status> {
            let opened = self.open_fetch(request.into_inner()).await;
            self.streaming("Fetch", opened)
        }

        async fn get_offsets(
            &self,
            request: Request<wire::GetOffsetsRequest>,
        ) -> Result<Response<wire::GetOffsetsResponse>, Status> {
            let group = self.led(request.into_inner().group_id);
            self.unary("GetOffsets", async { Ok(offsets_and_cleanup(&self.cluster, &group?)) }).await
        }

        async fn get_subscription_status(
            &self,
            request: Request<wire::GetSubscriptionStatusRequest>,
        ) -> Result<Response<wire::GetSubscriptionStatusResponse>, Status> {
            self.unary("GetSubscriptionStatus", self.subscription_status(request.into_inner())).await
        }

        async fn count_owed(
            &self,
            request: Request<wire::CountOwedRequest>,
        ) -> Result<Response<wire::CountOwedResponse>, Status> {
            let group = self.led(request.get_ref().group_id);
            let count = async { count_owed(&self.broker.dispatch, &group?, request.into_inner()).await };
            self.unary("CountOwed", count).await
        }

        async fn transfer_leader(
            &self,
            request: Request<wire::TransferLeaderRequest>,
        ) -> Result<Response<wire::TransferLeaderResponse>, Status> {
            self.unary("NodeTransferLeader", self.transfer(request.into_inner())).await
        }

        async fn register(
            &self,
            request: Request<wire::RegisterRequest>,
        ) -> Result<Response<wire::RegisterResponse>, Status> {
            // A node may announce a new address only for itself.
            let certified = request.extensions().get::<CertifiedNode>().map(|node| node.0.get());
            let is_itself = certified.is_none_or(|node| node == request.get_ref().node_id);
            self.unary("Register", self.register_here(request.into_inner(), is_itself)).await
        }

        async fn join(&self, request: Request<wire::JoinRequest>) -> Result<Response<wire::JoinResponse>, Status> {
            self.unary("Join", self.join_here(request.into_inner())).await
        }

        async fn enroll(&self, request: Request<wire::EnrollRequest>) -> Result<Response<wire::JoinResponse>, Status> {
            self.unary("Enroll", self.enroll_here(request.into_inner())).await
        }

        async fn rejoin(&self, request: Request<wire::EnrollRequest>) -> Result<Response<wire::JoinResponse>, Status> {
            // Always answer in time: the caller would take a timeout to mean that no cluster exists.
            let joining = tokio::time::timeout(2 * PEER_CALL_TIMEOUT, self.rejoin_here(request.into_inner()));
            let joined = async { joining.await.unwrap_or_else(|_| Err(self.cluster.no_metadata_leader())) };
            self.unary("Enroll", joined).await
        }

        async fn fetch_export(
            &self,
            request: Request<wire::FetchExportRequest>,
        ) -> Result<Response<ExportPartitionResponse>, Status> {
            let session = self.session(&request);
            let page =
                export(&session, request.into_inner().request.unwrap_or_default(), Routing::Direct, session.deadline());
            self.unary("FetchExport", page).await
        }

        async fn query_groups(
            &self,
            request: Request<wire::QueryGroupsRequest>,
        ) -> Result<Response<wire::QueryGroupsResponse>, Status> {
            let deadline = Deadline::of(request.metadata());
            self.unary("QueryGroups", self.query_groups_here(request.into_inner(), deadline)).await
        }

        async fn get_log_ranges(
            &self,
            request: Request<wire::GetLogRangesRequest>,
        ) -> Result<Response<wire::GetLogRangesResponse>, Status> {
            self.unary("GetLogRanges", async { Ok(led_ranges(&self.cluster, request.get_ref()).await) }).await
        }

        async fn record_losses(
            &self,
            request: Request<wire::RecordLossesRequest>,
        ) -> Result<Response<wire::RecordLossesResponse>, Status> {
            self.unary("RecordLosses", async { Ok(losses::record(&self.cluster, request.get_ref())) }).await
        }

        async fn fetch_metrics(
            &self,
            _: Request<wire::FetchMetricsRequest>,
        ) -> Result<Response<GetMetricsResponse>, Status> {
            self.unary("FetchMetrics", async { Ok(self.broker.diagnostics().await) }).await
        }

        async fn take_permits(
            &self,
            request: Request<wire::TakePermitsRequest>,
        ) -> Result<Response<wire::TakePermitsResponse>, Status> {
            let wait = self.broker.dispatch.schedules.reserve(request.into_inner().into());
            let wait_us = u64::try_from(wait.as_micros()).unwrap_or(u64::MAX);
            self.unary("TakePermits", async { Ok(wire::TakePermitsResponse { wait_us }) }).await
        }

        async fn fetch_summaries(
            &self,
            request: Request<wire::FetchSummariesRequest>,
        ) -> Result<Response<wire::FetchSummariesResponse>, Status> {
            let report = crate::features::diagnostics::api::led::report(&self.broker, request.get_ref());
            self.unary("FetchSummaries", async { Ok(report.await) }).await
        }

        async fn fetch_history(
            &self,
            request: Request<wire::FetchHistoryRequest>,
        ) -> Result<Response<wire::FetchHistoryResponse>, Status> {
            self.unary("FetchHistory", async { Ok(self.broker.diagnostics.samples.history(request.get_ref())) }).await
        }

        async fn get_node_status(
            &self,
            request: Request<wire::GetNodeStatusRequest>,
        ) -> Result<Response<wire::GetNodeStatusResponse>, Status> {
            self.unary("GetNodeStatus", async { Ok(self.node_status(request.into_inner())) }).await
        }

        async fn delete_diverged_copies(
            &self,
            _: Request<quorate_proto::v1::DeleteDivergedCopiesRequest>,
        ) -> Result<Response<quorate_proto::v1::DeleteDivergedCopiesResponse>, Status> {
            self.unary("DeleteDivergedCopies", crate::routing::status::delete_diverged_copies(&self.cluster)).await
        }

        async fn release_upgrade(
            &self,
            _: Request<quorate_proto::v1::FinishUpgradeRequest>,
        ) -> Result<Response<quorate_proto::v1::FinishUpgradeResponse>, Status> {
            self.unary("ReleaseUpgrade", crate::control::membership::upgrade::release(&self.cluster)).await
        }

        async fn share_quotas(
            &self,
            request: Request<wire::ShareQuotasRequest>,
        ) -> Result<Response<wire::ShareQuotasResponse>, Status> {
            let shares = async {
                // Only the metadata leader knows the usage of the other nodes.
                self.led(GroupId::METADATA.get())?;
                let cluster = &self.cluster;
                let map = self.cluster.map.current();
                Ok(self.broker.access.quotas.share(&map, request.get_ref(), |node| cluster.is_up(node)))
            };
            self.unary("ShareQuotas", shares).await
        }

        async fn commit(
            &self,
            request: Request<wire::CommitRequest>,
        ) -> Result<Response<wire::CommitResponse>, Status> {
            let deadline = Deadline::of(request.metadata());
            let committed = async {
                let group = self.led(request.get_ref().group_id)?;
                let acks = Vec::from_iter(request.get_ref().ordered_ack_ids.iter().flat_map(|id| AckId::parse(id)));
                let request = commit::Request::decode(&request.get_ref().request);
                let request = request.map_err(|error| ApiError::internal(error.to_string()))?;
                self.broker.transactions.commit_here(&group, Arc::new(request), &acks, deadline).await
            };
            self.unary("Commit", committed).await
        }

        async fn fetch_values(
            &self,
            request: Request<wire::FetchValuesRequest>,
        ) -> Result<Response<quorate_proto::v1::ListValuesResponse>, Status> {
            let session = self.session(&request);
            let request = request.into_inner().request.unwrap_or_default();
            let page = crate::features::kv::list_in_partition(&session, request, Routing::Direct, session.deadline());
            self.unary("FetchValues", page).await
        }

        async fn fetch_events(
            &self,
            request: Request<wire::FetchEventsRequest>,
        ) -> Result<Response<ReadStreamResponse>, Status> {
            let session = self.session(&request);
            let read = streams::read(
                &session,
                request.into_inner().request.unwrap_or_default(),
                Routing::Direct,
                session.deadline(),
            );
            self.unary("FetchEvents", read).await
        }

        async fn get_claim_time(
            &self,
            request: Request<wire::GetClaimTimeRequest>,
        ) -> Result<Response<wire::GetClaimTimeResponse>, Status> {
            let request = request.into_inner();
            let left = self.led(request.group_id).map(|group| self.broker.sagas.claim_time(&group, &request));
            self.unary("GetClaimTime", std::future::ready(left)).await
        }

        async fn fetch_trace(
            &self,
            request: Request<wire::FetchTraceRequest>,
        ) -> Result<Response<TraceMessageResponse>, Status> {
            let session = self.session(&request);
            let traced =
                trace(&session, request.into_inner().request.unwrap_or_default(), Routing::Direct, session.deadline());
            self.unary("FetchTrace", traced).await
        }

        async fn list_pending(
            &self,
            request: Request<wire::ListPendingRequest>,
        ) -> Result<Response<wire::ListPendingResponse>, Status> {
            let listed = pending::answer(&self.cluster, request.into_inner());
            self.unary("ListPending", async { Ok(listed.await) }).await
        }

        async fn pass_request(
            &self,
            request: Request<wire::PassRequestRequest>,
        ) -> Result<Response<wire::PassRequestResponse>, Status> {
            let session = self.session(&request);
            let passed = pass_here(&session, request.into_inner(), session.deadline());
            self.unary("PassRequest", passed).await
        }

        async fn get_refusals(
            &self,
            _: Request<wire::GetRefusalsRequest>,
        ) -> Result<Response<wire::GetRefusalsResponse>, Status> {
            let refusals = self.broker.access.refusals.list();
            let answer = async { Ok(wire::GetRefusalsResponse { refusals }) };
            self.unary("GetRefusals", answer).await
        }

        async fn watch_leaders(
            &self,
            request: Request<wire::WatchLeadersRequest>,
        ) -> Result<Response<Responses<wire::WatchLeadersResponse>>, Status> {
            let wants_changes = request.into_inner().changes;
            let cluster = Arc::clone(&self.cluster);
            let draining = self.cluster.draining.clone().cancelled_owned();
            let watches = (self.cluster.router.leaders().watch(), self.cluster.map.watch());
            let changes = stream::unfold((cluster, watches, None::<LedGroups>), move |state| async move {
                let (cluster, (mut leaders, mut maps), sent) = state;
                if sent.is_some() {
                    tokio::select! {
                        changed = leaders.changed() => changed.ok()?,
                        changed = maps.changed() => changed.ok()?,
                    }
                    // Elections come in bursts: batch the changes of a short pause into one response.
                    tokio::time::sleep(WATCH_PAUSE).await;
                }
                leaders.mark_unchanged();
                maps.mark_unchanged();
                let led = LedGroups::of(cluster.router.groups());
                let response = led.response(sent.as_ref().filter(|_| wants_changes), cluster.map.current().version);
                Some((Ok(response), (cluster, (leaders, maps), Some(led))))
            });
            self.streaming("WatchLeaders", Ok(changes.take_until(draining).boxed()))
        }

        async fn get_map_version(
            &self,
            request: Request<wire::GetMapVersionRequest>,
        ) -> Result<Response<wire::GetMapVersionResponse>, Status> {
            let wanted = request.into_inner().wait_for_version;
            let version = async {
                if wanted > 0 {
                    self.cluster.map.reaching(wanted, Deadline::after(PEER_CALL_TIMEOUT)).await;
                    return Ok(wire::GetMapVersionResponse { version: self.cluster.map.current().version });
                }
                let version = self.cluster.map_version().await.ok_or_else(|| ApiError::no_leader(METADATA_GROUP))?;
                Ok(wire::GetMapVersionResponse { version })
            };
            self.unary("GetMapVersion", version).await
        }

        async fn watch_map(
            &self,
            request: Request<wire::WatchMapRequest>,
        ) -> Result<Response<Responses<wire::WatchMapResponse>>, Status> {
            // Version 0 is the empty map of a node that hasn't received one yet.
            let maps = WatchStream::new(self.cluster.map.watch()).filter(|map| std::future::ready(map.version > 0));
            let responses = maps.map(crate::routing::map::encoder(request.into_inner())).map(Ok);
            let draining = self.cluster.draining.clone().cancelled_owned();
            let responses = match own_maps(&self.cluster) {
                Some(own) => responses.take_until(draining).take_until(closed(own)).boxed(),
                // Without a metadata replica, this node sends one map, which tells the caller where the replicas are.
                // If two nodes without a replica followed each other, neither would get updates.
                None => responses.take(1).take_until(draining).boxed(),
            };
            self.streaming("WatchMap", Ok(responses))
        }
    }
);
