//! Assembles a node's components in startup order.

mod security;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use quorate_consensus::{AdmissionLimits, ClusterTime, Env, GroupSpec, GroupsConfig, Listener, RaftGroup, RaftGroups};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{ClusterMap, GroupId, MachineKind, NodeInfo, Reason, ReplicaId};
use quorate_storage::{NodeIdentity, Storage, StoreHistory, TailCacheLimits};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{error, info, warn};

use self::security::Security;
use super::{BrokerNode, ClientListeners, Runtimes, Sockets, StartError};
use crate::control::membership::closing::AdminKey;
use crate::control::membership::identity::{self, IdentityError};
use crate::control::membership::readiness::Readiness;
use crate::control::membership::{
    bootstrap, exposure, join, kafka_address, old_cluster, older_copy, skipped_ids, upgrade,
};
use crate::control::placement::reconcile::{self, Reconciler};
use crate::features::blobs::engine::Blobs;
use crate::features::schemas::engine::Validators;
use crate::features::tier::engine::{TierReader, TierStore};
use crate::platform::background::Background;
use crate::platform::failure::{FailureSignal, NodeFailure};
use crate::platform::gate::Gate;
use crate::platform::limits::MERGED_APPEND_BYTES;
use crate::platform::metrics::Metrics;
use crate::platform::settings::{Addresses, Settings};
use crate::routing::caller_limits::CallerLimits;
use crate::routing::cluster::{Cluster, StartupConfig, initial_voters};
use crate::routing::leaders::LeaderCache;
use crate::routing::map::MapView;
use crate::routing::merger::Merger;
use crate::routing::peers::Peers;
use crate::routing::read_budget::Reads;
use crate::routing::router::Router;
use crate::session::broker::Broker;

/// Sets up a broker, step by step.
pub(super) async fn start(
    env: Arc<dyn Env>,
    config: Settings,
    runtimes: Runtimes,
    storage: Storage,
    sockets: Sockets,
) -> Result<(BrokerNode, ClientListeners), StartError> {
    let metrics = Arc::new(Metrics::new()?);
    metrics.observe_storage(&storage);
    let tier = open_tier(&config, &metrics, &storage, &runtimes);
    let security = Security::load(&config)?;
    let (env, Sockets { client, kafka, peer, addresses }) = security.secure(env, &storage, sockets).await?;
    let env: Arc<dyn Env> = Arc::new(ClusterTime::new(env));

    check_directory(&env, &storage, &config).await?;
    let admin_key = security.begin_bootstrap(&*env, &storage, &config).await?;
    let config = join::settle(&env, &storage, config, &addresses, &security.node_tls).await?;
    // A node that has replaced a lost disk is no initial voter any more.
    let admin_key = admin_key.filter(|_| config.is_voter());
    let Recovered { identity, map, history } = recover(&storage, &config, admin_key.is_some()).await?;
    let settings = groups_config(&config, &identity);
    let runtime = runtimes.consensus.clone();
    let groups = RaftGroups::new(settings, Arc::clone(&env), storage.clone(), history.clone(), runtime)?;

    let stopping = CancellationToken::new();
    let alarm = FailureSignal::new();
    let background = Background::new(metrics.tasks.clone(), alarm.clone(), stopping.clone());
    let startup_config = startup_config(&config, &*env, &addresses, identity.store_id);
    let components = Components { startup_config, env, map, groups: groups.clone(), tier, metrics, background };
    let cluster = components.assemble(&config, &security);
    let broker = Arc::new(Broker::new(&cluster, storage.clone(), &config, runtimes.requests.clone()));
    let readiness = Readiness::new(cluster.gate.clone(), cluster.draining.clone());
    let tasks = cluster.background.on(&runtimes.consensus);
    let startup = Startup { config: &config, cluster: &cluster, groups: &groups, stopping, tasks: &tasks, alarm };

    startup.watch_for_failures(&storage, history);
    startup.open_replicas(&storage, &readiness).await?;
    super::tasks::start(&broker, &config, &runtimes, &readiness, &startup.alarm);
    security.start_tasks(&tasks, &broker).await?;
    let closed = startup.secure_cluster(admin_key);
    startup.serve_peers(&broker, peer);
    startup.register(readiness.clone());
    let kafka_address = startup.publish_kafka_address(&addresses);
    info!(node = %config.node.id, cluster = config.cluster.name, client = addresses.client, peer = addresses.peer, "node started");

    let node = BrokerNode {
        broker,
        addresses,
        runtimes,
        readiness,
        tokens: security.tokens,
        closed,
        stopping: startup.stopping,
        client_tasks: TaskTracker::new(),
        alarm: startup.alarm,
        drain_time: Duration::from_millis(config.limits.drain_ms),
    };
    Ok((node, ClientListeners { client, kafka: kafka.zip(kafka_address) }))
}

