//! [`Cluster`]: what this node knows of the cluster, and how it reaches leaders.

use std::collections::BTreeSet;
use std::future::{Future, pending};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::{BoxFuture, Either, join_all};
use quorate_consensus::{Admission, Env, RaftGroup};
use quorate_model::{
    ClusterMap, Executed, GroupId, MetaCommand, MetaReply, NodeId, NodeInfo, Reason, Replica, ReplicaId, Reply,
    SubscriptionInfo, TopicId, TopicState,
};
use quorate_proto::internal::GetMapVersionRequest;
use tokio_util::sync::CancellationToken;

use super::leaders::KnownLeader;
use super::map::MapView;
use super::merger::AppendMerger;
use super::peers::{PeerClient, Peers, Traffic};
use super::read_budget::Reads;
use super::router::{LEADER_POLL, NextHop, RouteError, Router, Routing, Target};
use crate::features::blobs::engine::Blobs;
use crate::features::retention::engine::CleanupStatus;
use crate::features::schemas::engine::Validators;
use crate::features::tier::engine::TierStore;
use crate::net::node_tls::NodeTls;
use crate::net::tls::Certificate;
use crate::platform::background::Background;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::forecasts::Forecasts;
use crate::platform::gate::Gate;
use crate::platform::limits::{MAP_CATCH_UP, PEER_CALL_TIMEOUT};
use crate::platform::metrics::Metrics;
use crate::platform::partition::Partition;
use crate::platform::settings::{ExposedListener, KafkaLimits, Voter};
use crate::routing::caller_limits::CallerLimits;

/// The metadata group's name in errors and logs.
pub(crate) const METADATA_GROUP: &str = "the metadata group";

/// This node's view of the cluster. It checks no permissions. There is one per node.
pub(crate) struct Cluster {
    pub(crate) node: NodeId,
    pub(crate) config: StartupConfig,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) map: MapView,
    pub(crate) router: Router,
    pub(crate) peers: Peers,
    pub(crate) node_tls: Arc<NodeTls>,
    /// The certificate for clients, if it comes from a file.
    pub(crate) certificate: Option<Arc<Certificate>>,
    pub(crate) forecasts: Forecasts,
    pub(crate) message_times: super::message_times::MessageTimes,
    pub(crate) cleanup: CleanupStatus,
    pub(crate) admission: Admission,
    pub(crate) reads: Reads,
    pub(crate) caller_limits: CallerLimits,
    pub(crate) blobs: Blobs,
    /// `None`: the node has no `tier.store`.
    pub(crate) tier: Option<Arc<TierStore>>,
    pub(crate) appends: AppendMerger,
    pub(crate) schemas: Validators,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) background: Background,
    /// Whether the metadata group has had no leader for a while, and can't elect one.
    pub(crate) metadata_lacks_quorum: AtomicBool,
    pub(crate) gate: Gate,
    /// Cancelled when the node begins to shut down.
    pub(crate) draining: CancellationToken,
}

/// The settings and facts that are fixed when a node starts.
pub(crate) struct StartupConfig {
    /// The cluster's name.
    pub(crate) name: String,
    pub(crate) data_dir: PathBuf,
    /// Whether the node runs with `cluster.accept_older_data`.
    pub(crate) is_restored: bool,
    /// The details with which the node registers, with the feature level of its version.
    pub(crate) info: NodeInfo,
    /// Whether the node runs with `cluster.hold_upgrade`.
    pub(crate) may_hold_upgrade: bool,
    /// Whether the node runs with `retention.expire_without_subscriber`.
    pub(crate) expires_without_subscriber: bool,
    pub(crate) kafka_limits: KafkaLimits,
    /// The node's `tls.names`.
    pub(crate) tls_names: Vec<String>,
    /// The listener that other machines can reach, unless the node runs with `cluster.insecure`.
    pub(crate) exposed_listener: Option<ExposedListener>,
    /// When the node started, in ms since 1970.
    pub(crate) started_ms: u64,
}

/// Where the leader of a partition is.
pub(crate) enum Leader {
    /// On this node.
    Local(RaftGroup),
    /// On another node, which may be a guess.
    Remote(KnownLeader, PeerClient),
}

impl Cluster {
    /// Refuses work while the node shuts down.
    pub(crate) fn accepting(&self) -> Result<(), ApiError> {
        if self.draining.is_cancelled() { Err(ApiError::draining()) } else { Ok(()) }
    }

    /// Refuses a client's request unless the [`Gate`] is open, or opens within the time of an election.
    pub(crate) async fn pass_gate(&self, deadline: Deadline) -> Result<(), ApiError> {
        if self.gate.is_open() {
            return Ok(());
        }
        self.check_metadata_quorum()?;
        deadline.for_election().limit(self.gate.opened()).await.map_err(|_| {
            let map = self.map.current();
            if map.needs_raise() { ApiError::not_raised(&map) } else { self.no_metadata_leader() }
        })
    }

