//! The client side of one stream to one peer.
//!
//! A link reconnects indefinitely. While it is down, calls fail at once. When it goes down, all pending calls and
//! sessions fail, so that openraft gets `Unreachable` instead of hanging.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use parking_lot::Mutex;
use quorate_proto::internal::{Envelope, envelope};
use thiserror::Error;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tonic::transport::Channel;

use super::peers::Peers;
use super::{Class, HELLO_TIMEOUT, Identity, LINK_BYTES, OUTBOX_ENVELOPES, address, streams};

/// Range of the random reconnect delay, so that nodes don't reconnect in lockstep.
const RECONNECT_MS: std::ops::Range<u64> = 100..200;

/// Why a call over a link failed.
#[derive(Clone, Debug, Error)]
pub(crate) enum LinkError {
    #[error("no connection to node {0}")]
    Down(u64),
    #[error("the connection to node {0} was lost before the answer")]
    Lost(u64),
    #[error("node {node} refused: {reason}")]
    Refused { node: u64, reason: String },
    #[error("too many messages are waiting for node {0}")]
    Full(u64),
}

/// Cheap to clone; all clones share the stream.
#[derive(Clone)]
pub(crate) struct Link {
    shared: Arc<Shared>,
}

struct Shared {
    node: u64,
    next_call: AtomicU64,
    state: Mutex<State>,
    /// When the current stream opened. `None` while the link is down.
    up: watch::Sender<Option<Instant>>,
    budget: Arc<Semaphore>,
}

/// The current stream, if any, and the calls that wait for a response on it.
#[derive(Default)]
struct State {
    outbox: Option<mpsc::Sender<Envelope>>,
    /// The peer's identity on the current stream.
    peer: Option<Identity>,
    waiting: BTreeMap<u64, Waiter>,
}

enum Waiter {
    Call(oneshot::Sender<Envelope>),
    /// Not tokio's channel, whose blocks of slots cost cache misses (docs/design/raft.md).
    Session(UnboundedSender<Envelope>),
}

impl Link {
    pub(crate) fn new(node: u64) -> Self {
        Self {
            shared: Arc::new(Shared {
                node,
                next_call: AtomicU64::new(1),
                state: Mutex::default(),
                up: watch::Sender::new(None),
                budget: Arc::new(Semaphore::new(LINK_BYTES)),
            }),
        }
    }

    /// The budget for bytes in flight, shared by all replication sessions of this link.
    pub(crate) fn budget(&self) -> Arc<Semaphore> {
        Arc::clone(&self.shared.budget)
    }

    /// When the current stream opened, or `None` if the link is down. Changes when the peer restarts.
    pub(crate) fn up_since(&self) -> Option<Instant> {
        *self.shared.up.borrow()
    }

    pub(crate) async fn wait_until_up(&self) {
        // Can't fail: `self` keeps the sender alive.
        let _ = self.shared.up.subscribe().wait_for(Option::is_some).await;
    }

    /// The peer's identity, while the link is up.
    pub(crate) fn peer(&self) -> Option<Identity> {
        self.shared.state.lock().peer.clone()
    }

    /// Sends a request and waits for its response. Cancel-safe: dropping the future unregisters the call.
    pub(crate) async fn call(
        &self,
        group: u64,
        to_replica: u64,
        body: envelope::Body,
    ) -> Result<envelope::Body, LinkError> {
        self.start_call(group, to_replica, body).await?.await
    }

    /// Enqueues a request, and returns a future for its response. One caller's requests stay in order.
    pub(crate) async fn start_call(
        &self,
        group: u64,
        to_replica: u64,
        body: envelope::Body,
    ) -> Result<impl Future<Output = Result<envelope::Body, LinkError>> + Send + use<>, LinkError> {
        let (answer, answered) = oneshot::channel();
        let (call_id, outbox) = self.register(Waiter::Call(answer))?;
        let guard = CallGuard { link: self.clone(), call_id };
        let node = self.shared.node;
        outbox.send(address(group, to_replica, call_id, body)).await.map_err(|_| LinkError::Lost(node))?;
        Ok(async move {
            let _guard = guard;
            let envelope = answered.await.map_err(|_| LinkError::Lost(node))?;
            match envelope.body {
                Some(envelope::Body::Refusal(refusal)) => Err(LinkError::Refused { node, reason: refusal.reason }),
                Some(body) => Ok(body),
                None => Err(LinkError::Refused { node, reason: "empty answer".to_owned() }),
            }
        })
    }

