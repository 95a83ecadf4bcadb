//! `quorate dlq redrive`: has the broker redrive the dead letters of a topic, or publishes them to another topic. A
//! subscription of the dead-letter topic stores the progress, so the command can be stopped and resumed.

use super::letters::original;
use super::{counts, sends_to};
use crate::commands::subscription::redrive::Redrives;
use crate::failure::Failure;
use crate::output::Output;
use crate::values::counted;
use clap::Args;
use quorate_client::{
    Client, Delivery, PublishError, Publisher, Reason, RetryPolicy, Start, Subscriber, Subscription,
    SubscriptionNumbers, SubscriptionSpec, Topic,
};
use quorate_model::names::REDRIVE_PREFIX;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of concurrent publishes.
const IN_FLIGHT: u32 = 100;

/// Maximum number of dead letters that are fetched and not acknowledged.
const OUTSTANDING: u32 = 1_000;

/// Time without a delivery after which the remaining backlog is checked.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for outstanding acknowledgements at the end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Deliver dead letters again, each to the subscription that failed
///
/// This runs `quorate subscription redrive` for each subscription and route that sends its dead letters to the topic.
///
/// With `--to`, the dead letters are published instead, as ordinary messages for every subscription of that topic. Each
/// is published at least once, the oldest of a partition first, without the attributes that the broker added.
///
/// The subscription `quorate.redrive.TOPIC` remembers which ones are done: the command can be stopped at any time, and
/// continues where it stopped when it is run again.
#[derive(Debug, Args)]
pub(crate) struct Redrive {
    /// Dead-letter topic to redrive
    topic: String,
    /// Maximum number of messages per second
    #[arg(long, value_name = "COUNT", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: u32,
    /// Maximum number of dead letters; exit after that many
    #[arg(short, long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Publish the dead letters to this topic, for all its subscriptions
    #[arg(long, value_name = "TOPIC")]
    to: Option<String>,
}

/// The result, as JSON.
#[derive(Serialize)]
struct Summary<'a> {
    topic: &'a str,
    redriven: u64,
    /// Redriven messages by destination topic.
    by_topic: &'a BTreeMap<String, u64>,
}

/// Returns the name of the subscription that stores the progress.
pub(super) fn subscription(topic: &str) -> String {
    format!("{REDRIVE_PREFIX}{topic}")
}

impl Redrive {
    pub(super) async fn run(&self, client: &Client, time_limit: Duration, output: Output) -> Result<(), Failure> {
        let source = client.topics().get(&self.topic).await?;
        // Without leaders, the command couldn't tell at its end which dead letters are left.
        check_leaders(&source, source.partition_status.iter().any(|status| status.unavailable))?;
        let Some(to) = &self.to else { return self.redrive_to_senders(client, output).await };

        let is_new = self.create_subscription(client).await?;
        let ended = self.publish_all(client, &source, to, time_limit, output).await;
        let forgotten = if is_new { delete_if_unused(client, &self.topic).await } else { Ok(()) };
        ended.and(forgotten)
    }

    /// Has the broker redrive the dead letters of each subscription whose policy names the topic.
    async fn redrive_to_senders(&self, client: &Client, output: Output) -> Result<(), Failure> {
        let waiting = counts(client, &self.topic).await?.not_redriven;
        let subscriptions = client.subscriptions();
        let mut redrives = Redrives::new(self.count, Some(self.rate))?;
        let mut by_topic = BTreeMap::new();
        for sender in subscriptions.list().await?.iter().filter(|sender| sends_to(sender, &self.topic)) {
            let redriven = redrives.run(subscriptions.redrive(&sender.name)).await?;
            if redriven > 0 {
                *by_topic.entry(sender.topic.clone()).or_default() += redriven;
            }
        }
        self.print(&by_topic, output)?;
        redrives.check_complete()?;

        // Both counts are needed: a concurrent run may have redriven letters, and newer letters may have arrived.
        let left = waiting.saturating_sub(redrives.redriven).min(counts(client, &self.topic).await?.not_redriven);
        if left == 0 || redrives.is_cut_short() {
            return Ok(());
        }
        let left = counted(left, "message");
        Err(Failure::new(format!(
            "{left} not redriven: not from a subscription that sends dead letters to {}",
            self.topic
        ))
        .advise("choose a topic with --to"))
    }

    fn print(&self, by_topic: &BTreeMap<String, u64>, output: Output) -> Result<(), Failure> {
        let redriven = by_topic.values().sum();
        output.result(&Summary { topic: &self.topic, redriven, by_topic }, || {
            let to: Vec<String> = by_topic.iter().map(|(topic, count)| format!("{count} to {topic}")).collect();
            let to = if to.is_empty() { String::new() } else { format!(": {}", to.join(", ")) };
            format!("{} of {} redriven{to}", counted(redriven, "dead letter"), self.topic)
        })
    }

