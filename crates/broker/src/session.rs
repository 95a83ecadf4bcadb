//! [`Session`]: all that a front end may do with the broker. A front end is the code that serves one protocol.
//!
//! This module admits every operation, by checking the caller's permissions and quotas. It also has the operations that
//! all protocols need. Each feature adds its own operations.
//!
//! | module | what it does |
//! |---|---|
//! | `publishing`, `appender` | publishes messages, and appends batches that a client has built |
//! | `consuming`, `consumer` | pulls, subscribes and settles |
//! | `reader` | reads topics |
//! | `metadata`, `changes` | shows the cluster map; commits changes of it, and writes the audit log |
//! | `operations`, `permissions` | declares an operation; lists the permissions that each needs |
//! | `batch` | runs the independent requests of one call |
//! | `grpc` | gives a gRPC call its session, and counts it |
//! | `principal` | holds the caller of a connection that authenticates once |
//! | `guard`, `allowance` | rechecks the permissions of open streams, and applies quotas to their credit |
//! | `caller_limits` | keeps one caller from using up a limit of the node |
//! | `replica_limit` | enforces `limits.partitions_per_node` for every change that adds replicas |
//! | `provenance` | records who published a message |
//! | `reports` | asks all nodes at once |
//! | `broker` | holds the parts of one node |

mod allowance;
mod appender;
pub(crate) mod batch;
pub(crate) mod broker;
pub(crate) mod caller_limits;
mod changes;
pub(crate) mod consumer;
pub(crate) mod consuming;
pub mod grpc;
mod guard;
mod metadata;
pub(crate) mod operations;
pub(crate) mod permissions;
mod principal;
mod provenance;
pub(crate) mod publishing;
mod reader;
mod replica_limit;
pub(crate) mod reports;

use std::sync::Arc;

use futures::stream::BoxStream;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use quorate_consensus::Permit;
use quorate_model::access::{AccessMode, Permission, Resource};
use quorate_model::partition::commit;
use quorate_model::{AckId, TopicName};
use quorate_proto::internal::CommitResponse;

use self::broker::Broker;
use crate::access::caller::{Caller, FairnessKey};
use crate::access::control::Ask;
use crate::access::fairness::InFlight;
use crate::access::needs::{Need, Needs, judge_auditor};
use crate::access::quotas::Meters;
use crate::net::connections::Connection;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::metrics::calls::{ACCESS_LOG, Call, CallKind, CallOrigin, RequestLine};
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::router::Routing;

pub use self::appender::Appender;
pub use self::consumer::{Consumer, ConsumerEvent, SubscribeOptions};
pub use self::consuming::{PullOptions, Pulled};
pub use self::metadata::MetadataChanges;
pub use self::principal::Principal;
pub use self::publishing::{NewMessage, Publish, Published};

/// The responses of an operation that returns a stream.
pub type Responses<T> = BoxStream<'static, Result<T, ApiError>>;

/// One request or stream of one caller.
///
/// Every operation checks the caller's permissions and quotas itself. A front end may combine several operations to
/// serve one request: only the first counts as a request, and only the first is refused while the node drains.
/// Clones are the same session.
#[derive(Clone)]
pub struct Session {
    pub(crate) broker: Arc<Broker>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) caller: Caller,
    pub(crate) connection: Option<Connection>,
    /// The client, for the access log.
    origin: CallOrigin,
    pub(crate) deadline: Deadline,
    pub(crate) routing: Routing,
    /// The permissions that were checked so far. `None` until the first operation is admitted.
    checked: Arc<Mutex<Option<Vec<Need>>>>,
    /// A permission on a name that the caller doesn't need. See [`Session::waiving`].
    waived: Option<(Permission, Arc<str>)>,
}

/// A request that declares the permissions it needs, and how it counts against quotas.
pub trait Governed: Message + Sync {
    /// Whether the request is served while the node shuts down, and before its gate is open.
    const WHILE_DRAINING: bool = false;
    /// Whether the request opens a stream, which must end when the caller loses a permission.
    const LASTS: bool = false;
    /// Whether the request contains messages to store.
    const PUBLISHES: bool = false;
    /// Whether those messages only free storage, so that a storage quota doesn't refuse them.
    const FREES: bool = false;
    /// Whether the response contains messages, which count against the quota for reading.
    const READS: bool = false;
    /// Whether the request contains a message that is passed on without being stored, as in request and reply.
    const SENDS: bool = false;
    /// Whether the request is served even when a quota is exhausted. This applies to requests that settle deliveries,
    /// which would otherwise be redelivered, and to requests that may end the overload.
    const EXEMPT: bool = false;

