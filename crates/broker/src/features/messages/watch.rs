//! `WatchMessages`: tells a client on one stream when each of many messages has reached a final state in a
//! subscription, and which one (docs/design/delivery.md).
//!
//! The node reads each message and checks the caller once. It then polls the leaders for all states, in batches. A
//! leader keeps nothing about a watch, so a change of leader needs no handling.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, FuturesUnordered, StreamExt};
use quorate_model::access::Permission;
use quorate_model::{MessageId, PartitionId, Reason, SubscriptionId, SubscriptionName};
use quorate_proto::internal::fetch_statuses_request::Message;
use quorate_proto::v1;
use quorate_proto::v1::message_watch_result::Outcome;
use tokio::time::{Instant, sleep_until};
use xxhash_rust::xxh3::xxh3_64;

use super::message_id;
use super::status::{LeaderAction, StatusQuery, not_found};
use crate::delivery::consumers::states::has_ended;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::routing::retained::Retained;
use crate::session::{Responses, Session};

/// The most open watches of one stream.
const WATCHES_MAX: usize = 50_000;

/// The memory that is charged for one watch: its subscription's name, its map entries, and its copies in a poll.
const WATCH_BYTES: usize = 512;

/// The most watches in one request of the client, and in one request to a leader.
const BATCH_MAX: usize = 1_000;

/// The most results in one response. With their error texts, they stay below gRPC's usual limit of 4 MiB.
const RESULTS_MAX: usize = 250;

/// The interval between polls. The API promises a result within a second, and this leaves most of that second for the
/// poll itself.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The most concurrent polls of one stream.
const POLLS_AT_ONCE: usize = 64;

/// The timeout for reading a message, or for one request to a leader. It outlasts an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Once in this many polls, the leader looks up a delayed message's place again, to notice that the message is gone.
const POLLS_PER_LOOKUP: u64 = 128;

/// The subject of one poll. All watches with the same target are polled together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    partition: PartitionId,
    subscription: SubscriptionId,
    is_own_task: bool,
    /// The hash of the filter that was evaluated for the messages.
    filter_hash: u64,
}

#[derive(Default)]
struct TargetWatches {
    /// The messages by their watch's id.
    messages: BTreeMap<u64, Message>,
    /// Whether a poll of this target is queued or running.
    is_polled: bool,
    polls: u64,
}

/// A watch's id, its message's partition, and the result of reading that message.
type Located = (u64, PartitionId, Result<Option<StatusQuery>, ApiError>);

/// The leader's answer about one watch.
struct Polled {
    watch_id: u64,
    /// The message's final status. `None` if it hasn't reached one.
    end: Option<v1::MessageStatus>,
    place_due_ms: Option<u64>,
}

/// The target of a poll, and the leader's answers.
type PollResult = (Target, Result<Vec<Polled>, ApiError>);

/// The state of one stream. A watch is first in `unread`, then in `reads`, and then in `targets`.
struct Watcher {
    session: Session,
    /// `None` after the client's last request.
    requests: Option<Responses<v1::WatchMessagesRequest>>,
    last_id: u64,
    /// All watches without a result. A watch has a target once its message was read.
    open: BTreeMap<u64, Option<Target>>,
    /// The message and the subscription that each open watch has named.
    named: BTreeMap<u64, (MessageId, String)>,
    unread: BTreeSet<u64>,
    reads: FuturesUnordered<BoxFuture<'static, Located>>,
    targets: BTreeMap<Target, TargetWatches>,
    due: VecDeque<Target>,
    polls: FuturesUnordered<BoxFuture<'static, PollResult>>,
    next_poll: Instant,
    /// The results that weren't sent yet. No request is read until they are.
    results: VecDeque<(u64, Result<v1::MessageStatus, Arc<ApiError>>)>,
    memory: Retained,
}

impl Session {
    /// Reports the end of each message that the requests name.
    pub fn watch_messages(
        &self,
        requests: Responses<v1::WatchMessagesRequest>,
    ) -> Responses<v1::WatchMessagesResponse> {
        let watcher = Watcher {
            session: self.clone(),
            requests: Some(requests),
            last_id: 0,
            open: BTreeMap::new(),
            named: BTreeMap::new(),
            unread: BTreeSet::new(),
            reads: FuturesUnordered::new(),
            targets: BTreeMap::new(),
            due: VecDeque::new(),
            polls: FuturesUnordered::new(),
            next_poll: Instant::now(),
            results: VecDeque::new(),
            memory: Retained::new(&self.cluster.reads, &self.caller_limit()),
        };

        let responses = stream::try_unfold(watcher, |mut watcher| async move {
            let response = watcher.next_response().await?;
            Ok::<_, ApiError>(response.map(|response| (response, watcher)))
        });
        stream::iter([Ok(v1::WatchMessagesResponse::default())]).chain(responses).boxed()
    }
}

