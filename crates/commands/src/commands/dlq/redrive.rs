//! `quorate dlq redrive`: has the broker redrive the dead letters of a topic, or publishes them to another topic. A
//! subscription of the dead-letter topic stores the progress, so the command can be stopped and resumed.

use super::letters::original;
use super::{counts, sends_to};
use crate::commands::subscription::redrive::Redrives;
use crate::failure::Failure;
use crate::output::Output;
use crate::stop;
use crate::values::counted;
use clap::Args;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_client::{
    Client, Delivery, PublishError, Publisher, Reason, Receipt, RetryPolicy, Settled, Start, Subscriber, Subscription,
    SubscriptionNumbers, SubscriptionSpec, Topic,
};
use quorate_model::names::REDRIVE_PREFIX;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

/// Maximum number of concurrent publishes.
const IN_FLIGHT: usize = 100;

/// Maximum number of dead letters that are fetched and not acknowledged.
const OUTSTANDING: usize = 1_000;

/// Time without a delivery after which the remaining backlog is checked.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// After a stall, the rate limiter sends a burst to catch up, but only the messages that were due in this much time.
const CATCH_UP: Duration = Duration::from_millis(100);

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
        redrives.check_available()?;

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
            redrive: self,
            client,
            limiter: RateLimiter::new(self.rate),
            destination: destination.map_err(|error| Failure::from(error).advise("choose another topic with --to"))?,
            publisher: client.publisher(to).delivery_timeout(time_limit).build().await?,
            published: 0,
            newer: Vec::new(),
        };

        let left = work.backlog.min(self.count.unwrap_or(u64::MAX));
        if left > 0 {
            let builder = client.subscriber(subscription(&self.topic)).patience(time_limit);
            let outstanding = u32::try_from(OUTSTANDING).unwrap_or(u32::MAX);
            let mut subscriber = builder.outstanding_messages(outstanding).build().await?;
            let ended = run.redrive_backlog(&mut subscriber, &work, left).await;
            run.newer.drain(..).for_each(Delivery::release);
            subscriber.close(CLOSE_TIMEOUT).await;
            ended.map_err(|failure| failure.during(format!("after {}", counted(run.published, "redriven message"))))?;
        }

        self.print(&BTreeMap::from_iter((run.published > 0).then(|| (to.to_owned(), run.published))), output)
    }

    /// Creates the subscription that stores the progress. Returns false if it exists already.
    async fn create_subscription(&self, client: &Client) -> Result<bool, Failure> {
        let spec = SubscriptionSpec {
            start: Some(Start::Earliest),
            // The deadline is short, so that a new run soon gets the dead letters that a killed run had fetched.
            ack_deadline: Some(Duration::from_secs(10)),
            retry_policy: Some(RetryPolicy::Immediate),
            ordered: true,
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
    redrive: &'a Redrive,
    client: &'a Client,
    limiter: RateLimiter,
    publisher: Publisher,
    destination: Topic,
    published: u64,
    /// Dead letters that arrived after the start, left for the next run. They may be redriven messages that failed
    /// again.
    newer: Vec<Delivery>,
}

impl Run<'_> {
    /// Redrives until the initial backlog or `count` messages are done, or until an error or a signal to stop. It
    /// always waits for the publishes in flight, which the next run would otherwise repeat.
    async fn redrive_backlog(
        &mut self,
        subscriber: &mut Subscriber,
        work: &InitialBacklog,
        count: u64,
    ) -> Result<(), Failure> {
        let mut in_flight = FuturesUnordered::new();
        let mut taken = 0;
        let mut ended = None;
        let mut stopped = Box::pin(stop::requested()?);

        while ended.is_none() || !in_flight.is_empty() {
            let more = ended.is_none() && in_flight.len() < IN_FLIGHT;
            if more && taken == count {
                ended = Some(Ok(()));
                continue;
            }

            let turn = self.limiter.turn(Instant::now());
            let next = async {
                sleep_until(turn).await;
                timeout(IDLE_TIMEOUT, subscriber.next()).await
            };
            tokio::select! {
                biased;
                () = &mut stopped, if ended.is_none() => ended = Some(Ok(())),
                Some(published) = in_flight.next() => match published {
                    Ok(()) => self.published += 1,
                    Err(failure) if !matches!(ended, Some(Err(_))) => ended = Some(Err(failure)),
                    Err(_) => {}
                },
                next = next, if more => match next {
                    Ok(Some(Ok(delivery))) if work.is_newer(&delivery) => {
                        self.newer.push(delivery);
                        // Once the newer dead letters fill the prefetch limit, no more can arrive. The rest is then
                        // left for the next run.
                        ended = (self.newer.len() >= OUTSTANDING).then_some(Ok(()));
                    }
                    Ok(Some(Ok(delivery))) => match self.publish(delivery).await {
                        Ok(publishing) => {
                            in_flight.push(publishing);
                            taken += 1;
                        }
                        Err(failure) => ended = Some(Err(failure)),
                    },
                    Ok(Some(Err(error))) => ended = Some(Err(error.into())),
                    Ok(None) => ended = Some(Ok(())),
                    Err(_) if in_flight.is_empty() => match self.nothing_left(work).await {
                        Ok(nothing) => ended = nothing.then_some(Ok(())),
                        Err(failure) => ended = Some(Err(failure)),
                    },
                    Err(_) => {}
                },
            }
        }
        ended.unwrap_or(Ok(()))
    }

    /// Checks whether the backlog is done: a concurrent run may have redriven the rest.
    async fn nothing_left(&self, work: &InitialBacklog) -> Result<bool, Failure> {
        let topic = &self.redrive.topic;
        // The topic is read before the subscription. A dead letter that arrives between the two requests then counts as
        // remaining, and the check is repeated later. The other order could end the run too early.
        let source = self.client.topics().get(topic).await?;
        let progress = self.client.subscriptions().get(subscription(topic)).await?;
        Ok(work.left(&source, &progress) == Some(0))
    }

    /// Queues a dead letter in its publisher. Called in delivery order, which keeps the order of each key.
    async fn publish(
        &mut self,
        delivery: Delivery,
    ) -> Result<impl Future<Output = Result<(), Failure>> + use<>, Failure> {
        let letter = &delivery.message;
        let to = &self.destination.name;
        let place = format!("{} {}@{}, to topic {to}", self.redrive.topic, letter.partition, letter.offset);
        let mut message = original(letter).to_message();
        if let Some(partition) = super::placement::partition(letter, &self.destination) {
            message = message.partition(partition);
        }
        self.limiter.take(Instant::now());
        match self.publisher.send(message).await {
            Ok(receipt) => Ok(finish(receipt, delivery, place)),
            Err(error) => {
                delivery.release();
                Err(not_published(&error).during(place).advise("choose another topic with --to"))
            }
        }
    }
}

