//! [`Principal`]: the caller of a connection whose protocol authenticates once, and not with every request.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_model::access::{AccessMode, Caller as Identity};
use quorate_model::diagnosis::ClientRefusal;
use quorate_model::{ClusterMap, GroupId, NodeId, Reason, TopicState};

use super::broker::Broker;
use super::{Admission, Session};
use crate::access::caller::{Caller, Credential, hash};
use crate::access::quotas::Throttle;
use crate::access::scram;
use crate::access::tokens::{self, TokenError, Tokens};
use crate::net::connections::Connection;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::REQUEST_TIME_MAX;
use crate::platform::metrics::calls::ACCESS_LOG;
use crate::routing::router::Routing;

/// The delay before a wrong password is refused. It slows down guessing, as in Kafka.
const WRONG_PASSWORD_DELAY: Duration = Duration::from_millis(100);

/// The caller of one connection. It is anonymous, or named by its certificate, until it authenticates.
///
/// Rate quotas don't refuse its requests. The front end must wait for [`Principal::pause`] between them.
pub struct Principal {
    broker: Arc<Broker>,
    connection: Connection,
    tokens: Option<Arc<Tokens>>,
    caller: Caller,
    /// The authenticated caller. It stays known after the credential has expired.
    authenticated: Option<Identity>,
    throttle: Arc<Throttle>,
}

impl Principal {
    /// The caller of a connection whose TLS handshake, if any, is complete.
    #[must_use]
    pub fn new(broker: &Arc<Broker>, connection: Connection, tokens: Option<Arc<Tokens>>) -> Self {
        let throttle = Arc::<Throttle>::default();
        let caller = Caller::on(Some(&connection), Credential::None);
        let caller = Caller { throttle: Some(Arc::clone(&throttle)), ..caller };
        Self { broker: Arc::clone(broker), connection, tokens, caller, authenticated: None, throttle }
    }

    /// Identifies the caller by an API key or a token. Returns the time until a token expires.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if a closed cluster doesn't accept the secret, or it names another caller than an earlier
    /// one. `UNREACHABLE` if the token can't be verified yet.
    pub async fn authenticate(&mut self, secret: &str) -> Result<Option<Duration>, ApiError> {
        let secret = secret.trim();
        let credential = if secret.is_empty() {
            Credential::None
        } else if tokens::is_token(secret) {
            let verified = match tokens::verify(self.tokens.as_ref(), secret) {
                Err(TokenError::UnknownKey(pending)) => pending.verify().await,
                verified => verified,
            };
            Credential::of_token(&verified)
        } else {
            Credential::Key(hash(secret))
        };
        self.identify(credential).await
    }

    /// Begins a SCRAM exchange with the client's first message.
    ///
    /// # Errors
    /// If the message is malformed.
    pub async fn begin_scram(&self, hash: scram::Hash, message: &str) -> Result<scram::Exchange, ApiError> {
        self.broker.access.await_first_refresh().await;
        scram::Exchange::begin(hash, message, &self.broker.cluster.map.current())
    }

    /// Identifies the caller by the client's last message of a SCRAM exchange, and returns the server's last message.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` in every access mode if the proof is wrong: clients check that the server knows the password.
    pub async fn finish_scram(&mut self, exchange: &scram::Exchange, message: &str) -> Result<String, ApiError> {
        if let Some((secret, response)) = exchange.finish(message) {
            return self.identify(Credential::Key(secret)).await.map(|_| response);
        }
        // An unknown name isn't recorded, because it may be a password in the wrong field.
        let is_known = self.broker.cluster.map.current().access.passwords.contains_key(&exchange.user);
        let credential = Credential::WrongPassword(is_known.then(|| exchange.user.as_str().into()));
        // The check records the refusal.
        let _ = self.broker.access.check(&Caller::on(Some(&self.connection), credential), &|_| {}, true).await;
        tokio::time::sleep(WRONG_PASSWORD_DELAY).await;
        Err(ApiError::new(Reason::Unauthenticated, "the user name or the password is wrong"))
    }

    async fn identify(&mut self, credential: Credential) -> Result<Option<Duration>, ApiError> {
        let caller = Caller::on(Some(&self.connection), credential);
        let caller = Caller { throttle: Some(Arc::clone(&self.throttle)), ..caller };
        self.broker.access.check(&caller, &|_| {}, false).await?;
        let identity = caller.identity(&self.broker.cluster.map.current());
        if let Some((earlier, now)) = self.authenticated.as_ref().zip(identity.as_ref()).filter(|it| it.0 != it.1) {
            let text = format!("this connection belongs to {earlier}; open a new one for {now}");
            return Err(ApiError::new(Reason::Unauthenticated, text));
        }
        self.authenticated = identity.or(self.authenticated.take());
        self.caller = caller;
        Ok(self.caller.remaining().filter(|remaining| !remaining.is_zero()))
    }