impl Watcher {
    /// Works until a watch has a result. Returns `None` if no watch is left, and none can follow.
    async fn next_response(&mut self) -> Result<Option<v1::WatchMessagesResponse>, ApiError> {
        let draining = self.session.cluster.draining.clone();
        while self.results.is_empty() {
            if self.requests.is_none() && self.open.is_empty() {
                return Ok(None);
            }
            self.memory.resize(self.open.len() * WATCH_BYTES)?;
            self.start_reads();
            self.start_polls();

            tokio::select! {
                biased;
                () = draining.cancelled() => return Err(ApiError::draining()),
                Some((target, polled)) = self.polls.next() => self.finish_poll(target, polled),
                () = sleep_until(self.next_poll), if !self.targets.is_empty() => self.schedule_polls(),
                Some((watch_id, partition, found)) = self.reads.next() => self.finish_read(watch_id, partition, found),
                request = next_request(&mut self.requests) => match request {
                    Some(request) => self.apply(request?)?,
                    None => self.requests = None,
                },
            }
        }

        let count = self.results.len().min(RESULTS_MAX);
        let results = self.results.drain(..count).map(|(watch_id, result)| {
            let outcome = match result {
                Ok(status) => Outcome::Status(status),
                Err(error) => Outcome::Error(Arc::unwrap_or_clone(error).into_publish_error()),
            };
            v1::MessageWatchResult { watch_id, outcome: Some(outcome) }
        });
        Ok(Some(v1::WatchMessagesResponse { results: results.collect() }))
    }

    fn apply(&mut self, request: v1::WatchMessagesRequest) -> Result<(), ApiError> {
        if request.add.len() > BATCH_MAX {
            let expected = format!("at most {BATCH_MAX} watches");
            return Err(ApiError::invalid_length(Reason::InvalidArgument, "add", request.add.len(), &expected));
        }

        for watch in request.add {
            let watch_id = watch.watch_id;
            if watch_id <= self.last_id {
                let expected = format!("an id greater than {}", self.last_id);
                return Err(ApiError::invalid(Reason::InvalidArgument, "watch_id", &watch_id, &expected));
            }
            self.last_id = watch_id;
            if let Err(error) = self.add(watch) {
                self.results.push_back((watch_id, Err(Arc::new(error))));
            }
        }

        for watch_id in request.remove {
            self.remove(watch_id);
        }
        Ok(())
    }

    fn add(&mut self, watch: v1::MessageWatch) -> Result<(), ApiError> {
        let id = message_id(&watch.message_id, "message_id")?;
        if !watch.subscription.is_empty() {
            SubscriptionName::parse(&watch.subscription)?;
        }
        if self.open.len() >= WATCHES_MAX {
            let text = format!("a stream watches at most {WATCHES_MAX} messages");
            return Err(ApiError::new(Reason::Overloaded, text).with("limit", &WATCHES_MAX));
        }
        self.memory.resize((self.open.len() + 1) * WATCH_BYTES)?;

        self.open.insert(watch.watch_id, None);
        self.named.insert(watch.watch_id, (id, watch.subscription));
        self.unread.insert(watch.watch_id);
        Ok(())
    }

    /// Forgets a watch, and returns whether it was open.
    fn remove(&mut self, watch_id: u64) -> bool {
        let Some(target) = self.open.remove(&watch_id) else { return false };
        self.named.remove(&watch_id);
        self.unread.remove(&watch_id);
        if let Some(watches) = target.and_then(|target| self.targets.get_mut(&target)) {
            watches.messages.remove(&watch_id);
        }
        true
    }

    fn end(&mut self, watch_id: u64, result: Result<v1::MessageStatus, Arc<ApiError>>) {
        if self.remove(watch_id) {
            self.results.push_back((watch_id, result));
        }
    }

    fn start_reads(&mut self) {
        while self.reads.len() < PEER_CALLS_AT_ONCE
            && let Some(watch_id) = self.unread.pop_first()
        {
            let Some((id, subscription)) = self.named.get(&watch_id).cloned() else { continue };
            let session = self.session.fork();
            let reading = async move { (watch_id, id.partition_id(), read(&session, id, subscription).await) };
            self.reads.push(Box::pin(reading));
        }
    }

    fn finish_read(&mut self, watch_id: u64, partition: PartitionId, found: Result<Option<StatusQuery>, ApiError>) {
        match found {
            Ok(Some(asked)) => {
                let Some(open) = self.open.get_mut(&watch_id) else { return };
                let target = Target {
                    partition,
                    subscription: asked.subscription.id,
                    is_own_task: asked.is_own_task,
                    filter_hash: xxh3_64(asked.subscription.filter.as_bytes()),
                };
                *open = Some(target);
                let messages = asked.messages.into_iter().map(|message| (watch_id, message));
                self.targets.entry(target).or_default().messages.extend(messages);
            }
            Ok(None) => self.end(watch_id, Ok(not_found())),
            Err(error) => {
                let mut failed = vec![watch_id];
                // Each further read of this partition would time out too, and delay the reads of other partitions.
                if error.is_about_leadership() {
                    let is_alike =
                        |other: &u64| self.named.get(other).is_some_and(|(id, _)| id.partition_id() == partition);
                    failed.extend(self.unread.iter().copied().filter(is_alike));
                }
                self.fail(failed, error);
            }
        }
    }