/// Acknowledges a dead letter only after its publish is confirmed.
async fn finish(receipt: Receipt, delivery: Delivery, place: String) -> Result<(), Failure> {
    if let Err(error) = receipt.await {
        delivery.release();
        return Err(not_published(&error).during(place));
    }
    // If the outcome is `LeaseLost`, the dead letter may be redriven again, which "at least once" allows.
    let _: Settled = delivery.ack().await?;
    Ok(())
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

/// A rate limiter that spaces messages evenly.
struct RateLimiter {
    period: Duration,
    next: Instant,
}

impl RateLimiter {
    fn new(per_second: u32) -> Self {
        Self { period: Duration::from_secs(1) / per_second, next: Instant::now() }
    }

    /// Returns the earliest time for the next message.
    fn turn(&self, now: Instant) -> Instant {
        self.next.max(now - CATCH_UP)
    }

    /// Records that a message is sent.
    fn take(&mut self, now: Instant) {
        self.next = self.turn(now) + self.period;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_client::{PartitionStatus, SubscriptionPartitionStatus};

    #[test]
    fn the_rate_limit_allows_only_a_short_burst_after_a_stall() {
        let begun = Instant::now();
        let mut limiter = RateLimiter::new(10);
        limiter.next = begun;
        // Measures the time for eleven messages that are all ready at once.
        let mut eleven = |begun: Instant| {
            let now = (0..11).fold(begun, |now, _| {
                let now = now.max(limiter.turn(now));
                limiter.take(now);
                now
            });
            now.duration_since(begun).as_millis()
        };
        assert_eq!(eleven(begun), 1_000);
        assert_eq!(eleven(begun + Duration::from_secs(10)), 900);
    }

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
