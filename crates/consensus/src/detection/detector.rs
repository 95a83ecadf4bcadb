//! The failure detector: one task per node that exchanges heartbeats, and starts elections when a node is down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};
use quorate_model::GroupId;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_proto::internal::{NodeHeartbeat, envelope::Body};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::DetectionSettings;
use super::disk::{DiskHealth, Probe};
use super::elections::Elections;
use super::light::LightPublishers;
use super::space::DiskLevel;
use super::suspicions::{Nodes, PeerReport, Suspicions};
use super::throttle::DiskThrottle;
use crate::codec;
use crate::group::RaftGroup;
use crate::groups::{Inner, RaftGroups};
use crate::network::Class;
use crate::voters::VoterSets;

/// Time between two samples of each leader's applied index. A follower that is this far behind is not in sync.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Handle through which the crate reports events to the failure detector. Cheap to clone.
#[derive(Clone)]
pub(crate) struct FailureDetector {
    shared: Arc<Shared>,
}

struct Shared {
    inbox: Mutex<Inbox>,
    /// Wakes the task for an event that shouldn't wait for the next heartbeat.
    urgent: Notify,
    /// Nodes whose disks are nearly full, including this one. Outside `inbox`, because every publish reads it.
    low_disks: RwLock<Nodes>,
    /// The level of this node's own disk.
    disk_level: RwLock<DiskLevel>,
    /// The size of the reserve of each node whose disk is short, including this one.
    short_disks: RwLock<BTreeMap<u64, u64>>,
    /// Nodes that take dead letters although their disks may be nearly full, including this one.
    lenders: RwLock<Nodes>,
    throttle: DiskThrottle,
    light_publishers: LightPublishers,
    /// Whether this node is shutting down. Locked while a heartbeat is sent, so that a stale heartbeat can't follow the
    /// announcement.
    is_leaving: Mutex<bool>,
    /// Per peer, the groups opened here that haven't been announced to it yet.
    unannounced: Mutex<BTreeMap<u64, BTreeSet<GroupId>>>,
}

/// The events and reports that other tasks leave for the detector's task.
struct Inbox {
    suspicions: Suspicions,
    /// Groups whose leader changed, or that were opened or closed.
    changed: BTreeSet<GroupId>,
    /// Nodes to which a data link was opened.
    linked: Nodes,
    /// Nodes whose last heartbeat said that they are shutting down.
    leaving: Nodes,
    /// Replicas that other nodes have opened: the node and the group.
    opened: Vec<(u64, GroupId)>,
    /// The latency of each node's disk and whether it is slow, including this node's.
    disks: BTreeMap<u64, (Duration, bool)>,
    /// When each node was last down or had a slow disk.
    unhealthy_at: BTreeMap<u64, Instant>,
}