    fn fail(&mut self, watch_ids: Vec<u64>, error: ApiError) {
        let error = Arc::new(error);
        for watch_id in watch_ids {
            self.end(watch_id, Err(Arc::clone(&error)));
        }
    }

    fn schedule_polls(&mut self) {
        self.next_poll = Instant::now() + POLL_INTERVAL;
        self.targets.retain(|_, watches| watches.is_polled || !watches.messages.is_empty());
        for (target, watches) in &mut self.targets {
            if !watches.is_polled {
                watches.is_polled = true;
                self.due.push_back(*target);
            }
        }
    }

    fn start_polls(&mut self) {
        while self.polls.len() < POLLS_AT_ONCE
            && let Some(target) = self.due.pop_front()
        {
            let Some(watches) = self.targets.get_mut(&target) else { continue };
            watches.polls += 1;
            let mut messages = Vec::with_capacity(watches.messages.len());
            for (watch_id, message) in &watches.messages {
                let needs_lookup = watch_id % POLLS_PER_LOOKUP == watches.polls % POLLS_PER_LOOKUP;
                let place_due_ms = if needs_lookup { None } else { message.place_due_ms };
                messages.push((*watch_id, Message { place_due_ms, ..*message }));
            }

            let session = self.session.clone();
            self.polls.push(Box::pin(async move { (target, poll(&session, target, &messages).await) }));
        }
    }

    fn finish_poll(&mut self, target: Target, polled: Result<Vec<Polled>, ApiError>) {
        let Some(watches) = self.targets.get_mut(&target) else { return };
        watches.is_polled = false;

        // The leader reports a settled message as done if this node says that the filter matches it. So after a change
        // of the filter, the answers are discarded, and the messages are read and evaluated again.
        let map = self.session.cluster.map.current();
        let subscription = map.subscription_by_id(target.subscription);
        if subscription.is_some_and(|it| xxh3_64(it.filter.as_bytes()) != target.filter_hash) {
            self.unread.extend(std::mem::take(&mut watches.messages).into_keys());
            return;
        }

        let polled = match polled {
            Ok(polled) => polled,
            Err(error) => {
                let failed = watches.messages.keys().copied().collect();
                self.fail(failed, error);
                return;
            }
        };

        for answer in &polled {
            if let Some(message) = watches.messages.get_mut(&answer.watch_id) {
                message.place_due_ms = answer.place_due_ms;
            }
        }
        for answer in polled {
            if let Some(status) = answer.end {
                self.end(answer.watch_id, Ok(status));
            }
        }
    }
}

async fn next_request(
    requests: &mut Option<Responses<v1::WatchMessagesRequest>>,
) -> Option<Result<v1::WatchMessagesRequest, ApiError>> {
    match requests {
        Some(requests) => requests.next().await,
        None => std::future::pending().await,
    }
}

/// Admits a watch like a `GetMessageStatus`, and reads its message.
async fn read(session: &Session, id: MessageId, subscription: String) -> Result<Option<StatusQuery>, ApiError> {
    let request = v1::GetMessageStatusRequest { message_id: id.to_string(), subscription, wait: None };
    session.admit(&request).await?;

    let deadline = Deadline::after(LEADER_TIMEOUT);
    session.locate(&request.message_id, &request.subscription, Permission::SubscriptionsGet, deadline).await
}

/// Asks the leader for the states of messages, each given with its watch's id.
async fn poll(session: &Session, target: Target, messages: &[(u64, Message)]) -> Result<Vec<Polled>, ApiError> {
    let subscription = session.cluster.map.current().subscription_by_id(target.subscription).cloned();
    let subscription = subscription.ok_or_else(|| ApiError::subscription_not_found(&target.subscription))?;
    let partition = session.cluster.partition(target.partition.topic, target.partition.index).await?;

    // The caller may have lost a permission since the watch began.
    let is_own_task = target.is_own_task;
    session.check_asker(&partition, &subscription.name, is_own_task, Permission::SubscriptionsGet).await?;

    let mut asked = StatusQuery { partition, subscription, messages: Vec::new(), is_own_task };
    let mut polled = Vec::with_capacity(messages.len());
    for batch in messages.chunks(BATCH_MAX) {
        asked.messages = batch.iter().map(|watch| watch.1).collect();
        let response = session.fetch_statuses(&asked, LeaderAction::Nothing, Deadline::after(LEADER_TIMEOUT)).await?;
        for (index, ((watch_id, _), status)) in batch.iter().zip(response.statuses).enumerate() {
            let place_due_ms = response.places_due_ms.get(index).copied();
            polled.push(Polled { watch_id: *watch_id, end: has_ended(&status).then_some(status), place_due_ms });
        }
    }
    Ok(polled)
}