    /// Checks that the connection may carry a credential, before the client sends one. Records a refusal.
    ///
    /// # Errors
    /// `TLS_REQUIRED`.
    pub async fn check_plaintext(&self) -> Result<(), ApiError> {
        self.broker.access.await_first_refresh().await;
        self.broker.access.check_plaintext(&self.broker.cluster.map.current(), &self.caller)
    }

    /// Whether the cluster is closed, and doesn't know the caller, no longer knows it, or refuses its plaintext.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        let map = self.broker.cluster.map.current();
        (map.access.mode == AccessMode::Closed && self.caller.identities(&map).is_empty())
            || self.broker.access.refuses_plaintext(&map, &self.caller)
    }

    /// Checks that the connection may still be served, and records a refusal.
    ///
    /// # Errors
    /// If the caller [is unknown](Self::is_unknown), or the client's certificate has expired.
    pub async fn admit(&self) -> Result<(), ApiError> {
        if self.connection.has_expired_certificate() {
            return Err(ApiError::new(Reason::Unauthenticated, "the client's certificate has expired"));
        }
        self.broker.access.await_first_refresh().await;
        if self.is_unknown() { self.broker.access.check(&self.caller, &|_| {}, false).await } else { Ok(()) }
    }

    /// Reports a refused request to the operator, in the log and in `quorate diagnose`. `client_id` may be any text
    /// that the client has sent. `request` is shown as it is.
    pub fn report_refusal(&self, client_id: &str, request: &str, refusal: ClientRefusal) {
        self.broker.diagnostics.refused_clients.note(self.address(), client_id, request, refusal);
    }

    /// A session for one request. If it is `direct`, a node that doesn't lead a partition refuses the request instead
    /// of forwarding it.
    #[must_use]
    pub fn session(&self, direct: bool) -> Session {
        let routing = if direct { Routing::Direct } else { Routing::Forward };
        let caller = self.caller.clone();
        let connection = Some(self.connection.clone());
        Session::new(&self.broker, caller, connection, None, Deadline::after(REQUEST_TIME_MAX), routing)
    }

    /// The client's address, if known.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        self.caller.address
    }

    /// The caller's name, if it has one and the access log is written.
    #[must_use]
    pub fn logged_name(&self) -> Option<String> {
        let is_logged = tracing::enabled!(target: ACCESS_LOG, tracing::Level::DEBUG);
        let identity = is_logged.then(|| self.caller.identity(&self.broker.cluster.map.current())).flatten();
        identity.map(|identity| identity.to_string())
    }

    /// How long [`Principal::pause`] would wait.
    #[must_use]
    pub fn throttle_time(&self) -> Duration {
        self.throttle.remaining()
    }

    /// Waits for the rate quotas that the connection's requests have used up.
    pub async fn pause(&self) {
        self.throttle.pause().await;
    }
}

/// Operations for front ends whose clients find the partitions' leaders themselves, as Kafka's clients do.
impl Session {
    /// Returns this session with another deadline.
    #[must_use]
    pub fn with_deadline(&self, deadline: Deadline) -> Self {
        Self { deadline, ..self.clone() }
    }

    /// Returns a session whose quotas don't pause the client's connection.
    pub(crate) fn without_pauses(&self) -> Self {
        Self { caller: Caller { throttle: None, ..self.caller.clone() }, ..self.clone() }
    }

    /// Admits a request for the nodes and leaders, and returns a map with all acknowledged changes. If the metadata
    /// group doesn't answer soon, it returns this node's map. Neither draining nor a quota refuses the request.
    ///
    /// # Errors
    /// If a closed cluster doesn't know the caller.
    pub async fn discover(&self) -> Result<Arc<ClusterMap>, ApiError> {
        self.fork().enter(Admission { while_draining: true, exempt: true, ..Admission::default() }, &|_| {}).await?;
        self.cluster.fresh_map(self.deadline).await;
        Ok(self.metadata())
    }

    /// The id of this node.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.cluster.node
    }

    /// Whether a node answers, as far as this one knows.
    #[must_use]
    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.cluster.is_up(node)
    }

    /// Whether a node is reachable, or has been silent for less than `time`.
    #[must_use]
    pub fn was_reachable_within(&self, node: NodeId, time: Duration) -> bool {
        self.is_reachable(node) || self.cluster.router.groups().last_message(node).is_some_and(|at| at.elapsed() < time)
    }

    /// The node that leads a Raft group, and its term. `None` if no leader is known, or it is unreachable.
    #[must_use]
    pub fn known_leader(&self, group: GroupId) -> Option<(NodeId, u64)> {
        let leader = self.cluster.router.leader(group)?;
        self.is_reachable(leader.node).then_some((leader.node, leader.term))
    }

    /// Whether the caller has any permission on a topic or on one of its subscriptions.
    #[must_use]
    pub fn sees(&self, topic: &TopicState) -> bool {
        self.caller.sees(&self.cluster.map.current(), topic)
    }

    /// Whether the caller has any permission on a name.
    #[must_use]
    pub fn sees_name(&self, name: &str) -> bool {
        self.caller.sees_name(&self.cluster.map.current(), name)
    }
}