    /// A runner for work that ends when the node begins to shut down.
    pub(crate) fn until_draining(&self) -> Background {
        self.background.until(self.draining.clone())
    }

    /// Returns a cluster map that includes every change acknowledged so far; `None` if the deadline passes first.
    pub(crate) async fn newest_map(&self, deadline: Deadline) -> Option<Arc<ClusterMap>> {
        let asked = async {
            loop {
                match self.ask_map_version().await {
                    Some(version) => break version,
                    None => tokio::time::sleep(LEADER_POLL).await,
                }
            }
        };
        let version = deadline.limit(asked).await.ok()?;
        self.map.reaching(version, deadline).await
    }

    /// Like [`Cluster::newest_map`], but falls back to this node's map if the metadata's leader doesn't answer soon.
    pub(crate) async fn fresh_map(&self, deadline: Deadline) -> Arc<ClusterMap> {
        let soon = Deadline::after(MAP_CATCH_UP.min(deadline.remaining() / 2));
        self.newest_map(soon).await.unwrap_or_else(|| self.map.current())
    }

    /// Like [`Cluster::fresh_map`], for callers that would mistake an empty map for an empty cluster.
    ///
    /// # Errors
    /// If this node has no map yet.
    pub(crate) async fn known_map(&self, deadline: Deadline) -> Result<Arc<ClusterMap>, ApiError> {
        let map = self.fresh_map(deadline).await;
        if map.version > 0 { Ok(map) } else { Err(self.no_metadata_leader()) }
    }

    /// Waits until the map of every reachable node includes the changes acknowledged so far. Gives up on slow nodes
    /// after [`PEER_CALL_TIMEOUT`], or half of the request's remaining time.
    pub(crate) async fn wait_for_all_maps(&self, deadline: Deadline) {
        let deadline = Deadline::after(PEER_CALL_TIMEOUT.min(deadline.remaining() / 2));
        let Some(map) = self.newest_map(deadline).await else { return };
        let others = map.nodes.keys().filter(|node| **node != self.node && self.is_up(**node));
        let clients: Vec<_> = others.filter_map(|node| self.peers.client(*node, Traffic::Control)).collect();
        let request = GetMapVersionRequest { wait_for_version: map.version };
        let calls = clients.into_iter().map(|mut client| async move { client.get_map_version(request).await });
        let _ = deadline.limit(join_all(calls)).await;
    }

    /// Looks an item up in the cluster map; `None` if it certainly doesn't exist.
    ///
    /// # Errors
    /// If the item is missing and the metadata group has no leader: it may have been created a moment ago.
    pub(crate) async fn find<T>(&self, what: impl Fn(&ClusterMap) -> Option<T>) -> Result<Option<T>, ApiError> {
        if let Some(found) = what(&self.map.current()) {
            return Ok(Some(found));
        }
        // Boxed, or the future types of all callers would be too deep for the compiler.
        let newest: BoxFuture<'_, _> = Box::pin(self.newest_map(Deadline::of_request_or(PEER_CALL_TIMEOUT)));
        match newest.await {
            Some(map) => Ok(what(&map)),
            None => what(&self.map.current()).map(Some).ok_or_else(|| self.no_metadata_leader()),
        }
    }

    /// The error for a metadata group without a leader, naming the unreachable nodes.
    pub(crate) fn no_metadata_leader(&self) -> ApiError {
        let unknown = ApiError::no_leader(METADATA_GROUP);
        self.explain_no_leader(unknown, METADATA_GROUP, &self.map.metadata_replicas())
    }

    async fn ask_map_version(&self) -> Option<u64> {
        let leader = self.router.leader(GroupId::METADATA)?.node;
        if leader == self.node {
            return self.map_version().await;
        }
        let mut client = self.peers.client(leader, Traffic::Control)?;
        Some(client.get_map_version(GetMapVersionRequest::default()).await.ok()?.into_inner().version)
    }

    /// The map's version after a read barrier; `None` if this node doesn't lead the metadata group.
    pub(crate) async fn map_version(&self) -> Option<u64> {
        let group = self.router.groups().get(GroupId::METADATA)?;
        group.read_barrier().await.ok()?;
        let version = group.cluster_map()?.borrow().version;
        Some(version)
    }

    /// The topic of that name.
    pub(crate) async fn topic(&self, name: &str) -> Result<Arc<TopicState>, ApiError> {
        self.find(|map| map.topic(name).cloned()).await?.ok_or_else(|| ApiError::topic_not_found(name))
    }

