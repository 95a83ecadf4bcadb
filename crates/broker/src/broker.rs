//! [`Broker`]: the parts of one node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use quorate_consensus::Scrubber;
use quorate_model::ClusterMap;
use quorate_proto::v1;
use quorate_storage::Storage;

use crate::access::control::AccessControl;
use crate::activity::Activity;
use crate::consumers::share_sessions::ShareSessions;
use crate::coordinator::Coordinators;
use crate::dispatch::Dispatch;
use crate::metrics::{NodeState, forecasts, text};
use crate::repliers::Repliers;
use crate::routing::cluster::Cluster;
use crate::routing::topology::Topologies;
use crate::sagas::SagaWatches;
use crate::settings::Settings;
use crate::transactions::Transactions;

/// The broker of one node. Front ends use it only through a [`Session`](crate::Session).
pub struct Broker {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) access: Arc<AccessControl>,
    pub(crate) dispatch: Arc<Dispatch>,
    pub(crate) transactions: Arc<Transactions>,
    pub(crate) coordinators: Arc<Coordinators>,
    pub(crate) share_sessions: ShareSessions,
    pub(crate) repliers: Arc<Repliers>,
    pub(crate) topologies: Topologies,
    pub(crate) sagas: SagaWatches,
    pub(crate) timetable: crate::schedules::Timetable,
    pub(crate) activity: Activity,
    /// Limits the concurrent `Diagnose` calls of callers without `cluster.get`.
    pub(crate) diagnoses: tokio::sync::Semaphore,
    pub(crate) push_policy: Arc<crate::push_policy::PushPolicy>,
    pub(crate) push_shutdown: crate::push_shutdown::PushShutdown,
    /// The retention of a new topic that sets none.
    pub(crate) default_retention: quorate_model::Retention,
    /// A cluster map, and its copy for front ends.
    pub(crate) map_without_secrets: parking_lot::Mutex<(std::sync::Weak<ClusterMap>, Arc<ClusterMap>)>,
    pub(crate) storage: Storage,
    pub(crate) scrubber: Scrubber,
    /// The settings that operators may see.
    pub(crate) settings: BTreeMap<String, String>,
    /// The number of replicas that a node is sized for.
    pub(crate) partitions_per_node: usize,
    /// Round-robin counter for publish requests without key or partition. Each request goes to one partition.
    pub(crate) round_robin: AtomicU32,
}

