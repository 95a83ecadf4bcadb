//! The processor time of a message beside many filtered subscriptions, and the memory of idle subscriptions and of past
//! producers.

use crate::cluster::{Cluster, build_of, wait_for_leaders};
use crate::failure::Failure;
use crate::figures::markdown;
use crate::usage::Usage;
use clap::{Args, ValueEnum};
use futures::{StreamExt, TryStreamExt, stream};
use quorate_client::{Client, Delivery, Message, Start, SubscriptionSpec, TopicSpec};
use std::path::Path;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

const TOPIC: &str = "events";
const CALLS_AT_ONCE: usize = 16;

/// The messages of one row, and the least time between two.
const MESSAGES: u32 = 100;
const PAUSE: Duration = Duration::from_millis(50);

/// Options of the measurement.
#[derive(Debug, Args)]
pub struct Subscriptions {
    /// Only these measurements
    #[arg(long, value_delimiter = ',', default_value = "filters,pairs,producers")]
    only: Vec<Part>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Part {
    Filters,
    Pairs,
    Producers,
}

impl Subscriptions {
    /// Measures and prints the results.
    ///
    /// # Errors
    /// If a cluster can't be started, or a call fails.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        println!("{}\n", build_of(quorate)?);
        for part in &self.only {
            match part {
                Part::Filters => filters(&Cluster::start(quorate, 3)?).await?,
                Part::Pairs => pairs(&Cluster::start(quorate, 1)?).await?,
                Part::Producers => producers(&Cluster::start(quorate, 1)?).await?,
            }
        }
        Ok(())
    }
}

/// The processor time and the MiB of all nodes together.
fn usage(cluster: &Cluster) -> Result<(Duration, u64), Failure> {
    let mut cpu = Duration::ZERO;
    let mut kib = 0;
    for node in cluster.nodes() {
        let usage = Usage::of(cluster.pid(node.id)?.ok_or_else(|| Failure::new("a node has ended"))?)?;
        cpu += usage.cpu;
        kib += usage.resident_kib;
    }
    Ok((cpu, kib >> 10))
}

async fn create_topic(cluster: &Cluster, partitions: u32) -> Result<Client, Failure> {
    let client = cluster.client()?;
    client.topics().create(TopicSpec { partitions: Some(partitions), ..TopicSpec::named(TOPIC) }).await?;
    wait_for_leaders(&client, TOPIC).await?;
    Ok(client)
}

/// Creates a subscription for the messages whose attribute `to` has this value, and returns its name.
async fn subscribe(client: &Client, number: u32, to: u32, start: Start) -> Result<String, Failure> {
    let name = format!("service-{number}");
    let filter = format!("attributes.to == '{to}'");
    let spec = SubscriptionSpec { filter, start: Some(start), ..SubscriptionSpec::named(&name, TOPIC) };
    client.subscriptions().create(spec).await?;
    Ok(name)
}

fn message(to: u32, data: String) -> Message {
    Message::new(data).attribute("to", to.to_string())
}

/// Each message matches one of the subscriptions, all of which have a subscriber.
async fn filters(cluster: &Cluster) -> Result<(), Failure> {
    let client = create_topic(cluster, 1).await?;
    let publisher = client.publisher(TOPIC).build().await?;
    let (acknowledged, mut acks) = mpsc::unbounded_channel();
    let mut subscribers = JoinSet::new();
    let mut rows = Vec::new();
    let mut receiving = client.clone();

    for (before, count) in [(0, 1), (1, 10), (10, 100), (100, 1_000)] {
        for number in before..count {
            // One connection carries a limited number of streams.
            if number % 50 == 0 {
                receiving = cluster.client()?;
            }
            let name = subscribe(&client, number, number, Start::Latest).await?;
            let mut subscriber = receiving.subscriber(name).build().await?;
            let acknowledged = acknowledged.clone();
            subscribers.spawn(async move {
                while let Some(delivery) = subscriber.next().await {
                    let _ = acknowledged.send(async { delivery?.ack().await }.await);
                }
            });
        }

        sleep(Duration::from_secs(2)).await;
        let mut pace = interval(PAUSE);
        let (begun, _) = usage(cluster)?;
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for number in 0..MESSAGES {
            pace.tick().await;
            let published = publisher.publish(message(number % count, "x".repeat(1_024))).await;
            published.map_err(|error| error.error().clone())?;
            acks.recv().await.transpose()?;
        }
        let each = (usage(cluster)?.0 - begun) / MESSAGES;
        rows.push(vec![count.to_string(), format!("{:.1}", each.as_secs_f64() * 1000.0)]);
    }

    println!("{}", markdown(&["subscriptions", "processor ms per message, three nodes"], &rows));
    Ok(())
}

/// Subscriptions filter 2 MiB in each partition, and their subscribers leave.
async fn pairs(cluster: &Cluster) -> Result<(), Failure> {
    const PARTITIONS: u32 = 50;
    let client = create_topic(cluster, PARTITIONS).await?;
    let publisher = client.publisher(TOPIC).build().await?;
    for partition in 0..PARTITIONS {
        let messages = (0..=200).map(|number| message(number / 200, "shipped ".repeat(1_300)).partition(partition));
        for outcome in publisher.publish_all(messages).await {
            outcome.map_err(|error| error.error().clone())?;
        }
    }
    let mut rows = vec![vec!["0".to_owned(), usage(cluster)?.1.to_string()]];
    for number in 1..=100 {
        let mut subscriber = client.subscriber(subscribe(&client, number, 1, Start::Earliest).await?).build().await?;
        let deliveries: Vec<_> = subscriber.by_ref().take(PARTITIONS as usize).try_collect().await?;
        Delivery::ack_all(deliveries).await?;
        subscriber.close(Duration::from_secs(5)).await;
        let mib = usage(cluster)?.1;
        if [6, 20, 100].contains(&number) || mib > 4_096 {
            rows.push(vec![(number * PARTITIONS).to_string(), mib.to_string()]);
        }
        if mib > 4_096 {
            break;
        }
    }
    println!("{}", markdown(&["idle pairs of subscription and partition", "MiB"], &rows));
    Ok(())
}

/// Producers publish one message to each partition, and end. The node restarts, so that its buffers are empty.
async fn producers(cluster: &Cluster) -> Result<(), Failure> {
    const PARTITIONS: u32 = 6;
    let client = create_topic(cluster, PARTITIONS).await?;
    let mut rows = Vec::new();
    let job = async |_| {
        let publisher = client.publisher(TOPIC).build().await?;
        let outcomes = publisher.publish_all((0..PARTITIONS).map(|index| Message::new("").partition(index))).await;
        outcomes.into_iter().try_for_each(|outcome| outcome.map(drop).map_err(|error| error.error().clone()))
    };
    for (before, count) in [(0, 1_000), (1_000, 10_000)] {
        stream::iter(before..count).map(&job).buffer_unordered(CALLS_AT_ONCE).try_collect::<()>().await?;
        cluster.restart(1)?;
        cluster.wait_healthy()?;
        sleep(Duration::from_secs(3)).await;
        rows.push(vec![count.to_string(), usage(cluster)?.1.to_string()]);
    }
    println!("{}", markdown(&["past producers of six partitions", "MiB"], &rows));
    Ok(())
}