impl FailureDetector {
    pub(crate) fn new(me: u64, settings: DetectionSettings) -> Self {
        let suspicions = Suspicions::new(me, settings.suspect_after(), Instant::now());
        let (changed, linked, leaving, opened, disks, unhealthy_at) = Default::default();
        let inbox = Inbox { suspicions, changed, linked, leaving, opened, disks, unhealthy_at };
        let shared = Shared {
            inbox: Mutex::new(inbox),
            urgent: Notify::new(),
            low_disks: RwLock::default(),
            disk_level: RwLock::default(),
            short_disks: RwLock::default(),
            lenders: RwLock::default(),
            throttle: DiskThrottle::default(),
            light_publishers: LightPublishers::default(),
            is_leaving: Mutex::new(false),
            unannounced: Mutex::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Records the level of this node's disk, and the size of its reserve.
    pub(crate) fn set_disk_level(&self, me: u64, level: DiskLevel, reserve: u64) {
        *self.shared.disk_level.write() = level;
        let short_reserve = (level >= DiskLevel::Short).then_some(reserve);
        self.set_space(me, short_reserve, level >= DiskLevel::Low, level < DiskLevel::Spent);
    }

    fn set_space(&self, node: u64, short_reserve: Option<u64>, is_low: bool, lends_reserve: bool) {
        for (nodes, is_member) in [(&self.shared.lenders, lends_reserve), (&self.shared.low_disks, is_low)] {
            if nodes.read().contains(&node) != is_member {
                let mut nodes = nodes.write();
                if is_member {
                    nodes.insert(node)
                } else {
                    nodes.remove(&node)
                };
            }
        }
        let mut short = self.shared.short_disks.write();
        match short_reserve {
            Some(reserve) => short.insert(node, reserve),
            None => short.remove(&node),
        };
    }

    pub(crate) fn throttle(&self) -> &DiskThrottle {
        &self.shared.throttle
    }

    pub(crate) fn light_publishers(&self) -> &LightPublishers {
        &self.shared.light_publishers
    }

    pub(crate) fn disk_level(&self) -> DiskLevel {
        *self.shared.disk_level.read()
    }

    /// The size of a node's reserve, if its disk is short.
    pub(crate) fn short_disk_reserve(&self, node: u64) -> Option<u64> {
        self.shared.short_disks.read().get(&node).copied()
    }

    pub(crate) fn lends_reserve(&self, node: u64) -> bool {
        self.shared.lenders.read().contains(&node)
    }

    pub(crate) fn has_low_disk(&self, node: u64) -> bool {
        self.shared.low_disks.read().contains(&node)
    }

    pub(crate) fn has_slow_disk(&self, node: u64) -> bool {
        self.inbox().disks.get(&node).is_some_and(|(_, is_slow)| *is_slow)
    }

    pub(crate) fn disk_latency(&self, node: u64) -> Duration {
        self.inbox().disks.get(&node).map(|(latency, _)| *latency).unwrap_or_default()
    }

    pub(crate) fn last_message(&self, node: u64) -> Option<Instant> {
        self.inbox().suspicions.last_message(node)
    }

    pub(crate) fn last_unhealthy(&self, node: u64) -> Option<Instant> {
        self.inbox().unhealthy_at.get(&node).copied()
    }

    /// Returns a voter's node whose disk is nearly full, if no majority of the voters is up and has free space.
    pub(crate) fn blocking_low_disk(
        &self,
        voters: impl FnOnce() -> VoterSets,
        is_up: impl Fn(u64) -> bool,
    ) -> Option<u64> {
        let low = self.shared.low_disks.read();
        if low.is_empty() {
            return None;
        }
        let voters = voters();
        let has_space = voters.has_majority(|node| !low.contains(&node) && is_up(node));
        voters.nodes().find(|node| !has_space && low.contains(node))
    }

    pub(crate) fn set_peers(&self, nodes: &Nodes) {
        self.inbox().suspicions.set_peers(Instant::now(), nodes);
    }

    pub(crate) fn suspects(&self, node: u64) -> bool {
        self.inbox().suspicions.report(Instant::now()).suspected.contains(&node)
    }

    /// Records that a message arrived from a node.
    pub(crate) fn heard(&self, node: u64) {
        self.inbox().suspicions.heard(Instant::now(), node);
    }

    /// Records a node's heartbeat.
    pub(crate) fn heartbeat(&self, node: u64, heartbeat: NodeHeartbeat) {
        let NodeHeartbeat { unheard, suspected, disk_is_low, is_leaving, opened_group_ids, .. } = heartbeat;
        self.set_space(node, heartbeat.short_disk_reserve, disk_is_low, heartbeat.lends_reserve);
        self.throttle().set_room(node, heartbeat.disk_room_bytes);
        heartbeat.light_publishers.iter().for_each(|id| self.light_publishers().heard(*id));
        let report = PeerReport { unheard: unheard.into_iter().collect(), suspected: suspected.into_iter().collect() };
        let mut inbox = self.inbox();
        match heartbeat.disk_latency_ms {
            Some(ms) => inbox.disks.insert(node, (Duration::from_millis(ms.into()), heartbeat.disk_is_slow)),
            None => inbox.disks.remove(&node),
        };
        if is_leaving {
            inbox.leaving.insert(node);
        } else {
            inbox.leaving.remove(&node);
        }
        inbox.opened.extend(opened_group_ids.iter().map(|id| (node, GroupId::new(*id))));
        if inbox.suspicions.heartbeat(Instant::now(), node, report) || !opened_group_ids.is_empty() {
            self.shared.urgent.notify_one();
        }
    }

    /// Announces that this node is shutting down. Leadership transfers use the same link, so they arrive after the
    /// announcement.
    pub(crate) fn announce_leaving(&self, groups: &RaftGroups) {
        *self.shared.is_leaving.lock() = true;
        let report = self.inbox().suspicions.report(Instant::now());
        self.send_heartbeat(&report, groups);
    }

    /// Whether another node has announced that it is shutting down.
    pub(crate) fn is_leaving(&self, node: u64) -> bool {
        self.inbox().leaving.contains(&node)
    }

    /// Whether this node is shutting down.
    pub(crate) fn has_announced_leaving(&self) -> bool {
        *self.shared.is_leaving.lock()
    }

    fn send_heartbeat(&self, report: &PeerReport, groups: &RaftGroups) {
        let me = groups.peers().me().node;
        let (latency, disk_is_slow) = self.inbox().disks.get(&me).copied().unwrap_or_default();
        let is_leaving = self.shared.is_leaving.lock();
        let heartbeat = NodeHeartbeat {
            unheard: report.unheard.iter().copied().collect(),
            suspected: report.suspected.iter().copied().collect(),
            disk_is_low: groups.peers().has_low_disk(),
            short_disk_reserve: self.short_disk_reserve(me),
            lends_reserve: self.lends_reserve(me),
            disk_room_bytes: self.throttle().room(me),
            light_publishers: self.light_publishers().take_unannounced(),
            clock_ms: groups.peers().env().own_clock_ms(),
            agreed_time_ms: groups.peers().env().agreed_time_ms().unwrap_or_default(),
            is_leaving: *is_leaving,
            opened_group_ids: Vec::new(),
            disk_latency_ms: Some(u32::try_from(latency.as_millis()).unwrap_or(u32::MAX)),
            disk_is_slow,
            position: Some(codec::position_to_wire(groups.peers().history().position())),
        };
        let mut unannounced = std::mem::take(&mut *self.shared.unannounced.lock());
        for node in groups.peers().nodes() {
            let opened = unannounced.remove(&node).unwrap_or_default();
            let opened_group_ids = opened.iter().map(|id| id.get()).collect();
            let heartbeat = Body::NodeHeartbeat(NodeHeartbeat { opened_group_ids, ..heartbeat.clone() });
            // If the send fails, announce the groups with a later heartbeat. A node whose process is gone needs no
            // announcement, because its leaders won't be backing off after its restart.
            if groups.peers().link(node, Class::Control).post(heartbeat).is_err() && !self.is_gone(node) {
                self.shared
                    .unannounced
                    .lock()
                    .entry(node)
                    .or_default()
                    .extend(opened.into_iter().filter(|id| groups.get(*id).is_some()));
            }
        }
    }

    /// Announces a newly opened replica with the next heartbeat. A restarted node connects before it has opened its
    /// replicas, so their leaders may be backing off from it.
    pub(crate) fn group_opened(&self, group: GroupId, nodes: &[u64]) {
        nodes.iter().for_each(|node| _ = self.shared.unannounced.lock().entry(*node).or_default().insert(group));
        self.group_changed(group);
    }

    /// Records that a node's process is gone: its connection was lost, and its address refuses new ones.
    pub(crate) fn gone(&self, node: u64) {
        self.inbox().suspicions.gone(node);
        self.shared.urgent.notify_one();
    }

    /// Whether a node's process is gone, and nothing has arrived from it since.
    pub(crate) fn is_gone(&self, node: u64) -> bool {
        self.inbox().suspicions.is_gone(node)
    }

    /// Records that the data link to a node has opened.
    pub(crate) fn linked(&self, node: u64) {
        self.inbox().linked.insert(node);
        self.shared.urgent.notify_one();
    }

    /// Records that a group's leader or voters changed, or that it was opened or closed.
    pub(crate) fn group_changed(&self, group: GroupId) {
        self.inbox().changed.insert(group);
        self.shared.urgent.notify_one();
    }

    fn inbox(&self) -> MutexGuard<'_, Inbox> {
        self.shared.inbox.lock()
    }

    /// Runs the failure detector until the groups are dropped.
    pub(crate) async fn run(self, me: u64, settings: DetectionSettings, groups: Weak<Inner>) {
        let mut state = DetectorState {
            me,
            probe: Probe::default(),
            disk: DiskHealth::default(),
            slow: Nodes::new(),
            elections: Elections::new(me),
            report: PeerReport::default(),
            down: Nodes::new(),
            heartbeat_at: Instant::now(),
            sampled_at: Instant::now(),
        };
        loop {
            let now = Instant::now();
            let wake_at = {
                let Some(groups) = groups.upgrade().map(RaftGroups::from_inner) else { return };
                state.step(now, &self, &groups, settings.heartbeat())
            };
            tokio::select! {
                () = tokio::time::sleep_until(wake_at) => {}
                () = self.shared.urgent.notified() => {}
            }
        }
    }
}

/// The detector task's state between steps.
struct DetectorState {
    me: u64,
    probe: Probe,
    disk: DiskHealth,
    /// The nodes with a slow disk.
    slow: Nodes,
    elections: Elections,
    /// The last report that this node sent.
    report: PeerReport,
    down: Nodes,
    heartbeat_at: Instant,
    sampled_at: Instant,
}

impl DetectorState {
    /// Measures this node's disk, and records which nodes are down or slow.
    fn check_health(&mut self, now: Instant, groups: &RaftGroups, suspected: &Nodes, down: &Nodes) {
        let detector = groups.peers().detector();
        let nodes = groups.peers().nodes();
        let latency_of =
            |node: &u64| detector.inbox().disks.get(node).filter(|_| !suspected.contains(node)).map(|it| it.0);
        let others: Vec<Option<Duration>> = nodes.iter().map(latency_of).collect();
        let latency = self.probe.measure(now, groups.storage(), &others);
        let is_slow = self.disk.step(now, latency, &others) && !is_planted(Bug::SlowDiskLeads);
        match (self.slow.contains(&self.me), is_slow) {
            (false, true) => tracing::warn!(?latency, "the disk hangs or is slow: giving up all leaderships"),
            (true, false) => tracing::info!(?latency, "the disk is no longer slower than those of most nodes"),
            _ => {}
        }
        let mut inbox = detector.inbox();
        inbox.disks.retain(|node, _| nodes.binary_search(node).is_ok());
        inbox.disks.insert(self.me, (latency, is_slow));
        self.slow = inbox.disks.iter().filter(|(_, (_, is_slow))| *is_slow).map(|(node, _)| *node).collect();
        inbox.unhealthy_at.extend(self.slow.union(down).map(|node| (*node, now)));
        inbox.unhealthy_at.retain(|node, _| nodes.binary_search(node).is_ok());
    }

