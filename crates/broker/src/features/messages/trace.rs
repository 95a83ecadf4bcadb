//! `TraceMessage`: a message's history from the leader's log, and its current state from the state machine and the
//! dispatchers.

mod copies;

use std::ops::Range;
use std::time::Duration;

use quorate_consensus::{RaftGroup, ReadError};
use quorate_model::access::Permission;
use quorate_model::partition::subscription::{Lane, LanePosition, MessageRedrives, Position};
use quorate_model::partition::trace::{Event, History};
use quorate_model::period::duration_text;
use quorate_model::{Executed, IndexBlock, Offset, PartitionMachine, Reason, Record, SubscriptionInfo};
use quorate_proto::internal::FetchTraceRequest;
use quorate_proto::v1;
use quorate_storage::{LogEntry, StoredBatch};

use self::copies::{Commits, KEPT_BYTES_MAX};
use super::message_id;
use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::batch_parts::records;
use crate::routing::cluster::Leader;
use crate::routing::router::Routing;
use crate::session::Session;

/// The state of a message that is older than a subscription's start.
pub(crate) const BEFORE_START: &str = "before_start";

const SEARCH_MS_DEFAULT: u64 = 1_000;
const SEARCH_MS_MAX: u64 = 25_000;

/// Maximum events per subscription. The limits on events keep a response under 4 MiB, even with the longest errors.
const EVENTS_MAX: usize = 100;
const ALL_EVENTS_MAX: usize = 5_000;

/// Traces a message at the leader of its partition.
pub(crate) async fn trace(
    session: &Session,
    request: v1::TraceMessageRequest,
    routing: Routing,
    deadline: Deadline,
) -> Result<v1::TraceMessageResponse, ApiError> {
    let id = message_id(&request.message_id, "message_id")?;
    let search_ms =
        request.search.map_or(Ok(SEARCH_MS_DEFAULT), |it| convert::duration_ms(it, "search", 1..=SEARCH_MS_MAX))?;
    let search = Duration::from_millis(search_ms).min(deadline.remaining() * 7 / 8);

    let gone = |error: ApiError| match error.reason() {
        Reason::OffsetOutOfRange | Reason::TopicNotFound | Reason::PartitionNotFound => {
            ApiError::new(Reason::MessageNotFound, format!("there is no message {id}; retention may have removed it"))
        }
        _ => error,
    };
    let partition = &session.cluster.partition(id.topic, id.partition).await.map_err(gone)?;
    session.check_audit(&partition.topic)?;

    let ask = |leader| async {
        match leader {
            Leader::Local(group) => Tracer { session, partition, group, offset: id.offset }.run(search).await,
            Leader::Remote(leader, mut client) => {
                let request = Some(v1::TraceMessageRequest { search: search.try_into().ok(), ..request.clone() });
                let traced = client.fetch_trace(FetchTraceRequest { request }).await;
                traced.map(tonic::Response::into_inner).map_err(|status| ApiError::from_peer(leader.node, &status))
            }
        }
    };
    let mut traced = session.cluster.ask_leader(partition, routing, deadline, Executed::No, ask).await.map_err(gone)?;

    traced.subscriptions.retain(|it| session.may(Permission::SubscriptionsGet, &it.subscription));
    for subscription in &mut traced.subscriptions {
        subscription.copies.retain(|copy| session.may(Permission::TopicsRead, &copy.topic));
    }
    Ok(traced)
}

struct Tracer<'a> {
    session: &'a Session,
    partition: &'a Partition,
    group: RaftGroup,
    offset: Offset,
}

