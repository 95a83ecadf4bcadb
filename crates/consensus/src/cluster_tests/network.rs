//! The network and the clock of a test cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use futures::StreamExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_storage::{OpenError, Storage};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::address;
use crate::{Accepted, BoxIo, Env, Listener};

/// An in-memory network in which each direction of a connection can be blocked.
#[derive(Clone, Default)]
pub(crate) struct TestNetwork {
    pub(super) listeners: Arc<Mutex<BTreeMap<String, mpsc::UnboundedSender<io::Result<Accepted>>>>>,
    /// Blocked directions, as (from, to).
    cut: Arc<watch::Sender<BTreeSet<(u64, u64)>>>,
    /// While set, new connections wait.
    dials_held: Arc<watch::Sender<bool>>,
}

impl TestNetwork {
    pub(crate) fn cut(&self, from: u64, to: u64) {
        self.cut.send_if_modified(|cut| cut.insert((from, to)));
    }

    pub(crate) fn hold_dials(&self, held: bool) {
        self.dials_held.send_replace(held);
    }

    pub(crate) fn heal(&self) {
        self.cut.send_modify(BTreeSet::clear);
    }

    /// Copies bytes in one direction until either end closes. Waits while the direction is blocked.
    async fn copy_bytes(
        self,
        direction: (u64, u64),
        mut from: ReadHalf<DuplexStream>,
        mut to: WriteHalf<DuplexStream>,
    ) {
        let mut cut = self.cut.subscribe();
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            if cut.wait_for(|cut| !cut.contains(&direction)).await.is_err()
                || to.write_all(&buffer[..count]).await.is_err()
            {
                break;
            }
        }
        let _ = to.shutdown().await;
    }
}

/// One node's `Env` on the test network.
pub(super) struct NodeEnv {
    pub(super) node: u64,
    pub(super) network: TestNetwork,
}

impl Env for NodeEnv {
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Listener>> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.network.listeners.lock().insert(address.to_owned(), sender);
        let local_address = address.to_owned();
        Box::pin(
            async move { Ok(Listener { local_address, incoming: UnboundedReceiverStream::new(receiver).boxed() }) },
        )
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxIo>> {
        let network = self.network.clone();
        let here = self.node;
        let address = address.to_owned();
        let there = (1..10).find(|node| self::address(*node) == address).unwrap();
        Box::pin(async move {
            network.dials_held.subscribe().wait_for(|held| !held).await.map_err(io::Error::other)?;
            let (ours, near) = tokio::io::duplex(1 << 20);
            let (far, theirs) = tokio::io::duplex(1 << 20);
            let listener = network.listeners.lock().get(&address).cloned();
            let accepted = Accepted::new(Box::new(theirs), None);
            if listener.is_none_or(|listener| listener.send(Ok(accepted)).is_err()) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let (from_here, to_here) = tokio::io::split(near);
            let (from_there, to_there) = tokio::io::split(far);
            tokio::spawn(network.clone().copy_bytes((here, there), from_here, to_there));
            tokio::spawn(network.copy_bytes((there, here), from_there, to_here));
            Ok(Box::new(ours) as BoxIo)
        })
    }

    fn wall_clock_ms(&self) -> u64 {
        WALL_CLOCK_MS
    }

    fn open_storage(&self, _: &Path) -> BoxFuture<'static, Result<Storage, OpenError>> {
        unreachable!("tests open their disks themselves")
    }
}

/// The fixed wall-clock time of every node.
pub(super) const WALL_CLOCK_MS: u64 = 1_000;
