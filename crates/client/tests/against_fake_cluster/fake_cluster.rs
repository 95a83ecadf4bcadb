//! An in-memory cluster for client tests: nodes that serve the public API over in-memory byte streams, one shared log
//! per partition, and fault injection. The partitions are the broker's own state machines, so producer ids and
//! sequences are checked as in production.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

mod bus;
mod deliveries;
mod identity;
mod nodes;
mod requests;
mod subscriptions;
mod topics;
mod transactions;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use quorate_client::{BoxIo, Client, ClientBuilder, Connector, Reason, RetrySettings};
use quorate_model::{Applied, Machine, MachineKind, PartitionCommand, PartitionId, Reply, TopicId};
use quorate_proto::v1 as pb;
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

pub(crate) const CLUSTER_ID: u64 = 0xfeed;
pub(crate) const TOPIC: &str = "orders";
pub(crate) const TOPIC_ID: u64 = 7;

/// A fault to inject into the next batch that reaches a leader.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    /// The batch is rejected with this reason.
    Refuse(Reason),
    /// The batch is appended, and the connection breaks before the response.
    LoseAnswer,
    /// The batch is appended, but gets no response.
    Silence,
}

/// A handle to the in-memory cluster. Clones share the cluster.
#[derive(Clone)]
pub(crate) struct FakeCluster(Arc<Inner>);

struct Inner {
    state: Mutex<State>,
    changes: watch::Sender<u64>,
    listeners: BTreeMap<u64, mpsc::UnboundedSender<DuplexStream>>,
}

struct State {
    /// Topic ids by name. All topics share the same partitions.
    topics: BTreeMap<String, u64>,
    partitions: Vec<Partition>,
    version: u64,
    /// The running nodes.
    up: BTreeSet<u64>,
    /// Nodes that the client under test can connect to.
    reachable: BTreeSet<u64>,
    /// While set, cluster maps report these leaders and terms instead of the current ones.
    stale_leaders: Option<Vec<(u64, u64)>>,
    connections: BTreeMap<u64, CancellationToken>,
    /// A token for each node, which is cancelled when the node freezes. Its connections then stay open but carry no
    /// data.
    frozen: BTreeMap<u64, CancellationToken>,
    faults: VecDeque<Fault>,
    served: Served,
    /// The node that served each follower read, in order.
    local_reads: Vec<u64>,
    /// All `CreateSubscription` requests in order, answered or not.
    joins: Vec<pb::JoinBusRequest>,
    subscribed: Vec<pb::CreateSubscriptionRequest>,
    seeks: Vec<pb::SeekSubscriptionRequest>,
    /// All `Read` requests, in order.
    reads: Vec<pb::ReadRequest>,
    /// The message ids of the acknowledged deliveries.
    acknowledged: BTreeSet<String>,
    /// How many requests were answered by a replier.
    replies: usize,
    /// Number of subscriber streams that were closed gracefully.
    graceful_closes: usize,
    /// The only API key that is accepted. `None`: requests need none.
    key: Option<String>,
    /// Cancelled when the key changes: ends the streams that were opened before.
    revoked: CancellationToken,
    identity: identity::Identity,
    deliveries: deliveries::Deliveries,
}

/// Counts the published batches by routing mode, and the read streams.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Served {
    pub direct: u64,
    pub forwarded: u64,
    /// Number of read streams, direct or forwarded.
    pub reads: u64,
}

struct Partition {
    machine: Machine,
    next_index: u64,
    log: Vec<(u64, Bytes)>,
    end: u64,
    leader: u64,
    term: u64,
}

impl FakeCluster {
    /// Starts `nodes` nodes, numbered from 1. Node `p % nodes + 1` leads partition `p`.
    pub(crate) fn start(nodes: u64, partitions: u32) -> Self {
        let partition = |index: u32| Partition {
            machine: Machine::new(MachineKind::Partition(PartitionId::new(TopicId::new(TOPIC_ID), index))),
            next_index: 1,
            log: Vec::new(),
            end: 0,
            leader: u64::from(index) % nodes + 1,
            term: 1,
        };

        let state = State {
            topics: BTreeMap::from([(TOPIC.to_owned(), TOPIC_ID)]),
            partitions: (0..partitions).map(partition).collect(),
            version: 1,
            up: (1..=nodes).collect(),
            reachable: (1..=nodes).collect(),
            stale_leaders: None,
            connections: (1..=nodes).map(|node| (node, CancellationToken::new())).collect(),
            frozen: (1..=nodes).map(|node| (node, CancellationToken::new())).collect(),
            faults: VecDeque::new(),
            served: Served::default(),
            local_reads: Vec::new(),
            joins: Vec::new(),
            subscribed: Vec::new(),
            seeks: Vec::new(),
            reads: Vec::new(),
            acknowledged: BTreeSet::new(),
            replies: 0,
            graceful_closes: 0,
            key: None,
            revoked: CancellationToken::new(),
            identity: identity::Identity::default(),
            deliveries: deliveries::Deliveries::default(),
        };

        let (listeners, incoming): (BTreeMap<_, _>, Vec<_>) = (1..=nodes)
            .map(|node| {
                let (listener, incoming) = mpsc::unbounded_channel();
                ((node, listener), (node, incoming))
            })
            .unzip();
        let cluster = Self(Arc::new(Inner { state: Mutex::new(state), changes: watch::Sender::new(0), listeners }));
        for (node, incoming) in incoming {
            nodes::serve(node, cluster.clone(), incoming);
        }
        cluster
    }

