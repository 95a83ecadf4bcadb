//! `quorate dlq peek`, and the attributes that record a dead letter's origin and error.

use crate::failure::Failure;
use crate::messages;
use crate::output::{Format, ListLimit, Output, print_line};
use clap::Args;
use futures::{StreamExt, TryStreamExt};
use quorate_client::{Client, ReceivedMessage, Start};
use std::io;
use std::time::Duration;

/// Prefix of the attributes that the broker adds to a dead letter.
const PREFIX: &str = "quorate.";

/// Show dead letters with their origin and last error, the newest first, without changing anything
#[derive(Debug, Args)]
pub(crate) struct Peek {
    /// Dead-letter topic to show
    topic: String,
    /// Maximum number of dead letters [default: 10, and exit code 3 if there are more]
    #[arg(short, long, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    count: Option<u16>,
    /// Show the oldest ones first
    #[arg(long)]
    oldest: bool,
}

impl Peek {
    pub(super) async fn run(&self, client: &Client, time_limit: Duration, output: Output) -> Result<(), Failure> {
        let limit = ListLimit { count: self.count.map(usize::from), default: 10 };
        let mut letters: Vec<ReceivedMessage> = if self.oldest {
            let partitions = client.topics().get(&self.topic).await?.partitions;
            let mut letters = Vec::new();
            for partition in 0..partitions {
                // Read only `count` messages of each partition.
                let reader = client.reader(&self.topic).partition(partition, Start::Earliest);
                let reader = reader.patience(time_limit).stop_at_end().build().await?;
                letters.extend(reader.take(limit.fetched()).try_collect::<Vec<_>>().await?);
            }
            letters
        } else {
            let reader = client.reader(&self.topic).from(Start::Last(limit.fetched() as u64));
            reader.patience(time_limit).stop_at_end().build().await?.try_collect().await?
        };

        letters.sort_by_key(|letter| (dead_lettered_ms(letter), letter.partition, letter.offset));
        if !self.oldest {
            letters.reverse();
        }

        let mut out = io::stdout();
        limit.print(&letters, output, |letter| {
            if output.format == Format::Text {
                print_line(&describe_origin(&letter.attributes))?;
            }
            messages::write_message(&mut out, letter, output.format)
        })
    }
}

/// Attributes of a message.
type Attributes = [(String, String)];

/// Returns the value of an attribute that the broker added.
pub(super) fn provenance<'a>(attributes: &'a Attributes, name: &str) -> Option<&'a str> {
    let is_it = |key: &str| key.strip_prefix(PREFIX) == Some(name);
    attributes.iter().find(|(key, _)| is_it(key)).map(|(_, value)| value.as_str())
}

/// Returns the message without the attributes that the broker added.
pub(super) fn original(letter: &ReceivedMessage) -> ReceivedMessage {
    ReceivedMessage { attributes: without_provenance(&letter.attributes), ..letter.clone() }
}

fn without_provenance(attributes: &Attributes) -> Vec<(String, String)> {
    use quorate_model::provenance::{SHARE_GROUP_PREFIX, is_provenance};
    // The broker adds Kafka's headers `__dlq.errors.*` to the dead letters of a share group. But the original message
    // may have had such headers itself. They are the broker's only if they name the same topic, partition and offset as
    // the attributes `quorate.source_*`.
    let names_source = |part: &str| {
        let header = attributes.iter().find(|(name, _)| name.strip_prefix(SHARE_GROUP_PREFIX) == Some(part));
        header.is_some_and(|(_, value)| provenance(attributes, &format!("source_{part}")) == Some(value))
    };
    let is_of_broker = ["topic", "partition", "offset"].into_iter().all(names_source);
    let is_added = |name: &str| is_provenance(name) || (is_of_broker && name.starts_with(SHARE_GROUP_PREFIX));
    attributes.iter().filter(|(name, _)| !is_added(name)).cloned().collect()
}

/// Returns the time at which the message was dead-lettered.
fn dead_lettered_ms(letter: &ReceivedMessage) -> u64 {
    let returned = provenance(&letter.attributes, "last_returned_ms").and_then(|ms| ms.parse().ok());
    returned.unwrap_or(letter.publish_time_ms)
}

/// Formats a dead letter's origin and last error as one line.
fn describe_origin(attributes: &Attributes) -> String {
    let of = |name| provenance(attributes, name);
    let Some(topic) = of("source_topic") else { return "# not from a subscription".to_owned() };
    let place = format!("{topic} {}@{}", of("source_partition").unwrap_or("?"), of("source_offset").unwrap_or("?"));
    let subscription = of("subscription").unwrap_or("?");
    let attempts = of("attempts").unwrap_or("?");
    let noun = if attempts == "1" { "attempt" } else { "attempts" };
    let error = of("last_error").filter(|error| !error.is_empty()).map(|error| format!(": {error}"));
    format!("# {place}, given up by {subscription} after {attempts} {noun}{}", error.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_letter_provenance_is_shown_by_peek_and_removed_by_redrive() {
        let attributes = [
            ("kind", "green"),
            ("quorate.attempts", "3"),
            ("quorate.last_error", "no cup"),
            ("quorate.source_offset", "17"),
            ("quorate.source_partition", "2"),
            ("quorate.source_topic", "orders"),
            ("quorate.subscription", "billing"),
        ];
        let attributes = attributes.map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(describe_origin(&attributes), "# orders 2@17, given up by billing after 3 attempts: no cup");
        assert_eq!(without_provenance(&attributes), [("kind".to_owned(), "green".to_owned())]);
        assert_eq!(provenance(&attributes, "kind"), None);
        let parts = ["topic", "partition", "offset"];
        let names = parts.into_iter().flat_map(|it| [format!("__dlq.errors.{it}"), format!("quorate.source_{it}")]);
        let mut of_share_group = Vec::from_iter(names.map(|name| (name, "1".to_owned())));
        assert_eq!(without_provenance(&of_share_group), []);
        of_share_group[0].1 = "another".to_owned();
        assert_eq!(without_provenance(&of_share_group).len(), 3);
    }
}
