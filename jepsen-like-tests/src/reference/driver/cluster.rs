//! Starts the simulation, and does what happens to a whole cluster: restarts, clock changes, erasures and copies.

use std::cell::RefCell;
use std::fmt::Display;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use quorate_archive::{Selection, Sender, SenderState, Store, backup, mirror, restore};
use quorate_client::{Client, ClientError};
use quorate_proto::v1 as pb;
use quorate_server::config::PushTransport;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::connection::{Connection, Refusal};
use super::push::{Endpoint, URL_PREFIX};
use super::{DONE, Driver, Reply};
use crate::reference::adoption::GAP_OFFSETS;
use crate::reference::mismatch::Mismatch;
use crate::reference::model::Marker;
use crate::reference::operations::{Caller, CopyMethod, TopicName};
use crate::reference::run::AGREEMENT_TIME;
use crate::reference::sequence::Setup;
use crate::trace::Trace;
use crate::world::World as _;
use crate::world::sim::{Scale, SimWorld};

/// The sequence is the only source of variety, so every simulation has the same seed.
const SEED: u64 = 1;

const POLL_PAUSE: Duration = Duration::from_millis(250);

/// An erasure waits for the objects and files of deleted topics, and rewrites each partition.
const ERASURE_TIME: Duration = Duration::from_secs(120);

type Order = Box<dyn FnOnce(&mut SimWorld)>;

/// Lets the client change the world between two steps of the simulation.
pub(super) struct WorldHandle(mpsc::Sender<Order>);

impl WorldHandle {
    async fn order<T: 'static>(&self, order: impl FnOnce(&mut SimWorld) -> T + 'static) -> T {
        let (answer, answered) = oneshot::channel();
        // The simulation outlasts its client, so it receives and answers every order.
        let _ = self.0.send(Box::new(move |world| drop(answer.send(order(world)))));
        match answered.await {
            Ok(result) => result,
            Err(_) => std::future::pending().await,
        }
    }
}

/// Runs a client beside a new cluster until the client ends. Returns the simulated time in milliseconds.
pub(crate) fn simulate(setup: Setup, client: impl AsyncFnOnce(Driver) + 'static) -> Result<u64, String> {
    let endpoint = Arc::new(Endpoint::default());
    let mut settings = vec![
        format!("push.allowed_urls={URL_PREFIX}"),
        // The model knows no callers' shares of a limit, and ends an expired message only when a consumer reaches it.
        "limits.share_configured=false".to_owned(),
        "retention.expire_without_subscriber=false".to_owned(),
    ];
    settings.extend(setup.partitions_per_node.map(|limit| format!("limits.partitions_per_node={limit}")));
    let scale = Scale {
        nodes: setup.nodes,
        initial_voters: setup.nodes,
        packet_ms: 2,
        sync_ms: 1..=3,
        suspect_after_ms: 1_000,
        tick_ms: 10,
        tier: Some((Arc::default(), 10_000)),
        settings,
        push_transport: Some(PushTransport(endpoint.clone())),
        ..Scale::of(SEED)
    };
    let mut world = SimWorld::new(SEED, &scale, false, Trace::default())?;

    let (orders, ordered) = mpsc::channel();
    let access = world.access();
    world.local_client("client", async move {
        let connection = Connection::new(access, Rc::default());
        client(Driver::new(WorldHandle(orders), connection, endpoint)).await;
    });
    while !world.step()? {
        ordered.try_iter().for_each(|order| order(&mut world));
    }
    match world.broken_invariants().first() {
        Some(broken) => Err(broken.clone()),
        None => Ok(world.now_ms()),
    }
}

fn failure(kind: &str, error: impl Display) -> Mismatch {
    Mismatch::in_cluster(kind, error.to_string())
}

impl Driver {
    fn nodes(&self) -> Vec<u64> {
        self.connection.access.nodes().to_vec()
    }

    /// Waits until all nodes are up, and every partition has a leader that answers.
    pub(crate) async fn await_leaders(&self) -> Result<(), Mismatch> {
        let began = Instant::now();
        loop {
            let status: pb::GetStatusResponse =
                self.connection.call("ClusterService/GetStatus", pb::GetStatusRequest {}).await?;
            let mut is_ready = status.metadata_leader_node_id > 0 && status.conditions.is_empty();
            is_ready &= status.nodes.len() == self.nodes().len();
            for name in self.topic_names().await? {
                is_ready &= self.get_topic(name).await?.partition_status.iter().all(|it| !it.unavailable);
            }
            if is_ready {
                return Ok(());
            }
            if began.elapsed() > AGREEMENT_TIME {
                return Err(failure("a cluster that doesn't recover", format!("{status:?}")));
            }
            sleep(POLL_PAUSE).await;
        }
    }

