//! Messages with a deduplication id. The leader may drop duplicates, so they can't be sent in a batch with sequence
//! numbers. They use the unary `Publish`, one call per partition at a time. Their ids make retries safe.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_proto::v1 as pb;
use quorate_proto::v1::publisher_service_client::PublisherServiceClient;
use quorate_types::{Executed, Reason};
use tokio::time::{Instant, sleep};

use super::lane::{Lane, Outcome, Queued};
use super::status::PublisherStatus;
use crate::call::{Answered, call_leader};
use crate::error::{Cause, ClientError};
use crate::retry::{Backoff, Deadline};
use crate::routing::{Router, TopicRef};
use crate::wire::wire_message;

/// The most messages and bytes in one call. Within these limits the broker makes one batch of the call, so that all of
/// its valid messages succeed or fail together.
const CALL_MESSAGES_MAX: usize = 1_000;
const CALL_BYTES_MAX: usize = 256 << 10;

/// Keeps the messages of one partition in order, although those with a deduplication id go by unary calls and the
/// others through the *lane*, the partition's queue of batches with sequence numbers. Messages of one kind wait until
/// the earlier messages of the other kind have their outcomes.
pub(super) struct Sequencer<T> {
    waiting: VecDeque<(Option<String>, Queued<T>)>,
    is_calling: bool,
    settled: u64,
}

/// The messages of one call, with their ids; at least one.
pub(super) struct Call<T>(Vec<(Option<String>, Queued<T>)>);

impl<T> Sequencer<T> {
    pub(super) fn new() -> Self {
        Self { waiting: VecDeque::new(), is_calling: false, settled: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && !self.is_calling
    }

    /// The number of messages with a deduplication id that have got their outcome.
    pub(super) fn settled(&self) -> u64 {
        self.settled
    }

    pub(super) fn push(&mut self, lane: &mut Lane<T>, id: Option<String>, queued: Queued<T>) {
        if id.is_none() && self.is_empty() {
            lane.push(queued);
        } else {
            self.waiting.push_back((id, queued));
        }
    }

    /// Moves the next messages without an id to the lane. Returns the next call once the lane is empty.
    pub(super) fn advance(&mut self, lane: &mut Lane<T>) -> Option<Call<T>> {
        if self.is_calling {
            return None;
        }
        let plain = self.waiting.iter().take_while(|(id, _)| id.is_none()).count();
        self.waiting.drain(..plain).for_each(|(_, queued)| lane.push(queued));
        if !lane.is_empty() {
            return None;
        }
        let mut bytes = 0;
        let deadline = self.waiting.front()?.1.deadline;
        let fitting = self.waiting.iter().take(CALL_MESSAGES_MAX).take_while(|(id, queued)| {
            bytes += queued.bytes;
            id.is_some() && bytes <= CALL_BYTES_MAX && queued.has_deadline_near(deadline)
        });
        let count = fitting.count().max(1);
        self.is_calling = true;
        Some(Call(self.waiting.drain(..count).collect()))
    }

    pub(super) fn call_ended(&mut self, messages: usize) {
        self.is_calling = false;
        self.settled += messages as u64;
    }
}

impl<T> Call<T> {
    /// Publishes the messages, and tries again until the deadline of the oldest.
    pub(super) async fn run(
        self,
        router: Arc<Router>,
        status: Arc<PublisherStatus>,
        topic: TopicRef,
        partition: u32,
    ) -> Vec<(T, Outcome)> {
        let (taken, withdrawn): (Vec<_>, Vec<_>) = self.0.into_iter().partition(|(_, queued)| queued.take());
        let unsent = Outcome::Failed(ClientError::deadline("not sent before the timeout", Executed::No));
        let mut outcomes: Vec<_> = withdrawn.into_iter().map(|(_, queued)| (queued.ticket, unsent.clone())).collect();
        let Some((_, oldest)) = taken.first() else { return outcomes };
        let deadline = Deadline::after(oldest.deadline.saturating_duration_since(Instant::now()));
        let parts = taken.into_iter().map(|(id, queued)| (queued.ticket, wire_message(&queued.record, id)));
        let (tickets, messages): (Vec<T>, _) = parts.unzip();
        let request = pb::PublishRequest { topic: topic.name.to_string(), partition: Some(partition), messages };
        outcomes.extend(tickets.into_iter().zip(publish(&router, &status, &topic, request, deadline).await));
        outcomes
    }
}

async fn publish(
    router: &Router,
    status: &PublisherStatus,
    topic: &TopicRef,
    request: pb::PublishRequest,
    deadline: Deadline,
) -> Vec<Outcome> {
    let mut backoff = Backoff::new(router.retry());
    let mut may_be_stored = false;
    loop {
        let answered = attempt(router, topic, &request, deadline).await;
        let results: Vec<Result<Outcome, ClientError>> = match answered.outcome {
            Ok(response) => response.results.into_iter().map(appended).collect(),
            Err(error) => vec![Err(error); request.messages.len()],
        };
        let errors = || results.iter().filter_map(|result| result.as_ref().err());
        may_be_stored |= answered.earlier_attempt_lost || errors().any(|error| error.executed() == Executed::Maybe);
        status.observe(request.partition(), errors().next());
        let pause = errors().find(|error| error.retryable()).map(|error| backoff.after(error));
        if let Some(pause) = pause.filter(|pause| *pause < deadline.remaining()) {
            may_be_stored |= results.iter().any(Result::is_ok);
            sleep(pause).await;
            continue;
        }
        let failed = |error: ClientError| match may_be_stored {
            true => Outcome::Unknown(error.with_executed(Executed::Maybe)),
            false => Outcome::Failed(error),
        };
        return results.into_iter().map(|result| result.unwrap_or_else(failed)).collect();
    }
}

async fn attempt(
    router: &Router,
    topic: &TopicRef,
    request: &pb::PublishRequest,
    deadline: Deadline,
) -> Answered<pb::PublishResponse> {
    let refused = |error| Answered { outcome: Err(error), earlier_attempt_lost: false };
    // The request identifies the topic by name. If the topic was deleted, the request could reach a new topic with the
    // same name.
    if router.view().partition_count(topic).is_none() {
        return refused(ClientError::known(Reason::TopicNotFound, format!("topic {:?} was deleted", topic.name)));
    }
    if deadline.remaining().is_zero() {
        return refused(ClientError::deadline("not sent before the delivery deadline", Executed::No));
    }
    let answered = call_leader(router, "Publish", Some((topic.clone(), request.partition())), deadline, |channel| {
        let request = request.clone();
        Box::pin(async move { PublisherServiceClient::new(channel).publish(request).await })
    });
    answered.await
}

fn appended(result: pb::PublishResult) -> Result<Outcome, ClientError> {
    use pb::publish_result::Outcome::{Error, Published};
    match result.outcome {
        Some(Published(pb::Published { offset, duplicate: Some(duplicate), .. })) => {
            Ok(Outcome::Appended { base_offset: offset, duplicate })
        }
        Some(Error(error)) => Err(ClientError::from_publish_error(error)),
        _ => {
            let text = "the node's answer doesn't say whether the message is a duplicate";
            Ok(Outcome::Unknown(ClientError::new(Cause::Protocol, text).with_executed(Executed::Maybe)))
        }
    }
}