    /// Sends a one-way message. Fails instead of waiting if the link is down or its outbox is full.
    pub(crate) fn post(&self, body: envelope::Body) -> Result<(), LinkError> {
        let outbox = self.shared.state.lock().outbox.clone();
        let outbox = outbox.ok_or(LinkError::Down(self.shared.node))?;
        outbox.try_send(address(0, 0, 0, body)).map_err(|_| LinkError::Full(self.shared.node))
    }

    /// Opens a replication session: many requests under one call id, with responses in order.
    pub(crate) fn open_session(&self, group: u64, to_replica: u64) -> Result<Session, LinkError> {
        let (responses, receiver) = unbounded();
        let (call_id, outbox) = self.register(Waiter::Session(responses))?;
        Ok(Session {
            requests: SessionSender { group, to_replica, call_id, outbox, node: self.shared.node },
            responses: receiver,
            _guard: CallGuard { link: self.clone(), call_id },
        })
    }

    fn register(&self, waiter: Waiter) -> Result<(u64, mpsc::Sender<Envelope>), LinkError> {
        let mut state = self.shared.state.lock();
        let outbox = state.outbox.clone().ok_or(LinkError::Down(self.shared.node))?;
        let call_id = self.shared.next_call.fetch_add(1, Ordering::Relaxed);
        let replaced = state.waiting.insert(call_id, waiter);
        assert!(replaced.is_none(), "call id {call_id} is used twice");
        Ok((call_id, outbox))
    }

    fn dispatch(&self, answer: Envelope) {
        let mut state = self.shared.state.lock();
        // A response to a cancelled call is dropped. Call ids are never reused.
        match state.waiting.get(&answer.call_id) {
            Some(Waiter::Call(_)) => {
                if let Some(Waiter::Call(waiter)) = state.waiting.remove(&answer.call_id) {
                    let _ = waiter.send(answer);
                }
            }
            Some(Waiter::Session(waiter)) => {
                let _ = waiter.unbounded_send(answer);
            }
            None => {}
        }
    }

    /// Keeps a stream to the peer open, reconnecting until the task is aborted.
    pub(crate) async fn run(self, class: Class, peers: Peers, channel: Channel, address: String) {
        let control = peers.link(self.shared.node, Class::Control);
        loop {
            if let Err(error) = self.run_stream(class, &peers, channel.clone()).await {
                if let StreamError::WrongPeer(why) = &error
                    && let Some(times) = peers.refusals().note(self.shared.node, why)
                {
                    tracing::warn!(node = self.shared.node, address, why, times, "another node than expected answers");
                }
                tracing::debug!(node = self.shared.node, ?class, %error, "peer stream ended");
            }
            // A lost connection doesn't prove that the peer's process died. A refused connection does.
            let detector = peers.detector();
            if class == Class::Control && !detector.is_gone(self.shared.node) && peers.is_refused(&address).await {
                detector.gone(self.shared.node);
            }
            tokio::time::sleep(Duration::from_millis(fastrand::u64(RECONNECT_MS))).await;
            // Only the control link keeps dialing a node that is down. The others wait for it.
            if class != Class::Control {
                control.wait_until_up().await;
            }
        }
    }

