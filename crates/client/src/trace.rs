//! [`Trace`]: what happened to a message.

use std::time::{Duration, SystemTime};

use quorate_proto::v1 as pb;
use quorate_proto::v1::message_service_client::MessageServiceClient;
use quorate_types::MessageId;

use crate::call::call_lasting;
use crate::wire::wire_duration;
use crate::{Client, ClientError};

/// The history of a message; from [`Client::trace`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Trace {
    /// The message's topic.
    pub topic: String,
    /// The message's partition.
    pub partition: u32,
    /// The message's offset.
    pub offset: u64,
    /// Size of the message's data.
    pub bytes: u64,
    /// The message's ordering key; empty if it has none.
    pub ordering_key: String,
    /// The events in the topic: `created`, `stored`, and perhaps `deleted`.
    pub events: Vec<TraceEvent>,
    /// The message's history in each subscription of the topic that the caller may see.
    pub subscriptions: Vec<SubscriptionTrace>,
    /// The number of log entries that the search didn't reach in time. Unless this is 0, events may be missing.
    pub unsearched_entries: u64,
}

/// The history of a message in one subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscriptionTrace {
    /// The subscription's name.
    pub subscription: String,
    /// The message's current state: `waiting`, `delayed`, `in_flight`, `retrying`, `settled` or `before_start`.
    pub state: String,
    /// A human-readable description of the state.
    pub detail: String,
    /// The events in this subscription, oldest first.
    pub events: Vec<TraceEvent>,
    /// The copies of this message in other topics, as far as the caller may read those topics. At most 20.
    pub copies: Vec<TraceCopy>,
    /// The number of further copies.
    pub omitted_copies: u64,
}

/// A copy of the traced message in another topic. A route or a transaction has published it, or it is a dead letter.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TraceCopy {
    /// `route`, `transaction` or `dead_letter`.
    pub kind: String,
    /// The copy's topic.
    pub topic: String,
    /// The copy's partition.
    pub partition: u32,
    /// The id to trace next. `None`: the copy hasn't arrived yet, it was removed, or the search ran out of time.
    pub message_id: Option<MessageId>,
}

/// One step in the history of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TraceEvent {
    /// The kind of event, such as `delivered`, `returned` or `acknowledged`.
    pub kind: String,
    /// The time of the event; `None` if the log doesn't record it.
    pub time: Option<SystemTime>,
    /// A human-readable description of the event.
    pub detail: String,
}

/// The longest search that a node accepts.
const SEARCH_MAX: Duration = Duration::from_secs(25);

impl Client {
    /// Returns the history of a message. The leader searches its log for up to `search`, by which the client's
    /// timeouts are extended.
    ///
    /// # Errors
    /// `MESSAGE_NOT_FOUND`; `INVALID_ARGUMENT` for a malformed id, or a search of more than 25 s.
    pub async fn trace(&self, message_id: impl Into<String>, search: Duration) -> Result<Trace, ClientError> {
        let request = pb::TraceMessageRequest { message_id: message_id.into(), search: Some(wire_duration(search)) };
        let response = call_lasting(self.router(), "TraceMessage", search.min(SEARCH_MAX), |channel| {
            let request = request.clone();
            Box::pin(async move { MessageServiceClient::new(channel).trace_message(request).await })
        });
        let wire = response.await.into_result()?;
        let subscription = |it: pb::SubscriptionTrace| SubscriptionTrace {
            subscription: it.subscription,
            state: it.state,
            detail: it.detail,
            events: events(it.events),
            copies: it.copies.into_iter().map(copy).collect(),
            omitted_copies: it.omitted_copies,
        };
        Ok(Trace {
            topic: wire.topic,
            partition: wire.partition,
            offset: wire.offset,
            bytes: wire.bytes,
            ordering_key: wire.ordering_key,
            events: events(wire.events),
            subscriptions: wire.subscriptions.into_iter().map(subscription).collect(),
            unsearched_entries: wire.unsearched_entries,
        })
    }
}

fn copy(pb::TraceCopy { kind, topic, partition, message_id }: pb::TraceCopy) -> TraceCopy {
    TraceCopy { kind, topic, partition, message_id: MessageId::parse(&message_id).ok() }
}

fn events(wire: Vec<pb::TraceEvent>) -> Vec<TraceEvent> {
    let event = |pb::TraceEvent { kind, time, detail }| TraceEvent {
        kind,
        time: time.and_then(|it| it.try_into().ok()),
        detail,
    };
    wire.into_iter().map(event).collect()
}