/// Creates the tier's store if one is configured, and lets the storage read from it.
fn open_tier(
    config: &Settings,
    metrics: &Arc<Metrics>,
    storage: &Storage,
    runtimes: &Runtimes,
) -> Option<Arc<TierStore>> {
    let tier = TierStore::new(config.tier.clone()?, Arc::clone(metrics));
    storage.use_tier(Arc::new(TierReader::new(Arc::clone(&tier), runtimes.requests.clone())));
    Some(tier)
}

/// Checks that the node may use its data directory, before anything is written there.
async fn check_directory(env: &Arc<dyn Env>, storage: &Storage, config: &Settings) -> Result<(), StartError> {
    older_copy::check(storage, config).await?;
    if let Some(identity) = storage.load_identity().await.map_err(IdentityError::Storage)? {
        old_cluster::check(env, config, identity.node, recovered_map(storage).await?).await?;
    }
    Ok(())
}

/// The state that a node loads before it opens its Raft groups.
struct Recovered {
    identity: NodeIdentity,
    /// The cluster map that the last run saved. It is empty at the first start.
    map: ClusterMap,
    history: StoreHistory,
}

/// Checks that the data directory is this node's, loads its state, and records this start in its history.
async fn recover(storage: &Storage, config: &Settings, is_bootstrapping: bool) -> Result<Recovered, StartError> {
    let identity = identity::settle(storage, config).await?;
    let map = recovered_map(storage).await?;
    if !is_bootstrapping {
        // A node that joins has only just learned its cluster's access mode.
        exposure::check(config, &map)?;
    }
    if config.is_voter() && config.cluster.voters.len() == 1 && map.nodes.len() > 1 {
        warn!(
            "other nodes have joined, so replace cluster.found or cluster.voters by cluster.join with their addresses. \
             If this node lost its disk, it would bootstrap a second cluster"
        );
    }

    storage.load_diverged_copies().await.map_err(IdentityError::Storage)?;
    storage.limit_tail_caches(config.limits.tail_cache_bytes);
    let history = StoreHistory::begin(storage, identity.store_id, config.cluster.accept_older_data);
    let history = history.await.map_err(IdentityError::Storage)?;
    Ok(Recovered { identity, map, history })
}

fn startup_config(config: &Settings, env: &dyn Env, addresses: &Addresses, store_id: u64) -> StartupConfig {
    let (client_address, peer_address) = addresses.advertised(&config.node);
    let zone = config.node.zone.clone();
    let info = NodeInfo { client_address, peer_address, store_id, zone, level: env.feature_level() };
    StartupConfig {
        name: config.cluster.name.clone(),
        started_ms: env.wall_clock_ms(),
        data_dir: config.node.data_dir.clone(),
        is_restored: config.cluster.accept_older_data,
        info,
        may_hold_upgrade: config.cluster.hold_upgrade,
        exposed_listener: config.exposed_listener(),
        expires_without_subscriber: config.expire_without_subscriber,
        kafka_limits: config.kafka,
        tls_names: config.tls.names.clone(),
    }
}

/// The parts of the [`Cluster`] that earlier steps of the start have created.
struct Components {
    startup_config: StartupConfig,
    env: Arc<dyn Env>,
    map: ClusterMap,
    groups: RaftGroups,
    tier: Option<Arc<TierStore>>,
    metrics: Arc<Metrics>,
    background: Background,
}

impl Components {
    fn assemble(self, config: &Settings, security: &Security) -> Arc<Cluster> {
        let Self { startup_config, env, map, groups, tier, metrics, background } = self;
        let map = MapView::new(map, &initial_voters(&config.cluster.voters));
        let router = Router::new(config.node.id, groups.clone(), LeaderCache::new(), map.clone());
        Arc::new(Cluster {
            config: startup_config,
            node: config.node.id,
            peers: Peers::new(Arc::clone(&env), map.clone(), &config.cluster.voters),
            map,
            node_tls: Arc::clone(&security.node_tls),
            certificate: security.client_tls.as_ref().map(|tls| Arc::clone(&tls.certificate)),
            forecasts: Default::default(),
            message_times: Default::default(),
            cleanup: Default::default(),
            router,
            env,
            admission: groups.admission().clone(),
            blobs: Blobs::new(config.blobs.clone(), Arc::clone(&metrics)),
            tier,
            reads: Reads::new(config.limits.readers, config.limits.read_ahead_bytes),
            caller_limits: CallerLimits::new(config.limits.unshared),
            metrics,
            background,
            schemas: Validators::new(config.limits.in_flight_bytes),
            appends: Merger::new(MERGED_APPEND_BYTES),
            metadata_lacks_quorum: AtomicBool::new(false),
            gate: Gate::default(),
            draining: CancellationToken::new(),
        })
    }
}

