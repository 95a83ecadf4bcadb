//! `quorate trace`: prints the history of a message, and of the messages that were made of it.

use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::terminal::notice;
use crate::values::{counted, counted_as};
use clap::Args;
use jiff::ZonedDateTime;
use quorate_client::{Client, MessageId, SubscriptionTrace, Trace, TraceCopy, TraceEvent};
use quorate_model::period::{parse_duration, rfc3339_millis};
use quorate_model::{Offset, PartitionId, TopicId};
use serde_json::{Value, json};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Show what happened to a message: when it was stored, delivered, returned and acknowledged in each subscription
#[derive(Debug, Args)]
pub(crate) struct TraceMessage {
    /// Message id, as printed by `quorate pub`, `quorate read -o json` and `quorate message ls -o json`; or a topic
    #[arg(value_name = "MESSAGE_ID|TOPIC")]
    message: String,
    /// After a topic: the message's partition and offset, as `quorate read` and `quorate sub` print them, such as 0@2
    #[arg(value_name = "PARTITION@OFFSET", value_parser = place)]
    place: Option<(u32, u64)>,
    /// Maximum time to search the log, up to 25s
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration)]
    search: Duration,
    /// Maximum number of copies to trace as well: messages that routes, transactions and dead letters made of this one
    #[arg(long, value_name = "COUNT", default_value_t = 20, value_parser = clap::value_parser!(u16).range(..=1_000))]
    follow: u16,
}

/// The traces of the messages that routes, transactions and dead letters have made of the traced one, by message id.
type Followed = BTreeMap<MessageId, Trace>;

impl TraceMessage {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        let trace = client.trace(self.message_id(&client).await?, self.search).await?;
        let mut failures = Vec::new();
        let mut followed = self.follow(&client, &trace, &mut failures).await;
        output.lines(&object(&trace, &mut followed.clone()), || text(&trace, &mut followed))?;
        if failures.is_empty() { Ok(()) } else { Err(Failure::partial(failures.join("\n"))) }
    }

    async fn message_id(&self, client: &Client) -> Result<String, Failure> {
        match self.place {
            Some((partition, offset)) => {
                let topic = TopicId::new(client.topics().get(&self.message).await?.topic_id);
                Ok(MessageId::new(PartitionId::new(topic, partition), Offset::new(offset)).to_string())
            }
            None if place(&self.message).is_ok() => Err(Failure::usage(format!("{} needs its topic", self.message))
                .advise(format!("`quorate trace TOPIC {}`", self.message))),
            None => Ok(self.message.clone()),
        }
    }

    /// Traces the copies of a message and their copies, the nearest first. Adds a line to `failures` for each copy that
    /// exists, but can't be traced.
    async fn follow(&self, client: &Client, first: &Trace, failures: &mut Vec<String>) -> Followed {
        let mut followed = Followed::new();
        let mut waiting = VecDeque::from_iter(copy_ids(first));
        for _ in 0..self.follow {
            let Some(id) = waiting.pop_front() else { break };
            match client.trace(id, self.search).await {
                Ok(trace) => {
                    waiting.extend(copy_ids(&trace));
                    followed.insert(id, trace);
                }
                Err(error) if error.retryable() => failures.push(format!("message {id} can't be traced: {error}")),
                Err(error) => notice!("message {id} can't be traced: {error}"),
            }
        }
        followed
    }
}

fn place(text: &str) -> Result<(u32, u64), &'static str> {
    let place = text.split_once('@').and_then(|(partition, offset)| partition.parse().ok().zip(offset.parse().ok()));
    place.ok_or("write a partition and an offset, such as 0@2")
}

fn copy_ids(trace: &Trace) -> impl Iterator<Item = MessageId> {
    trace.subscriptions.iter().flat_map(|it| &it.copies).filter_map(|copy| copy.message_id)
}

/// Removes the trace of a copy from `followed` and returns it, so that no trace is printed twice.
fn take(followed: &mut Followed, copy: &TraceCopy) -> Option<Trace> {
    followed.remove(&copy.message_id?)
}

fn object(trace: &Trace, followed: &mut Followed) -> Value {
    let event = |it: &TraceEvent| {
        let time = it.time.map(rfc3339_millis);
        json!({ "kind": it.kind, "time": time, "detail": it.detail })
    };
    let events = |all: &[TraceEvent]| Value::from_iter(all.iter().map(event));

    let mut copy = |it: &TraceCopy| {
        json!({
            "kind": it.kind,
            "topic": it.topic,
            "partition": it.partition,
            "message_id": it.message_id.map(|id| id.to_string()),
            "trace": take(followed, it).map(|trace| object(&trace, followed)),
        })
    };

    let subscription = |it: &SubscriptionTrace| {
        json!({
            "subscription": it.subscription,
            "state": it.state,
            "detail": it.detail,
            "events": events(&it.events),
            "copies": Value::from_iter(it.copies.iter().map(&mut copy)),
            "omitted_copies": it.omitted_copies,
        })
    };
    json!({
        "topic": trace.topic,
        "partition": trace.partition,
        "offset": trace.offset,
        "bytes": trace.bytes,
        "ordering_key": trace.ordering_key,
        "events": events(&trace.events),
        "subscriptions": Value::from_iter(trace.subscriptions.iter().map(subscription)),
        "unsearched_entries": trace.unsearched_entries,
    })
}

fn text(trace: &Trace, followed: &mut Followed) -> Vec<String> {
    let Trace { topic, partition, offset, ordering_key, unsearched_entries, .. } = trace;
    let key = if ordering_key.is_empty() { String::new() } else { format!(" · key {ordering_key}") };
    let mut lines = vec![format!("{topic}/{partition} offset {offset} · {}{key}", counted(trace.bytes, "byte"))];
    lines.extend(trace.events.iter().map(line));
    for SubscriptionTrace { subscription, state, detail, events, copies, omitted_copies, .. } in &trace.subscriptions {
        lines.push(format!("{subscription}: {} ({detail})", state.replace('_', " ")));
        lines.extend(events.iter().map(line));
        for copy in copies {
            let missing = "not found: it hasn't arrived yet, was removed, or needs a longer --search";
            let id = copy.message_id.map_or_else(|| missing.to_owned(), |id| format!("message {id}"));
            lines.push(format!("  {} to {}/{}: {id}", copy.kind.replace('_', " "), copy.topic, copy.partition));
            let inner = take(followed, copy).map(|trace| text(&trace, followed)).unwrap_or_default();
            lines.extend(inner.into_iter().map(|line| format!("    {line}")));
        }
        if *omitted_copies > 0 {
            lines.push(format!("  at least {omitted_copies} more not shown"));
        }
    }
    if *unsearched_entries > 0 {
        let entries = counted_as(*unsearched_entries, "log entry wasn't", "log entries weren't");
        lines.push(format!("events may be missing: {entries} searched; try --search 25s"));
    }
    lines
}

fn line(event: &TraceEvent) -> String {
    let local = event.time.and_then(|time| ZonedDateTime::try_from(time).ok());
    let time = local.map(|time| time.strftime("%F %T%.3f%:z").to_string()).unwrap_or_default();
    format!("  {time:29}  {:13}  {}", event.kind.replace('_', " "), event.detail).trim_end().to_owned()
}
