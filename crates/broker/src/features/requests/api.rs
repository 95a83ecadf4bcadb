//! `RequestService`: request-reply. Routes each request to a replier on any node.

mod batch;
mod gather;
mod replies;

use std::time::Duration;

use futures::future::join_all;
use prost::Message as _;
use quorate_model::{Executed, NodeId, Reason, TopicName};
use quorate_proto::internal::pass_request_response::Outcome;
use quorate_proto::internal::{PassRequestRequest, PassRequestResponse};
use quorate_proto::v1;
use tokio::time::{sleep, timeout};
use tonic::Request;

use super::engine::{NotTaken, Replied, Sent, Takers, no_replier};
use crate::platform::deadline::Deadline;
use crate::platform::error::{ApiError, reason_of};
use crate::platform::limits::REQUEST_BYTES_MAX;
use crate::routing::peers::Traffic;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// If all repliers are busy, a request waits this long at this node before other nodes are tried again. The pause
/// doubles each time, up to `BUSY_PAUSE_MAX`.
const BUSY_PAUSE: Duration = Duration::from_millis(20);
const BUSY_PAUSE_MAX: Duration = Duration::from_millis(500);

/// The key under which the error `REQUEST_FAILED` has the replier's id in its metadata.
const REPLIER_ID: &str = "replier_id";

/// Timeout for asking other nodes whether they have repliers for a name.
const REPLIERS_TIME: Duration = Duration::from_millis(250);
/// The longer timeout for a gathered request, which must not miss a replier.
const ALL_REPLIERS_TIME: Duration = Duration::from_secs(1);

unary_operations! {
    /// Sends a request to one replier, and returns its reply.
    send_request(SendRequestRequest) -> SendRequestResponse = handle_send_request;
}

impl Session {
    async fn handle_send_request(
        &self,
        request: v1::SendRequestRequest,
        deadline: Deadline,
    ) -> Result<v1::SendRequestResponse, ApiError> {
        TopicName::parse_plain(&request.name)?;
        check_size(request.encoded_len(), "data")?;
        let _permit = self.reserve(request.encoded_len())?;
        let again = request.retry_elsewhere.then(|| request.clone());
        match (self.offer(request, Takers::Working, deadline).await, again) {
            (Err(error), Some(again)) if matches!(error.reason(), Reason::RequestFailed | Reason::ReplierLost) => {
                let failed = error.fact(REPLIER_ID).and_then(|id| id.parse().ok());
                // The first attempt may have been executed, and only its error says so. It is therefore returned,
                // unless the second attempt was also answered with an error by a replier.
                let retried = self.offer(again, failed.map_or(Takers::Working, Takers::Besides), deadline).await;
                retried.map_err(|second| if second.reason() == Reason::RequestFailed { second } else { error })
            }
            (replied, _) => replied,
        }
    }

