//! `quorate dlq`: dead letters. They are messages of ordinary topics, with attributes that name their origin.

mod letters;
mod placement;
mod redrive;

use crate::commands::message::purge_all;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, print_line, table};
use crate::removal::{Confirmation, Removal};
use clap::Subcommand;
use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_client::{Client, ClientError, Reason, Subscription};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of concurrent requests.
const CONCURRENT_REQUESTS: usize = 8;

#[derive(Debug, Subcommand)]
pub(crate) enum DlqCommand {
    /// List the subscriptions with a dead-letter topic, and how many dead letters there are
    ///
    /// The last two numbers count the whole dead-letter topic. If subscriptions share one, a second table has them.
    #[command(visible_alias = "list")]
    Ls,
    Peek(letters::Peek),
    Redrive(redrive::Redrive),
    /// Permanently delete all messages of a dead-letter topic
    Purge {
        /// Dead-letter topic to empty
        topic: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

impl DlqCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        match self {
            DlqCommand::Ls => list(&client, output).await,
            DlqCommand::Peek(peek) => peek.run(&client, connect.timeout(), output).await,
            DlqCommand::Purge { topic, confirmation } => purge(&client, topic, confirmation, output).await,
            DlqCommand::Redrive(redrive) => redrive.run(&client, connect.timeout(), output).await,
        }
    }
}

/// A subscription that sends dead letters, as JSON.
#[derive(Serialize)]
struct Row {
    subscription: String,
    topic: String,
    dead_letter_topic: String,
    /// The number of dead letters that this subscription has ever produced.
    dead_lettered_total: u64,
    /// The number of its dead letters that aren't in the dead-letter topic yet.
    dead_letters_waiting: u64,
    /// Messages now in the dead-letter topic, from all subscriptions.
    dead_letters: u64,
    /// Messages in the dead-letter topic that weren't redriven, from all subscriptions.
    not_redriven: u64,
    /// The number of partitions that the counts omit, because their leaders didn't respond.
    unavailable_partitions: usize,
}

/// Message counts of a dead-letter topic.
#[derive(Clone, Copy, Default)]
struct DeadLetterCounts {
    messages: u64,
    not_redriven: u64,
    unavailable: usize,
}

async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    let subscriptions = client.subscriptions();
    let listed = subscriptions.list().await?;
    let topics: BTreeSet<String> =
        listed.iter().filter_map(|it| Some(it.dead_letter_policy.as_ref()?.topic.clone())).collect();
    let counts = stream::iter(topics).map(|topic| async move {
        let counts = counts(client, &topic).await?;
        Ok::<_, ClientError>((topic, counts))
    });
    let counts: BTreeMap<String, DeadLetterCounts> = counts.buffered(CONCURRENT_REQUESTS).try_collect().await?;
    let senders = listed.iter().filter(|it| it.dead_letter_policy.is_some());
    let rows = stream::iter(senders).map(|sender| with_statistics(client, sender)).buffered(CONCURRENT_REQUESTS);
    let rows: Vec<Option<Subscription>> = rows.try_collect().await?;
    let rows: Vec<Row> = rows.iter().flatten().filter_map(|it| Row::of(it, &counts)).collect();
    print_rows(&rows, &counts, output)
}

/// Prints the counts of a shared dead-letter topic in a table of their own. In a subscription's row, they would look
/// like that subscription's dead letters.
fn print_rows(rows: &[Row], counts: &BTreeMap<String, DeadLetterCounts>, output: Output) -> Result<(), Failure> {
    let mut senders: BTreeMap<&str, usize> = BTreeMap::new();
    for row in rows {
        *senders.entry(row.dead_letter_topic.as_str()).or_default() += 1;
    }
    let is_shared = |topic: &str| senders.get(topic).is_some_and(|count| *count > 1);

    let header = ["subscription", "topic", "dead-letter topic", "sent", "waiting", "in topic", "not redriven"];
    output.list(&header, rows, |row| row.cells(is_shared(&row.dead_letter_topic)))?;

    let mut shared = Vec::new();
    for (topic, counts) in counts.iter().filter(|(topic, _)| is_shared(topic)) {
        let format = |number| marked(number, counts.unavailable);
        shared.push(vec![topic.clone(), format(counts.messages), format(counts.not_redriven)]);
    }
    if output.is_json() || shared.is_empty() {
        return Ok(());
    }
    print_line("")?;
    table(&["shared dead-letter topic", "in topic", "not redriven"], shared.into_iter())
        .lines()
        .try_for_each(print_line)
}