    /// Lists the permissions that the caller needs.
    fn ask(&self, needs: &mut Needs<'_>);
}

/// How an operation is admitted. The fields mean what the constants of [`Governed`] do.
#[derive(Clone, Copy, Default)]
pub(crate) struct Admission {
    pub(crate) while_draining: bool,
    pub(crate) lasts: bool,
    pub(crate) exempt: bool,
    /// The operation is refused while this quota is used up.
    pub(crate) spends: Option<Resource>,
}

impl Session {
    /// Creates a client's session. `http`: the request came through the HTTP gateway.
    pub(crate) fn new(
        broker: &Arc<Broker>,
        caller: Caller,
        connection: Option<Connection>,
        http: Option<Arc<RequestLine>>,
        deadline: Deadline,
        routing: Routing,
    ) -> Self {
        let cluster = Arc::clone(&broker.cluster);
        let is_logged = tracing::enabled!(target: ACCESS_LOG, tracing::Level::DEBUG);
        let name = is_logged.then(|| caller.identity(&cluster.map.current())).flatten().map(|name| name.to_string());
        let origin = CallOrigin { address: caller.address, name, http };
        let broker = Arc::clone(broker);
        let checked = Arc::default();
        Self { broker, cluster, caller, connection, origin, deadline, routing, checked, waived: None }
    }

    /// Makes the session forward to leaders, even if its client has asked for direct routing.
    pub(crate) fn forwarding(self) -> Self {
        Self { routing: Routing::Forward, ..self }
    }

    /// A session of the broker itself, or of another node. It needs no permissions.
    pub(crate) fn system(broker: &Arc<Broker>, deadline: Deadline) -> Self {
        Self::new(broker, Caller::system(), None, None, deadline, Routing::Forward)
    }

    /// The time by which the response must be ready.
    #[must_use]
    pub fn deadline(&self) -> Deadline {
        self.deadline
    }

    /// The cluster's time of day, in milliseconds since 1970.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.cluster.env.wall_clock_ms()
    }

    /// Whether the node's clock may be wrong. Nothing should expire while it is.
    #[must_use]
    pub fn is_time_uncertain(&self) -> bool {
        self.cluster.env.is_time_uncertain()
    }

    /// Whether the caller has a permission, for lists that show only what it may see.
    #[must_use]
    pub fn may(&self, permission: Permission, name: &str) -> bool {
        self.caller.may(&self.cluster.map.current(), permission, name)
    }

    /// Checks a request of the front end's own protocol, before the front end looks anything up for it.
    ///
    /// # Errors
    /// If the node drains, the caller lacks a permission, or a quota is used up.
    pub async fn admit<Q: Governed>(&self, request: &Q) -> Result<(), ApiError> {
        self.admit_metered(request).await.map(drop)
    }

    /// Admits a request, charges its content, and returns the quotas that apply to it.
    pub(crate) async fn admit_metered<Q: Governed>(&self, request: &Q) -> Result<Meters, ApiError> {
        let spends = if Q::PUBLISHES { Some(Resource::In) } else { Q::READS.then_some(Resource::Out) };
        let admission = Admission { while_draining: Q::WHILE_DRAINING, lasts: Q::LASTS, exempt: Q::EXEMPT, spends };
        let meters = self.enter(admission, &|needs| request.ask(needs)).await?;
        if Q::FREES {
            meters.charge(Resource::In, request.encoded_len());
        } else if Q::PUBLISHES {
            meters.charge_message(request)?;
        }
        if Q::SENDS {
            meters.check(Resource::In)?;
            meters.charge(Resource::In, request.encoded_len());
        }
        Ok(meters)
    }

    /// Fails if the cluster has been closed, or the caller's key revoked, since the request was admitted. A list leaves
    /// out what the caller may not see, so without this check it would succeed as an empty list.
    pub(crate) async fn confirm_caller(&self) -> Result<(), ApiError> {
        if self.cluster.map.current().access.mode != AccessMode::Closed {
            return Ok(());
        }
        self.broker.access.check(&self.caller, &|_| {}, false).await
    }

    /// Admits the opening of a client's stream, for any authenticated caller.
    pub(crate) async fn open_stream(&self) -> Result<(), ApiError> {
        self.require(&|_| {}).await
    }

    /// Admits an operation that needs permissions, and no quota besides that of requests.
    pub(crate) async fn require(&self, ask: Ask<'_>) -> Result<(), ApiError> {
        self.enter(Admission::default(), ask).await.map(drop)
    }