    /// Offers a request to the repliers of this node, and then of the others, until one takes it.
    async fn offer(&self, mut request: v1::SendRequestRequest, mut takers: Takers, deadline: Deadline) -> Replied {
        let name = request.name.clone();
        let half_time = Deadline::after(deadline.remaining() / 2);
        let mut wait_limit = Duration::ZERO;
        loop {
            let here = match ask_here(self, request, takers, deadline, wait_limit).await? {
                Offered::Replied(reply) => return Ok(reply),
                Offered::Returned(not_taken, returned) => {
                    request = returned;
                    not_taken
                }
            };
            let mut is_busy = here == NotTaken::Busy;
            let mut is_unreliable = here == NotTaken::Unreliable;

            let elsewhere = self.elsewhere(&name).await;
            for node in &elsewhere {
                match self.pass(*node, None, takers, request.clone(), deadline).await? {
                    Outcome::Reply(reply) => return Ok(reply),
                    Outcome::NoReplier(_) => self.broker.repliers.learn_elsewhere(&name, Vec::new()),
                    Outcome::Busy(_) => is_busy = true,
                    Outcome::Unreliable(_) => is_unreliable = true,
                }
            }

            if (here == NotTaken::NoReplier && elsewhere.is_empty())
                || (matches!(takers, Takers::Besides(_)) && !is_busy)
            {
                return Err(no_replier(&name));
            }
            if deadline.expired() {
                let text = format!("all programs that answer {name:?} were busy until the deadline");
                let error = ApiError::new(Reason::DeadlineExceeded, text).with("name", &name);
                return Err(error.executed(Executed::No));
            }

            // Repliers may look broken only because the requests are bad. So failing repliers get the request too, if
            // no replier is reliable or half of the time has passed.
            if takers == Takers::Working && ((is_unreliable && !is_busy) || half_time.expired()) {
                takers = Takers::All;
                wait_limit = Duration::ZERO;
                continue;
            }

            // The first free replier gets the request: a local one immediately, a remote one at the next attempt.
            wait_limit = (wait_limit * 2).clamp(BUSY_PAUSE, BUSY_PAUSE_MAX);
            if here != NotTaken::Busy {
                sleep(wait_limit.min(deadline.remaining())).await;
            }
        }
    }

    /// The other nodes that have repliers for this name. Nodes that don't answer in time aren't sent the request,
    /// because its outcome would be unknown.
    async fn elsewhere(&self, name: &str) -> Vec<NodeId> {
        let known = self.broker.repliers.known_elsewhere(name);
        if !known.is_empty() {
            return known;
        }
        let found: Vec<NodeId> = self
            .survey(name, REPLIERS_TIME)
            .await
            .into_iter()
            .filter_map(|(node, ids)| ids?.first().map(|_| node))
            .collect();
        self.broker.repliers.learn_elsewhere(name, found.clone());
        found
    }

    /// Asks the other nodes for the ids of their repliers. `None`: a node that is up didn't answer in time.
    async fn survey(&self, name: &str, wait_limit: Duration) -> Vec<(NodeId, Option<Vec<u64>>)> {
        let nodes: Vec<NodeId> = self.cluster.map.current().nodes.keys().copied().collect();
        let others = nodes.into_iter().filter(|node| *node != self.cluster.node && self.cluster.is_up(*node));
        let ask = |node| async move {
            let mut client = self.cluster.peers.client(node, Traffic::Control)?;
            let request = v1::SendRequestRequest { name: name.to_owned(), ..Default::default() };
            let probe = PassRequestRequest { request: Some(request), only_asks: true, ..Default::default() };
            let answer = timeout(wait_limit, client.pass_request(probe)).await.ok()?.ok()?;
            Some(answer.into_inner().repliers)
        };
        join_all(others.map(|node| async move { (node, ask(node).await) })).await
    }

    /// Forwards a request to the repliers of another node, or to one specific replier there.
    async fn pass(
        &self,
        node: NodeId,
        replier: Option<u64>,
        takers: Takers,
        request: v1::SendRequestRequest,
        deadline: Deadline,
    ) -> Result<Outcome, ApiError> {
        let Some(mut client) = self.cluster.peers.client(node, Traffic::Control) else {
            return Ok(Outcome::NoReplier(true));
        };
        let name = request.name.clone();
        let mut request = Request::new(PassRequestRequest {
            request: Some(request),
            only_asks: false,
            replier,
            avoids_failing: takers == Takers::Working,
            failed_replier: if let Takers::Besides(failed) = takers { Some(failed) } else { None },
        });
        request.set_timeout(deadline.remaining());
        match deadline.limit(client.pass_request(request)).await.map_err(|_| no_reply(&name))? {
            Ok(response) => Ok(response.into_inner().outcome.unwrap_or(Outcome::NoReplier(true))),
            // The other node is shutting down.
            Err(status) if reason_of(&status) == Some(Reason::Draining) => Ok(Outcome::NoReplier(true)),
            Err(status) if reason_of(&status).is_some() => Err(ApiError::received(&status)),
            Err(_) => Err(lost(&name)),
        }
    }
}

