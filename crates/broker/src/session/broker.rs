//! [`Broker`]: the parts of one node.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use quorate_consensus::Scrubber;
use quorate_model::ClusterMap;
use quorate_storage::Storage;

use crate::access::control::AccessControl;
use crate::delivery::dispatch::Dispatch;
use crate::features::diagnostics::engine::DiagnosticsEngine;
use crate::features::diagnostics::engine::history::SampleHistory;
use crate::features::diagnostics::engine::refused_clients::RefusedClients;
use crate::features::kafka::engine::KafkaEngine;
use crate::features::kafka::engine::coordinator::Coordinators;
use crate::features::kafka::engine::share_sessions::ShareSessions;
use crate::features::kv::engine::KeyIndexes;
use crate::features::push::engine::PushEngine;
use crate::features::requests::engine::Repliers;
use crate::features::sagas::engine::SagaWatches;
use crate::features::schedules::engine::Timetable;
use crate::features::transactions::engine::Transactions;
use crate::platform::limits::DIAGNOSES_MAX;
use crate::platform::settings::Settings;
use crate::routing::cluster::Cluster;
use crate::routing::stop_turn::StopTurn;
use crate::routing::topology::Topologies;

/// The broker of one node. Front ends use it only through a [`Session`](crate::Session).
pub struct Broker {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) access: Arc<AccessControl>,
    pub(crate) dispatch: Arc<Dispatch>,
    pub(crate) transactions: Arc<Transactions>,
    pub(crate) kafka: KafkaEngine,
    pub(crate) repliers: Arc<Repliers>,
    pub(crate) topologies: Topologies,
    pub(crate) stop_turn: StopTurn,
    pub(crate) sagas: SagaWatches,
    pub(crate) key_indexes: Arc<KeyIndexes>,
    pub(crate) timetable: Timetable,
    pub(crate) diagnostics: DiagnosticsEngine,
    pub(crate) push: PushEngine,
    /// The retention of a new topic that sets none.
    pub(crate) default_retention: quorate_model::Retention,
    /// Whether the age in `default_retention` was configured. Only then is it a limit, instead of a kept time.
    pub(crate) is_retention_age_set: bool,
    /// The cache of [`Session::metadata`](crate::Session::metadata): the last cluster map that was asked for, and its
    /// copy without secrets.
    pub(crate) map_without_secrets: parking_lot::Mutex<(std::sync::Weak<ClusterMap>, Arc<ClusterMap>)>,
    pub(crate) storage: Storage,
    pub(crate) scrubber: Scrubber,
    /// The setting `limits.partitions_per_node`: the number of replicas that a node is sized for.
    pub(crate) partitions_per_node: usize,
    /// Round-robin counter for publish requests without key or partition. Each request goes to one partition.
    pub(crate) round_robin: AtomicU32,
}

impl Broker {
    /// Builds the broker's parts. The delivery of messages to consumers runs on `client_runtime`.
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
            access: Arc::new(AccessControl::new(Arc::clone(cluster), settings)),
            transactions: Arc::new(Transactions::new(Arc::clone(cluster), Arc::clone(&dispatch))),
            dispatch,
            kafka: KafkaEngine {
                coordinators: Arc::new(Coordinators::new(Arc::clone(cluster))),
                share_sessions: ShareSessions::default(),
            },
            repliers: Arc::default(),
            push: PushEngine { policy: Arc::clone(&settings.push), shutdown: Default::default() },
            default_retention: settings.retention,
            is_retention_age_set: settings.is_retention_age_set,
            map_without_secrets: Default::default(),
            topologies: Topologies::new(Arc::clone(cluster)),
            stop_turn: StopTurn::default(),
            diagnostics: DiagnosticsEngine {
                samples: SampleHistory::new(cluster.env.wall_clock_ms()),
                refused_clients: RefusedClients::default(),
                diagnoses: tokio::sync::Semaphore::new(DIAGNOSES_MAX),
                settings: settings.shown.clone(),
            },
            sagas: SagaWatches::default(),
            key_indexes: Arc::new(KeyIndexes::new(cluster.reads.bytes_limit)),
            timetable: Default::default(),
            storage,
            scrubber: Scrubber::new(cluster.router.groups().clone(), Duration::from_millis(settings.scrub_interval_ms)),
            partitions_per_node: settings.limits.partitions_per_node,
            round_robin: AtomicU32::new(fastrand::u32(..)),
        }
    }
}
