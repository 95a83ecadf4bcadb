//! Tests a router without background tasks, so that each test controls which map and which leaders the router knows.

use std::io;
use std::path::Path;
use std::sync::Arc;

use futures::future::{BoxFuture, pending};
use quorate_consensus::{AdmissionLimits, BoxIo, DetectionSettings, Env, GroupSpec, GroupsConfig, Listener};
use quorate_model::{ClusterMap, MachineKind, PartitionId, ReplicaId, TopicId};
use quorate_storage::{OpenError, SimDisk, Storage, StoreHistory, TailCacheLimits};

use super::*;

const NODE: NodeId = NodeId::new(1);

struct NoNetwork;

impl Env for NoNetwork {
    fn listen(&self, _: &str) -> BoxFuture<'static, io::Result<Listener>> {
        Box::pin(pending())
    }

    fn connect(&self, _: &str) -> BoxFuture<'static, io::Result<BoxIo>> {
        Box::pin(pending())
    }

    fn wall_clock_ms(&self) -> u64 {
        0
    }

    fn open_storage(&self, directory: &Path) -> BoxFuture<'static, Result<Storage, OpenError>> {
        Box::pin(std::future::ready(SimDisk::new(|| Duration::ZERO).open(directory)))
    }
}

/// The router of a node with an empty map, no replicas and no peers.
pub(crate) async fn isolated_router() -> Router {
    let config = GroupsConfig {
        restored_without: None,
        cluster: "test".to_owned(),
        node: NODE,
        store_id: 1,
        detection: DetectionSettings::default(),
        tail_cache: TailCacheLimits::default(),
        admission: AdmissionLimits { in_flight_bytes: 1 << 20, in_flight_requests: 10, queued_bytes: 1 << 20 },
        catch_up_bytes_per_second: 1 << 20,
    };
    let storage = NoNetwork.open_storage(Path::new("simulated")).await.expect("an empty disk");
    let history = StoreHistory::begin(&storage, 1, false).await.expect("a new store");
    let groups = RaftGroups::new(config, Arc::new(NoNetwork), storage, history, tokio::runtime::Handle::current());
    Router::new(NODE, groups.expect("valid settings"), LeaderCache::new(), MapView::new(ClusterMap::default(), &[]))
}

#[tokio::test(start_paused = true)]
async fn a_command_that_the_map_allows_is_accepted_before_the_raft_groups_learn_the_level() {
    let router = isolated_router().await;
    let group = GroupId::new(5);
    let replicas = vec![Replica { id: ReplicaId::new(1), node: NODE }];
    let kind = MachineKind::Partition(PartitionId::new(TopicId::new(1), 0));
    let spec = GroupSpec { group, replica: replicas[0].id, kind, placement: replicas.clone(), is_new: true };
    let opened = router.groups.open(spec).await.expect("a new replica");
    opened.watch_leadership().wait_for(|now| now.is_self).await.expect("the only voter leads");
    let subscription = SubscriptionId::new(1);
    let start = Offset::ZERO;
    let command = PartitionCommand::BeginSubscription { subscription, start, counts_removed: true }.encode();
    let target = Target { group, replicas: &replicas };
    let execute = || router.execute(target, command.clone(), Routing::Direct, Deadline::after(LEADER_WAIT));
    assert!(matches!(execute().await, Err(RouteError::NotYetSupported { .. })));

    let mut map = ClusterMap::default();
    map.version = 1;
    map.level = quorate_model::FEATURE_LEVEL;
    map.metadata.replicas = replicas.clone();
    router.map.offer(Arc::new(map));
    assert!(router.groups.level() < quorate_model::FEATURE_LEVEL);
    let outcome = execute().await;
    assert!(matches!(outcome, Ok(Reply::Subscription(Ok(_)))), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn a_missing_leader_is_reported_in_time_for_a_distant_caller() {
    let router = isolated_router().await;
    let command = PartitionCommand::Append { time_ms: 1, batch: Bytes::new() }.encode();
    for (timeout_ms, wait_ms) in [(500, 400), (3_000, 2_500), (5_000, 4_000), (30_000, 4_000)] {
        let begun = tokio::time::Instant::now();
        let deadline = Deadline::after(Duration::from_millis(timeout_ms));
        let target = Target { group: GroupId::new(5), replicas: &[] };
        let outcome = router.execute(target, command.clone(), Routing::Forward, deadline).await;
        assert!(matches!(outcome, Err(RouteError::NotLeader(None))), "{outcome:?}");
        let waited = begun.elapsed();
        assert!(waited.abs_diff(Duration::from_millis(wait_ms)) <= LEADER_POLL, "{waited:?} of {timeout_ms} ms");
    }
}