    /// Refuses publishers and subscribers of a topic that is a mirror, or is being restored.
    pub(crate) async fn check_open(&self, topic: TopicId) -> Result<(), ApiError> {
        self.find(|map| (!map.is_importing(topic)).then_some(())).await?.ok_or_else(|| {
            let name = self.map.current().topic_by_id(topic).map(|it| it.name.to_string()).unwrap_or_default();
            ApiError::new(Reason::TopicImporting, format!("topic {name} is a mirror, or is being restored"))
                .with("topic", &name)
        })
    }

    /// The subscription of that name.
    pub(crate) async fn subscription(&self, name: &str) -> Result<Arc<SubscriptionInfo>, ApiError> {
        let found = self.find(|map| map.subscription(name).cloned()).await?;
        found.ok_or_else(|| ApiError::subscription_not_found(name))
    }

    /// A partition of the topic with that id.
    pub(crate) async fn partition(&self, topic: TopicId, index: u32) -> Result<Partition, ApiError> {
        // Copy only one partition out of the map, not its whole topic, because this runs for every published batch.
        let found = self.find(|map| Partition::of(map.topic_by_id(topic)?, index).ok()).await?;
        found.map_or_else(
            || match self.map.current().topic_by_id(topic) {
                Some(state) => Partition::of(state, index),
                None => Err(ApiError::topic_not_found(&topic)),
            },
            Ok,
        )
    }

    /// The partitions of a topic that a request names, in order; all if it names none.
    pub(crate) async fn partitions(&self, topic: &TopicState, named: &[u32]) -> Result<Vec<Partition>, ApiError> {
        let Some(last) = named.iter().max() else { return Partition::all(topic) };
        // Wait only for the highest index: partitions are added at the end.
        self.partition(topic.id, *last).await?;
        let map = self.map.current();
        let topic = map.topic_by_id(topic.id).ok_or_else(|| ApiError::topic_not_found(&topic.name))?;
        let named: BTreeSet<u32> = named.iter().copied().collect();
        named.into_iter().map(|index| Partition::of(topic, index)).collect()
    }

    /// Whether a partition has a leader that can be reached, as far as this node knows.
    pub(crate) fn has_working_leader(&self, partition: &Partition) -> bool {
        match self.router.groups().get(partition.group) {
            Some(group) => group.has_working_leader(),
            None => self.router.leader(partition.group).is_some_and(|leader| self.is_up(leader.node)),
        }
    }

    /// Whether a topic's older messages move to the tier.
    pub(crate) fn has_tier(&self, map: &ClusterMap, topic: TopicId) -> bool {
        self.tier.is_some() && map.local_retention(topic).is_some()
    }

    /// Whether this node keeps the cluster below the feature level of its version.
    pub(crate) fn holds_upgrade(&self, map: &ClusterMap) -> bool {
        self.config.may_hold_upgrade && map.nodes.get(&self.node).is_some_and(|it| it.level < self.config.info.level)
    }

