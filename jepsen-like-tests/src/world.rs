//! The environment of a run: simulated or real. Workloads and checkers use only this interface, so they work in both.

pub(crate) mod logs;
pub mod real;
pub mod sim;

use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use quorate_client::{BoxIo, Client, ClientError, Connector};

/// A request of a run's closing checks to the world.
#[derive(Clone, Debug)]
pub enum Order {
    /// Make a machine's syncs take this many milliseconds longer.
    SlowDisk(u64, u64),
    /// Make a machine's syncs hang.
    HangDisk(u64),
    /// End both.
    HealDisk(u64),
    /// Copy a machine's disk.
    Snapshot(u64),
    /// Stop all nodes, and put the snapshots back on these machines. From now on, nodes accept older data.
    Restore(Vec<u64>),
    /// Start a machine's node.
    Start(u64),
}

/// A cluster and its client processes.
pub trait World {
    /// Time since the start of the run.
    fn now_ms(&self) -> u64;

    /// Whether every node has an intact disk, and none awaits replacement.
    fn is_complete(&self) -> bool {
        true
    }

    /// Whether all replicas have caught up, as far as the world can observe.
    fn is_at_rest(&self) -> bool {
        true
    }

    /// Returns the factory of clients.
    fn access(&self) -> Access;

    /// The nodes' addresses and a connector for the misbehaving client, if the run has one.
    fn misbehaving_client(&self) -> Option<(Vec<String>, Connector)> {
        None
    }

    /// Adds a client process. The run ends when all of them have ended.
    fn client(&mut self, process: &str, work: BoxFuture<'static, ()>);

    /// Executes an order. Returns false if that must wait for a later step.
    ///
    /// # Errors
    /// If a system call fails.
    fn execute(&mut self, order: &Order) -> Result<bool, String>;

    /// Advances time by one step. Returns true once all clients have ended.
    ///
    /// # Errors
    /// If a node has failed unexpectedly.
    fn step(&mut self) -> Result<bool, String>;
}

/// Creates a client, with an optional API key.
type Connect = dyn Fn(Option<&str>) -> Result<Client, ClientError> + Send + Sync;

/// A factory of clients of the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Access {
    nodes: Arc<[u64]>,
    connect: Arc<Connect>,
    /// Whether the cluster is to be closed.
    is_closed: bool,
    /// The API key of all clients, once there is one.
    key: Arc<OnceLock<String>>,
    /// The nodes' addresses and a way to reach them, for clients that don't use the SDK.
    sockets: (Vec<String>, Connector),
}

impl Access {
    /// Creates the factory. `connect` creates a client of all `nodes`, with an optional API key.
    pub fn new(
        nodes: impl IntoIterator<Item = u64>,
        is_closed: bool,
        sockets: (Vec<String>, Connector),
        connect: impl Fn(Option<&str>) -> Result<Client, ClientError> + Send + Sync + 'static,
    ) -> Self {
        Self { nodes: nodes.into_iter().collect(), connect: Arc::new(connect), is_closed, key: Arc::default(), sockets }
    }

    /// The nodes' client addresses.
    #[must_use]
    pub fn servers(&self) -> &[String] {
        &self.sockets.0
    }

    /// Opens a connection without TLS.
    ///
    /// # Errors
    /// If the node can't be reached.
    pub async fn connect(&self, address: &str) -> std::io::Result<BoxIo> {
        (self.sockets.1)(address.to_owned()).await
    }

    /// Whether the cluster is to be closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Gives all new clients an API key.
    pub fn take_key(&self, key: String) {
        // Only the first one counts.
        let _ = self.key.set(key);
    }

    /// Whether new clients get an API key. Existing clients must reconnect before the cluster is closed.
    #[must_use]
    pub fn has_api_key(&self) -> bool {
        self.key.get().is_some()
    }

    /// The API key of new clients, once there is one.
    #[must_use]
    pub fn api_key(&self) -> Option<&str> {
        self.key.get().map(String::as_str)
    }

    /// A new client with another API key.
    ///
    /// # Errors
    /// If the key is malformed.
    pub fn client_with(&self, key: &str) -> Result<Client, ClientError> {
        (self.connect)(Some(key))
    }

    /// The node ids.
    #[must_use]
    pub fn nodes(&self) -> &[u64] {
        &self.nodes
    }

    /// A new client, with connections of its own.
    ///
    /// # Errors
    /// If the addresses are malformed.
    pub fn client(&self) -> Result<Client, ClientError> {
        (self.connect)(self.api_key())
    }
}