/// State shared by the later startup steps.
struct Startup<'a> {
    config: &'a Settings,
    cluster: &'a Arc<Cluster>,
    groups: &'a RaftGroups,
    stopping: CancellationToken,
    /// Runs tasks on the consensus runtime.
    tasks: &'a Background,
    alarm: FailureSignal,
}

impl Startup<'_> {
    /// Starts the tasks that stop the node if its directory is an older copy, or if its storage or a Raft group fails.
    fn watch_for_failures(&self, storage: &Storage, history: StoreHistory) {
        self.tasks.spawn_once("older_copy_watch", self.alarm.clone().raise_on(older_copy::found(history)));
        let storage = storage.clone();
        let failed = async move { NodeFailure::of_storage(&storage.failed().await) };
        self.tasks.spawn_once("storage_watch", self.alarm.clone().raise_on(failed));
        self.tasks.observe_panics_of(self.groups);
        let mut failure = self.groups.failure();
        let failed = async move {
            let seen = failure.wait_for(Option::is_some).await.ok().and_then(|seen| seen.clone());
            match seen {
                Some(why) => NodeFailure::of_groups(why),
                None => std::future::pending().await,
            }
        };
        self.tasks.spawn_once("raft_watch", self.alarm.clone().raise_on(failed));
    }

    /// Opens the metadata replica, connects to the other nodes, and starts the task that opens the partitions.
    async fn open_replicas(&self, storage: &Storage, readiness: &Readiness) -> Result<(), StartError> {
        let metadata = self.open_metadata_group().await?;
        self.connect_peers(metadata.as_ref());
        if is_planted(Bug::UnmentionedDataDeleted) {
            // The planted bug: trust the configuration, which gives an initial voter only the metadata replica.
            let metadata = ReplicaId::of_metadata_voter(self.config.node.id);
            for replica in storage.list_replicas().await.unwrap_or_default() {
                if replica != metadata {
                    let _ = storage.destroy_replica(replica).await;
                }
            }
        }

        let found = storage.replicas_with_groups().await.map_err(IdentityError::Storage)?;
        let reconciler = Reconciler {
            cluster: Arc::clone(self.cluster),
            groups: self.groups.clone(),
            storage: storage.clone(),
            voters: self.config.cluster.voters.clone(),
            found: found.into_iter().filter_map(|(replica, group)| Some((replica, group?))).collect(),
            readiness: readiness.clone(),
            alarm: self.alarm.clone(),
        };
        self.tasks.spawn_once("replica_placement", reconciler.run());
        Ok(())
    }

    /// Opens this node's metadata replica, if the saved map places one here or the node is an initial voter.
    async fn open_metadata_group(&self) -> Result<Option<RaftGroup>, StartError> {
        let metadata = self.cluster.map.current().metadata.clone();
        let node = self.config.node.id;
        let placement = self.cluster.map.metadata_replicas();
        let own = if metadata.replicas.is_empty() {
            placement.iter().copied().find(|voter| voter.node == node)
        } else {
            metadata.replica_on(node)
        };
        let Some(own) = own else { return Ok(None) };

        let is_new = metadata.moves == 0 && placement.contains(&own);
        // A node that knows of no cluster must ask the other initial voters before it bootstraps one.
        let bootstraps = is_new && metadata.replicas.is_empty();
        let initial_voters = placement.clone();
        let group = GroupId::METADATA;
        let replica = own.id;
        let kind = MachineKind::Meta;
        let has_others = placement.len() > 1;
        let group = match self
            .groups
            .open(GroupSpec { group, replica, kind, placement, is_new: is_new && !bootstraps })
            .await
        {
            Err(damage) if damage.is_damage() && has_others => {
                // Run without a metadata replica until the others have rebuilt it.
                error!(%damage, "this node's replica of the metadata is damaged");
                return Ok(None);
            }
            opened => opened?,
        };

        reconcile::follow_leadership(self.tasks, self.cluster, &group);
        if bootstraps {
            self.tasks
                .spawn_once("bootstrap", bootstrap::agree(Arc::clone(self.cluster), group.clone(), initial_voters));
        }
        Ok(Some(group))
    }

    /// Connects to the other nodes. This must follow the recovery of the map, whose store ids expose a peer with a
    /// replaced disk.
    fn connect_peers(&self, metadata: Option<&RaftGroup>) {
        if let Some(maps) = metadata.and_then(RaftGroup::cluster_map) {
            self.cluster.map.offer(Arc::clone(&maps.borrow()));
        }
        metadata.iter().for_each(|group| reconcile::follow_own_map(self.tasks, self.cluster, group));
        let map = self.cluster.map.current();
        self.cluster.peers.learn(&map, self.cluster.node);
        self.groups.set_peers(reconcile::peers(self.config.node.id, &self.config.cluster.voters, &map));
    }

    /// Secures a new cluster that has an administrator's key. From then on, stops the node if it needs a secured
    /// cluster and loses it. The returned token is cancelled once clients may be served.
    fn secure_cluster(&self, admin_key: Option<AdminKey>) -> CancellationToken {
        let closed = CancellationToken::new();
        if admin_key.is_none() {
            closed.cancel();
        }

        let cluster = Arc::clone(self.cluster);
        let may_serve = closed.clone();
        let opened = async move {
            if let Some(key) = admin_key {
                key.close_cluster(&cluster).await;
                may_serve.cancel();
            }
            exposure::opened(&cluster).await
        };
        self.tasks.spawn_once("access_mode", self.alarm.clone().raise_on(opened));
        closed
    }

    fn serve_peers(&self, broker: &Arc<Broker>, listener: Listener) {
        let peers = crate::node::peer::serve(Arc::clone(broker), listener, self.groups.clone(), self.stopping.clone());
        self.tasks.spawn_once("peer_listener", served(peers, self.alarm.clone(), "listen.peer"));
    }

    fn register(&self, readiness: Readiness) {
        let cluster = Arc::clone(self.cluster);
        let alarm = self.alarm.clone();
        let is_restored = self.config.cluster.accept_older_data;
        self.tasks.spawn_once("registration", async move {
            match upgrade::register(&cluster).await {
                Ok(version) => skipped_ids::run(&cluster, &readiness, version, is_restored).await,
                Err(failure) => alarm.raise(failure),
            }
        });
    }

    /// Starts the task that keeps this node's address for Kafka clients in the cluster map, and returns that address.
    fn publish_kafka_address(&self, addresses: &Addresses) -> Option<String> {
        let advertised = addresses.advertised_kafka(&self.config.node);
        let context = (Arc::clone(self.cluster), advertised.clone());
        let tasks = self.tasks.behind(&self.cluster.gate);
        tasks.spawn("kafka_address", context, |(cluster, address)| kafka_address::publish(cluster, address));
        advertised
    }
}

