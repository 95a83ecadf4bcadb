//! `quorate transaction`: messages for several topics that are published together, or not at all.

mod messages;
mod pending;

use self::messages::Messages;
use self::pending::{Decision, Hold, List};
use super::publish::input::Input;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::values::counted;
use clap::{Args, Subcommand};
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_client::{Client, ClientError, Committed, Executed, Message, Transaction};
use serde::Serialize;

#[derive(Debug, Subcommand)]
pub(crate) enum TransactionCommand {
    Commit(Commit),
    Hold(Hold),
    /// Publish a half message, unless it was discarded
    Publish {
        /// Handle of the half message, as `hold` and `ls` print it
        handle: String,
    },
    /// Discard a half message, unless it was published
    Discard {
        /// Handle of the half message, as `hold` and `ls` print it
        handle: String,
    },
    #[command(visible_alias = "list")]
    Ls(List),
}

/// Publish messages to several topics, all or nothing
///
/// The messages are those of --message, or the input's JSON objects, as `quorate read -o json` prints them:
/// {"topic":"a","data":"1"}. They are one transaction. With --to and no --message, each line of the input is published
/// to all topics that are named, in a transaction of its own.
#[derive(Debug, Args)]
pub(crate) struct Commit {
    #[command(flatten)]
    messages: Messages,
    /// Id of the transaction: for at least ten minutes, repeating the command publishes nothing
    #[arg(long)]
    id: Option<String>,
    /// Maximum number of transactions that are committed at the same time, with --to
    #[arg(long, value_name = "COUNT", default_value_t = 64, requires = "to", value_parser = clap::value_parser!(u32).range(1..=100))]
    in_flight: u32,
}

#[derive(Debug, Default, Serialize)]
struct Summary {
    transactions: u64,
    messages: u64,
    /// Committed messages that aren't in their topics yet.
    pending: u64,
    /// The message ids, if there was a single transaction.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    message_ids: Vec<Option<String>>,
    /// Whether there was a single transaction, and it had been committed before under the same `--id`.
    duplicate: bool,
}

impl TransactionCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        match self {
            Self::Commit(commit) => commit.run(&client, output).await,
            Self::Hold(hold) => hold.run(&client, output).await,
            Self::Publish { handle } => Decision::Published.make(&client, handle, output).await,
            Self::Discard { handle } => Decision::Discarded.make(&client, handle, output).await,
            Self::Ls(list) => list.run(&client, output).await,
        }
    }
}

impl Commit {
    async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        let messages = &self.messages;
        let is_one = messages.to.is_empty() || !messages.messages.is_empty();
        let summary = if is_one { self.once(client, messages).await } else { self.each(client, messages).await }?;
        output.result(&summary, || {
            let Summary { transactions, messages, pending, .. } = &summary;
            let count = |number: &u64, word: &str| format!("{number} {word}{}", if *number == 1 { "" } else { "s" });
            let pending =
                if *pending == 0 { String::new() } else { format!("; {pending} of them not in their topics yet") };
            let already = if summary.duplicate { "already " } else { "" };
            format!(
                "{already}committed {} with {}{pending}",
                count(transactions, "transaction"),
                count(messages, "message")
            )
        })
    }

    /// Commits all messages together.
    async fn once(&self, client: &Client, messages: &Messages) -> Result<Summary, Failure> {
        let mut transaction = begin(client, self.id.as_deref());
        let messages = messages.add_to(&mut transaction).await?;
        let Committed { message_ids, pending, duplicate } = transaction.commit().await?;
        Ok(Summary { transactions: 1, messages, pending: pending.into(), message_ids, duplicate })
    }

    /// Commits one transaction per line. After a failure, finishes those in flight and starts no more.
    async fn each(&self, client: &Client, input: &Messages) -> Result<Summary, Failure> {
        if self.id.is_some() {
            return Err(Failure::usage("--id names one transaction, but with --to each line of the input is one")
                .advise("use --message, or JSON objects without --to"));
        }

        let mut summary = Summary::default();
        let mut found = Input::default().read(input.open()?);
        let mut in_flight = FuturesUnordered::new();
        let mut is_open = true;
        let mut begun = 0_u64;
        let mut failed: Vec<(u64, ClientError)> = Vec::new();
        let mut unreadable = None;
        while is_open || !in_flight.is_empty() {
            tokio::select! {
                Some((line, committed)) = in_flight.next(), if !in_flight.is_empty() => match committed {
                    Ok(Committed { message_ids, pending, .. }) => {
                        summary.transactions += 1;
                        summary.messages += message_ids.len() as u64;
                        summary.pending += u64::from(pending);
                    }
                    Err(error) => {
                        is_open = false;
                        failed.push((line, error));
                    }
                },
                next = found.recv(), if is_open && in_flight.len() < self.in_flight as usize => match next {
                    Some(Ok(next)) => {
                        begun += 1;
                        let line = begun;
                        let data = next.entry.data;
                        in_flight.push(async move { (line, commit_line(client, &input.to, data).await) });
                    }
                    Some(Err(error)) => (is_open, unreadable) = (false, Some(error)),
                    None => is_open = false,
                },
            }
        }

        failed.sort_by_key(|(line, _)| *line);
        let Some((line, first)) = failed.first() else {
            let Some(error) = unreadable else { return Ok(summary) };
            return Err(input.error(&error).advise(format!("{} before it committed", counted(begun, "message"))));
        };
        Err(Failure::new(format!("line {line}: {first}")).advise(how_to_continue(&failed, begun)))
    }
}

/// Advises how to go on after the transactions of the `failed` lines, when `begun` lines have been read.
fn how_to_continue(failed: &[(u64, ClientError)], begun: u64) -> String {
    let lines = |executed: &dyn Fn(Executed) -> bool| {
        let lines = failed.iter().filter(|(_, error)| executed(error.executed()));
        lines.map(|(line, _)| line.to_string()).collect::<Vec<_>>().join(", ")
    };
    let without = lines(&|executed| executed == Executed::No);
    let unknown = lines(&|executed| executed != Executed::No);

    let mut rest = format!("continue after line {begun}");
    if !without.is_empty() {
        rest += &format!(", and commit again what was not committed: line {without}");
    }
    if !unknown.is_empty() {
        rest += &format!(", and check whether these were committed before you repeat them: line {unknown}");
    }
    rest
}

fn begin(client: &Client, id: Option<&str>) -> Transaction {
    id.into_iter().fold(client.transaction(), Transaction::with_id)
}

async fn commit_line(client: &Client, topics: &[String], data: Vec<u8>) -> Result<Committed, ClientError> {
    let mut transaction = client.transaction();
    for topic in topics {
        transaction.publish(topic, Message::new(data.clone()));
    }
    transaction.commit().await
}
