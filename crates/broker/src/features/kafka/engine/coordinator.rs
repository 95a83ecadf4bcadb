//! [`Coordinators`]: Kafka's coordinators of groups and transactions, for the partitions of `_quorate.groups` that this
//! node leads (docs/design/kafka-groups.md).
//!
//! | module | what it does |
//! |---|---|
//! | `led` | one partition for one term: reads its state, and proposes commands |
//! | `caller_limits` | keeps one caller from filling a partition |
//! | `kinds` | keeps a consumer group and a share group from getting the same id |
//! | `classic` | groups that use JoinGroup |
//! | `consumer` | groups that use the protocol of KIP-848 |
//! | `share_groups` | the members of share groups |
//! | `transactions` | transactional ids |
//! | `expiry` | removes old offsets, and those of deleted topics |
//! | `groups` | the requests, answers and errors of consumer groups |
//! | `consumer_groups` | the members and lag of consumer groups, for operators |

pub(crate) mod caller_limits;
pub(crate) mod classic;
pub(crate) mod consumer;
pub(crate) mod consumer_groups;
mod expiry;
pub mod groups;
mod kinds;
mod led;
pub(crate) mod share_groups;
pub(crate) mod transactions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_consensus::RaftGroup;
use quorate_model::coordinator::{
    CoordinatorCommand, CoordinatorEntry, CoordinatorReply, GROUPS_TOPIC, PARTITIONS, partition_of,
};
use quorate_model::{ClusterMap, PartitionCommand, Retention, TopicName};
use tokio::sync::watch;

use crate::platform::background::report;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::map::LeadersMaps;
use crate::routing::router::Routing;

pub(crate) use self::kinds::GroupKind;
pub(crate) use self::led::LedCoordinator;

/// How often a coordinator checks that it still leads and reaches a majority. It is also the pause before a failed step
/// is repeated.
const CHECK_PERIOD: Duration = Duration::from_millis(500);

/// The coordinators of this node.
pub(crate) struct Coordinators {
    cluster: Arc<Cluster>,
    /// The coordinators that run on this node, by the index of their partition.
    led: watch::Sender<BTreeMap<u32, Arc<LedCoordinator>>>,
    /// Locked while this node creates the topic `_quorate.groups`, so that concurrent requests create it only once.
    creating: tokio::sync::Mutex<()>,
}