    /// Whether a node answers, as far as this one knows.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        node == self.node || self.router.groups().reachable(node)
    }

    /// Whether this node refuses other nodes that present no certificate.
    pub(crate) fn requires_certificates(&self) -> bool {
        // A bootstrap ends only after the map requires certificates, so this order leaves no gap between the two.
        self.node_tls.is_bootstrapping() || self.map.current().access.certificates.required
    }

    /// Whether nothing that this node replicates to `node` crosses the network in plaintext.
    pub(crate) fn is_link_private(&self, node: NodeId) -> bool {
        node == self.node || self.node_tls.is_bootstrapping() || self.router.groups().is_encrypted(node)
    }

    /// Fails if the metadata group has lost its quorum. Its old leader would still accept a command, but never answer.
    pub(crate) fn check_metadata_quorum(&self) -> Result<(), ApiError> {
        let is_lost = self.metadata_lacks_quorum.load(Ordering::Relaxed) && self.metadata_quorum().missing().is_some();
        if is_lost { Err(self.no_metadata_leader()) } else { Ok(()) }
    }

    /// Commits a command in the metadata group, on the node's own behalf. It is always forwarded to the leader.
    pub(crate) async fn change(&self, command: &MetaCommand, deadline: Deadline) -> Result<MetaReply, ApiError> {
        self.router.groups().raise_level(self.map.current().writable_level());
        let replicas = self.map.metadata_replicas();
        let metadata = Target { group: GroupId::METADATA, replicas: &replicas };
        self.check_metadata_quorum()?;
        let executed = self.router.execute(metadata, command.encode(), Routing::Forward, deadline).await;
        let failed = |error| {
            let error = ApiError::route(error, METADATA_GROUP, Routing::Forward, &self.map.current());
            self.explain_no_leader(error, METADATA_GROUP, &replicas)
        };
        match executed.map_err(failed)? {
            Reply::Meta(outcome) => outcome.map_err(ApiError::from),
            Reply::Partition(_)
            | Reply::LogStart(_)
            | Reply::Subscription(_)
            | Reply::Released(_)
            | Reply::Deleted(_)
            | Reply::Transacted(_)
            | Reply::GroupCommitted(_)
            | Reply::CleanedUp(_)
            | Reply::Coordinated(_)
            | Reply::Seeked(_) => Err(ApiError::unexpected_reply()),
            Reply::Refused(why) => Err(ApiError::internal(format!("the metadata group can't read the command: {why}"))),
        }
    }

    /// Converts a routing error for this partition into an error for the caller.
    pub(crate) fn route_error(&self, error: RouteError, partition: &Partition, routing: Routing) -> ApiError {
        let what = partition.label();
        let error = ApiError::route(error, &what, routing, &self.map.current());
        self.explain_no_leader(error, &what, &partition.replicas)
    }

    /// Calls `ask` with the partition's leader. With [`Routing::Forward`], it retries during an election, which is safe
    /// because a replica that doesn't lead executes nothing. `unanswered` says whether a request that times out may
    /// have had an effect. If it can't, the request also moves on from a leader that is [abandoned](Router::abandoned).
    pub(crate) async fn ask_leader<T, A: Future<Output = Result<T, ApiError>>>(
        &self,
        partition: &Partition,
        routing: Routing,
        deadline: Deadline,
        unanswered: Executed,
        ask: impl Fn(Leader) -> A,
    ) -> Result<T, ApiError> {
        let answer_by = deadline.for_election();
        let mut attempt = 0;
        loop {
            let answered = match self.leader(partition, routing, attempt) {
                Ok(leader) => {
                    let abandoned = match &leader {
                        Leader::Remote(known, _) if unanswered == Executed::No => {
                            Either::Left(self.router.abandoned(partition.group, *known))
                        }
                        _ => Either::Right(pending()),
                    };
                    tokio::select! {
                        biased;
                        answered = deadline.limit(ask(leader)) => {
                            answered.map_err(|_| self.unanswered(partition, unanswered))?
                        }
                        error = abandoned => Err(error),
                    }
                }
                Err(error) => Err(error),
            };
            match answered {
                Err(error) if error.is_about_leadership() => {
                    if self.map.current().tombstones.contains(&partition.group) {
                        return Err(ApiError::topic_not_found(&partition.topic));
                    }
                    // The node that was asked doesn't lead, so the cached leader is stale.
                    if self.router.groups().get(partition.group).is_none() {
                        self.router.leaders().forget(partition.group);
                    }
                    if routing == Routing::Direct || answer_by.remaining() <= LEADER_POLL {
                        return Err(self.explain_no_leader(error, &partition.label(), &partition.replicas));
                    }
                }
                other => return other,
            }
            attempt += 1;
            tokio::time::sleep(LEADER_POLL).await;
        }
    }

    /// The error for a leader that didn't answer in time. Reports a missing leader if the quorum is lost and nothing
    /// was executed.
    fn unanswered(&self, partition: &Partition, executed: Executed) -> ApiError {
        let no_leader =
            self.explain_no_leader(ApiError::no_leader(&partition.label()), &partition.label(), &partition.replicas);
        let lost_its_followers = self.quorum(&partition.replicas).missing().is_some();
        if executed == Executed::No && lost_its_followers { no_leader } else { ApiError::unanswered(executed) }
    }

    fn leader(&self, partition: &Partition, routing: Routing, attempt: usize) -> Result<Leader, ApiError> {
        match self.router.route(partition.target(), attempt) {
            None => Err(ApiError::no_leader(&partition.label())),
            Some(NextHop::Local(group)) => Ok(Leader::Local(group)),
            Some(NextHop::Remote(leader)) if routing == Routing::Direct => {
                Err(ApiError::not_leader(&partition.label(), leader, &self.map.current()))
            }
            Some(NextHop::Remote(leader)) => match self.peers.client(leader.node, Traffic::Control) {
                Some(client) => Ok(Leader::Remote(leader, client)),
                None => Err(ApiError::no_leader(&partition.label())),
            },
        }
    }
}

/// The metadata group's replicas at bootstrap. Each has the id of its node as its replica id.
pub(crate) fn initial_voters(voters: &[Voter]) -> Vec<Replica> {
    voters.iter().map(|voter| Replica { id: ReplicaId::of_metadata_voter(voter.node), node: voter.node }).collect()
}