    /// Waits until a topic's leaders have returned to their preferred replicas, which they do by themselves.
    pub(crate) async fn await_preferred_leaders(&self, topic: TopicName) -> Result<(), Mismatch> {
        let began = Instant::now();
        loop {
            let statuses = self.get_topic(topic).await?.partition_status;
            if statuses.iter().all(|it| it.replica_node_ids.first() == Some(&it.leader_node_id)) {
                return Ok(());
            }
            if began.elapsed() > 2 * AGREEMENT_TIME {
                return Err(failure("a leader that doesn't return to its preferred replica", format!("{statuses:?}")));
            }
            sleep(4 * POLL_PAUSE).await;
        }
    }

    pub(crate) async fn advance_clocks(&mut self, ms: u64) {
        self.clock_offset_ms += ms;
        self.set_clocks(self.nodes()).await;
    }

    async fn set_clocks(&self, nodes: Vec<u64>) {
        let offset_s = (self.clock_offset_ms / 1_000).cast_signed();
        self.world.order(move |world| nodes.into_iter().for_each(|node| world.set_clock(node, offset_s))).await;
    }

    async fn kill_nodes(&mut self, nodes: Vec<u64>) {
        self.world.order(move |world| nodes.into_iter().for_each(|node| world.kill(node))).await;
        self.disconnect_consumers();
    }

    async fn start_nodes(&mut self, nodes: Vec<u64>) -> Result<Reply, Mismatch> {
        self.world.order(move |world| nodes.into_iter().for_each(|node| world.start(node))).await;
        self.connection.reconnect();
        self.await_leaders().await.map(|()| DONE)
    }

    pub(super) async fn kill(&mut self) -> Result<Reply, Mismatch> {
        self.kill_nodes(self.nodes()).await;
        self.start_nodes(self.nodes()).await
    }

    pub(super) async fn restart(&mut self) -> Result<Reply, Mismatch> {
        self.disconnect_consumers();
        for node in self.nodes() {
            let began = Instant::now();
            self.world.order(move |world| world.ask_to_stop(node)).await;
            while !self.world.order(move |world| world.has_stopped(node)).await {
                if began.elapsed() > 2 * AGREEMENT_TIME {
                    return Err(failure("a node that doesn't stop", node));
                }
                sleep(POLL_PAUSE).await;
            }
            self.kill_nodes(vec![node]).await;
            self.start_nodes(vec![node]).await?;
        }
        Ok(DONE)
    }

    /// Moves the leadership of each partition to another node.
    pub(super) async fn transfer_leaders(&mut self, topic: TopicName) -> Result<Reply, Mismatch> {
        self.disconnect_consumers();
        for status in self.get_topic(topic).await?.partition_status {
            let target_node_id = status.leader_node_id % self.nodes().len() as u64 + 1;
            let request =
                pb::TransferLeaderRequest { topic: topic.to_string(), partition: status.partition, target_node_id };
            self.connection.send("ClusterService/TransferLeader", request).await?;
        }
        self.await_leaders().await.map(|()| DONE)
    }

    /// Starts an erasure, and waits until all nodes have finished it.
    pub(crate) async fn erase(&self) -> Result<(), Mismatch> {
        let started: pb::EraseClusterResponse =
            self.connection.call("ClusterService/EraseCluster", pb::EraseClusterRequest::default()).await?;
        let began = Instant::now();
        loop {
            let erasure: pb::GetErasureResponse =
                self.connection.call("ClusterService/GetErasure", pb::GetErasureRequest {}).await?;
            let finished = erasure.nodes.iter().filter(|node| node.answers && node.erased >= started.number);
            if finished.count() == self.nodes().len() {
                return Ok(());
            }
            if began.elapsed() > ERASURE_TIME {
                return Err(failure("an erasure that doesn't end", format!("{:?}", erasure.nodes)));
            }
            sleep(4 * POLL_PAUSE).await;
        }
    }

    pub(crate) async fn is_on_disk(&self, marker: &Marker) -> bool {
        let nodes = self.nodes();
        let needle = marker.unique_part().to_owned();
        self.world.order(move |world| nodes.iter().any(|node| world.disk_contains(*node, needle.as_bytes()))).await
    }

    /// The number of entries that have been appended to the Raft logs of the first node.
    pub(crate) async fn raft_entries(&self) -> u64 {
        let node = self.nodes()[0];
        self.world.order(move |world| world.footprint(node).entries).await
    }