impl Broker {
    /// Dispatching runs on `client_runtime`.
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        storage: Storage,
        settings: &Settings,
        client_runtime: tokio::runtime::Handle,
    ) -> Self {
        let dispatch = Arc::new(Dispatch::new(Arc::clone(cluster), client_runtime));
        cluster.router.groups().set_before_transfer(Arc::<Dispatch>::downgrade(&dispatch));
        Self {
            cluster: Arc::clone(cluster),
            access: Arc::new(AccessControl::new(Arc::clone(cluster), &settings.limits)),
            transactions: Arc::new(Transactions::new(Arc::clone(cluster), Arc::clone(&dispatch))),
            dispatch,
            coordinators: Arc::new(Coordinators::new(Arc::clone(cluster))),
            share_sessions: ShareSessions::default(),
            repliers: Arc::default(),
            push_policy: Arc::clone(&settings.push),
            push_shutdown: Default::default(),
            default_retention: settings.retention,
            map_without_secrets: Default::default(),
            topologies: Topologies::new(Arc::clone(cluster)),
            activity: Activity::new(cluster.env.wall_clock_ms()),
            diagnoses: tokio::sync::Semaphore::new(crate::limits::DIAGNOSES_MAX),
            sagas: SagaWatches::default(),
            timetable: Default::default(),
            storage,
            scrubber: Scrubber::new(cluster.router.groups().clone(), Duration::from_millis(settings.scrub_interval_ms)),
            settings: settings.shown.clone(),
            partitions_per_node: settings.limits.partitions_per_node,
            round_robin: AtomicU32::new(fastrand::u32(..)),
        }
    }

    /// All metrics of this node, in the text format of Prometheus.
    pub(crate) async fn render_metrics(&self) -> String {
        let groups = crate::coordinator::consumer_groups::metrics::render(&self.cluster, self.coordinators.led()).await;
        self.render_node_metrics() + &crate::dispatch::metrics::render(&self.dispatch).await + &groups
    }

    /// The metrics without the series that are collected from subscriptions.
    pub(crate) fn render_node_metrics(&self) -> String {
        let Cluster { metrics, router, map, env, data_dir, .. } = &*self.cluster;
        metrics.observe_process();
        metrics.deleted_schemas.set(self.cluster.schemas.topics_with_deleted_schema(&map.current()));
        metrics.schedules.failing.set(self.timetable.failing(&self.cluster).len().try_into().unwrap_or(i64::MAX));
        self.cluster.background.failures().observe();
        let (groups, map) = (router.groups(), map.current());
        metrics.render(&NodeState {
            groups,
            storage: &self.storage,
            scrubber: &self.scrubber,
            map: &map,
            env: &**env,
            data_dir,
        }) + &self.sagas.render_metrics()
            + &self.render_forecasts()
            + &self.render_cleanup(&map)
    }

    fn render_cleanup(&self, map: &ClusterMap) -> String {
        let led = self.cluster.router.groups().list().into_iter().filter(|group| group.leadership().is_self);
        let now_ms = self.cluster.env.wall_clock_ms();
        let named = led.filter_map(|group| {
            let topic = map.topic_by_id(map.partition(group.id())?.0.topic)?;
            let status = self.cluster.cleanup.of(&group, map, now_ms)?;
            let bytes = group.progress().borrow().bytes;
            Some((topic.name.as_str(), (status, if map.cleanup(topic.id).is_queue { bytes } else { 0 })))
        });
        let (topics, (led, queue_bytes)): (Vec<_>, (Vec<_>, Vec<_>)) = named.unzip();
        let erasure = self.cluster.cleanup.erasure(map);
        let erasure = crate::metrics::cleanup::ErasureFigures {
            is_pending: erasure.erased < map.erasure().number,
            uncompacted_replicas: self.cluster.cleanup.uncompacted_replicas.load(std::sync::atomic::Ordering::Relaxed),
            unused_blobs: erasure.unused_blobs,
        };
        text(crate::metrics::cleanup::render(&led, &topics, &queue_bytes, erasure))
    }

    fn render_forecasts(&self) -> String {
        let (certificate, now_ms) = (self.cluster.certificate.as_deref(), self.cluster.env.wall_clock_ms());
        let seconds = certificate.and_then(|it| it.expires_ms()).map(|ms| (ms.saturating_sub(now_ms) / 1_000) as f64);
        let has_problem = certificate.is_some_and(|it| it.problem().is_some());
        text(forecasts::render_node(self.cluster.forecasts.disk().forecast(), seconds, has_problem))
    }

    /// The metrics and settings of this node, for `quorate diagnose`.
    pub(crate) async fn diagnostics(&self) -> v1::GetMetricsResponse {
        v1::GetMetricsResponse {
            settings: self.settings.clone(),
            encryption: self.storage.encryption_status().map(|keys| v1::NodeEncryption {
                master_key_id: keys.master_key.to_string(),
                data_keys_created_ms: keys.data_keys_created_ms,
                problem: keys.problem.unwrap_or_default(),
            }),
            ..self.with_uptime(self.render_metrics().await)
        }
    }

    /// Adds the node's uptime and processors to metrics.
    pub(crate) fn with_uptime(&self, metrics: String) -> v1::GetMetricsResponse {
        v1::GetMetricsResponse {
            metrics,
            settings: BTreeMap::new(),
            encryption: None,
            processors: std::thread::available_parallelism()
                .map_or(1, |count| count.get().try_into().unwrap_or(u32::MAX)),
            uptime_ms: self.cluster.env.wall_clock_ms().saturating_sub(self.cluster.started_ms),
        }
    }
}