/// Loads the saved cluster map. An unreadable map is an error: without it, an initial voter could bootstrap the cluster
/// again, although the metadata group has moved to other nodes.
async fn recovered_map(storage: &Storage) -> Result<ClusterMap, IdentityError> {
    let kept = storage.load_cluster_map().await?;
    let map = kept.map(|map| ClusterMap::decode(&map)).transpose();
    map.map(Option::unwrap_or_default).map_err(|error| IdentityError::ClusterMap(error.to_string()))
}

/// Runs a listener, and stops the node if it fails.
pub(super) async fn served(
    serving: impl Future<Output = Result<(), impl std::fmt::Display>>,
    alarm: FailureSignal,
    setting: &'static str,
) {
    if let Err(error) = serving.await {
        alarm.raise(NodeFailure::new(Reason::Internal, format!("{setting}: {error}")));
    }
}

fn groups_config(config: &Settings, identity: &NodeIdentity) -> GroupsConfig {
    GroupsConfig {
        cluster: config.cluster.name.clone(),
        node: config.node.id,
        store_id: identity.store_id,
        detection: config.detection,
        tail_cache: TailCacheLimits::default(),
        admission: AdmissionLimits {
            in_flight_bytes: config.limits.in_flight_bytes,
            in_flight_requests: config.limits.in_flight_requests,
            queued_bytes: config.limits.queued_bytes,
        },
        catch_up_bytes_per_second: config.limits.catch_up_bytes_per_second,
        restored_without: config
            .cluster
            .accept_older_data
            .then(|| config.cluster.waived_nodes.iter().copied().collect()),
    }
}