    fn sdk_client(&self) -> Result<Client, Mismatch> {
        let access = &self.connection.access;
        let client =
            self.connection.keys.get(&Caller::Admin).map_or_else(|| access.client(), |key| access.client_with(key));
        client.map_err(|error| failure("a client that can't be built", error))
    }

    /// Copies the cluster into a new one, and kills the old one before the copy is opened.
    pub(super) async fn continue_in_copy(&mut self, method: CopyMethod, paused: bool) -> Result<Reply, Mismatch> {
        let source = self.sdk_client()?;
        let source_nodes = self.nodes();
        let topic_count = self.topic_names().await?.len();
        let needs_worker_key = self.connection.worker_key.is_some();
        let access = self
            .world
            .order(SimWorld::add_cluster)
            .await
            .map_err(|error| failure("a cluster that doesn't start", error))?;
        self.connection = Connection::new(access, Rc::clone(&self.connection.usage));
        self.set_clocks(self.nodes()).await;
        self.await_leaders().await?;
        let target = self.sdk_client()?;

        let names = if method == CopyMethod::Mirror {
            self.mirror_until_synced(&source, &target, topic_count).await?;
            self.kill_nodes(source_nodes).await;
            let options = mirror::PromotionOptions { paused, skip_offsets: Some(GAP_OFFSETS), force: false };
            let mut senders = Vec::new();
            let promoted = Box::pin(mirror::promote(&target, &Selection::default(), options, &mut senders)).await;
            format!("{:?} {senders:?}", promoted.map_err(|error| failure("a promotion that fails", error))?)
        } else {
            let store = Store::in_memory();
            let created = Box::pin(backup::create(&source, &store, backup::Options::default())).await;
            created.map_err(|error| failure("a backup that fails", error))?;
            self.kill_nodes(source_nodes).await;
            let warnings = RefCell::new(String::new());
            let warn = |warning: &str| warnings.borrow_mut().push_str(warning);
            let options = restore::Options {
                accept_exposure: true,
                skip_offsets: Some(GAP_OFFSETS),
                ..restore::Options::default()
            };
            let restored = Box::pin(restore::restore(&store, &target, &options, warn)).await;
            let restored = restored.map_err(|error| failure("a restore that fails", error))?;
            if !paused {
                resume(&target, &restored.senders).await.map_err(|error| failure("a resumption that fails", error))?;
            }
            format!("{restored:?} {}", warnings.borrow())
        };

        // A copy lacks the keys of its source.
        if needs_worker_key {
            self.create_worker_key().await?;
        }
        self.await_leaders().await?;
        self.find_handles().await?;
        Ok(Reply::Copied { names })
    }

    async fn mirror_until_synced(&self, source: &Client, target: &Client, topic_count: usize) -> Result<(), Mismatch> {
        let options = mirror::Options {
            topics: Selection::default(),
            sync_every: Duration::from_secs(1),
            accept_gap: false,
            accept_exposure: true,
        };
        let synced = async {
            loop {
                let statuses = mirror::status(None, target, &Selection::default()).await.unwrap_or_default();
                if statuses.iter().filter(|status| status.synced_ms.is_some()).count() >= topic_count {
                    return;
                }
                sleep(POLL_PAUSE).await;
            }
        };
        let mirroring = Box::pin(mirror::run(source, target, options, |_| {}));
        tokio::select! {
            biased;
            () = synced => Ok(()),
            () = sleep(AGREEMENT_TIME) => Err(failure("a mirror that doesn't sync", "")),
            Err(error) = mirroring => Err(failure("a mirror that fails", error)),
        }
    }

    /// Looks up the handles that the half messages have in the copy.
    async fn find_handles(&mut self) -> Result<(), Refusal> {
        let pending: pb::ListTransactionsResponse =
            self.connection.call("TransactionService/ListTransactions", pb::ListTransactionsRequest::default()).await?;
        self.handles = pending.transactions.into_iter().map(|it| (it.transaction_id, it.handle)).collect();
        Ok(())
    }
}

/// Resumes the senders that a restore has paused, as the command does that the restore prints.
async fn resume(target: &Client, senders: &[Sender]) -> Result<(), ClientError> {
    for sender in senders.iter().filter(|sender| sender.state == SenderState::Paused) {
        if sender.kind.is_subscription() {
            target.subscriptions().resume(&sender.name).await?;
        } else {
            target.schedules().resume_and_catch_up(&sender.name).await?;
        }
    }
    Ok(())
}