    /// Builds a client that is configured with these nodes' addresses.
    pub(crate) fn client(&self, nodes: &[u64]) -> Client {
        self.client_builder(nodes).build().unwrap()
    }

    pub(crate) fn client_builder(&self, nodes: &[u64]) -> ClientBuilder {
        let retry = RetrySettings { total: std::time::Duration::from_secs(10), ..RetrySettings::default() };
        let servers = nodes.iter().map(|node| address(*node));
        Client::builder().servers(servers).connector(self.connector()).retry(retry)
    }

    /// Requires this API key from now on, and ends the open streams.
    pub(crate) fn accept_only(&self, key: &str) {
        let mut state = self.state();
        state.key = Some(key.to_owned());
        std::mem::take(&mut state.revoked).cancel();
    }

    pub(crate) fn fail_next(&self, faults: &[Fault]) {
        self.state().faults.extend(faults);
    }

    /// Stops a node and breaks its connections. The first running node takes over its partitions.
    pub(crate) fn kill(&self, node: u64) {
        let broken = self.state().connections.remove(&node).unwrap();
        broken.cancel();
        self.lose(node);
    }

    /// Freezes a node: its connections stay open but carry no data. Its partitions fail over as in `kill`.
    pub(crate) fn freeze(&self, node: u64) {
        self.state().frozen[&node].cancel();
        self.lose(node);
    }

    /// Breaks the connections to a node. It still accepts new ones.
    pub(crate) fn disconnect(&self, node: u64) {
        let broken = self.state().connections.insert(node, CancellationToken::new());
        broken.unwrap().cancel();
    }

    fn lose(&self, node: u64) {
        let mut state = self.state();
        state.up.remove(&node);
        let successor = state.up.first().copied().unwrap_or(0);
        for partition in state.partitions.iter_mut().filter(|partition| partition.leader == node) {
            partition.leader = successor;
            partition.term += 1;
        }
        drop(state);
        self.announce();
    }

    /// Makes `node` the partition's leader in a new term; 0 means no leader.
    pub(crate) fn elect(&self, partition: usize, node: u64) {
        let mut state = self.state();
        state.partitions[partition].leader = node;
        state.partitions[partition].term += 1;
        drop(state);
        self.announce();
    }

    /// Makes cluster maps keep reporting the current leaders.
    pub(crate) fn freeze_maps(&self) {
        let mut state = self.state();
        state.stale_leaders =
            Some(state.partitions.iter().map(|partition| (partition.leader, partition.term)).collect());
    }

    /// Makes new connections to a running node fail.
    pub(crate) fn hide(&self, node: u64) {
        self.state().reachable.remove(&node);
    }

    /// Undoes `hide`.
    pub(crate) fn show(&self, node: u64) {
        self.state().reachable.insert(node);
    }

    pub(crate) fn served(&self) -> Served {
        self.state().served
    }

    /// Returns the number of injected faults that haven't happened yet.
    pub(crate) fn pending_faults(&self) -> usize {
        self.state().faults.len()
    }

    pub(crate) fn leader(&self, partition: usize) -> u64 {
        self.state().partitions[partition].leader
    }

    /// The payloads in a partition's log, in order.
    pub(crate) fn contents(&self, partition: usize) -> Vec<String> {
        let batches: Vec<Bytes> =
            self.state().partitions[partition].log.iter().map(|(_, batch)| batch.clone()).collect();
        let records = batches
            .into_iter()
            .flat_map(|batch| quorate_model::RecordBatch::trusted(batch).unwrap().records().unwrap());
        records.map(|record| String::from_utf8(record.data.to_vec()).unwrap()).collect()
    }

    pub(crate) fn connector(&self) -> Connector {
        let cluster = self.clone();
        Arc::new(move |address| {
            let connected = cluster.connect(&address);
            Box::pin(async move { connected })
        })
    }