/// Formats a count, with `≥` if it omits a partition.
fn marked(number: u64, unavailable_partitions: usize) -> String {
    if unavailable_partitions == 0 { number.to_string() } else { format!("≥{number}") }
}

/// Purges a dead-letter topic. Refuses other topics, because the source topic is easily named by mistake.
async fn purge(client: &Client, topic: &str, confirmation: &Confirmation, output: Output) -> Result<(), Failure> {
    let listed = client.subscriptions().list().await?;
    // The subscription that holds the dead letters outlives the policies.
    let holder = redrive::subscription(topic);
    if !listed.iter().any(|subscription| sends_to(subscription, topic) || subscription.name == holder) {
        let failure = Failure::new(format!("topic {topic} is not the dead-letter topic of any subscription"));
        return Err(failure
            .advise("`quorate dlq ls` lists the dead-letter topics, and `quorate message purge` empties any topic"));
    }
    confirmation.ask(client, &[Removal::Topic(topic)]).await?;
    purge_all(client, topic, output).await
}

fn sends_to(subscription: &Subscription, topic: &str) -> bool {
    subscription.dead_letter_policy.as_ref().is_some_and(|policy| policy.topic == topic)
}

/// Fetches a subscription's statistics; `None` if it was deleted since it was listed.
async fn with_statistics(client: &Client, listed: &Subscription) -> Result<Option<Subscription>, ClientError> {
    missing_is_none(client.subscriptions().get(&listed.name).await, Reason::SubscriptionNotFound)
}

async fn counts(client: &Client, topic: &str) -> Result<DeadLetterCounts, ClientError> {
    let found = missing_is_none(client.topics().get(topic).await, Reason::TopicNotFound)?;
    let Some(found) = found else { return Ok(DeadLetterCounts::default()) };
    let sizes = found
        .partition_status
        .iter()
        .map(|it| it.end_offset.saturating_sub(it.log_start_offset).saturating_sub(it.deleted_messages));
    let messages = sizes.sum();
    let unavailable = found.partition_status.iter().filter(|it| it.unavailable).count();
    let redrive = client.subscriptions().get(redrive::subscription(topic)).await;
    let redrive = missing_is_none(redrive, Reason::SubscriptionNotFound)?;
    let not_redriven = redrive.map_or(messages, |it| it.numbers().backlog_messages);
    Ok(DeadLetterCounts { messages, not_redriven, unavailable })
}

/// Turns an error with this reason into `None`.
pub(super) fn missing_is_none<T>(found: Result<T, ClientError>, reason: Reason) -> Result<Option<T>, ClientError> {
    match found {
        Err(error) if error.is(reason) => Ok(None),
        other => other.map(Some),
    }
}

impl Row {
    fn of(subscription: &Subscription, counts: &BTreeMap<String, DeadLetterCounts>) -> Option<Self> {
        let dead_letter_topic = subscription.dead_letter_policy.as_ref()?.topic.clone();
        let counts = counts.get(&dead_letter_topic).copied().unwrap_or_default();
        let numbers = subscription.numbers();
        let silent = subscription.partition_status.iter().filter(|status| status.numbers.is_none()).count();
        Some(Self {
            subscription: subscription.name.clone(),
            topic: subscription.topic.clone(),
            dead_letter_topic,
            dead_lettered_total: numbers.dead_lettered_total,
            dead_letters_waiting: numbers.dead_letters_waiting,
            dead_letters: counts.messages,
            not_redriven: counts.not_redriven,
            unavailable_partitions: silent + counts.unavailable,
        })
    }

    fn cells(&self, is_topic_shared: bool) -> Vec<String> {
        let of_subscription = |number| marked(number, self.unavailable_partitions);
        let of_topic = |number| if is_topic_shared { "shared".to_owned() } else { of_subscription(number) };
        vec![
            self.subscription.clone(),
            self.topic.clone(),
            self.dead_letter_topic.clone(),
            of_subscription(self.dead_lettered_total),
            of_subscription(self.dead_letters_waiting),
            of_topic(self.dead_letters),
            of_topic(self.not_redriven),
        ]
    }
}
