//! The share of publishes that are acknowledged within a second, and of retries that succeed, while nodes are killed.
//!
//! A publisher has a fixed rate. A subscriber fails the first attempt of every hundredth message.

use crate::cluster::{Cluster, build_of, wait_for_leaders};
use crate::failure::Failure;
use crate::figures::markdown;
use crate::pauses::PauseMeter;
use crate::steal::{self, StealMeter};
use bytes::Bytes;
use clap::Args;
use futures::StreamExt;
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use quorate_client::{Message, Publisher, Retention, Settled, Subscriber, SubscriptionSpec, TopicSpec};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinSet, block_in_place};
use tokio::time::{Instant, sleep, sleep_until};

const NAME: &str = "bench-availability";
/// A publish counts as available if it is acknowledged within this time after it was due.
const IN_TIME: Duration = Duration::from_secs(1);
/// The longest wait for the last deliveries.
const DRAIN_TIME: Duration = Duration::from_secs(90);

/// Options of the measurement.
#[derive(Debug, Args)]
pub struct Availability {
    /// Number of kills with SIGKILL; the nodes take turns
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..=1000))]
    kills: u32,
    /// Seconds from one kill to the next. A node stays down for a fifth of that
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(10..=3600))]
    every: u64,
    /// Messages of 1 KiB per second
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=20_000))]
    rate: u32,
}

/// Messages are named by their partition and offset.
#[derive(Default)]
struct Tally {
    publishes: u64,
    in_time: u64,
    failed: u64,
    slowest: Duration,
    /// Acknowledged to the publisher, and not yet delivered.
    undelivered: BTreeSet<(u32, u64)>,
    /// Delivered, and not yet acknowledged to the publisher; or delivered again.
    early: BTreeSet<(u32, u64)>,
    retries: u64,
    /// Failed by the subscriber, and not yet acknowledged by it.
    retrying: BTreeSet<(u32, u64)>,
}

impl Availability {
    /// Measures and prints a table.
    ///
    /// # Errors
    /// If the cluster can't be started, or a node ends by itself or doesn't return.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        println!("{}\n", build_of(quorate)?);
        let cluster = Cluster::start(quorate, 3)?;
        let client = cluster.client()?;
        let every = Duration::from_secs(self.every);
        let retention = Some(Retention { age: Some(Duration::from_mins(10)), ..Retention::default() });
        client.topics().create(TopicSpec { partitions: Some(3), retention, ..TopicSpec::named(NAME) }).await?;
        wait_for_leaders(&client, NAME).await?;
        client.subscriptions().create(SubscriptionSpec::named(NAME, NAME)).await?;

        let tally = Arc::<Mutex<Tally>>::default();
        let mut tasks = JoinSet::new();
        tasks.spawn(consume(cluster.client()?.subscriber(NAME).build().await?, Arc::clone(&tally)));
        let publisher = client.publisher(NAME).build().await?;
        let pauses = PauseMeter::start();
        let began = Instant::now();
        let steal_meter = StealMeter::start();
        let mut publishing = JoinSet::new();
        publishing.spawn(publish(publisher, self.rate, began + self.kills * every, Arc::clone(&tally)));
        for (turn, node) in (0..self.kills).zip(cluster.nodes().iter().cycle()) {
            sleep_until(began + turn * every + every / 2).await;
            let pid = block_in_place(|| cluster.pid(node.id))?;
            cluster.signal(pid.ok_or_else(|| Failure::new(format!("node {} has ended", node.id)))?, Signal::SIGKILL)?;
            sleep(every / 5).await;
            block_in_place(|| cluster.restart(node.id))?;
        }
        publishing.join_all().await;
        let steal = steal_meter.percent();
        let paused = pauses.stop();
        let until = Instant::now() + DRAIN_TIME;
        while !tally.lock().is_drained() && Instant::now() < until {
            sleep(Duration::from_millis(100)).await;
        }
        println!("{}", markdown(&["figure", "value"], &tally.lock().rows(paused, steal)));
        Ok(())
    }
}