    /// Connects to a node through a pipe that breaks when the node is killed.
    fn connect(&self, address: &str) -> io::Result<BoxIo> {
        let node: u64 = address.trim_start_matches("node-").trim_end_matches(":1").parse().map_err(io::Error::other)?;
        let state = self.state();
        if !state.up.contains(&node) || !state.reachable.contains(&node) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let (client, mut near) = tokio::io::duplex(1 << 16);
        let (mut far, server) = tokio::io::duplex(1 << 16);
        let broken = state.connections[&node].clone();
        let frozen = state.frozen[&node].clone();
        tokio::spawn(async move {
            tokio::select! {
                () = broken.cancelled() => {}
                () = frozen.cancelled() => broken.cancelled().await,
                _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
            }
        });
        self.0.listeners[&node].send(server).map_err(io::Error::other)?;
        Ok(Box::new(client))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap()
    }

    /// Returns the node that served each follower read, in order.
    pub(crate) fn local_reads(&self) -> Vec<u64> {
        self.state().local_reads.clone()
    }

    /// Returns the number of subscriber streams that were closed gracefully.
    pub(crate) fn graceful_closes(&self) -> usize {
        self.state().graceful_closes
    }

    /// How many requests were answered by a replier.
    pub(crate) fn replies(&self) -> usize {
        self.state().replies
    }

    /// Returns all `Read` requests, in order.
    pub(crate) fn reads(&self) -> Vec<pb::ReadRequest> {
        self.state().reads.clone()
    }

    /// Returns all `SeekSubscription` requests in order, answered or not.
    pub(crate) fn seeks(&self) -> Vec<pb::SeekSubscriptionRequest> {
        self.state().seeks.clone()
    }

    /// Returns all `CreateSubscription` requests in order, answered or not.
    pub(crate) fn subscribed(&self) -> Vec<pb::CreateSubscriptionRequest> {
        self.state().subscribed.clone()
    }

    fn announce(&self) {
        self.state().version += 1;
        self.0.changes.send_modify(|changes| *changes += 1);
    }

    fn map(&self, node: u64) -> pb::ClusterMap {
        let state = self.state();
        let nodes = self.0.listeners.keys().map(|id| pb::Node {
            node_id: *id,
            address: address(*id),
            reachable: state.up.contains(id),
            metadata_voter: true,
            ..Default::default()
        });

        let placement = |(index, partition): (u32, &Partition)| {
            let stale = state.stale_leaders.as_ref().map(|leaders| leaders[index as usize]);
            let (leader_node_id, leader_term) = stale.unwrap_or((partition.leader, partition.term));
            pb::PartitionPlacement {
                partition: index,
                replica_node_ids: self.0.listeners.keys().copied().collect(),
                leader_node_id,
                leader_term,
            }
        };
        let partitions: Vec<_> = (0u32..).zip(&state.partitions).map(placement).collect();

        let topics = state.topics.iter().map(|(name, topic_id)| pb::TopicPlacement {
            name: name.clone(),
            topic_id: *topic_id,
            partitions: partitions.clone(),
            max_message_bytes: 1 << 20,
        });
        pb::ClusterMap {
            cluster: "fake".to_owned(),
            version: state.version,
            nodes: nodes.collect(),
            topics: topics.collect(),
            node_id: node,
            metadata_leader_node_id: 1,
            cluster_id: format!("{:016x}", state.identity.of(node)),
        }
    }
}

impl Partition {
    fn append(&mut self, batch: &Bytes) -> pb::publish_stream_response::Outcome {
        use pb::publish_stream_response::Outcome;
        let command = PartitionCommand::Append { time_ms: 0, batch: batch.clone() }.encode();
        let Applied { reply, .. } = self.machine.apply(self.next_index, &command);
        self.next_index += 1;
        match reply {
            Reply::Partition(Ok(appended)) => {
                let base_offset = appended.base_offset.get();
                if !appended.duplicate {
                    self.log.push((base_offset, batch.clone()));
                    self.end = base_offset + u64::from(appended.count);
                }
                Outcome::Appended(pb::Appended { base_offset, duplicate: appended.duplicate })
            }
            Reply::Partition(Err(rejected)) => Outcome::Error(publish_error(rejected.reason(), BTreeMap::new())),
            other => panic!("a partition answers {other:?}"),
        }
    }
}

fn publish_error(reason: Reason, metadata: BTreeMap<String, String>) -> pb::PublishError {
    let message = reason.summary().to_owned();
    pb::PublishError {
        code: reason.code(),
        reason: reason.as_str().to_owned(),
        message,
        metadata,
        retry_after_ms: None,
    }
}

pub(crate) fn address(node: u64) -> String {
    format!("node-{node}:1")
}