/// The name of the message's current state in one subscription, and a human-readable detail.
type State = (&'static str, String);

impl Tracer<'_> {
    async fn run(self, search: Duration) -> Result<v1::TraceMessageResponse, ApiError> {
        let _place = self.session.reads().enter()?;
        let label = self.partition.label();
        let until = Deadline::after(search);
        let unreadable = |error: ReadError| ApiError::from_read(error, &label);
        self.group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &label))?;
        let (start, open) = self.log();
        let stable = self.group.progress().borrow().stable.min(open.end_offset);
        let missing = || ApiError::out_of_range(&label, self.offset, start, stable);
        (start..stable).contains(&self.offset).then_some(()).ok_or_else(missing)?;
        let (entry, stored) = self.find_batch(&open, &label).await?;
        let (_, record) =
            records(&stored, self.partition.id)?.find(|(at, _)| *at == self.offset).ok_or_else(missing)?;
        let position = self.position(&record).await.map_err(unreadable)?.ok_or_else(missing)?;

        let map = self.session.cluster.map.current();
        let infos = map.subscriptions_of(self.partition.id.topic);
        let present = self.group.look(|machine| {
            let redrives = machine.subscriptions().redrives().of_message(position);
            let all: (Vec<_>, Vec<_>) = infos.iter().map(|it| self.present(machine, it, position, &redrives)).unzip();
            (all, machine.last_index().map_or(0, |last| last + 1), machine.commits().count() > 0)
        });
        let ((mut histories, states), end, has_commits) = present.ok_or_else(ApiError::unexpected_reply)?;
        let mut traced = self.head(entry.as_ref(), stored.appended_ms, &record);
        let purged = || self.group.look(|it| it.retained().log_segments.trimmed_index()).flatten().unwrap_or(0);
        let first = entry.as_ref().map_or_else(purged, |entry| entry.id.index);
        let mut commits = vec![Commits::default(); histories.len()];
        let searched =
            self.search(first + 1..end, has_commits || entry.is_none(), &mut histories, &mut commits, until).await;
        traced.unsearched_entries = searched.map_err(unreadable)?;
        for (((info, history), state), commits) in infos.iter().zip(histories).zip(states).zip(commits) {
            let made = self.copies(info, position, &record, &history, &commits, until)?;
            tokio::task::consume_budget().await;
            let mut one = self.in_subscription(info, position, history, state).await;
            (one.copies, one.omitted_copies) = self.locate_all(made, until).await;
            one.events.drain(..one.events.len().saturating_sub(EVENTS_MAX.min(ALL_EVENTS_MAX / infos.len())));
            traced.subscriptions.push(one);
        }
        Ok(traced)
    }

    /// Reads the batch that holds the message, and the Raft log entry that appended it, unless that entry is purged.
    async fn find_batch(&self, open: &IndexBlock, label: &str) -> Result<(Option<LogEntry>, StoredBatch), ApiError> {
        let unreadable = |error: ReadError| ApiError::from_read(error, label);

        // Once a rewrite has copied a message, or the message has moved to the tier, the Raft log entry that appended
        // it is purged. The message is then read from its block, and its earlier history is unknown.
        let block = self.group.records().block_at(self.offset).await.map_err(|error| unreadable(error.into()))?;
        if block.is_some() {
            let stored = self.group.read(self.offset, 1).await.map_err(unreadable)?.pop();
            let removed = || {
                let is_tiered = self.offset < self.group.records().local_start();
                let cause = if is_tiered { "a deletion or an aborted transaction" } else { "compaction or erasure" };
                let text = format!("{label}: {cause} has removed the message at offset {}", self.offset);
                ApiError::new(Reason::MessageNotFound, text)
            };
            Ok((None, stored.filter(|it| it.base_offset <= self.offset).ok_or_else(removed)?))
        } else {
            let found = self.group.records().entry_of(self.offset, open).await;
            found.map(|(entry, stored)| (Some(entry), stored)).map_err(|error| unreadable(error.into()))
        }
    }

    /// The first offset of the log, and the last block of the log's index, which is still being filled.
    fn log(&self) -> (Offset, IndexBlock) {
        let progress = *self.group.progress().borrow();
        (progress.log_start, progress.open_index_block.unwrap_or(IndexBlock::empty(0, progress.log_start)))
    }

    async fn position(&self, record: &Record) -> Result<Option<Position>, ReadError> {
        let lane = Lane::of(record).unwrap_or(Lane::LOG);
        let from = LanePosition { due_ms: record.options.deliver_at_ms, offset: self.offset };
        if !lane.delayed {
            return Ok(Some(Position { lane, place: from }));
        }
        Ok(self.group.find_place(lane, from).await?.map(|place| Position { lane, place }))
    }

    /// The message's state in one subscription according to the state machine, and a history that has no events yet.
    fn present(
        &self,
        machine: &PartitionMachine,
        info: &SubscriptionInfo,
        position: Position,
        redrives: &MessageRedrives,
    ) -> (History, State) {
        let unbegun = machine.initial_state(info.start_of(self.partition.id.index));
        let now = machine.subscriptions().get(info.id).unwrap_or(&unbegun);
        let now_ms = self.session.cluster.env.wall_clock_ms();
        let state = match now.retries().get(&position) {
            _ if self.offset < now.start() => (BEFORE_START, "the subscription starts after this message".to_owned()),
            _ if now.is_settled(position) => ("settled", "isn't delivered again".to_owned()),
            _ if machine.deleted().contains(self.offset) => ("settled", "was deleted".to_owned()),
            _ if self.group.is_aborted(self.offset) => ("settled", "its transaction was aborted".to_owned()),
            Some(retry) => {
                ("retrying", format!("attempt {} is due {}", retry.attempts + 1, within(retry.due_ms, now_ms)))
            }
            None if position.place.due_ms > now_ms => {
                ("delayed", format!("is due {}", within(position.place.due_ms, now_ms)))
            }
            None => {
                let log = now.lanes().get(&Lane::LOG).filter(|_| position.lane == Lane::LOG);
                let gaps = log.into_iter().flat_map(|log| log.gaps(LanePosition::FIRST..position.place));
                let ahead: u64 = gaps.filter_map(|gap| gap.end.offset.checked_since(gap.start.offset)).sum();
                let filter = if info.filter.is_empty() { "" } else { ", if the filter matches" };
                ("waiting", format!("is number {} in line{filter}", ahead + 1))
            }
        };
        (History::new(info.id, position, now, redrives), state)
    }

    /// Reads log entries until every history is complete. Returns the number of entries left unread at the deadline.
    /// A search that lacks only redrives stops halfway to the deadline, which leaves time to find the message's copies.
    async fn search(
        &self,
        mut indices: Range<u64>,
        has_commits: bool,
        histories: &mut [History],
        commits: &mut [Commits],
        until: Deadline,
    ) -> Result<u64, ReadError> {
        // The search can skip appends, unless the partition has group commits: such an entry may append messages and
        // acknowledge others at once.
        let mut appends = (!has_commits).then_some(self.offset);
        let mut free_bytes = KEPT_BYTES_MAX;
        let halfway = Deadline::after(until.remaining() / 2);
        while !histories.iter().all(History::is_complete) {
            for command in self.group.records().commands(&mut indices, &mut appends, &self.log().1).await? {
                for (history, commits) in histories.iter_mut().zip(&mut *commits) {
                    commits.follow(history, &command, &mut free_bytes);
                }
                tokio::task::consume_budget().await;
            }
            let deadline = if histories.iter().all(History::explains_state) { halfway } else { until };
            if indices.is_empty() || (deadline.expired() && !histories.iter().all(History::is_complete)) {
                return Ok(indices.end.saturating_sub(indices.start));
            }
        }
        Ok(0)
    }

    /// The part of the response that doesn't depend on a subscription.
    fn head(&self, entry: Option<&LogEntry>, appended_ms: u64, record: &Record) -> v1::TraceMessageResponse {
        let stored_ms = Some(appended_ms).filter(|ms| *ms > 0);
        let nodes: Vec<_> = self.partition.replicas.iter().map(|replica| replica.node.to_string()).collect();
        let stored = match entry {
            Some(entry) => format!("on a quorum in term {}", entry.id.term),
            None if self.offset < self.group.records().local_start() => {
                "moved to the tier, without the history before that".to_owned()
            }
            None => "copied by a rewrite, which has removed the history before it".to_owned(),
        };
        let stored = format!("{stored}; replicas are on nodes {}", nodes.join(" "));

        let mut traced = v1::TraceMessageResponse {
            topic: self.partition.topic.to_string(),
            partition: self.partition.id.index,
            offset: self.offset.get(),
            events: vec![
                event("created", Some(record.timestamp_ms), "by the publisher's clock"),
                event("stored", stored_ms, stored),
            ],
            ..Default::default()
        };
        if self.group.is_deleted(self.offset) {
            let why = if self.group.is_aborted(self.offset) { "its Kafka transaction was aborted" } else { "" };
            traced.events.push(event("deleted", None, why));
        } else {
            if let Some(publisher) = &record.publisher {
                traced.events[0].detail += &format!("; the publisher is {publisher:?}");
            }
            traced.bytes = record.data.len() as u64;
            traced.ordering_key = String::from_utf8_lossy(&record.ordering_key).into_owned();
        }
        traced
    }

    /// Completes the trace in one subscription with the facts that only the dispatcher knows: whether the message is in
    /// flight, and whether a subscriber is connected.
    async fn in_subscription(
        &self,
        info: &SubscriptionInfo,
        position: Position,
        mut history: History,
        replicated_state: State,
    ) -> v1::SubscriptionTrace {
        let (mut state, mut detail) = replicated_state;
        let dispatch = &self.session.broker.dispatch;
        let group = self.group.id();
        if let Some((inspection, consumer)) = dispatch.delivery_of(group, info.id, position).await
            && let Some((attempt, at_ms)) = inspection.in_flight
        {
            history.events.push((Some(at_ms), Event::Delivered(attempt)));
            state = "in_flight";
            detail = match consumer {
                Some(consumer) if inspection.is_prefetched => format!("{consumer} has prefetched it"),
                Some(consumer) => format!("{consumer} has it"),
                None => "a worker has it, but has disconnected, or got it from an earlier leader".to_owned(),
            };
        } else if ["waiting", "retrying"].contains(&state) && dispatch.subscribers(group, info.id) == 0 {
            detail += "; no subscriber is connected";
        }
        let events = history.events.into_iter().map(|(time_ms, happened)| described(time_ms, happened)).collect();
        let subscription = info.name.to_string();
        let state = state.to_owned();
        v1::SubscriptionTrace { subscription, state, detail, events, ..Default::default() }
    }
}

