//! `quorate transaction hold`, `publish`, `discard` and `ls`.

use std::time::Duration;

use clap::Args;
use quorate_client::{Client, Decided, PendingTransaction};
use quorate_model::period::{duration_text, parse_duration};
use serde::Serialize;
use serde_json::json;

use super::begin;
use super::messages::Messages;
use crate::failure::Failure;
use crate::output::Output;
use crate::values::{counted, counted_as};

/// Store a half message, and print its handle: nobody sees the messages until it is published
///
/// The messages are those of --message; or the input's JSON objects, as `quorate read -o json` prints them; or, with
/// --to, the lines of the input.
#[derive(Debug, Args)]
pub(crate) struct Hold {
    #[command(flatten)]
    messages: Messages,
    /// Id of the transaction: repeating the command prints the same handle
    #[arg(long)]
    id: Option<String>,
    /// Topic that gets copies of the first message while the decision is overdue
    #[arg(long, value_name = "TOPIC")]
    check_topic: Option<String>,
    /// Time until the first check; the pause then doubles [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "check_topic")]
    check_after: Option<Duration>,
    /// Time after which the broker discards it, at most 24h [default: it stays until it is decided]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    expire_after: Option<Duration>,
}

/// List half messages, and committed messages that aren't in their topics yet
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Only those stored in this topic: the topic of a transaction's deliveries, or else of its first message
    #[arg(long)]
    topic: Option<String>,
}

#[derive(Clone, Copy)]
pub(super) enum Decision {
    Published,
    Discarded,
}

#[derive(Serialize)]
struct Row {
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    handle: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    transaction_id: String,
    home: String,
    to: Vec<String>,
    messages: u64,
    bytes: u64,
    age_seconds: u64,
    waits_for: String,
}

impl Hold {
    pub(super) async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        let mut transaction = begin(client, self.id.as_deref());
        self.messages.add_to(&mut transaction).await?;
        let Self { check_after, expire_after, .. } = *self;
        let hold = quorate_client::Hold { check_topic: self.check_topic.clone(), check_after, expire_after };
        let half = transaction.hold(hold).await?;
        output.result(&json!({ "handle": half.handle() }), || half.handle().to_owned())
    }
}

impl Decision {
    pub(super) async fn make(self, client: &Client, handle: &str, output: Output) -> Result<(), Failure> {
        let half = client.half_message(handle);
        let (decision, Decided { duplicate, pending, .. }) = match self {
            Self::Published => ("published", half.publish().await?),
            Self::Discarded => ("discarded", half.discard().await?),
        };
        let object = json!({ "handle": handle, "decision": decision, "duplicate": duplicate, "pending": pending });
        output.result(&object, || match (duplicate, pending) {
            (true, 0) => format!("already {decision}"),
            (false, 0) => decision.to_owned(),
            (true, _) => format!("already {decision}; {} still on the way", counted(pending, "message")),
            (false, _) => format!("{decision}; {} still on the way", counted(pending, "message")),
        })
    }
}

impl List {
    pub(super) async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        let listed = client.pending_transactions(self.topic.as_deref()).await?;
        let rows: Vec<Row> = listed.transactions.into_iter().map(Row::of).collect();
        output.list(&["state", "handle", "id", "home", "to", "messages", "age", "waits for"], &rows, Row::cells)?;
        if listed.unavailable_partitions > 0 {
            let partitions = counted(listed.unavailable_partitions, "partition");
            let text = format!("the list may be incomplete: no leader answered for {partitions}");
            return output.truncated(Failure::unhealthy(text).advise("see `quorate cluster status`"));
        }
        if listed.omitted > 0 {
            let text = format!("{} shown", counted_as(listed.omitted, "newer one isn't", "newer ones aren't"));
            return output.truncated(Failure::partial(text));
        }
        Ok(())
    }
}

impl Row {
    fn of(pending: PendingTransaction) -> Self {
        let PendingTransaction { handle, transaction_id, home, to, messages, bytes, age, waits_for, .. } = pending;
        let state = if handle.is_some() { "held" } else { "committed" };
        Self { state, handle, transaction_id, home, to, messages, bytes, age_seconds: age.as_secs(), waits_for }
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.state.to_owned(),
            self.handle.clone().unwrap_or_else(|| "–".to_owned()),
            self.transaction_id.clone(),
            self.home.clone(),
            self.to.join(" "),
            self.messages.to_string(),
            duration_text(Duration::from_secs(self.age_seconds)),
            self.waits_for.clone(),
        ]
    }
}