    /// Sends due heartbeats and starts due elections. Returns the time of the next step.
    fn step(&mut self, now: Instant, detector: &FailureDetector, groups: &RaftGroups, heartbeat: Duration) -> Instant {
        let (report, down, changed, linked, next_silence) = {
            let mut inbox = detector.inbox();
            inbox.suspicions.step(now);
            let changed = std::mem::take(&mut inbox.changed);
            let linked = std::mem::take(&mut inbox.linked);
            let suspicions = &inbox.suspicions;
            (suspicions.report(now), suspicions.down(now), changed, linked, suspicions.next_silence(now))
        };
        assert!(down.is_subset(&report.suspected), "nodes {down:?} are down, but not all are suspected");

        // Send a changed report at once, because the other nodes need it to declare a node down.
        if now >= self.heartbeat_at || report != self.report {
            self.check_health(now, groups, &report.suspected, &down);
            detector.send_heartbeat(&report, groups);
            groups.storage().flush_deferred();
            self.heartbeat_at = now + heartbeat;
        }
        if now >= self.sampled_at + SAMPLE_INTERVAL {
            groups.list().iter().for_each(RaftGroup::sample_applied);
            self.sampled_at = now;
        }

        // Tell the election schedule about new leaders and voters.
        for id in &changed {
            match groups.get(*id) {
                Some(group) => {
                    let leader = group.leadership().leader.map(|leader| leader.node.get());
                    self.elections.set_leader(*id, &group.voter_nodes(), group.voter_sets(), leader);
                }
                None => self.elections.closed(*id),
            }
        }

        for node in down.difference(&self.down) {
            tracing::warn!(node, led = self.elections.led_by(*node).len(), "node is down");
            drop_leases(&self.elections.led_by(*node), groups);
        }
        for node in self.down.difference(&down) {
            tracing::info!(node, "node is back");
        }

        // Followers that have become reachable shouldn't wait for their leaders' back-off.
        for node in linked {
            resume_replication(node, &self.elections.led_here_with(node), groups);
        }
        let opened = std::mem::take(&mut detector.inbox().opened);
        for (node, group) in opened {
            resume_replication(node, &[group], groups);
        }

        // A node with a slow disk campaigns after all others.
        self.elections.review(now, &changed, &down, &(&report.suspected | &self.slow));
        for id in self.elections.due(now, &report.suspected, random_below) {
            start_election(id, &down, groups);
        }
        self.report = report;
        self.down = down;
        [next_silence, self.elections.next_due(now)].into_iter().flatten().fold(self.heartbeat_at, Instant::min)
    }
}

/// Ends the leases of a failed node's leaderships, so that the replicas here can vote at once. A pre-vote succeeds only
/// after a majority has done so.
fn drop_leases(led: &[GroupId], groups: &RaftGroups) {
    for group in led.iter().filter_map(|id| groups.get(*id)) {
        groups.tasks().spawn("raft_election", async move { group.drop_lease().await });
    }
}

/// Resumes replication to a follower that is back, without waiting for openraft's back-off. This also sends the commit
/// index, which an idle group would only send with its next write.
fn resume_replication(node: u64, ids: &[GroupId], groups: &RaftGroups) {
    for group in ids.iter().filter_map(|id| groups.get(*id)).filter(|group| group.leadership().is_self) {
        groups.tasks().spawn("raft_replication", async move { group.resume_replication_to(node).await });
    }
}

fn start_election(id: GroupId, down: &Nodes, groups: &RaftGroups) {
    let Some(group) = groups.get(id) else { return };
    let leader_is_down = group.leadership().leader.is_some_and(|leader| down.contains(&leader.node.get()));
    groups.tasks().spawn("raft_election", async move {
        if leader_is_down {
            group.drop_lease().await;
        }
        group.campaign().await;
    });
}

fn random_below(bound: Duration) -> Duration {
    bound.mul_f64(fastrand::f64())
}