fn described(time_ms: Option<u64>, happened: Event) -> v1::TraceEvent {
    let why =
        |error: String| if error.is_empty() { "nacked, or its lease ended".to_owned() } else { format!("{error:?}") };
    match happened {
        Event::Delivered(attempt) => event("delivered", time_ms, format!("attempt {attempt}")),
        Event::Returned { error, due_ms } => {
            let again = time_ms.map(|time_ms| format!("; due again {}", within(due_ms, time_ms)));
            event("returned", time_ms, why(error) + &again.unwrap_or_default())
        }
        Event::Acknowledged => event("acknowledged", time_ms, ""),
        Event::Committed => event("acknowledged", time_ms, "by a transaction or route"),
        Event::DeadLettered(error) => event("dead_lettered", time_ms, why(error)),
        Event::Expired => event("expired", time_ms, ""),
        Event::Skipped => {
            let why = "the filter doesn't match, the message was deleted, or it was handled before in a queue";
            event("skipped", time_ms, why)
        }
        Event::Failed(error) if error.is_empty() => event("failed", time_ms, "the filter fails"),
        Event::Failed(error) => event("failed", time_ms, format!("{error:?}")),
        Event::Settled => event("settled", time_ms, "acknowledged, expired or skipped"),
        Event::Cancelled => event("cancelled", time_ms, ""),
        Event::Redriven => event("redriven", time_ms, "from its dead letter"),
        Event::Seeked(true) => event("seeked", time_ms, "past this message"),
        Event::Seeked(false) => event("seeked", time_ms, "to before this message"),
    }
}

fn within(due_ms: u64, now_ms: u64) -> String {
    match due_ms.saturating_sub(now_ms) {
        0 => "now".to_owned(),
        ms => format!("in {}", duration_text(Duration::from_millis(ms))),
    }
}

fn event(kind: &str, time_ms: Option<u64>, detail: impl Into<String>) -> v1::TraceEvent {
    v1::TraceEvent { kind: kind.to_owned(), time: time_ms.map(convert::timestamp), detail: detail.into() }
}
