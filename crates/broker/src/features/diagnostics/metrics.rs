//! Renders this node's metrics, which it collects from all parts of the broker.

use std::collections::BTreeMap;

use quorate_model::ClusterMap;
use quorate_proto::v1;

use crate::platform::metrics::cleanup::ErasureFigures;
use crate::platform::metrics::{NodeState, forecasts, text};
use crate::routing::cluster::Cluster;
use crate::session::broker::Broker;

impl Broker {
    /// All metrics of this node, in the text format of Prometheus.
    pub(crate) async fn render_metrics(&self) -> String {
        let groups = crate::features::kafka::engine::coordinator::consumer_groups::metrics::render(
            &self.cluster,
            self.kafka.coordinators.led(),
        )
        .await;
        self.render_node_metrics() + &crate::delivery::dispatch::metrics::render(&self.dispatch).await + &groups
    }

    /// The node's metrics, without the series of single subscriptions and consumer groups, which are slow to collect.
    pub(crate) fn render_node_metrics(&self) -> String {
        let Cluster { metrics, router, map, env, config, .. } = &*self.cluster;
        metrics.observe_process();
        metrics.deleted_schemas.set(self.cluster.schemas.topics_with_deleted_schema(&map.current()));
        metrics.schedules.failing.set(self.timetable.failing(&self.cluster).len().try_into().unwrap_or(i64::MAX));
        self.cluster.background.failures().observe();
        let groups = router.groups();
        let map = map.current();
        metrics.render(&NodeState {
            groups,
            storage: &self.storage,
            scrubber: &self.scrubber,
            map: &map,
            env: &**env,
            data_dir: &config.data_dir,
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
            Some((status, map.cleanup(topic.id).is_queue.then_some((topic.name.as_str(), bytes))))
        });
        let (led, queues): (Vec<_>, Vec<_>) = named.unzip();
        let erasure = self.cluster.cleanup.erasure(map);
        let erasure = ErasureFigures {
            is_pending: erasure.erased < map.erasure().number,
            uncompacted_replicas: self.cluster.cleanup.uncompacted_replicas.load(std::sync::atomic::Ordering::Relaxed),
            unused_blobs: erasure.unused_blobs,
        };
        text(crate::platform::metrics::cleanup::render(&led, &queues, erasure))
    }

    fn render_forecasts(&self) -> String {
        let certificate = self.cluster.certificate.as_deref();
        let now_ms = self.cluster.env.wall_clock_ms();
        let seconds = certificate.and_then(|it| it.expires_ms()).map(|ms| (ms.saturating_sub(now_ms) / 1_000) as f64);
        let has_problem = certificate.is_some_and(|it| it.problem().is_some());
        text(forecasts::render_node(self.cluster.forecasts.disk().forecast(), seconds, has_problem))
    }

    /// The metrics and settings of this node, for `quorate diagnose`.
    pub(crate) async fn diagnostics(&self) -> v1::GetMetricsResponse {
        v1::GetMetricsResponse {
            settings: self.diagnostics.settings.clone(),
            encryption: self.storage.encryption_status().map(|keys| v1::NodeEncryption {
                master_key_id: keys.master_key.to_string(),
                data_keys_created_ms: keys.data_keys_created_ms,
                problem: keys.problem.unwrap_or_default(),
            }),
            ..self.with_uptime(self.render_metrics().await)
        }
    }

    /// Wraps rendered metrics in a response, together with the node's uptime and its number of processors.
    pub(crate) fn with_uptime(&self, metrics: String) -> v1::GetMetricsResponse {
        v1::GetMetricsResponse {
            metrics,
            settings: BTreeMap::new(),
            encryption: None,
            processors: std::thread::available_parallelism()
                .map_or(1, |count| count.get().try_into().unwrap_or(u32::MAX)),
            uptime_ms: self.cluster.env.wall_clock_ms().saturating_sub(self.cluster.config.started_ms),
        }
    }
}
