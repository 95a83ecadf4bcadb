//! [`Link`]: a small Kafka client, which finds leaders and coordinators, and retries.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::BoxIo;
use quorate_kafka_wire::client::Client;
use quorate_kafka_wire::messages::metadata_request::MetadataRequestTopic;
use quorate_kafka_wire::messages::{
    FindCoordinatorRequest, MetadataRequest, SaslAuthenticateRequest, SaslHandshakeRequest,
};
use quorate_kafka_wire::{ErrorCode, Field, Request};
use tokio::time::{Instant, timeout};

use super::pause;
use crate::history::KafkaAction;
use crate::workload::RunState;

/// How long a node may take to answer, unless the request waits on purpose.
pub(in crate::workload) const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How long a node may take to accept a connection, or to name a leader.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long [`Link::retry`] goes on.
const RETRY_TIME: Duration = Duration::from_secs(8);

/// The outcome of a request without a response. It may have been executed.
pub(super) const LOST: ErrorCode = ErrorCode::REQUEST_TIMED_OUT;

/// The node that a request must go to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::workload) enum Target {
    /// The node with this address.
    Node(String),
    Leader(&'static str, u32),
    Group(String),
    Transaction(String),
}

/// The connections of one client. It sends one request at a time.
pub(in crate::workload) struct Link {
    pub(super) course: RunState,
    pub(super) process: &'static str,
    addresses: BTreeMap<Target, String>,
    connections: BTreeMap<String, Client<BoxIo>>,
    /// Counts the failed attempts that may yet be executed.
    pub(super) uncertain: u64,
}

/// Whether real clients send the request again.
pub(super) fn is_transient(code: ErrorCode) -> bool {
    is_uncertain(code)
        || [
            ErrorCode::LEADER_NOT_AVAILABLE,
            ErrorCode::KAFKA_STORAGE_ERROR,
            ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
            ErrorCode::CONCURRENT_TRANSACTIONS,
            ErrorCode::UNSTABLE_OFFSET_COMMIT,
        ]
        .contains(&code)
}

/// Whether the request may have been executed, or may still be.
pub(super) fn is_uncertain(code: ErrorCode) -> bool {
    [
        LOST,
        ErrorCode::NOT_LEADER_OR_FOLLOWER,
        ErrorCode::NOT_ENOUGH_REPLICAS,
        ErrorCode::NOT_COORDINATOR,
        ErrorCode::COORDINATOR_NOT_AVAILABLE,
    ]
    .contains(&code)
}

impl Link {
    pub(in crate::workload) fn new(course: &RunState, process: &'static str) -> Self {
        let (addresses, connections) = Default::default();
        Self { course: course.clone(), process, addresses, connections, uncertain: 0 }
    }

    /// A node that is chosen at random.
    pub(super) fn any(&self) -> Target {
        let servers = self.course.access().servers();
        Target::Node(servers[fastrand::usize(..servers.len())].clone())
    }

    /// Records an error, unless it is transient or `expected`.
    pub(in crate::workload) fn check(&self, request: &str, code: ErrorCode, expected: &[ErrorCode]) {
        if !is_transient(code) && !expected.contains(&code) {
            let action = KafkaAction::FatalError { what: format!("{code:?} for {request}") };
            self.course.recorder().remark(self.process, action.into());
        }
    }

    /// Sends a request until it succeeds, has a lasting error, or [`RETRY_TIME`] is over.
    pub(in crate::workload) async fn retry<R: Request + Sync>(
        &mut self,
        to: &Target,
        version: i16,
        request: &R,
    ) -> Result<R::Response, ErrorCode> {
        let until = Instant::now() + RETRY_TIME;
        loop {
            match self.attempt(to, version, request, ATTEMPT_TIMEOUT).await {
                Err(code) if is_transient(code) && Instant::now() < until => pause(20..100).await,
                outcome => return outcome,
            }
        }
    }

    /// Sends a request once. The error is the first one in the response.
    pub(super) async fn attempt<R: Request + Sync>(
        &mut self,
        to: &Target,
        version: i16,
        request: &R,
        limit: Duration,
    ) -> Result<R::Response, ErrorCode> {
        self.pipeline(to, version, std::slice::from_ref(request), limit).await.pop().unwrap_or(Err(LOST))
    }