    async fn publish_all(
        &self,
        client: &Client,
        source: &Topic,
        to: &str,
        time_limit: Duration,
        output: Output,
    ) -> Result<(), Failure> {
        let progress = client.subscriptions().get(subscription(&self.topic)).await?;
        if progress.topic != self.topic {
            let name = &progress.name;
            let other = &progress.topic;
            return Err(Failure::new(format!("subscription {name} belongs to topic {other}, not to {}", self.topic)));
        }

        let work = InitialBacklog::of(source, &progress)?;
        let destination = client.topics().get(to).await;
        let mut run = Run {
            topic: &self.topic,
            client,
            destination: destination.map_err(|error| Failure::from(error).advise("choose another topic with --to"))?,
            publisher: client.publisher(to).delivery_timeout(time_limit).build().await?,
            redrives: Redrives::new(Some(work.backlog.min(self.count.unwrap_or(u64::MAX))), Some(self.rate))?,
            newer: Vec::new(),
        };

        let builder = client.subscriber(subscription(&self.topic)).patience(time_limit);
        let mut subscriber = builder.outstanding_messages(OUTSTANDING).build().await?;
        let ended = run.publish_backlog(&mut subscriber, &work).await;
        run.newer.drain(..).for_each(Delivery::release);
        subscriber.close(CLOSE_TIMEOUT).await;
        ended.map_err(|failure| run.redrives.failure(failure))?;

        let published = run.redrives.redriven;
        self.print(&BTreeMap::from_iter((published > 0).then(|| (to.to_owned(), published))), output)?;
        run.redrives.check_complete()
    }

    /// Creates the subscription that stores the progress. Returns false if it exists already.
    async fn create_subscription(&self, client: &Client) -> Result<bool, Failure> {
        let spec = SubscriptionSpec {
            start: Some(Start::Earliest),
            // The deadline is short, so that a new run soon gets the dead letters that a killed run had fetched.
            ack_deadline: Some(Duration::from_secs(10)),
            retry_policy: Some(RetryPolicy::Immediate),
            ..SubscriptionSpec::named(subscription(&self.topic), &self.topic)
        };
        match client.subscriptions().create(spec).await {
            Err(error) if error.is(Reason::SubscriptionExists) => Ok(false),
            created => Ok(created.map(|_| true)?),
        }
    }
}

/// Deletes the subscription that stores the progress, if it has never acknowledged a dead letter.
async fn delete_if_unused(client: &Client, topic: &str) -> Result<(), Failure> {
    let subscriptions = client.subscriptions();
    let name = subscription(topic);
    let progress = subscriptions.get(&name).await?;
    let is_unused = |numbers: &SubscriptionNumbers| numbers.acknowledged_total == 0;
    if progress.partition_status.iter().all(|status| status.numbers.as_ref().is_some_and(is_unused)) {
        subscriptions.delete(&name).await?;
    }
    Ok(())
}

fn check_leaders(source: &Topic, is_one_missing: bool) -> Result<(), Failure> {
    if !is_one_missing {
        return Ok(());
    }
    Err(Failure::new(format!("NO_LEADER: not all partitions of topic {} have a reachable leader", source.name))
        .advise("see `quorate cluster status`, then try again"))
}

/// The end offsets and backlog when the command started. Later dead letters aren't redriven.
struct InitialBacklog {
    ends: BTreeMap<u32, u64>,
    backlog: u64,
}

impl InitialBacklog {
    fn of(source: &Topic, progress: &Subscription) -> Result<Self, Failure> {
        check_leaders(source, progress.partition_status.iter().any(|status| status.numbers.is_none()))?;
        let ends = source.partition_status.iter().map(|status| (status.partition, status.end_offset)).collect();
        Ok(Self { ends, backlog: progress.numbers().backlog_messages })
    }

    fn is_newer(&self, delivery: &Delivery) -> bool {
        self.ends.get(&delivery.message.partition).is_none_or(|end| delivery.message.offset >= *end)
    }

    /// Counts the dead letters that remain of the initial backlog; `None` if a partition didn't respond.
    fn left(&self, source: &Topic, progress: &Subscription) -> Option<u64> {
        let backlog = progress.partition_status.iter().map(|status| {
            let end = source.partition_status.iter().find(|it| it.partition == status.partition && !it.unavailable)?;
            let since = end.end_offset.saturating_sub(*self.ends.get(&status.partition)?);
            Some(status.numbers.as_ref()?.backlog_messages.saturating_sub(since))
        });
        backlog.sum()
    }
}

struct Run<'a> {
    /// The dead-letter topic.
    topic: &'a str,
    client: &'a Client,
    publisher: Publisher,
    destination: Topic,
    redrives: Redrives,
    /// Dead letters that arrived after the start, left for the next run. They may be redriven messages that failed
    /// again.
    newer: Vec<Delivery>,
}