impl Coordinators {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        Self { cluster, led: watch::Sender::new(BTreeMap::new()), creating: tokio::sync::Mutex::default() }
    }

    /// The partition that holds a group or a transactional id. Creates the topic at its first use.
    pub(crate) async fn partition(&self, id: &str, deadline: Deadline) -> Result<Partition, ApiError> {
        if let Some(topic) = self.cluster.map.current().topic(GROUPS_TOPIC) {
            return Partition::of(topic, partition_of(id));
        }
        // This future is boxed, because it runs only once, and would make the futures of all requests larger.
        Box::pin(self.create_topic(deadline)).await?;
        Partition::of(&*self.cluster.topic(GROUPS_TOPIC).await?, partition_of(id))
    }

    async fn create_topic(&self, deadline: Deadline) -> Result<(), ApiError> {
        let _creating = deadline.limit(self.creating.lock()).await.map_err(|_| self.cluster.no_metadata_leader())?;
        let map = self.cluster.known_map(deadline).await?;
        if map.topic(GROUPS_TOPIC).is_some() {
            return Ok(());
        }
        let unlimited = Retention { age_ms: None, bytes: None, messages: None };
        self.cluster.create_system_topic(TopicName::groups(), PARTITIONS, unlimited, deadline).await?;
        self.cluster.wait_for_all_maps(deadline).await;
        Ok(())
    }

    /// All partitions of the topic; none before its first use.
    pub(crate) fn partitions(&self) -> Vec<Partition> {
        let map = self.cluster.map.current();
        map.topic(GROUPS_TOPIC).and_then(|topic| Partition::all(topic).ok()).unwrap_or_default()
    }

    /// The coordinator of a group or a transactional id, if it is on this node.
    pub(crate) async fn local(&self, id: &str, deadline: Deadline) -> Result<Arc<LedCoordinator>, ApiError> {
        let partition = partition_in(&self.cluster.map.current(), partition_of(id));
        self.local_partition(&partition.ok_or_else(|| ApiError::no_leader(GROUPS_TOPIC))?, deadline).await
    }

    /// The coordinator of a partition, if it is on this node. If this node has just been elected, waits until its
    /// coordinator has started.
    pub(crate) async fn local_partition(
        &self,
        partition: &Partition,
        deadline: Deadline,
    ) -> Result<Arc<LedCoordinator>, ApiError> {
        let mut all = self.led.subscribe();
        let deadline = deadline.for_election();
        loop {
            let led = all.borrow_and_update().get(&partition.id.index).cloned();
            if let Some(led) = led.filter(|led| led.is_current()) {
                return Ok(led);
            }
            if self.led_replica(partition).is_none() || deadline.expired() {
                let leader = self.cluster.router.leader(partition.group).filter(|it| it.node != self.cluster.node);
                return Err(match leader {
                    Some(leader) => ApiError::not_leader(&partition.label(), leader, &self.cluster.map.current()),
                    None => ApiError::no_leader(&partition.label()),
                });
            }
            let _ = deadline.within(CHECK_PERIOD).limit(all.changed()).await;
        }
    }

    /// The coordinators on this node that are ready.
    pub(crate) fn led(&self) -> Vec<Arc<LedCoordinator>> {
        self.led.borrow().values().filter(|led| led.is_current()).cloned().collect()
    }

    /// Commits a command in a partition of the topic, wherever its leader is.
    pub(crate) async fn propose_at(
        &self,
        partition: &Partition,
        command: CoordinatorCommand,
        deadline: Deadline,
    ) -> Result<CoordinatorReply, ApiError> {
        propose_at(&self.cluster, partition, command, deadline).await
    }

    /// This node's replica of a partition, if it leads and reaches a majority.
    pub(crate) fn led_replica(&self, partition: &Partition) -> Option<RaftGroup> {
        let group = self.cluster.router.groups().get(partition.group)?;
        (group.leadership().is_self && group.has_working_leader()).then_some(group)
    }

    /// Runs the coordinators of the partitions that this node leads, for as long as the node runs.
    pub(crate) async fn run(self: Arc<Self>) {
        if self.cluster.map.watch().wait_for(|map| map.topic(GROUPS_TOPIC).is_some()).await.is_err() {
            return;
        }
        let mut parts: FuturesUnordered<_> = (0..PARTITIONS).map(|index| self.follow(index).boxed()).collect();
        parts.push(self.follow_nodes().boxed());
        while parts.next().await.is_some() {}
    }

    /// While this node leads the metadata group, adapts the topic's replication factor to the number of nodes.
    async fn follow_nodes(&self) {
        let mut maps = LeadersMaps::new(&self.cluster);
        loop {
            let map = maps.next().await;
            let Some(topic) = map.topic(GROUPS_TOPIC) else { continue };
            let result = self.cluster.follow_nodes(&map, topic).await;
            report(GROUPS_TOPIC, &result);
            if result.is_err() {
                tokio::time::sleep(CHECK_PERIOD).await;
            }
        }
    }

    /// Runs the coordinator of one partition whenever this node leads it.
    async fn follow(&self, index: u32) {
        let mut leaders = self.cluster.router.leaders().watch();
        loop {
            leaders.mark_unchanged();
            let partition = partition_in(&self.cluster.map.current(), index);
            let group = partition.as_ref().and_then(|it| self.cluster.router.groups().get(it.group));
            match partition.zip(group.filter(|group| group.leadership().is_self)) {
                Some((partition, group)) => self.lead(partition, group).await,
                None if leaders.changed().await.is_err() => return,
                None => {}
            }
        }
    }

    /// Runs a coordinator until its term ends or it loses its majority. The next coordinator starts all timers again,
    /// so a client never expires because it couldn't reach its coordinator.
    async fn lead(&self, partition: Partition, group: RaftGroup) {
        let index = partition.id.index;
        let mut leadership = group.watch_leadership();
        let (led, proposals) = LedCoordinator::new(Arc::clone(&self.cluster), partition, group);
        if led.group.read_barrier().await.is_err() || !led.is_current() {
            let _ = tokio::time::timeout(CHECK_PERIOD, leadership.changed()).await;
            return;
        }
        // The guard cancels `ended`, and so fails the waiting requests, even if this future is dropped.
        let _ending = led.ended.clone().drop_guard();
        classic::load(&led);
        let _listed = ListEntry::new(&self.led, index, &led);
        let lasting = async {
            while led.is_current() {
                let _ = tokio::time::timeout(CHECK_PERIOD, leadership.changed()).await;
            }
        };
        tokio::select! {
            biased;
            () = lasting => {}
            () = proposals.run(&led) => {}
            () = classic::run(&led).boxed() => {}
            () = consumer::run(&led).boxed() => {}
            () = transactions::run(&led).boxed() => {}
            () = expiry::run(&led).boxed() => {}
        }
    }
}

/// Keeps a coordinator in the node's list until it is dropped. The entry must also go when the task is cancelled, or
/// the list would keep the replica of a stopped node open.
struct ListEntry<'a> {
    all: &'a watch::Sender<BTreeMap<u32, Arc<LedCoordinator>>>,
    index: u32,
}

impl<'a> ListEntry<'a> {
    fn new(all: &'a watch::Sender<BTreeMap<u32, Arc<LedCoordinator>>>, index: u32, led: &Arc<LedCoordinator>) -> Self {
        all.send_modify(|all| _ = all.insert(index, Arc::clone(led)));
        Self { all, index }
    }
}

impl Drop for ListEntry<'_> {
    fn drop(&mut self) {
        self.all.send_modify(|all| _ = all.remove(&self.index));
    }
}

fn partition_in(map: &ClusterMap, index: u32) -> Option<Partition> {
    Partition::of(map.topic(GROUPS_TOPIC)?, index).ok()
}

/// Commits a command in a partition of the topic, in an entry of its own. It is forwarded to the leader.
pub(crate) async fn propose_at(
    cluster: &Cluster,
    partition: &Partition,
    command: CoordinatorCommand,
    deadline: Deadline,
) -> Result<CoordinatorReply, ApiError> {
    led::check_size(command.bytes())?;
    let entry = CoordinatorEntry { time_ms: cluster.env.wall_clock_ms(), cut: false, commands: vec![command] };
    let encoded = PartitionCommand::Coordinate(entry).encode();
    let reply = cluster.router.execute(partition.target(), encoded, Routing::Forward, deadline).await;
    let reply = reply.map_err(|error| cluster.route_error(error, partition, Routing::Forward))?;
    led::replies(reply)?.pop().ok_or_else(ApiError::unexpected_reply)
}