/// Handles a request that another node has forwarded.
pub(crate) async fn pass_here(
    session: &Session,
    request: PassRequestRequest,
    deadline: Deadline,
) -> Result<PassRequestResponse, ApiError> {
    session.cluster.accepting()?;
    let PassRequestRequest { request, only_asks, replier, avoids_failing, failed_replier } = request;
    let request = request.ok_or_else(|| ApiError::missing("request"))?;
    if only_asks {
        return Ok(PassRequestResponse { outcome: None, repliers: session.broker.repliers.ids(&request.name) });
    }
    let _permit = session.cluster.admission.admit(request.encoded_len())?;
    if let Some(replier) = replier {
        let reply = gather::ask_one(session, replier, request, deadline).await?;
        return Ok(PassRequestResponse { outcome: Some(Outcome::Reply(reply)), repliers: Vec::new() });
    }
    let takers = failed_replier.map_or(if avoids_failing { Takers::Working } else { Takers::All }, Takers::Besides);
    let outcome = match ask_here(session, request, takers, deadline, Duration::ZERO).await? {
        Offered::Replied(reply) => Outcome::Reply(reply),
        Offered::Returned(NotTaken::NoReplier, _) => Outcome::NoReplier(true),
        Offered::Returned(NotTaken::Busy, _) => Outcome::Busy(true),
        Offered::Returned(NotTaken::Unreliable, _) => Outcome::Unreliable(true),
    };
    Ok(PassRequestResponse { outcome: Some(outcome), repliers: Vec::new() })
}

/// The outcome of offering a request to this node's repliers.
enum Offered {
    Replied(v1::SendRequestResponse),
    /// No replier accepted the request.
    Returned(NotTaken, v1::SendRequestRequest),
}

/// Offers a request to this node's repliers. If all are busy, it waits for a limited time.
async fn ask_here(
    session: &Session,
    request: v1::SendRequestRequest,
    takers: Takers,
    deadline: Deadline,
    wait_limit: Duration,
) -> Result<Offered, ApiError> {
    let name = request.name.clone();
    let mut sent = match session.broker.repliers.ask(request, takers, deadline, !wait_limit.is_zero()) {
        Ok(sent) => sent,
        Err((not_taken, request)) => return Ok(Offered::Returned(not_taken, request)),
    };
    if !wait_limit.is_zero() {
        match timeout(wait_limit.min(deadline.remaining()), sent.replied()).await {
            Ok(replied) => return replied.unwrap_or_else(|| Err(lost(&name))).map(Offered::Replied),
            Err(_) => {
                if let Some(request) = sent.withdraw() {
                    return Ok(Offered::Returned(NotTaken::Busy, request));
                }
            }
        }
    }
    reply_to(sent, &name, deadline).await.map(Offered::Replied)
}

async fn reply_to(mut sent: Sent, name: &str, deadline: Deadline) -> Replied {
    deadline.limit(sent.replied()).await.map_err(|_| no_reply(name))?.unwrap_or_else(|| Err(lost(name)))
}

fn lost(name: &str) -> ApiError {
    let text = format!("the connection to the program that was answering {name:?} broke");
    ApiError::new(Reason::ReplierLost, text).with("name", &name)
}

fn no_reply(name: &str) -> ApiError {
    ApiError::new(Reason::DeadlineExceeded, format!("no program replied to {name:?} in time")).with("name", &name)
}

fn check_size(bytes: usize, field: &str) -> Result<(), ApiError> {
    if bytes <= REQUEST_BYTES_MAX {
        return Ok(());
    }
    let text = format!("{field}: {bytes} bytes with the attributes; the limit is {REQUEST_BYTES_MAX}");
    let error = ApiError::new(Reason::MessageTooLarge, text).with("field", &field).with("value", &bytes);
    Err(error.with("limit", &REQUEST_BYTES_MAX))
}