impl Run<'_> {
    /// Publishes until the initial backlog is done, or until the count, an error or a signal ends the run. Once the
    /// newer dead letters fill the prefetch limit, no more can arrive, and the rest is left for the next run.
    async fn publish_backlog(&mut self, subscriber: &mut Subscriber, work: &InitialBacklog) -> Result<(), Failure> {
        while self.newer.len() < OUTSTANDING as usize
            && let Some(most) = self.redrives.next_step().await
        {
            let mut letters = subscriber.fetch(most.min(IN_FLIGHT) as usize, IDLE_TIMEOUT).await?;
            if letters.is_empty() && self.nothing_left(work).await? {
                break;
            }
            self.newer.extend(letters.extract_if(.., |letter| work.is_newer(letter)));
            self.publish(letters).await?;
        }
        Ok(())
    }

    /// Checks whether the backlog is done: a concurrent run may have redriven the rest.
    async fn nothing_left(&self, work: &InitialBacklog) -> Result<bool, Failure> {
        let topic = self.topic;
        // The topic is read before the subscription. A dead letter that arrives between the two requests then counts as
        // remaining, and the check is repeated later. The other order could end the run too early.
        let source = self.client.topics().get(topic).await?;
        let progress = self.client.subscriptions().get(subscription(topic)).await?;
        Ok(work.left(&source, &progress) == Some(0))
    }

    /// Publishes dead letters in their order, and acknowledges those that are confirmed. After a failure, it still
    /// waits for the publishes in flight, which the next run would otherwise repeat.
    async fn publish(&mut self, letters: Vec<Delivery>) -> Result<(), Failure> {
        let mut receipts = Vec::new();
        for letter in &letters {
            let mut message = original(&letter.message).to_message();
            if let Some(partition) = super::placement::partition(&letter.message, &self.destination) {
                message = message.partition(partition);
            }
            receipts.push(self.publisher.send(message).await);
            if receipts.last().is_some_and(Result::is_err) {
                break;
            }
        }

        let mut letters = letters.into_iter();
        let mut published = Vec::new();
        let mut failure = None;
        for (receipt, letter) in receipts.into_iter().zip(&mut letters) {
            let confirmed = async { receipt?.await }.await;
            let Err(error) = confirmed else {
                published.push(letter);
                continue;
            };
            let place = format!("{} {}@{}", self.topic, letter.message.partition, letter.message.offset);
            failure.get_or_insert(not_published(&error).during(format!("{place}, to topic {}", self.destination.name)));
            letter.release();
        }
        letters.for_each(Delivery::release);

        // A dead letter whose lease was lost may be published again, which "at least once" allows.
        self.redrives.count_step(published.len() as u64);
        Delivery::ack_all(published).await?;
        failure.map_or(Ok(()), Err)
    }
}

fn not_published(error: &PublishError) -> Failure {
    let unknown = error.is_unknown();
    let failure = Failure::from(error.error().clone());
    if unknown {
        failure.during("may have been published, and will be published again by the next run")
    } else {
        failure
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_client::{PartitionStatus, SubscriptionPartitionStatus};

    fn topic(ends: &[u64]) -> Topic {
        let status = ends.iter().zip(0..).map(|(end, partition)| PartitionStatus {
            partition,
            end_offset: *end,
            ..PartitionStatus::default()
        });
        let mut topic = Topic::default();
        topic.partition_status = status.collect();
        topic
    }

    fn progress(backlogs: &[Option<u64>]) -> Subscription {
        let numbers = |backlog_messages| SubscriptionNumbers { backlog_messages, ..Default::default() };
        let status = backlogs
            .iter()
            .zip(0..)
            .map(|(backlog, partition)| SubscriptionPartitionStatus { partition, numbers: backlog.map(numbers) });
        let mut subscription = Subscription::default();
        subscription.partition_status = status.collect();
        subscription
    }

    #[test]
    fn dead_letters_that_arrive_during_a_redrive_are_left_for_the_next_run() {
        let work = InitialBacklog::of(&topic(&[5, 7]), &progress(&[Some(2), Some(0)])).expect("all answer");
        assert_eq!(work.backlog, 2);
        assert_eq!(work.left(&topic(&[5, 7]), &progress(&[Some(1), Some(0)])), Some(1));
        assert_eq!(work.left(&topic(&[6, 9]), &progress(&[Some(1), Some(2)])), Some(0));
        assert_eq!(work.left(&topic(&[5, 7]), &progress(&[Some(1), None])), None, "unknown is not nothing");
        assert!(InitialBacklog::of(&topic(&[5]), &progress(&[None])).is_err());
    }
}