    /// Admits an operation, and returns the quotas that limit it. Every operation begins with this.
    pub(crate) async fn enter(&self, admission: Admission, ask: Ask<'_>) -> Result<Meters, ApiError> {
        if self.caller.is_system {
            return Ok(Meters::default());
        }

        let ask: Ask<'_> = &|needs| needs.add_except(ask, self.waived.as_ref());
        let access = &self.broker.access;
        let is_first = self.checked().is_none();
        if is_first && !admission.while_draining {
            self.cluster.accepting()?;
            self.cluster.pass_gate(self.deadline).await?;
        }
        access.await_first_refresh().await;
        let map = self.cluster.map.current();
        access.check_gateway(&map, &self.caller)?;
        if map.access.mode == AccessMode::Open && map.access.quotas.is_empty() && !admission.lasts {
            self.checked().get_or_insert_default();
            return Ok(Meters::default());
        }

        if is_first {
            access.observe_plaintext(&map, &self.caller);
        }

        // A permission that this session has already checked isn't checked again. A cluster in the mode `observed`
        // records each missing permission, and must do that only once for a request.
        let is_checked = |checked: &Vec<Need>| Needs::of(&map, ask).iter().all(|need| checked.contains(need));
        let is_new = !self.checked().as_ref().is_some_and(is_checked);
        if is_new {
            access.check(&self.caller, ask, false).await?;
        }

        let map = self.cluster.map.current();
        let needs = Needs::of(&map, ask);
        let meters = access.quotas.on(&map, &self.caller, needs.iter().filter_map(Need::metered_name));
        match (is_first, admission.spends) {
            (true, _) if admission.exempt => meters.charge(Resource::Requests, 1),
            (true, spends) => meters.begin(self.connection.as_ref(), spends)?,
            (false, Some(resource)) => meters.check(resource)?,
            (false, None) => {}
        }

        if is_new {
            self.checked().get_or_insert_default().extend(needs);
        }
        Ok(meters)
    }

    /// Returns this session for an operation that goes without one permission. The caller of this method must have
    /// checked another permission that stands in for it.
    pub(crate) fn waiving(&self, permission: Permission, name: &str) -> Self {
        Self { waived: Some((permission, name.into())), ..self.clone() }
    }

    /// Whether a grant gives the caller a permission. Unlike [`Session::may`], this doesn't depend on the access mode.
    pub(crate) fn is_granted(&self, permission: Permission, name: &str) -> bool {
        let map = self.cluster.map.current();
        self.caller.identities(&map).iter().any(|identity| map.access.allows(identity, permission, name).is_some())
    }

    fn checked(&self) -> MutexGuard<'_, Option<Vec<Need>>> {
        self.checked.lock()
    }

    /// A new session of the same caller, for one request of a batch.
    pub(crate) fn fork(&self) -> Self {
        Self { checked: Arc::default(), ..self.clone() }
    }

    /// Starts recording a call in the metrics and the access log.
    pub(crate) fn call(&self, rpc: &'static str, kind: CallKind) -> Call {
        Call::new(&self.cluster.metrics, self.origin.clone(), rpc, kind)
    }

    /// The key under which the caller's load counts towards its fair share.
    pub(crate) fn fairness_key(&self) -> FairnessKey {
        self.caller.fairness_key(&self.cluster.map.current())
    }

    /// Reserves memory for bytes in flight, within the caller's fair share.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<(InFlight, Permit), ApiError> {
        self.reserve_as(&self.fairness_key(), bytes)
    }

    /// Like [`Session::reserve`], for a caller that is already identified.
    pub(crate) fn reserve_as(&self, key: &FairnessKey, bytes: usize) -> Result<(InFlight, Permit), ApiError> {
        self.broker.access.admit(key, bytes)
    }

    /// Refuses callers who may not read the audit log, in every mode.
    pub(crate) fn check_audit(&self, topic: &TopicName) -> Result<(), ApiError> {
        let is_audit = topic.as_str() == quorate_model::AUDIT_TOPIC;
        if is_audit { judge_auditor(&self.cluster.map.current(), &self.caller) } else { Ok(()) }
    }

    /// Commits a request at the leader of its primary partition, within the caller's fair share.
    pub(crate) async fn commit(
        &self,
        primary: &Partition,
        request: commit::Request,
        routing: Routing,
        deadline: Deadline,
    ) -> Result<CommitResponse, ApiError> {
        self.commit_in_key_order(primary, request, &[], routing, deadline).await
    }

    /// Like [`Session::commit`], for a request that acknowledges these deliveries of an ordered subscription.
    pub(crate) async fn commit_in_key_order(
        &self,
        primary: &Partition,
        request: commit::Request,
        ordered_acks: &[AckId],
        routing: Routing,
        deadline: Deadline,
    ) -> Result<CommitResponse, ApiError> {
        let turn = self.await_turn(request.bytes()).await;
        let committed = self.commit_within_turn(primary, request, ordered_acks, routing, deadline).await;
        turn.end(committed.is_ok());
        committed
    }

    /// Like [`Session::commit_in_key_order`], after [`Session::await_turn`].
    async fn commit_within_turn(
        &self,
        primary: &Partition,
        request: commit::Request,
        ordered_acks: &[AckId],
        routing: Routing,
        deadline: Deadline,
    ) -> Result<CommitResponse, ApiError> {
        let _share = self.broker.access.fair_share(&self.fairness_key(), request.bytes())?;
        let committed = self.broker.transactions.commit(primary, request, ordered_acks, routing, deadline).await;
        committed.map_err(|error| self.name_backlog(error))
    }

    /// See [`Caller::name_backlog`].
    fn name_backlog(&self, error: ApiError) -> ApiError {
        self.caller.name_backlog(&self.cluster.map.current(), error)
    }
}