    /// Opens one stream, checks the peer's identity, and passes responses to their callers until the stream ends.
    async fn run_stream(&self, class: Class, peers: &Peers, channel: Channel) -> Result<(), StreamError> {
        let (outbox, waiting) = mpsc::channel(OUTBOX_ENVELOPES);
        // The outbox is still empty, so this can't fail.
        let _ = outbox.try_send(peers.hello(self.shared.node));
        let mut incoming = tokio::time::timeout(HELLO_TIMEOUT, streams::open(channel, class, waiting)).await??;
        let identity = tokio::time::timeout(HELLO_TIMEOUT, incoming.next()).await??;
        let first = identity.and_then(|frame| frame.envelopes.into_iter().next()).and_then(|envelope| envelope.body);

        let peer = match first {
            Some(envelope::Body::Hello(hello)) => {
                if hello.node_id != self.shared.node {
                    return Err(StreamError::WrongPeer(format!("it is node {}", hello.node_id)));
                }
                peers.accept_hello(hello).map_err(StreamError::WrongPeer)?
            }
            Some(envelope::Body::Refusal(refusal)) => {
                if let Some(times) = peers.refusals().note(self.shared.node, &refusal.reason) {
                    let node = self.shared.node;
                    let reason = &refusal.reason;
                    tracing::warn!(node, reason, times, "another node refuses the connections of this one");
                }
                return Err(StreamError::Refused(refusal.reason));
            }
            _ => return Err(StreamError::NoHello),
        };

        let _up = UpGuard::new(self, outbox, peer);
        tracing::debug!(node = self.shared.node, ?class, "peer stream open");
        let detector = peers.detector();
        detector.heard(self.shared.node);
        if class == Class::Data {
            detector.linked(self.shared.node);
        }

        while let Some(frame) = incoming.next().await? {
            detector.heard(self.shared.node);
            for answer in frame.envelopes {
                self.dispatch(answer);
            }
        }
        Ok(())
    }
}

/// Marks the link as up. Dropping it marks the link as down, and fails all pending calls.
struct UpGuard<'a> {
    link: &'a Link,
    outbox: mpsc::Sender<Envelope>,
}

impl<'a> UpGuard<'a> {
    fn new(link: &'a Link, outbox: mpsc::Sender<Envelope>, peer: Identity) -> Self {
        {
            let mut state = link.shared.state.lock();
            state.outbox = Some(outbox.clone());
            state.peer = Some(peer);
        }
        link.shared.up.send_replace(Some(Instant::now()));
        Self { link, outbox }
    }
}

impl Drop for UpGuard<'_> {
    fn drop(&mut self) {
        let waiting = {
            let mut state = self.link.shared.state.lock();
            // A newer stream of the same link may have taken over already.
            if !state.outbox.as_ref().is_some_and(|current| current.same_channel(&self.outbox)) {
                return;
            }
            state.outbox = None;
            state.peer = None;
            std::mem::take(&mut state.waiting)
        };
        self.link.shared.up.send_replace(None);
        drop(waiting);
    }
}

#[derive(Debug, Error)]
enum StreamError {
    #[error("timed out")]
    Timeout(#[from] tokio::time::error::Elapsed),
    #[error("{0}")]
    Grpc(#[from] tonic::Status),
    #[error("not the peer that was meant: {0}")]
    WrongPeer(String),
    #[error("refused: {0}")]
    Refused(String),
    #[error("the peer sent no greeting")]
    NoHello,
}

/// The leader's end of a replication session.
pub(crate) struct Session {
    pub(crate) requests: SessionSender,
    /// Closed when the link is lost.
    pub(crate) responses: UnboundedReceiver<Envelope>,
    _guard: CallGuard,
}

/// The sending half of a session.
#[derive(Clone)]
pub(crate) struct SessionSender {
    group: u64,
    to_replica: u64,
    call_id: u64,
    outbox: mpsc::Sender<Envelope>,
    node: u64,
}

impl SessionSender {
    pub(crate) async fn send(&self, body: envelope::Body) -> Result<(), LinkError> {
        let envelope = address(self.group, self.to_replica, self.call_id, body);
        self.outbox.send(envelope).await.map_err(|_| LinkError::Lost(self.node))
    }

    /// Sends without waiting, for use in `drop`.
    pub(crate) fn try_send(&self, body: envelope::Body) -> Result<(), LinkError> {
        let envelope = address(self.group, self.to_replica, self.call_id, body);
        self.outbox.try_send(envelope).map_err(|_| LinkError::Full(self.node))
    }
}

/// Unregisters a call or session when dropped.
struct CallGuard {
    link: Link,
    call_id: u64,
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        let mut state = self.link.shared.state.lock();
        state.waiting.remove(&self.call_id);
    }
}
