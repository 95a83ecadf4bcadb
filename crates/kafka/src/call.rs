//! [`Call`]: what a handler knows about a request besides its fields.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_broker::kafka_share::ShareSessionOwner;
use quorate_broker::limits::REQUEST_TIME_MAX;
use quorate_broker::{Deadline, Session};
use tokio_util::sync::CancellationToken;

/// The listener that a client came through. The client is given every node's address for the same listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listener {
    /// `listen.client`, which also serves gRPC and HTTP.
    Client,
    /// `listen.kafka`.
    Kafka,
}

/// Memory reservations and permits that are held until a response is written.
pub(crate) type Guards = Vec<Box<dyn Send>>;

/// The share sessions that a connection has opened. They end when the connection closes.
pub(crate) type ShareSessions = Arc<Mutex<Vec<ShareSessionOwner>>>;

/// One request of a connection.
pub(crate) struct Call {
    /// The broker session for this request alone. Its deadline is [`REQUEST_TIME_MAX`] after the request began.
    pub(crate) session: Session,
    /// The version of the request and of its response.
    pub(crate) version: i16,
    /// The name that the client gives itself; empty if it has none.
    pub(crate) client_id: String,
    /// The client's address, if known.
    pub(crate) client_address: Option<IpAddr>,
    pub(crate) listener: Listener,
    /// The number of this request on its connection, counted from 1.
    pub(crate) number: usize,
    /// The setting `kafka.auto_create_topics`.
    pub(crate) auto_create_topics: bool,
    /// The setting `kafka.default_partitions`.
    pub(crate) default_partitions: u32,
    /// The setting `kafka.initial_rebalance_delay_ms`.
    pub(crate) initial_rebalance_delay_ms: u32,
    /// The setting `kafka.consumer_session_timeout_ms`.
    pub(crate) consumer_session_timeout_ms: u32,
    /// Cancelled when the client has closed the connection, or the node drains.
    pub(crate) interruption: CancellationToken,
    pub(crate) guards: Mutex<Guards>,
    pub(crate) share_sessions: ShareSessions,
}

impl Call {
    /// The client's address as Kafka's tools show it, such as `/192.0.2.7`.
    pub(crate) fn client_host(&self) -> String {
        self.client_address.map(|address| format!("/{address}")).unwrap_or_default()
    }

    /// The session with a deadline that is extended by `wait`, for a request that may wait that long before its work
    /// begins, such as Fetch or JoinGroup.
    pub(crate) fn session_waiting(&self, wait: Duration) -> Session {
        self.session.with_deadline(Deadline::after(wait.saturating_add(REQUEST_TIME_MAX)))
    }

    /// Resolves when the client has closed the connection, or the node drains. A waiting handler should then answer. A
    /// handler that doesn't is dropped a few seconds later.
    pub(crate) async fn interrupted(&self) {
        self.interruption.cancelled().await;
    }

    /// Keeps a reservation until the response is written.
    pub(crate) fn hold(&self, guard: impl Send + 'static) {
        self.guards.lock().push(Box::new(guard));
    }

    /// Ends the call, and returns what [`Call::hold`] was given.
    pub(crate) fn into_guards(self) -> Guards {
        self.guards.into_inner()
    }
}
