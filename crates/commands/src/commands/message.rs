//! `quorate message`: looks up, lists, cancels and deletes single messages.

mod status;

use self::status::{Delivery, Row, State};
use crate::connect::Connect;
use crate::failure::Failure;
use crate::messages;
use crate::output::{ListLimit, Output};
use crate::removal::{Confirmation, Removal};
use crate::terminal::notice;
use crate::values::{counted, position, shown_time, time_ms};
use clap::{Args, Subcommand};
use quorate_client::{Client, MessageQuery, Messages, Start};
use quorate_model::period::parse_duration;
use serde::Serialize;
use std::io;

#[derive(Debug, Subcommand)]
pub(crate) enum MessageCommand {
    /// Show a message
    #[command(visible_alias = "describe")]
    Get {
        /// Message id, as printed by `quorate pub`, `quorate read -o json` and `quorate message ls -o json`
        message_id: String,
    },
    /// Show whether a message is scheduled, waiting, running, retrying, done, dead, cancelled, expired or unknown
    Status {
        #[command(flatten)]
        delivery: Delivery,
        /// Wait up to this long for its end, and fail if it hasn't ended
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        wait: Option<std::time::Duration>,
    },
    /// Keep a subscription from delivering a message, which stays in its topic. Fails if it is running or has ended
    Cancel {
        #[command(flatten)]
        delivery: Delivery,
        /// Also cancel a running message. It gets no further attempt, but its handler may still finish
        #[arg(long)]
        even_if_running: bool,
    },
    /// List messages by key, time, partition, filter, or their state in a subscription
    #[command(visible_alias = "list")]
    Ls(List),
    /// Permanently delete messages, for all readers and subscriptions
    Delete {
        /// Message ids, as printed by `quorate pub`, `quorate read -o json` and `quorate message ls -o json`
        #[arg(required = true)]
        message_ids: Vec<String>,
    },
    /// Permanently delete all messages before a position
    Purge(Purge),
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// Topic to search
    #[arg(required_unless_present = "subscription")]
    topic: Option<String>,
    /// List only the messages that this subscription takes, each with its state
    #[arg(long)]
    subscription: Option<String>,
    /// List only messages in this state; may be repeated
    #[arg(long, value_enum, value_delimiter = ',', requires = "subscription")]
    state: Vec<State>,
    /// Partition to search; may be repeated [default: all]
    #[arg(short, long)]
    partition: Vec<u32>,
    /// Position to start from: `earliest`, an offset, or a time such as 2026-01-31T12:00:00Z or `2h ago`
    #[arg(long, value_name = "POSITION", default_value = "earliest", value_parser = position, allow_hyphen_values = true)]
    from: Start,
    /// List only messages published before this time, such as 2026-01-31T12:00:00Z or `2h ago`
    #[arg(long, value_name = "TIME", value_parser = time_ms)]
    before: Option<u64>,
    /// List only messages with this ordering key
    #[arg(short, long, default_value = "", hide_default_value = true)]
    key: String,
    /// List only messages that match this CEL expression, such as 'attributes["region"] == "eu"'
    #[arg(long, value_name = "EXPRESSION", default_value = "", hide_default_value = true)]
    filter: String,
    /// List the newest messages first, by publish time across all partitions, back to --from
    #[arg(long)]
    newest_first: bool,
    /// Maximum number of messages [default: 100, and exit code 3 if there are more]
    #[arg(short, long)]
    count: Option<usize>,
}

#[derive(Debug, Args)]
pub(crate) struct Purge {
    /// Topic to delete messages from
    topic: String,
    /// Delete messages before this position: `latest` for all messages, an offset, or a time such as
    /// 2026-01-31T12:00:00Z or `2h ago`
    #[arg(long, value_name = "POSITION", value_parser = position, allow_hyphen_values = true)]
    before: Start,
    /// Partition to delete from; may be repeated [default: all]
    #[arg(short, long)]
    partition: Vec<u32>,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// The result of `message delete`, as JSON.
#[derive(Serialize)]
struct Deleted {
    deleted: u64,
    absent: u64,
}

/// The result of a purge, as JSON.
#[derive(Serialize)]
struct Purged<'a> {
    topic: &'a str,
    deleted: u64,
}

impl MessageCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let cluster = connect.client()?;
        let client = cluster.messages();
        match self {
            MessageCommand::Get { message_id } => {
                let message = client.get(message_id).await?;
                messages::write_whole(&mut io::stdout(), &message, output.format)
            }
            MessageCommand::Status { delivery, wait } => delivery.status(&client, *wait, output).await,
            MessageCommand::Cancel { delivery, even_if_running } => {
                delivery.cancel(&client, *even_if_running, output).await
            }
            MessageCommand::Ls(list) => list.run(&client, output).await,

            MessageCommand::Delete { message_ids } => {
                let done = client.delete(message_ids).await?;
                let done = Deleted { deleted: done.deleted, absent: done.absent };
                output.result(&done, || {
                    format!("{} deleted, {} not found", counted(done.deleted, "message"), done.absent)
                })
            }

            MessageCommand::Purge(purge) => {
                purge
                    .confirmation
                    .ask(&cluster, &[Removal::Before(&purge.topic, purge.before, &purge.partition)])
                    .await?;
                if let Start::Time(ms) = purge.before {
                    notice!("deleting the messages of topic {} from before {}", purge.topic, shown_time(ms));
                }
                let deleted = client.purge(&purge.topic, purge.before, &purge.partition).await?;
                purged(&purge.topic, deleted, output)
            }
        }
    }
}

impl List {
    async fn run(&self, client: &Messages, output: Output) -> Result<(), Failure> {
        let query = MessageQuery {
            topic: self.topic.clone().unwrap_or_default(),
            partitions: self.partition.clone(),
            start: Some(self.from),
            before_ms: self.before,
            ordering_key: self.key.clone(),
            filter: self.filter.clone(),
            without_data: false,
        };
        let limit = ListLimit { count: self.count, default: 100 };
        let mut out = io::stdout();

        if let Some(subscription) = &self.subscription {
            let states = Vec::from_iter(self.state.iter().map(|state| (*state).into()));
            let found = if self.newest_first {
                client.list_newest_by_state(subscription, &states, &query, limit.fetched()).await?
            } else {
                client.list_by_state(subscription, &states, &query, limit.fetched()).await?
            };
            return limit.print(&found, output, |listed| {
                let status = &listed.1;
                messages::write_with_status(&mut out, &listed.0, &status::name(status), Row::of(status), output.format)
            });
        }

        let found = if self.newest_first {
            client.describe_newest(&query, limit.fetched()).await?
        } else {
            client.list(&query, limit.fetched()).await?
        };
        limit.print(&found, output, |message| messages::write_message(&mut out, message, output.format))
    }
}

/// Deletes all messages of a topic.
pub(super) async fn purge_all(client: &Client, topic: &str, output: Output) -> Result<(), Failure> {
    purged(topic, client.messages().purge(topic, Start::Latest, &[]).await?, output)
}

fn purged(topic: &str, deleted: u64, output: Output) -> Result<(), Failure> {
    output.result(&Purged { topic, deleted }, || format!("{} of topic {topic} deleted", counted(deleted, "message")))
}
