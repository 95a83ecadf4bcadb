//! Sends one request to every replier of a name, and collects the replies.

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use prost::Message as _;
use quorate_model::{NodeId, Reason, TopicName};
use quorate_proto::internal::pass_request_response::Outcome;
use quorate_proto::v1;

use super::{ALL_REPLIERS_TIME, check_size, reply_to};
use crate::features::requests::engine::{Replied, Takers, no_replier};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{GATHER_BYTES, GATHER_REPLIERS_MAX, REQUEST_TIME_MAX};
use crate::session::Session;
use crate::session::operations::unary_operations;

const WAIT_DEFAULT: Duration = Duration::from_secs(5);

unary_operations! {
    /// Sends a request to all repliers, and returns their replies.
    gather_replies(GatherRepliesRequest) -> GatherRepliesResponse = handle_gather_replies;
}

impl Session {
    async fn handle_gather_replies(
        &self,
        request: v1::GatherRepliesRequest,
        deadline: Deadline,
    ) -> Result<v1::GatherRepliesResponse, ApiError> {
        let v1::GatherRepliesRequest { name, data, attributes, max_replies, wait } = request;
        let request = v1::SendRequestRequest { name, data, attributes, retry_elsewhere: false };
        TopicName::parse_plain(&request.name)?;
        check_size(request.encoded_len(), "data")?;
        let wait = wait.map_or(Ok(WAIT_DEFAULT), check_wait)?;
        let mut errors = Vec::new();
        let repliers = self.all_repliers(&request.name, &mut errors).await?;
        let _permit = self.reserve(request.encoded_len() * repliers.len())?;

        let deadline = deadline.within(wait);
        let unanswered = u32::try_from(repliers.len()).unwrap_or(u32::MAX);
        let mut gathered = v1::GatherRepliesResponse { unanswered, errors, replies: Vec::new() };
        let mut replies: FuturesUnordered<_> =
            repliers.into_iter().map(|(node, id)| self.ask_replier(node, id, request.clone(), deadline)).collect();
        let mut budget = GATHER_BYTES;
        while (max_replies == 0 || gathered.replies.len() < max_replies as usize)
            && let Some(replied) = replies.next().await
        {
            match replied.and_then(|reply| fit(reply, &mut budget)) {
                Ok(reply) => gathered.replies.push(reply),
                Err(error) if error.reason() == Reason::DeadlineExceeded => continue,
                Err(error) => gathered.errors.push(format!("{}: {}", error.reason(), error.message())),
            }
            gathered.unanswered -= 1;
        }
        Ok(gathered)
    }

    /// Node and id of every replier of a name. Adds an error for each node whose repliers are unknown.
    async fn all_repliers(&self, name: &str, errors: &mut Vec<String>) -> Result<Vec<(NodeId, u64)>, ApiError> {
        let mut all = Vec::new();
        for (node, ids) in self
            .survey(name, ALL_REPLIERS_TIME)
            .await
            .into_iter()
            .chain([(self.cluster.node, Some(self.broker.repliers.ids(name)))])
        {
            match ids {
                Some(ids) => all.extend(ids.into_iter().map(|id| (node, id))),
                None => {
                    errors.push(format!("{}: node {node} didn't list its repliers in time", Reason::DeadlineExceeded))
                }
            }
        }
        if all.len() > GATHER_REPLIERS_MAX {
            let expected = format!("one with at most {GATHER_REPLIERS_MAX} repliers, not {}", all.len());
            return Err(ApiError::invalid(Reason::InvalidArgument, "name", name, &expected));
        }
        if all.is_empty() { Err(no_replier(name)) } else { Ok(all) }
    }

    async fn ask_replier(
        &self,
        node: NodeId,
        replier: u64,
        request: v1::SendRequestRequest,
        deadline: Deadline,
    ) -> Replied {
        if node == self.cluster.node {
            return ask_one(self, replier, request, deadline).await;
        }
        let name = request.name.clone();
        match self.pass(node, Some(replier), Takers::All, request, deadline).await? {
            Outcome::Reply(reply) => Ok(reply),
            Outcome::NoReplier(_) | Outcome::Busy(_) | Outcome::Unreliable(_) => Err(no_replier(&name)),
        }
    }
}

/// Asks one replier of this node.
pub(super) async fn ask_one(
    session: &Session,
    replier: u64,
    request: v1::SendRequestRequest,
    deadline: Deadline,
) -> Replied {
    let name = request.name.clone();
    let sent = session.broker.repliers.ask_one(replier, request, deadline).ok_or_else(|| no_replier(&name))?;
    reply_to(sent, &name, deadline).await
}

/// Subtracts a reply's size from `budget`, or refuses the reply if it doesn't fit.
fn fit(reply: v1::SendRequestResponse, budget: &mut usize) -> Replied {
    let bytes = reply.encoded_len();
    let text = || format!("a reply of {bytes} bytes was dropped; the limit for all replies together is {GATHER_BYTES}");
    *budget = budget.checked_sub(bytes).ok_or_else(|| ApiError::new(Reason::MessageTooLarge, text()))?;
    Ok(reply)
}

fn check_wait(wait: prost_types::Duration) -> Result<Duration, ApiError> {
    let valid = crate::log::convert::non_negative(wait).filter(|wait| *wait <= REQUEST_TIME_MAX);
    valid.ok_or_else(|| {
        let value = format!("{} s {} ns", wait.seconds, wait.nanos);
        ApiError::invalid(Reason::InvalidArgument, "wait", &value, &format!("0s to {REQUEST_TIME_MAX:?}"))
    })
}