async fn publish(publisher: Publisher, rate: u32, until: Instant, tally: Arc<Mutex<Tally>>) {
    let mut due = Instant::now();
    let mut pending = JoinSet::new();
    while due < until {
        sleep_until(due).await;
        let payload: Bytes = std::iter::repeat_with(|| fastrand::u64(..).to_le_bytes()).take(128).flatten().collect();
        let publisher = publisher.clone();
        let tally = Arc::clone(&tally);
        pending.spawn(async move {
            let published = publisher.publish(Message::new(payload)).await;
            tally.lock().add_publish(published.ok().map(|it| (it.partition, it.offset)), due.elapsed());
        });
        while pending.try_join_next().is_some() {}
        due += Duration::from_secs(1) / rate;
    }
    pending.join_all().await;
}

async fn consume(mut subscriber: Subscriber, tally: Arc<Mutex<Tally>>) {
    let mut settling = JoinSet::new();
    while let Some(delivery) = subscriber.next().await {
        let Ok(delivery) = delivery.inspect_err(|error| eprintln!("the subscriber has stopped: {error}")) else {
            break;
        };
        let id = (delivery.message.partition, delivery.message.offset);
        let tally = Arc::clone(&tally);
        tally.lock().add_delivery(id);
        if id.1 % 100 != 0 {
            delivery.ack_later();
        } else if delivery.attempt == 1 {
            tally.lock().add_retry(id);
            settling.spawn(async move { drop(delivery.nack("the first attempt fails").await) });
        } else {
            settling.spawn(async move {
                if matches!(delivery.ack().await, Ok(Settled::Done | Settled::Already)) {
                    tally.lock().retrying.remove(&id);
                }
            });
        }
        while settling.try_join_next().is_some() {}
    }
}

impl Tally {
    fn add_publish(&mut self, id: Option<(u32, u64)>, latency: Duration) {
        self.publishes += 1;
        self.in_time += u64::from(id.is_some() && latency <= IN_TIME);
        self.failed += u64::from(id.is_none());
        self.slowest = self.slowest.max(latency);
        self.undelivered.extend(id.filter(|id| !self.early.remove(id)));
    }

    fn add_delivery(&mut self, id: (u32, u64)) {
        if !self.undelivered.remove(&id) {
            self.early.insert(id);
        }
    }

    fn add_retry(&mut self, id: (u32, u64)) {
        self.retries += u64::from(self.retrying.insert(id));
    }

    fn is_drained(&self) -> bool {
        self.undelivered.is_empty() && self.retrying.is_empty()
    }

    fn rows(&self, paused: f64, steal: f64) -> Vec<Vec<String>> {
        let share = |part: u64, all: u64| format!("{part} of {all} ({:.4} %)", 100.0 * part as f64 / all as f64);
        let rows = [
            ("publishes acknowledged within a second", share(self.in_time, self.publishes)),
            ("failed publishes", self.failed.to_string()),
            ("slowest publish, ms", self.slowest.as_millis().to_string()),
            ("acknowledged, and never delivered", self.undelivered.len().to_string()),
            ("retries that succeeded", share(self.retries - self.retrying.len() as u64, self.retries)),
            ("% paused", format!("{paused:.1}")),
            (steal::COLUMN, format!("{steal:.0}")),
        ];
        rows.map(|(name, value)| vec![name.to_owned(), value]).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_failed_and_undelivered_messages_are_counted_in_any_order() {
        let mut tally = Tally::default();
        tally.add_delivery((0, 1));
        for (id, seconds) in [(Some((0, 1)), 0), (Some((0, 2)), 2), (Some((0, 3)), 0), (None, 0)] {
            tally.add_publish(id, Duration::from_secs(seconds));
        }
        tally.add_delivery((0, 2));
        assert_eq!((tally.publishes, tally.in_time, tally.failed), (4, 2, 1));
        assert_eq!(tally.undelivered, BTreeSet::from([(0, 3)]));
    }
}