    /// Sends requests without waiting in between. The outcomes end with the first error.
    pub(super) async fn pipeline<R: Request + Sync>(
        &mut self,
        to: &Target,
        version: i16,
        requests: &[R],
        limit: Duration,
    ) -> Vec<Result<R::Response, ErrorCode>> {
        let Some((address, mut client)) = self.reach(to).await else {
            return vec![Err(ErrorCode::LEADER_NOT_AVAILABLE)];
        };
        let mut responses = Vec::new();
        let exchange = async {
            for request in requests {
                client.send(version, request).await?;
            }
            for _ in requests {
                responses.push(client.receive::<R>(version).await?);
            }
            std::io::Result::Ok(())
        };
        let is_complete = matches!(timeout(limit, exchange).await, Ok(Ok(())));
        if is_complete {
            self.connections.insert(address, client);
        }
        let outcomes =
            responses.into_iter().map(|it| Some(it.first_error()).filter(|code| code.is_error()).map_or(Ok(it), Err));
        let mut outcomes: Vec<_> = outcomes.chain((!is_complete).then_some(Err(LOST))).collect();
        if let Some(failed) = outcomes.iter().position(Result::is_err) {
            outcomes.truncate(failed + 1);
        }
        if matches!(outcomes.last(), Some(Err(code)) if is_uncertain(*code)) {
            self.uncertain += 1;
            self.addresses.remove(to);
        }
        outcomes
    }

    /// Takes a connection out of the pool, so that a request which is cancelled closes it.
    pub(in crate::workload) async fn reach(&mut self, to: &Target) -> Option<(String, Client<BoxIo>)> {
        let address = match self.addresses.remove(to) {
            Some(address) => address,
            None => timeout(LOOKUP_TIMEOUT, self.look_up(to)).await.ok()??,
        };
        let client = timeout(LOOKUP_TIMEOUT, self.connect(&address)).await.ok()??;
        self.addresses.insert(to.clone(), address.clone());
        Some((address, client))
    }

    async fn connect(&mut self, address: &str) -> Option<Client<BoxIo>> {
        if let Some(client) = self.connections.remove(address) {
            return Some(client);
        }
        let access = self.course.access();
        let mut client = Client::new(access.connect(address).await.ok()?).with_client_id(self.process);
        if let Some(key) = access.api_key() {
            client.call(1, &SaslHandshakeRequest { mechanism: "PLAIN".to_owned() }).await.ok()?;
            let request = SaslAuthenticateRequest { auth_bytes: format!("\0admin\0{key}").into() };
            client.call(2, &request).await.ok().filter(|response| !response.error_code.is_error())?;
        }
        Some(client)
    }

    async fn look_up(&mut self, target: &Target) -> Option<String> {
        if let Target::Node(address) = target {
            return Some(address.clone());
        }
        let servers = self.course.access().servers();
        let asked = servers[fastrand::usize(..servers.len())].clone();
        let mut client = self.connect(&asked).await?;
        let found = match target {
            Target::Node(_) => None,
            Target::Leader(topic, partition) => {
                let topics = vec![MetadataRequestTopic { name: Some((*topic).to_owned()), ..Default::default() }];
                let request =
                    MetadataRequest { topics: Some(topics), allow_auto_topic_creation: false, ..Default::default() };
                let response = client.call(12, &request).await.ok()?;
                let leader = response.topics.first().and_then(|topic| topic.partitions.get(*partition as usize));
                let broker =
                    response.brokers.iter().find(|it| leader.is_some_and(|leader| leader.leader_id == it.node_id));
                broker.map(|broker| format!("{}:{}", broker.host, broker.port))
            }
            Target::Group(key) | Target::Transaction(key) => {
                let key_type = i8::from(matches!(target, Target::Transaction(_)));
                let request = FindCoordinatorRequest { key: key.clone(), key_type, ..Default::default() };
                let response = client.call(3, &request).await.ok()?;
                (!response.error_code.is_error()).then(|| format!("{}:{}", response.host, response.port))
            }
        };
        self.connections.insert(asked, client);
        found
    }
}
